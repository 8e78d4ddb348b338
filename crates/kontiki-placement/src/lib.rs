//! Plans the placement of replicas and leaders, and splits and merges, with pure functions. The placement driver
//! (`cluster/placement/driver.rs` in the server) collects the cluster's state into a `View`, and executes the planned steps.
//!
//! ```text
//!   View (map, leaders; nodes that are alive, dead, slow, caught up)  ──  plan  ──>  one Step, or nothing to do
//!                                                                          │
//!        replicas: cancel ─ repair ─ grow ─ shrink ─ zones ─ balance          leaders: off bad nodes ─ by load ─ by count
//!        ranges: split by replication factor ─ by size ─ by load ─ by apply ─ merge
//!
//!   requests ── load::Gauge ──> Figures, on each leader ── Classifier ──> View::classes, on the driver
//!   ChangeReplicas ── change ──> a descriptor with the desired replicas (Joining, Leaving)
//!   descriptor, Raft membership ── members::next_step ──> one MemberStep, executed by the partition's leader
//! ```
//!
//! There are two levels. The planner decides once *what* a partition should look like, and the partition's own descriptor
//! records the decision. *How* the partition gets there is derived from the descriptor and the Raft membership alone, so
//! any leader can resume after any interruption.
//!
//! **Invariant:** there is no I/O, clock, randomness or async here, so the same view gives the same step on every node.
//!
//! **Invariant:** no step is undone by a later step, because each lowers a cost (see [`plan`]).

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
mod scale;
mod splits;
mod step;
mod view;

pub use change::{change, settled};
pub use class::Classifier;
pub use limits::{AUTOMATIC_PARTITIONS_MAX, CHANGES_MAX, LEASE_PERCENT_MAX, RESHAPES_MAX, adaptive_settings, least_split_bytes};
pub use members::{MemberStep, Membership, Progress, next_step};
pub use refusal::{Refusal, can_decommission, can_remove};
pub use replicas::short_of_replicas;
pub use splits::first_leader;
pub use step::{SplitReason, Step};
pub use view::{Class, Classes, View};

/// Returns the next step towards a well-placed cluster, or `None` if no step is worth its disruption.
///
/// The cost of a view is the following list, compared lexicographically. Every step strictly lowers it.
///
/// 1. Replica changes that can never finish, because a joining replica's node is dead or being removed. They are cancelled.
/// 2. Replicas on nodes that are lost, dead or leaving.
/// 3. Boundaries between different replication factors that lie inside a partition, then missing or surplus replicas.
/// 4. Leaving or lost nodes that hold nothing and are not yet marked as gone.
/// 5. Partitions led by nodes that are leaving or slow.
/// 6. For each reason to split, the sum of squares over the partitions that it applies to: size above the limit, leases near
///    their limits, load, and time spent applying. A merge adds to no sum, as its result is at most half of a split threshold.
/// 7. Boundaries between neighbours that should be merged, then the nodes that hold only one partition of such a pair.
/// 8. Pairs of replicas of one partition in the same zone.
/// 9. The sum over nodes of the squared total weight of each node's replicas. A replica's weight grows with its size.
/// 10. The sum over nodes of the squared total load of the partitions that each node leads.
/// 11. The sum over nodes of the squared number of partitions that each node leads.
/// 12. The number of leader transfers needed to lower the previous item.
/// 13. Partitions not led by their preferred leader, the descriptor's first voter.
///
/// Repeatedly planning and executing steps therefore terminates, as long as nothing else changes the view.
pub fn plan(view: &View) -> Option<Step> {
    replicas::cancel_change(view)
        .or_else(|| replicas::repair(view))
        .or_else(|| replicas::resize(view))
        .or_else(|| replicas::gone(view))
        .or_else(|| leaders::escape(view))
        .or_else(|| splits::by_factor(view))
        .or_else(|| splits::by_size(view))
        .or_else(|| splits::by_load(view))
        .or_else(|| splits::by_apply(view))
        .or_else(|| replicas::balance(view))
        .or_else(|| leaders::by_load(view))
        .or_else(|| splits::to_even_out(view))
        .or_else(|| leaders::spread(view))
        .or_else(|| merges::merge(view))
}
