//! A write batch: the ordered engine changes that result from applying a group of log entries. All
//! bytes share one buffer, so a batch of a thousand small records needs only a few allocations.

use std::ops::Range;

/// Changes to an engine, applied together, in order.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    bytes: Vec<u8>,
    changes: Vec<Span>,
}

/// The location of a change's key and value in the buffer.
#[derive(Clone, Debug)]
struct Span {
    key: Range<usize>,
    value: Option<Range<usize>>,
}

/// One change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change<'a> {
    /// Sets a key.
    Put {
        /// The key.
        key: &'a [u8],
        /// The value.
        value: &'a [u8],
    },
    /// Removes a key; nothing happens if it is absent.
    Delete {
        /// The key.
        key: &'a [u8],
    },
}

impl Batch {
    /// An empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty batch with room for keys and values of `bytes` in all.
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        Self { bytes: Vec::with_capacity(bytes), changes: Vec::new() }
    }

    /// Sets a key.
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        self.put_with(|bytes| bytes.extend_from_slice(key), |bytes| bytes.extend_from_slice(value));
    }

    /// Sets a key. The closures append the key and the value directly to the buffer, which saves a
    /// copy when they are assembled from pieces.
    pub fn put_with(&mut self, key: impl FnOnce(&mut Vec<u8>), value: impl FnOnce(&mut Vec<u8>)) {
        let key = self.append(key);
        let value = self.append(value);
        debug_assert!(!key.is_empty(), "a key of an engine is not empty");
        self.changes.push(Span { key, value: Some(value) });
    }

    /// Removes a key.
    pub fn delete(&mut self, key: &[u8]) {
        let key = self.append(|bytes| bytes.extend_from_slice(key));
        self.changes.push(Span { key, value: None });
    }

    /// Adds the changes of another batch.
    pub fn extend(&mut self, other: &Self) {
        let start = self.append(|bytes| bytes.extend_from_slice(&other.bytes)).start;
        let moved = |range: &Range<usize>| range.start + start..range.end + start;
        self.changes.extend(
            other
                .changes
                .iter()
                .map(|span| Span { key: moved(&span.key), value: span.value.as_ref().map(moved) }),
        );
    }

    fn append(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Range<usize> {
        let start = self.bytes.len();
        write(&mut self.bytes);
        start..self.bytes.len()
    }

    /// The changes, in order.
    pub fn changes(&self) -> impl Iterator<Item = Change<'_>> {
        self.changes.iter().map(|span| {
            let key = &self.bytes[span.key.clone()];
            match &span.value {
                Some(value) => Change::Put { key, value: &self.bytes[value.clone()] },
                None => Change::Delete { key },
            }
        })
    }

    /// The key of each change, in order, with the size of its key and value.
    pub(crate) fn keys_and_sizes(&self) -> impl Iterator<Item = (&[u8], usize)> {
        self.changes.iter().map(|Span { key, value }| {
            (&self.bytes[key.clone()], value.as_ref().unwrap_or(key).end - key.start)
        })
    }

    /// Removes all changes, but keeps the allocated memory.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.changes.clear();
    }

    /// Returns the number of changes.
    pub fn len(&self) -> usize {
        self.changes.len()
    }

    /// Whether the batch has no changes.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Bytes of all keys and values.
    pub fn size_bytes(&self) -> usize {
        self.bytes.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_come_back_in_order_and_as_given() {
        let mut batch = Batch::new();
        assert!(batch.is_empty());
        batch.put(b"a", b"");
        batch.delete(b"b");
        batch.put_with(|key| key.extend(*b"cc"), |value| value.extend(b"value"));
        let expected = [
            Change::Put { key: b"a", value: b"" },
            Change::Delete { key: b"b" },
            Change::Put { key: b"cc", value: b"value" },
        ];
        assert!(batch.changes().eq(expected));
        assert_eq!((batch.len(), batch.size_bytes()), (3, 9));
        batch.extend(&batch.clone());
        assert!(batch.changes().eq(expected.into_iter().chain(expected)));
        batch.clear();
        batch.put(b"d", b"");
        assert!(batch.changes().eq([Change::Put { key: b"d", value: b"" }]));
    }
}
