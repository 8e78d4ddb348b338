//! Plans placement with pure functions: the node that drives them (`cluster/placement.rs` of the server) collects the
//! view and executes the steps.
//!
//! ```text
//!   View (map, leaders; nodes that are alive, dead, slow, caught up)  ──  plan  ──>  one Step, or nothing to do
//!                                                                          │
//!        replicas: call off ─ repair ─ grow ─ shrink ─ zones ─ balance        leaders: away from bad nodes ─ load ─ heads
//!        bounds: split by size ─ split by load ─ merge
//!
//!   requests ── load::Gauge ──> Figures, on each leader ── Classifier ──> View::classes, on the driver
//!   ChangeReplicas ── change ──> a descriptor with the wanted replicas (Joining, Leaving)
//!   descriptor, Raft membership ── members::next_step ──> one MemberStep, executed by the partition's leader
//! ```
//!
//! There are two levels. The planner decides once *what* a partition should look like, and the partition's own
//! descriptor records it. *How* it gets there follows from the descriptor and the membership alone: any leader can
//! continue from any point, however often it is interrupted.
//!
//! **Invariant:** no I/O, clock, randomness or async here: the same view gives the same step on every node.
//! **Invariant:** no step is undone by a later one: each lowers a cost (see [`plan`]).

mod change;
mod class;
mod leaders;
mod limits;
pub mod load;
mod members;
mod merges;
pub mod namespaces;
mod refusal;
mod replicas;
mod splits;
mod view;

pub use change::{change, settled};
pub use class::{Class, Classes, Classifier};
pub use limits::{AUTOMATIC_PARTITIONS_MAX, least_split_bytes};
pub use members::{MemberStep, Membership, Progress, next_step};
pub use refusal::{Refusal, can_decommission, can_remove};
pub use replicas::short_of_replicas;
pub use splits::first_leader;
pub use view::View;

use bytes::Bytes;
use kontiki_types::command::Route;
use kontiki_types::{Epoch, NodeId, PartitionId, ReplicaId};

/// Partitions whose replicas change at the same time: each copies its data to another node, beside what users do.
pub const CHANGES_MAX: usize = 4;
/// Unsettled partitions from which on no further split or merge begins.
pub const RESHAPES_MAX: usize = 4;

/// One thing to do. Small on purpose: after each one the world is looked at again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Hands the leadership of a partition over.
    TransferLeader {
        /// The partition.
        partition: PartitionId,
        /// The present leader.
        from: NodeId,
        /// The next leader.
        to: NodeId,
    },
    /// Gives a partition replicas on other nodes. See [`change()`] for what it means.
    ChangeReplicas {
        /// The partition.
        partition: PartitionId,
        /// The `epoch.conf` of the descriptor that was looked at: a newer one refuses the step.
        conf: u64,
        /// Nodes that get a replica.
        add: Vec<NodeId>,
        /// Replicas that go.
        remove: Vec<ReplicaId>,
    },
    /// Notes that a node that was to go holds nothing any more.
    MarkGone {
        /// The node.
        node: NodeId,
    },
    /// Gives one half of a partition to a new one.
    Split {
        /// The parent.
        partition: PartitionId,
        /// The epoch of the descriptor that was looked at.
        epoch: Epoch,
        /// The first internal key of the right half.
        at: Bytes,
        /// Which half the child gets: the colder one.
        child_is_left: bool,
        /// The node that shall lead the child.
        first: NodeId,
        /// Why.
        reason: SplitReason,
    },
    /// Lets a partition absorb its right neighbour, which is on the same nodes.
    Merge {
        /// The one that stays, as it was looked at.
        left: Route,
        /// The one that goes, as it was looked at.
        right: Route,
    },
}

impl Step {
    /// Whether two looks want the same. Of a split only partition and epoch count: its key, and with it the rest, moves
    /// with the data and the load.
    pub fn is_same_decision(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Split { partition, epoch, .. }, Self::Split { partition: other, epoch: other_epoch, .. }) => {
                (partition, epoch) == (other, other_epoch)
            }
            _ => self == other,
        }
    }
}

/// Why the planner splits a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitReason {
    /// It is above the size limit.
    Size,
    /// Another machine can take a part of its load.
    Load,
}

impl SplitReason {
    /// The label in metrics and logs.
    pub fn name(self) -> &'static str {
        match self {
            Self::Size => "size",
            Self::Load => "load",
        }
    }
}

/// The next step towards a well-placed cluster, or `None` if nothing is worth its disturbance.
///
/// The cost of a view is a list, compared from its first field on, and every step strictly lowers it:
/// 1. changes that can never end, because a replica that joins is on a node that is dead or going (they are called off);
/// 2. replicas on nodes that are lost, dead or leaving;
/// 3. replicas that partitions lack, or have too many;
/// 4. nodes that are leaving or lost, hold nothing, and are not yet noted as gone;
/// 5. partitions led by nodes that are leaving or slow;
/// 6. the sum of the squared sizes of partitions above the size limit, then the same of loads that may be cut;
/// 7. small, cold neighbours, then the nodes that only one of two such has;
/// 8. pairs of replicas of one partition in one zone;
/// 9. the sum of the squared weights of the nodes' replicas;
/// 10. the sum of the squared loads that the nodes lead;
/// 11. the same of the numbers of leaders;
/// 12. how many transfers it takes to lower that;
/// 13. partitions not led by their first voter.
///
/// So carrying out the steps of a view that does not change otherwise ends.
pub fn plan(view: &View) -> Option<Step> {
    replicas::call_off(view)
        .or_else(|| replicas::repair(view))
        .or_else(|| replicas::resize(view))
        .or_else(|| replicas::gone(view))
        .or_else(|| leaders::escape(view))
        .or_else(|| splits::by_size(view))
        .or_else(|| splits::by_load(view))
        .or_else(|| replicas::balance(view))
        .or_else(|| leaders::by_load(view))
        .or_else(|| splits::to_even_out(view))
        .or_else(|| leaders::spread(view))
        .or_else(|| merges::merge(view))
}
