//! Removes a replica from this node, and leaves a tombstone.
//!
//! A replica id is never reused, because a removed replica that came back empty would vote without
//! knowing its earlier state. So a *tombstone* remains: one replica id per partition, at or below
//! which no replica is ever created here again.
//!
//! Removal is atomic. It uses the same mechanism as a snapshot installation, and replaces the
//! replica's ranges with empty ones. A power failure therefore never leaves a half-removed replica.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_types::{Descriptor, Fault, PartitionId, ReplicaId, encoding};

use super::Machine;
use super::header;
use crate::engine::{Engine, Stage};
use crate::schema::{self, Key};

impl Machine {
    /// Removes a partition's replica with its data, sessions and metadata, leaving only the
    /// tombstone. The removal is durable when this returns. The replica's readers must be retired
    /// first, and its state machine must no longer be used.
    ///
    /// Returns the replica's descriptor, or `None` if there was no replica. The disk space is freed
    /// by the next compaction of the descriptor's range.
    pub fn destroy(
        engine: &dyn Engine,
        partition: PartitionId,
    ) -> Result<Option<Descriptor>, Fault> {
        let Some((descriptor, replica)) = header::load_replica(&|key| engine.get(key), partition)?
        else {
            return Ok(None);
        };
        let newest =
            Self::tombstone(engine, partition)?.map_or(replica, |known| known.max(replica));
        let mut stage = engine.stage()?;
        stage_removal(&mut *stage, partition, newest)?;
        let kinds = schema::kinds_by_key(header::has_expiry(&|key| engine.get(key), partition)?);
        for (from, to) in
            kinds.iter().map(|kind| kind(&descriptor.range)).filter(|(from, to)| from < to)
        {
            stage.replace(&from, &to)?;
        }
        let (from, to) = schema::data(&descriptor.range);
        engine.horizons().forget(&from, &to);
        stage.install()?;
        Ok(Some(descriptor))
    }

    /// Removes all replicas by [resetting](Engine::reset) a damaged engine. The engine then holds
    /// only tombstones (records of removed replicas): one for each of `replicas`, and the earlier
    /// tombstones that can still be read.
    pub fn destroy_all(
        engine: &dyn Engine,
        replicas: &[(PartitionId, ReplicaId)],
        damage: &Fault,
    ) -> Result<(), Fault> {
        let mut records = BTreeMap::new();
        let mut read_earlier = || {
            let (from, to) = schema::tombstones();
            let mut cursor = engine.cursor(&from, &to)?;
            cursor.seek(&from)?;
            while cursor.valid() {
                records.insert(
                    Bytes::copy_from_slice(cursor.key()),
                    Bytes::copy_from_slice(cursor.value()),
                );
                cursor.next()?;
            }
            Ok(())
        };
        match read_earlier() {
            Ok(()) | Err(Fault::Corrupt { .. }) => {}
            // An earlier attempt may have left the engine closed, so reopen it before returning the
            // fault.
            Err(fault) => return engine.reopen().and(Err(fault)),
        }
        for (partition, replica) in replicas {
            records.insert(
                Key::<&[u8]>::Tombstone { partition: *partition }.encode().into(),
                encoding::encode(&replica.0).into(),
            );
        }
        engine.reset(&Vec::from_iter(records), damage)
    }

    /// Returns the id of the newest replica of a partition that was removed from this node.
    pub fn tombstone(
        engine: &dyn Engine,
        partition: PartitionId,
    ) -> Result<Option<ReplicaId>, Fault> {
        Ok(header::load_value(&|key| engine.get(key), &Key::Tombstone { partition })?
            .map(ReplicaId))
    }

    /// Returns all replicas of this engine from one snapshot, so a concurrent split or merge is
    /// seen entirely or not at all.
    pub(super) fn replicas(engine: &dyn Engine) -> Result<Vec<(Descriptor, ReplicaId)>, Fault> {
        let (from, to) = schema::replicas();
        let mut cursor = engine.cursor(&from, &to)?;
        cursor.seek(&from)?;
        let mut found = Vec::new();
        while cursor.valid() {
            found.push(header::decode_replica(cursor.key(), cursor.value())?);
            cursor.next()?;
        }
        Ok(found)
    }
}

/// Stages the removal of all of a replica's records except its data, and stages the tombstone that
/// marks its id as removed.
pub(super) fn stage_removal(
    stage: &mut dyn Stage,
    partition: PartitionId,
    replica: ReplicaId,
) -> Result<(), Fault> {
    let (from, to) = schema::sessions(partition);
    stage.replace(&from, &to)?;
    for key in [Key::Replica { partition }, Key::Applied { partition }, Key::Floor { partition }] {
        replace_one(stage, &key, None)?;
    }
    replace_one(stage, &Key::Tombstone { partition }, Some(&encoding::encode(&replica.0)))
}

/// Stages setting a single record to `value`, or deleting it if `value` is `None`.
pub(super) fn replace_one(
    stage: &mut dyn Stage,
    key: &Key<&[u8]>,
    value: Option<&[u8]>,
) -> Result<(), Fault> {
    let from = key.encode();
    let to = [&from[..], &[0]].concat();
    stage.replace(&from, &to)?;
    value.map_or(Ok(()), |value| stage.put(&from, value))
}
