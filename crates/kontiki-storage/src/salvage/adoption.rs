//! Replaces the replicas of an engine with new ones that cover all data records, when the old
//! replicas' records are incomplete.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kontiki_types::{
    ClockKind, Descriptor, Epoch, Fault, KeyRange, NamespaceId, NodeId, PartitionId, ReplicaId,
    Version, encoding, key,
};

use crate::engine::{Batch, Engine};
use crate::machine::Machine;
use crate::mvcc;
use crate::schema::{self, Key};

/// The size at which a batch is written.
pub(super) const BATCH_BYTES: usize = 1024 * 1024;

/// What the data records say about their namespaces.
#[derive(Debug, Default)]
pub struct Namespaces {
    /// The highest version outside of pinned namespaces.
    clock: Version,
    /// The pinned (etcd-compatible) namespaces, each with its highest revision.
    pinned: BTreeMap<NamespaceId, Version>,
}

impl Namespaces {
    /// Reads all data records.
    pub fn read(engine: &dyn Engine) -> Result<Self, Fault> {
        let mut newest = BTreeMap::<NamespaceId, Version>::new();
        let mut pinned = BTreeSet::new();

        let (from, to) = schema::data(&KeyRange::all());
        let mut cursor = engine.cursor(&from, &to)?;
        cursor.seek(&from)?;
        while cursor.valid() {
            if let Key::Data { key, version } = Key::decode(cursor.key())? {
                let namespace = key::namespace_of(&key);
                newest
                    .entry(namespace)
                    .and_modify(|known| *known = version.max(*known))
                    .or_insert(version);
                pinned.extend(mvcc::pair(&key, version, cursor.value()).map(|_| namespace));
            }
            cursor.next()?;
        }

        let (pinned, others): (BTreeMap<_, _>, BTreeMap<_, _>) =
            newest.into_iter().partition(|(id, _)| pinned.contains(id));
        Ok(Self { clock: others.into_values().max().unwrap_or_default(), pinned })
    }

    /// Records that a namespace is pinned, though it may have no record.
    pub fn pin(&mut self, namespace: NamespaceId) {
        self.pinned.entry(namespace).or_default();
    }

    /// Returns the pinned namespaces.
    pub fn pinned(&self) -> Vec<NamespaceId> {
        self.pinned.keys().copied().collect()
    }

    /// Returns a version above all others.
    pub(super) fn advance_clock(&mut self) -> Version {
        self.clock = self.clock.next(ClockKind::Hybrid, 0);
        self.clock
    }

    /// Divides the key space into the system namespace, the pinned namespaces, and the ranges
    /// between those.
    fn ranges(&self) -> Vec<(KeyRange, ClockKind, Version)> {
        let mut start = KeyRange::namespace(NamespaceId::DEFAULT).start;
        let mut ranges =
            vec![(KeyRange::new(Bytes::new(), start.clone()), ClockKind::Hybrid, self.clock)];
        for (namespace, revision) in &self.pinned {
            let own = KeyRange::namespace(*namespace);
            ranges.push((KeyRange::new(start, own.start.clone()), ClockKind::Hybrid, self.clock));
            start = own.end.clone();
            ranges.push((own, ClockKind::Counter, *revision));
        }

        // The end of the last possible namespace is empty.
        if !start.is_empty() {
            ranges.push((KeyRange::new(start, Bytes::new()), ClockKind::Hybrid, self.clock));
        }
        ranges.retain(|(range, ..)| !range.is_empty());
        ranges
    }
}

/// Returns an index up to which a partition's log is known to be applied. The record may be
/// outdated, if a newer one is lost.
pub fn applied_index(engine: &dyn Engine, partition: PartitionId) -> Result<Option<u64>, Fault> {
    type Applied = (u64, Version, Option<Bytes>, Option<Bytes>, Version);

    let record = engine.get(&Key::<&[u8]>::Applied { partition }.encode())?;
    let applied = record.and_then(|record| encoding::decode::<Applied>(&record).ok());
    Ok(applied.and_then(|(index, _, position, ..)| position.map(|_| index)))
}

/// Returns a descriptor that a partition has had, if one is left.
pub fn descriptor(
    engine: &dyn Engine,
    partition: PartitionId,
) -> Result<Option<Descriptor>, Fault> {
    let record = engine.get(&Key::<&[u8]>::Replica { partition }.encode())?;
    Ok(record
        .and_then(|record| encoding::decode::<(Descriptor, ReplicaId)>(&record).ok())
        .map(|(descriptor, _)| descriptor))
}

/// Deletes everything except the data records, and creates replicas on `node` that cover all keys
/// and have applied `position`. Their epoch is zero, so any real replica ranks higher.
pub fn adopt_records(
    engine: &Arc<dyn Engine>,
    namespaces: &Namespaces,
    node: NodeId,
    position: &Bytes,
) -> Result<(), Fault> {
    let (data_from, data_to) = schema::data(&KeyRange::all());
    delete(engine.as_ref(), &[], &data_from)?;
    delete(engine.as_ref(), &data_to, &[])?;

    // Real ids are counted up from the system partition's.
    let ids = [PartitionId::SYSTEM].into_iter().chain((0..u64::MAX).rev().map(PartitionId));
    for (id, (range, clock, newest)) in ids.zip(namespaces.ranges()) {
        let descriptor = Descriptor {
            epoch: Epoch { conf: 0, bounds: 0 },
            clock,
            ..Descriptor::new(id, range, &[node])
        };
        Machine::adopt(engine.clone(), descriptor, newest, position.clone())?;
    }
    Ok(())
}

fn delete(engine: &dyn Engine, from: &[u8], to: &[u8]) -> Result<(), Fault> {
    let mut batch = Batch::new();
    let mut cursor = engine.cursor(from, to)?;
    cursor.seek(from)?;
    while cursor.valid() {
        batch.delete(cursor.key());
        if batch.size_bytes() >= BATCH_BYTES {
            engine.write(&std::mem::take(&mut batch))?;
        }
        cursor.next()?;
    }
    engine.write(&batch)
}
