//! Verifies the identity of a message's sender and receiver: cluster, node, store (the data
//! directory) and incarnation (which start of the node it is). Both sides check both identities
//! against what they know of the cluster before they process anything else. Replies are checked
//! like requests.
//!
//! ```text
//!   node A ── Envelope{from: node, store, incarnation; to: node, store, incarnation} ──> node B
//!             B: is `to` this node? does `from` match the map, in its newest incarnation, and is it still a member?
//!   node A <── reply, with sender and receiver swapped ── node B
//!             A: does the sender match B's record in the map? only then is the reply passed to openraft
//! ```
//!
//! A node whose directory was replaced by an older copy of itself has lost votes and entries that
//! it acknowledged. It could help to elect a leader that lacks committed entries. Its start counter
//! reveals this, because the counter is not higher than the one that the cluster has already seen.
//!
//! **Invariant:** a message alone never stops a node, because any process could forge one. If a
//! peer claims that this node is an older copy or was removed, this node verifies the claim with
//! the other members ([`Members::suspect`]).

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use kontiki_types::partition::Incarnation;
use kontiki_types::{
    ClusterId, ClusterLevel, Lineage, NodeId, NodeState, PartitionId, ReplicaId, StoreId,
};

use crate::base::transport::{Address, Envelope, MESSAGE_FORMAT, Refusal, TransportError};

/// What this node's copy of the partition map records about another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The id of the node's data directory, or `None` until it has registered one.
    pub store: Option<StoreId>,
    /// The node's most recent start (incarnation) that the cluster knows of.
    pub incarnation: Incarnation,
    /// The node's state in the cluster.
    pub state: NodeState,
}

/// A reason for a node to compare its partition map with those of the other members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Suspicion {
    /// A peer claims that this node runs on an older copy of its data directory or on a different
    /// directory, was removed, or runs a version that is too old.
    Misfit {
        /// The node that makes the claim.
        by: NodeId,
        /// The peer's explanation.
        why: String,
    },
    /// Messages arrive for a replica that this node does not have, so the map may have changed.
    UnknownReplica {
        /// The partition.
        partition: PartitionId,
    },
}

/// A node's knowledge of the other nodes in its cluster. The server implements it on top of its
/// copy of the map.
pub trait Members: Send + Sync + 'static {
    /// Returns what is known about a node. `None` means that the node is unknown, which is no
    /// reason to reject its messages.
    fn member(&self, node: NodeId) -> Option<Member>;

    /// Reports a reason to fetch the map from the other members. It is called while a message is
    /// being handled and must not block.
    fn suspect(&self, suspicion: Suspicion);
}

/// This node's identity, and its knowledge of the other nodes.
#[derive(Clone)]
pub(crate) struct Identity {
    /// The cluster's id when the node was started.
    pub(crate) cluster: ClusterId,
    /// The id that replaces `cluster`, if the cluster was created after the node started.
    pub(crate) founded: Arc<OnceLock<ClusterId>>,
    pub(crate) node: NodeId,
    pub(crate) store: StoreId,
    pub(crate) incarnation: Incarnation,
    /// The current start (incarnation) of this node, and the earlier starts that it descends from.
    pub(crate) lineage: Arc<Lineage>,
    pub(crate) members: Arc<dyn Members>,
    pub(crate) level: ClusterLevel,
}

impl Identity {
    /// Returns the cluster's current id.
    pub(crate) fn cluster(&self) -> ClusterId {
        self.founded.get().copied().unwrap_or(self.cluster)
    }

    /// Returns what is known about a node, or the default if it is unknown.
    pub(crate) fn known(&self, node: NodeId) -> Member {
        self.members.member(node).unwrap_or_default()
    }

    /// Checks that a request or reply is addressed to this node, comes from a member of its
    /// cluster, and has a supported format.
    pub(crate) fn check(&self, message: &Envelope) -> Result<(), TransportError> {
        if message.cluster != self.cluster() {
            let why = format!(
                "the message is of cluster {}, this node is in {}",
                message.cluster,
                self.cluster()
            );
            return Err(TransportError::refused(Refusal::Misdelivered, why));
        }
        if message.to_node != self.node {
            let why = format!(
                "the message is meant for {}, this is {}: two nodes may share an address",
                message.to_node, self.node
            );
            return Err(TransportError::refused(Refusal::Misdelivered, why));
        }
        self.check_to(message)?;
        if message.format != MESSAGE_FORMAT {
            let why = format!(
                "message format {} is not known here, only {MESSAGE_FORMAT}; upgrade the older \
                 node",
                message.format
            );
            return Err(TransportError::refused(Refusal::Malformed, why));
        }
        self.check_from(message)
    }

    /// Checks the receiver's identity. The message must be addressed to this data directory, and to
    /// the node's current start (incarnation) or, if the sender's map is stale, an earlier one.
    fn check_to(&self, message: &Envelope) -> Result<(), TransportError> {
        let node = self.node;
        let own = self.store;
        let why = if message.to_store != StoreId::default() && message.to_store != own {
            format!(
                "the message is meant for store {}, this is {own}: the data directory of {node} \
                 was replaced",
                message.to_store
            )
        } else if self.lineage.is_older_copy_of(message.to_incarnation) {
            let known = message.to_incarnation.starts;
            let own = self.incarnation.starts;
            format!(
                "the message is meant for start {known} of {node}, this is start {own}: an older \
                 copy of its data directory"
            )
        } else {
            return Ok(());
        };
        self.members.suspect(Suspicion::Misfit { by: message.from_node, why: why.clone() });
        Err(TransportError::refused(Refusal::ReceiverReplaced, why))
    }

