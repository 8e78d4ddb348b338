//! Removes a replica from this node, and leaves a tombstone.
//!
//! A replica id is never used again: one that was removed and came back empty could vote for what it has forgotten. So
//! a *tombstone* stays, one number for each partition, and nothing at or below it is made here again.
//!
//! Everything goes in one step, by the same road as an installation: ranges that are replaced by nothing. So there is
//! no half-removed replica to be repaired, whenever the power fails.

use kontiki_types::{Descriptor, Fault, PartitionId, ReplicaId, encoding};

use super::Machine;
use super::header;
use super::import::replace_one;
use crate::engine::{Engine, Stage};
use crate::schema::{self, Key};

impl Machine {
    /// Removes the replica of a partition: its data, its sessions, all that is known of it; only the tombstone stays.
    /// Durable when it returns. No machine of this replica may be used any more, and its readers must be retired
    /// before. The room on disk is free after the next compaction of the range that is returned, which the caller may
    /// ask for; `None` if there was no replica.
    pub fn destroy(engine: &dyn Engine, partition: PartitionId) -> Result<Option<Descriptor>, Fault> {
        let Some((descriptor, replica)) = header::load_replica(&|key| engine.get(key), partition)? else { return Ok(None) };
        let newest = Self::tombstone(engine, partition)?.map_or(replica, |known| known.max(replica));
        let mut stage = engine.stage()?;
        stage_removal(&mut *stage, partition, newest)?;
        let kinds = schema::kinds_by_key(header::has_ends(&|key| engine.get(key), partition)?);
        for (from, to) in kinds.iter().map(|kind| kind(&descriptor.range)).filter(|(from, to)| from < to) {
            stage.replace(&from, &to)?;
        }
        let (from, to) = schema::data(&descriptor.range);
        engine.horizons().forget(&from, &to);
        stage.install()?;
        Ok(Some(descriptor))
    }

    /// The newest replica of a partition that was removed from this node.
    pub fn tombstone(engine: &dyn Engine, partition: PartitionId) -> Result<Option<ReplicaId>, Fault> {
        Ok(header::load_value(&|key| engine.get(key), &Key::Tombstone { partition })?.map(ReplicaId))
    }

    /// Another partition with a replica here whose range overlaps that of a descriptor.
    pub fn overlapping(engine: &dyn Engine, descriptor: &Descriptor) -> Result<Option<PartitionId>, Fault> {
        let others = Self::replicas(engine)?.into_iter().map(|(other, _)| other);
        Ok(others
            .filter(|other| other.id != descriptor.id)
            .find(|other| other.range.overlaps(&descriptor.range))
            .map(|other| other.id))
    }

    /// All replicas of this engine, of one moment: a split or a merge beside the call is seen whole or not at all.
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

/// Stages that a tombstone takes the place of all records of a replica but its data.
pub(super) fn stage_removal(stage: &mut dyn Stage, partition: PartitionId, replica: ReplicaId) -> Result<(), Fault> {
    let (from, to) = schema::sessions(partition);
    stage.replace(&from, &to)?;
    for key in [Key::Replica { partition }, Key::Applied { partition }, Key::Floor { partition }] {
        replace_one(stage, &key, None)?;
    }
    replace_one(stage, &Key::Tombstone { partition }, Some(&encoding::encode(&replica.0)))
}
