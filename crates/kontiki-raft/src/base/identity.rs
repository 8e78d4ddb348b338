//! Identity of both ends of a message: cluster, node, disk, and which start of the node it is. Both ends check both, by
//! what this node knows of the others, before they look at anything else. An answer is checked like a message.
//!
//! ```text
//!   node A ── Envelope{from: node, store, start; to: node, store, start} ──> node B
//!             B: is `to` me? is `from` who the map says it is, in its newest start, and still a member?
//!   node A <── answer, with the ends exchanged ── node B
//!             A: is it from B, as the map knows B? only then openraft sees it
//! ```
//!
//! A node whose directory was replaced by an older copy of itself has forgotten votes and entries that it acknowledged.
//! It would help to elect a leader that lacks what was committed. Its start number tells: it is not newer than the one
//! that the cluster has seen.
//!
//! **Invariant:** a message alone never stops a node, because any process could forge one. If another node takes this
//! one for an older copy, or for one that was removed, this node asks the others ([`Members::suspect`]).

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use kontiki_types::partition::Incarnation;
use kontiki_types::{ClusterId, ClusterLevel, Lineage, NodeId, NodeState, PartitionId, ReplicaId, StoreId};

use crate::base::transport::{Address, Envelope, MESSAGE_FORMAT, Refusal, TransportError};

/// What this node's copy of the map says of another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// Its disk; `None` until it has registered one.
    pub store: Option<StoreId>,
    /// Its newest start that the cluster has heard of.
    pub incarnation: Incarnation,
    /// Its state in the cluster.
    pub state: NodeState,
}

/// Why a node should ask the other members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Suspicion {
    /// A node takes this one for an older copy of itself, for one with another disk, or for one that was removed.
    Misfit {
        /// The node that says so.
        by: NodeId,
        /// What it says.
        why: String,
    },
    /// Messages arrive for a replica that this node does not hold: the map has changed, perhaps.
    UnknownReplica {
        /// The partition.
        partition: PartitionId,
    },
}

/// What a node knows of the nodes of its cluster. Implemented by the server, over its copy of the map.
pub trait Members: Send + Sync + 'static {
    /// What is known of a node; `None`: nothing, which is no reason to refuse it.
    fn member(&self, node: NodeId) -> Option<Member>;

    /// Reports a reason to ask for the other members' map. Called while a message is handled: must return at once.
    fn suspect(&self, suspicion: Suspicion);
}

/// This node, and what it knows of the others.
#[derive(Clone)]
pub(crate) struct Identity {
    /// The cluster's id when the node was started.
    pub(crate) cluster: ClusterId,
    /// The id that takes its place, if the cluster has been created since.
    pub(crate) founded: Arc<OnceLock<ClusterId>>,
    pub(crate) node: NodeId,
    pub(crate) store: StoreId,
    pub(crate) incarnation: Incarnation,
    /// That start, and those that it descends from.
    pub(crate) lineage: Arc<Lineage>,
    pub(crate) members: Arc<dyn Members>,
    pub(crate) level: ClusterLevel,
}

impl Identity {
    /// The cluster's present id.
    pub(crate) fn cluster(&self) -> ClusterId {
        self.founded.get().copied().unwrap_or(self.cluster)
    }

    /// What is known of a node.
    pub(crate) fn known(&self, node: NodeId) -> Member {
        self.members.member(node).unwrap_or_default()
    }

    /// Checks a message, or an answer: meant for this node, from a member of its cluster, in a format that is known
    /// here.
    pub(crate) fn check(&self, message: &Envelope) -> Result<(), TransportError> {
        if message.cluster != self.cluster() {
            let why = format!("the message is of cluster {}, this node is in {}", message.cluster, self.cluster());
            return Err(TransportError::refused(Refusal::Misdelivered, why));
        }
        if message.to_node != self.node {
            let why =
                format!("the message is meant for {}, this is {}: two nodes may share an address", message.to_node, self.node);
            return Err(TransportError::refused(Refusal::Misdelivered, why));
        }
        self.check_to(message)?;
        if message.format != MESSAGE_FORMAT {
            let why =
                format!("message format {} is not known here, only {MESSAGE_FORMAT}; upgrade the older node", message.format);
            return Err(TransportError::refused(Refusal::Malformed, why));
        }
        self.check_from(message)
    }

