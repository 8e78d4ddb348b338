//! An atomic write, built step by step.

use bytes::Bytes;
use kontiki_types::{Condition, Epoch, KeyRange, NamespaceId, Op, Version, Write, key};

use super::keys::user;

/// Changes that are applied together if all conditions hold, or not at all. The keys may lie in any
/// partitions. Conditions are checked on the state before the first change.
///
/// ```
/// use kontiki_client::WriteBatch;
///
/// let move_money = WriteBatch::new().if_value("a", "10").if_absent("b").put("a", "3").put("b", "7");
/// assert_eq!(move_money.len(), 2);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use = "a batch does nothing until it is given to Client::write"]
pub struct WriteBatch {
    /// With user keys: the client adds its namespace.
    conditions: Vec<Condition<Bytes>>,
    ops: Vec<Op<Bytes>>,
}

impl WriteBatch {
    /// An empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// Only if the key has no value.
    pub fn if_absent(self, key: impl Into<Bytes>) -> Self {
        self.condition(Condition::Absent { key: key.into() })
    }

    /// Only if the key has a value.
    pub fn if_exists(self, key: impl Into<Bytes>) -> Self {
        self.condition(Condition::Exists { key: key.into() })
    }

    /// Only if the key's value was set by the write of this version (`Version::ZERO`: only if it is absent).
    pub fn if_version(self, key: impl Into<Bytes>, version: Version) -> Self {
        self.condition(Condition::VersionIs { key: key.into(), version })
    }

    /// Only if the key has exactly this value.
    pub fn if_value(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.condition(Condition::ValueIs { key: key.into(), value: value.into() })
    }

    /// Only if the key's version is higher than this one. An absent key has `Version::ZERO`.
    pub fn if_version_above(self, key: impl Into<Bytes>, version: Version) -> Self {
        self.condition(Condition::VersionAbove { key: key.into(), version })
    }

    /// Only if the key's version is lower than this one. An absent key has `Version::ZERO`.
    pub fn if_version_below(self, key: impl Into<Bytes>, version: Version) -> Self {
        self.condition(Condition::VersionBelow { key: key.into(), version })
    }

    /// Only if no key of `[start, end)` (an empty end: to the last key) was written or deleted after `since`, the version
    /// of the scan that has read it. The range may hold `limits::CONDITION_RANGE_KEYS_MAX` keys in each partition.
    pub fn if_unchanged(self, start: impl Into<Bytes>, end: impl Into<Bytes>, since: Version) -> Self {
        self.condition(Condition::Unchanged { start: start.into(), end: end.into(), since })
    }

    /// Sets a key.
    pub fn put(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.op(Op::Put { key: key.into(), value: value.into() })
    }

    /// Removes a key.
    pub fn delete(self, key: impl Into<Bytes>) -> Self {
        self.op(Op::Delete { key: key.into() })
    }

    /// Removes the keys of `[start, end)` (an empty end: to the last key), at most `limits::DELETE_RANGE_KEYS_MAX` in
    /// each partition. With more, a batch inside one partition stops there, and its result states where the rest begins; a
    /// batch over several, or with an else branch, is refused. `Client::delete_range` takes any range.
    pub fn delete_range(self, start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        self.op(Op::DeleteRange { start: start.into(), end: end.into() })
    }

    /// The number of changes.
    pub fn len(&self) -> usize {
        self.ops.len()
    }

    /// Whether it has no changes. Conditions alone are a check.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    fn condition(mut self, condition: Condition<Bytes>) -> Self {
        self.conditions.push(condition);
        self
    }

    fn op(mut self, op: Op<Bytes>) -> Self {
        self.ops.push(op);
        self
    }

    /// The write, with internal keys of `namespace`.
    pub(super) fn into_write(mut self, namespace: NamespaceId) -> Write<Bytes> {
        let range = |start: &Bytes, end: &Bytes| KeyRange::in_namespace(namespace, start, end);
        self.convert(|user| key::internal(namespace, user), range);
        Write { epoch: Epoch::default(), request: None, conditions: self.conditions, ops: self.ops }
    }

    /// Replaces all keys.
    fn convert(&mut self, key: impl Fn(&Bytes) -> Bytes, range: impl Fn(&Bytes, &Bytes) -> KeyRange) {
        for condition in &mut self.conditions {
            match condition {
                Condition::Exists { key: old }
                | Condition::Absent { key: old }
                | Condition::VersionIs { key: old, .. }
                | Condition::VersionAbove { key: old, .. }
                | Condition::VersionBelow { key: old, .. }
                | Condition::ValueIs { key: old, .. } => *old = key(old),
                Condition::Unchanged { start, end, .. } => KeyRange { start: *start, end: *end } = range(start, end),
            }
        }
        for op in &mut self.ops {
            match op {
                Op::Put { key: old, .. } | Op::Delete { key: old } => *old = key(old),
                Op::DeleteRange { start, end } => KeyRange { start: *start, end: *end } = range(start, end),
            }
        }
    }
}

impl From<Write<Bytes>> for WriteBatch {
    /// A write with internal keys, as the services decode it. Its namespace, epoch and request id are dropped.
    fn from(write: Write<Bytes>) -> Self {
        let mut batch = Self { conditions: write.conditions, ops: write.ops };
        batch.convert(user, |start, end| KeyRange::new(user(start), user(end)));
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_get_a_namespace_and_lose_it_again() {
        let batch = WriteBatch::new().if_absent("a").if_value("b", "1").put("c", "2").delete("d").delete_range("e", "");
        let write = batch.clone().into_write(NamespaceId(7));
        let namespace = KeyRange::namespace(NamespaceId(7));
        assert!(write.conditions.iter().all(|condition| namespace.contains(condition.key())), "{write:?}");
        assert!(write.ops.iter().all(|op| namespace.contains(op.key())), "{write:?}");
        assert!(matches!(write.ops.last(), Some(Op::DeleteRange { end, .. }) if *end == namespace.end), "{write:?}");
        assert_eq!(WriteBatch::from(write), batch);
    }
}
