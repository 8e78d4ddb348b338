//! Reads the key-value pairs of a pinned (etcd-compatible) namespace at a revision, from the engine
//! and from the pending writes of the entries being applied.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use kontiki_types::key::{self, NAMESPACE_PREFIX_BYTES};
use kontiki_types::pinned::{Event, Pair, Revision};
use kontiki_types::{Fault, KeyRange, NamespaceId, Version};

use super::version_of;
use crate::engine::Engine;
use crate::mvcc::{self, Forward, Hints, Kind, PointReads};
use crate::schema::{self, Key};

/// The writes of the entries being applied, which are not in the engine yet.
#[derive(Debug, Default)]
pub(crate) struct Pending {
    /// The changes of each key, the oldest first.
    pub(crate) keys: BTreeMap<Bytes, Vec<Pair>>,
    /// The events of each new revision.
    pub(crate) revisions: Vec<Box<[Event]>>,
    /// The total bytes of the previous key-value pairs that these events carry.
    pub(crate) previous_bytes: usize,
    /// The total bytes of the new data records.
    pub(crate) written_bytes: usize,
    /// The revision and part number of each new history record.
    pub(crate) parts: Vec<(Revision, u32)>,
    /// Whether an import has changed the revision or some keys without producing events.
    pub(crate) skips_history: bool,
    /// The revision whose keys an import has finished copying.
    pub(crate) copied: Option<Revision>,
}

/// Reads the key-value pairs of a pinned (etcd-compatible) namespace, merging the engine's records
/// with the pending writes.
#[derive(Clone, Copy)]
pub(crate) struct Pairs<'a> {
    pub(crate) engine: &'a dyn Engine,
    pub(crate) namespace: NamespaceId,
    pub(crate) pending: &'a Pending,
    pub(crate) hints: &'a Hints,
    /// Set only while entries are being applied.
    pub(crate) point_reads: Option<&'a PointReads<'a>>,
}

/// Returns the values whose keys lie in `range`, from a map indexed by user key.
pub(super) fn within<'m, T>(
    map: &'m BTreeMap<Bytes, T>,
    range: &'m KeyRange,
) -> impl Iterator<Item = &'m T> {
    let from_start = map.range::<[u8], _>((Bound::Included(&range.start[..]), Bound::Unbounded));
    from_start.take_while(|(key, _)| range.contains(key)).map(|(_, found)| found)
}

fn newest(changes: &[Pair], at: Revision) -> Option<&Pair> {
    changes[..changes.partition_point(|pair| pair.modified <= at)].last()
}

/// Decodes the key-value pair in a record. Returns `None` for a tombstone.
fn stored<'r>(
    key: &'r [u8],
    version: Version,
    on_disk: &[u8],
    record: &'r [u8],
) -> Result<Option<Pair<&'r [u8]>>, Fault> {
    let foreign = || {
        schema::corrupt(on_disk, "it is stored in a pinned namespace, but is not a key-value pair")
    };
    (mvcc::kind(on_disk, record)? == Kind::Put)
        .then(|| mvcc::pair(key, version, record).ok_or_else(foreign))
        .transpose()
}

impl Pairs<'_> {
    /// Returns a key's key-value pair at revision `at`, or `None` if the key is absent.
    pub(crate) fn get(&self, user: &Bytes, at: Revision) -> Result<Option<Pair>, Fault> {
        if let Some(pair) = self.pending.keys.get(user).and_then(|changes| newest(changes, at)) {
            return Ok((!pair.is_deleted()).then(|| pair.clone()));
        }
        let from = Key::Data { key: key::internal(self.namespace, user), version: version_of(at) }
            .encode();
        let newest =
            self.point_reads.map_or_else(|| self.engine.newest(&from), |reads| reads.newest(&from));
        let Some((on_disk, record)) = newest? else { return Ok(None) };
        let version = schema::split_data(&on_disk).map_or(Version::ZERO, |(_, version)| version);
        Ok(stored(user, version, &on_disk, &record)?.map(
            |Pair { value, created, modified, version, lease, .. }| Pair {
                key: user.clone(),
                value: record.slice_ref(value),
                created,
                modified,
                version,
                lease,
            },
        ))
    }

    /// Calls `take` with the key-value pairs of a range in key order, until it returns `false`. The
    /// changes in `above` override both the engine and the pending writes. They must lie in the
    /// range and be in key order.
    pub(crate) fn each<'p>(
        &'p self,
        range: &'p KeyRange,
        at: Revision,
        above: impl Iterator<Item = &'p Pair>,
        mut take: impl FnMut(Pair<&[u8]>) -> bool,
    ) -> Result<(), Fault> {
        let pending = within(&self.pending.keys, range).filter_map(|changes| newest(changes, at));
        let mut newer = BTreeMap::new();
        newer.extend(pending.chain(above).map(|pair| (&pair.key, pair)));

        let mut newer = newer.into_values().peekable();
        let mut show = |pair: Pair<&[u8]>| pair.is_deleted() || take(pair);
        let mut goes_on = !range.is_empty();
        if range.is_one_key() {
            if newer.peek().is_none() {
                self.get(&range.start, at)?.map(|pair| show(pair.borrowed()));
            }
        } else if goes_on {
            let internal = KeyRange::in_namespace(self.namespace, &range.start, &range.end);
            let mut walk = Forward::skipping(
                self.engine,
                Some(self.hints),
                &internal,
                version_of(at),
                Version::MAX,
            )?;
            let mut key = Vec::new();
            let mut has_more = true;
            while goes_on && has_more {
                has_more = walk.pass(|cursor, part, version| {
                    key.clear();
                    schema::put_data_key(&mut key, part)
                        .ok_or_else(|| schema::corrupt(part, "it does not parse"))?;

                    let user = &key[NAMESPACE_PREFIX_BYTES..];
                    let mut is_replaced = false;
                    while let Some(pair) = newer.next_if(|pair| goes_on && pair.key[..] <= *user) {
                        is_replaced = pair.key == user;
                        goes_on = show(pair.borrowed());
                    }

                    if goes_on && !is_replaced {
                        goes_on = stored(user, version, cursor.key(), cursor.value())?
                            .is_none_or(&mut show);
                    }
                    Ok(())
                })?;
            }
        }

        while let Some(pair) = newer.next_if(|_| goes_on) {
            goes_on = show(pair.borrowed());
        }
        Ok(())
    }
}
