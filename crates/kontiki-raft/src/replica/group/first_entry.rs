//! Writes the first entry of a new group, which names its voters. A replica without that entry
//! votes, but never campaigns.
//!
//! **Invariant:** whichever replica writes the entry, it has the same log id and the same content.

use std::collections::BTreeMap;

use kontiki_types::{CallError, Descriptor};
use openraft::EntryPayload;
use openraft::entry::RaftEntry as _;
use openraft::errors::{InitializeError, RaftError};

use super::Group;
use crate::base::type_config::{
    AppendRequest, Entry, LeaderId, LogId, Membership, ReplicaNode, Vote,
};

/// A leader id above those with which replicas start, and below those of all elections.
const NO_LEADER: LeaderId = LeaderId { term: 0, node_id: u64::MAX };

impl Group {
    /// Writes the first entry, and campaigns. Call it only on the first voter of a new group. Does
    /// nothing if the group already has a log. Also does nothing if the group was created by a
    /// split, because its empty replicas would otherwise start a second history without the data.
    pub async fn initialize(&self) -> Result<(), CallError> {
        if self.descriptor().epoch.bounds > 1 { Ok(()) } else { self.initialize_empty().await }
    }

    /// Like [`Group::initialize`], even if a split created the partition. Its former data must have
    /// been given up.
    pub async fn initialize_empty(&self) -> Result<(), CallError> {
        match self.raft().initialize(voters(&self.descriptor())).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(CallError::unavailable(format!(
                "{} cannot be initialised: {error}",
                self.shared().partition
            ))),
        }
    }

    /// Writes the entry that the first voter writes, so that this replica can campaign without it.
    /// Does nothing if the replica has a log, or if its descriptor is not that of a new partition.
    ///
    /// openraft's own call would give the entry another log id, and refuses a replica that has
    /// voted. So this handles the append with which every leader of the group begins. That append
    /// commits nothing, and changes nothing if a real one has overtaken it.
    pub async fn initialize_for_first_voter(&self) -> Result<(), CallError> {
        let descriptor = self.descriptor();
        let is_new = (descriptor.epoch.conf, descriptor.epoch.bounds) == (1, 1)
            && self.status().last_next == 0;
        let Some(first) = descriptor.voters().next().filter(|_| is_new) else { return Ok(()) };

        let id = LogId { leader_id: LeaderId { term: 0, node_id: first.id.0 }, index: 0 };
        let membership = Membership::from(voters(&descriptor));
        let leader_id = self.log().vote().map_or(NO_LEADER, |vote| vote.leader_id).max(NO_LEADER);
        let request = AppendRequest {
            vote: Vote { leader_id, committed: true },
            prev_log_id: None,
            entries: vec![Entry::new(id, EntryPayload::Membership(membership))],
            leader_commit: None,
        };
        let appended = self.raft().append_entries(request).await;
        appended.map(drop).map_err(|error| self.shared().stopped(&error))
    }
}

fn voters(descriptor: &Descriptor) -> BTreeMap<u64, ReplicaNode> {
    descriptor.voters().map(|voter| (voter.id.0, ReplicaNode { node: voter.node.0 })).collect()
}