    /// The receiving half: the sender means this disk, in this start or an earlier one (then its map is old).
    fn check_to(&self, message: &Envelope) -> Result<(), TransportError> {
        let (node, own) = (self.node, self.store);
        let why = if message.to_store != StoreId::default() && message.to_store != own {
            format!(
                "the message is meant for store {}, this is {own}: the data directory of {node} was replaced",
                message.to_store
            )
        } else if self.lineage.is_older_copy_of(message.to_incarnation) {
            let (known, own) = (message.to_incarnation.starts, self.incarnation.starts);
            format!("the message is meant for start {known} of {node}, this is start {own}: an older copy of its data directory")
        } else {
            return Ok(());
        };
        self.members.suspect(Suspicion::Misfit { by: message.from_node, why: why.clone() });
        Err(TransportError::refused(Refusal::ReceiverReplaced, why))
    }

    /// The sending half: as the map knows the sender.
    fn check_from(&self, message: &Envelope) -> Result<(), TransportError> {
        let (from, known) = (message.from_node, self.known(message.from_node));
        let refuse = |refusal, why: String| Err(TransportError::refused(refusal, why));
        if !known.state.is_member() {
            let why = format!("{from} is {}: it no longer takes part; join its process as a new node", known.state);
            return refuse(Refusal::SenderRemoved, why);
        }
        if let Some(store) = known.store.filter(|store| *store != message.from_store) {
            let why = format!(
                "{from} is registered with store {store}, the message comes from store {}: the data directory of {from} was replaced; \
                 start it with the old directory, or join it as a new node",
                message.from_store
            );
            return refuse(Refusal::SenderReplaced, why);
        }
        let is_silent = message.from_incarnation == Incarnation::UNKNOWN && known.incarnation != Incarnation::UNKNOWN;
        if is_silent || message.from_incarnation.is_older_copy_of(known.incarnation) {
            let why = format!(
                "{from} was seen in start {}, the message comes from start {}: its data directory is an older copy of itself, or was started \
                 twice; join it as a new node with an empty directory",
                known.incarnation.starts, message.from_incarnation.starts
            );
            return refuse(Refusal::SenderOutdated, why);
        }
        let level = self.level.now();
        if message.from_level < level {
            let knows = message.from_level;
            let why = format!(
                "{from} runs a program that knows level {knows}, the cluster is at level {level}; start a newer version there"
            );
            return refuse(Refusal::SenderTooOld, why);
        }
        Ok(())
    }

    /// An envelope to the disk and the start of a node, as this node knows them.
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

    /// Accepts an answer only from the node and replica that were asked, as this node knows them. Notes a refusal.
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
                address.to, address.partition, answer.from_replica, answer.partition, answer.from_node
            );
            return Err(TransportError::refused(Refusal::Misdelivered, why));
        }
        Ok(answer)
    }

    /// Looks at a peer's refusal: if the peer says that this node does not fit, the others are asked.
    pub(crate) fn note_refused(&self, by: NodeId, error: &TransportError) {
        if let TransportError::Rejected { refusal, why } = error
            && matches!(
                refusal,
                Refusal::SenderRemoved | Refusal::SenderReplaced | Refusal::SenderOutdated | Refusal::SenderTooOld
            )
        {
            self.members.suspect(Suspicion::Misfit { by, why: why.clone() });
        }
    }
}

/// The identity of a replica: the sending half of every envelope.
#[derive(Clone)]
pub(crate) struct ReplicaIdentity {
    pub(crate) identity: Identity,
    pub(crate) partition: PartitionId,
    pub(crate) replica: ReplicaId,
}

impl ReplicaIdentity {
    /// An envelope to a replica of the same group.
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