    /// Checks the sender's identity against the map.
    fn check_from(&self, message: &Envelope) -> Result<(), TransportError> {
        let from = message.from_node;
        let known = self.known(message.from_node);
        let refuse = |refusal, why: String| Err(TransportError::refused(refusal, why));
        if !known.state.is_member() {
            let why = format!(
                "{from} is {}: it no longer takes part; join its process as a new node",
                known.state
            );
            return refuse(Refusal::SenderRemoved, why);
        }

        if let Some(store) = known.store.filter(|store| *store != message.from_store) {
            let why = format!(
                "{from} is registered with store {store}, the message comes from store {}: the \
                 data directory of {from} was replaced; start it with the old directory, or join \
                 it as a new node",
                message.from_store
            );
            return refuse(Refusal::SenderReplaced, why);
        }

        let is_silent = message.from_incarnation == Incarnation::UNKNOWN
            && known.incarnation != Incarnation::UNKNOWN;
        if is_silent || message.from_incarnation.is_older_copy_of(known.incarnation) {
            let why = format!(
                "{from} was seen in start {}, the message comes from start {}: its data directory \
                 is an older copy of itself, or was started twice; join it as a new node with an \
                 empty directory",
                known.incarnation.starts, message.from_incarnation.starts
            );
            return refuse(Refusal::SenderOutdated, why);
        }

        let level = self.level.now();
        if message.from_level < level {
            let knows = message.from_level;
            let why = format!(
                "{from} runs a program that knows level {knows}, the cluster is at level {level}; \
                 start a newer version there"
            );
            return refuse(Refusal::SenderTooOld, why);
        }
        Ok(())
    }

    /// Builds an envelope for another node, addressed to the store id and incarnation that this
    /// node knows for it.
    pub(crate) fn envelope(
        &self,
        to_node: NodeId,
        address: Address,
        kind: u32,
        payload: Bytes,
        attachments: Vec<Bytes>,
    ) -> Envelope {
        let known = self.known(to_node);
        Envelope {
            cluster: self.cluster(),
            from_node: self.node,
            from_store: self.store,
            from_incarnation: self.incarnation,
            from_level: self.level.known(),
            to_node,
            to_store: known.store.unwrap_or_default(),
            to_incarnation: known.incarnation,
            partition: address.partition,
            from_replica: address.from,
            to_replica: address.to,
            kind,
            format: MESSAGE_FORMAT,
            payload,
            attachments,
        }
    }

    /// Accepts a reply only if it comes from the addressed node and replica, and matches what this
    /// node knows about them. If the peer refused the request, also records the refusal.
    pub(crate) fn checked(
        &self,
        asked: NodeId,
        address: Address,
        answer: Result<Envelope, TransportError>,
    ) -> Result<Envelope, TransportError> {
        let answer = answer.inspect_err(|error| self.note_refused(asked, error))?;
        self.check(&answer)?;
        if (answer.from_node, answer.address()) != (asked, address.reversed()) {
            let why = format!(
                "{asked} was asked as replica {} of {}, the answer is of replica {} of {} on {}",
                address.to,
                address.partition,
                answer.from_replica,
                answer.partition,
                answer.from_node
            );
            return Err(TransportError::refused(Refusal::Misdelivered, why));
        }
        Ok(answer)
    }

    /// Examines a peer's refusal. If the peer rejects this node's identity or version, triggers a
    /// check with the other members.
    pub(crate) fn note_refused(&self, by: NodeId, error: &TransportError) {
        if let TransportError::Rejected { refusal, why } = error
            && matches!(
                refusal,
                Refusal::SenderRemoved
                    | Refusal::SenderReplaced
                    | Refusal::SenderOutdated
                    | Refusal::SenderTooOld
            )
        {
            self.members.suspect(Suspicion::Misfit { by, why: why.clone() });
        }
    }
}

/// The identity of a replica, which fills the sender fields of every envelope.
#[derive(Clone)]
pub(crate) struct ReplicaIdentity {
    pub(crate) identity: Identity,
    pub(crate) partition: PartitionId,
    pub(crate) replica: ReplicaId,
}

impl ReplicaIdentity {
    /// Builds an envelope addressed to another replica of the same group.
    pub(crate) fn envelope(
        &self,
        to_node: NodeId,
        to_replica: ReplicaId,
        kind: u32,
        payload: Bytes,
        attachments: Vec<Bytes>,
    ) -> Envelope {
        self.identity.envelope(to_node, self.address(to_replica), kind, payload, attachments)
    }

    pub(crate) fn address(&self, to: ReplicaId) -> Address {
        Address { partition: self.partition, from: self.replica, to }
    }
}

#[cfg(test)]
mod tests;
