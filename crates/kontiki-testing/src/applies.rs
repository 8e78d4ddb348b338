//! The applies of one machine's replicas: holds them up, and notes the state with which each child of a split begins.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_storage::engine::{Engine as _, MemoryEngine};
use kontiki_storage::machine::Machine;
use kontiki_types::PartitionId;
use parking_lot::Mutex;

use crate::clock;

/// See the module.
#[derive(Default)]
pub struct Applies {
    /// Until when each partition stands still, in true us; `None` stands for all.
    stalls: Mutex<BTreeMap<Option<PartitionId>, u64>>,
    /// The partitions that the running process has applied, with the content hash of those that began at entry 0.
    first: Mutex<BTreeMap<PartitionId, Option<u64>>>,
}

impl Applies {
    /// Lets the replica of a partition apply nothing until this time; `None`: all replicas. Their logs and votes go on.
    pub fn stall_until_us(&self, partition: Option<PartitionId>, until: u64) {
        self.stalls.lock().insert(partition, until);
    }

    /// Ends all stalls.
    pub fn stall_no_more(&self) {
        self.stalls.lock().clear();
    }

    pub(crate) fn is_stalled(&self, partition: PartitionId) -> bool {
        let stalls = self.stalls.lock();
        [None, Some(partition)].iter().filter_map(|which| stalls.get(which)).any(|until| *until > clock::now_us())
    }

    /// Called before each apply. A child leaves its first state within a few steps, so a look from outside would miss it.
    pub(crate) fn note_first(&self, engine: &Arc<MemoryEngine>, partition: PartitionId) {
        self.first.lock().entry(partition).or_insert_with(|| {
            let export = Machine::export(engine.view(), partition).ok()??;
            let is_first = export.header().applied_index == 0 && export.header().position.is_some();
            is_first.then(|| export.content_hash().ok())?
        });
    }

    /// The content hash at entry 0 of each replica that has gone on from there in the running process.
    pub fn first_contents(&self) -> Vec<(PartitionId, u64)> {
        self.first.lock().iter().filter_map(|(partition, hash)| Some((*partition, (*hash)?))).collect()
    }

    /// The process has ended.
    pub(crate) fn died(&self) {
        self.first.lock().clear();
    }
}
