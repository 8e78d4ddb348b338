//! Hooks that run when a replica on one simulated machine applies log entries. They can stall the
//! replica, and they record the initial state of each partition that a split creates.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_storage::engine::{Engine as _, MemoryEngine};
use kontiki_storage::machine::Machine;
use kontiki_types::PartitionId;
use parking_lot::Mutex;

use crate::clock;

/// Tracks which replicas on one machine are stalled from applying log entries, and the replicas'
/// initial states.
#[derive(Default)]
pub struct Applies {
    /// The simulated time, in microseconds, until which each partition is stalled. The key `None`
    /// stands for all partitions.
    stalls: Mutex<BTreeMap<Option<PartitionId>, u64>>,
    /// The partitions for which the running process has applied log entries. The value is a hash of
    /// the initial contents, if the replica began at applied index 0.
    first: Mutex<BTreeMap<PartitionId, Option<u64>>>,
}

impl Applies {
    /// Stops a partition's replica from applying entries until this time. `None` stalls all
    /// replicas. They still append to their logs and vote.
    pub fn stall_until_us(&self, partition: Option<PartitionId>, until: u64) {
        self.stalls.lock().insert(partition, until);
    }

    /// Ends all stalls.
    pub fn stall_no_more(&self) {
        self.stalls.lock().clear();
    }

    pub(crate) fn is_stalled(&self, partition: PartitionId) -> bool {
        let stalls = self.stalls.lock();
        [None, Some(partition)]
            .iter()
            .filter_map(|which| stalls.get(which))
            .any(|until| *until > clock::now_us())
    }

    /// Records a replica's initial state, unless it is recorded already. This is called before each
    /// apply, because a replica created by a split leaves that state within a few simulation steps,
    /// and polling would miss it.
    pub(crate) fn note_first(&self, engine: &Arc<MemoryEngine>, partition: PartitionId) {
        self.first.lock().entry(partition).or_insert_with(|| {
            let export = Machine::export(engine.view(), partition).ok()??;
            let is_first = export.header().applied_index == 0 && export.header().position.is_some();
            is_first.then(|| export.content_hash().ok())?
        });
    }

    /// Returns a hash of the initial contents of each replica that began at applied index 0 in the
    /// running process.
    pub fn first_contents(&self) -> Vec<(PartitionId, u64)> {
        self.first
            .lock()
            .iter()
            .filter_map(|(partition, hash)| Some((*partition, (*hash)?)))
            .collect()
    }

    /// Resets the recorded states after the process has died.
    pub(crate) fn died(&self) {
        self.first.lock().clear();
    }
}
