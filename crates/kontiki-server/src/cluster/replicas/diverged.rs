//! Lists this node's replicas whose history differs from their leader's. Nothing is repaired
//! without the operator, because such a replica may hold the only copy of acknowledged writes.

use kontiki_raft::Group;
use kontiki_types::problem::{Problem, Severity, code};

use crate::state::this_node::ThisNode;

/// The maximum number of partitions that one problem names.
const NAMED_MAX: usize = 8;

/// Updates the node's list of problems.
pub(super) fn note(this: &ThisNode) {
    let node = this.node;
    let replicas = this.replicas.all();
    let map = this.map.current();
    let is_member = |group: &Group| {
        map.get(group.partition()).and_then(|one| one.node_of(group.replica())) == Some(node)
    };

    let stopped = named(replicas.iter().filter(|group| group.has_diverged() && is_member(group)))
        .map(|partitions| {
            let summary = format!(
                "the replica of {partitions} on {node} is stopped, because it may hold writes that \
                 the majority lacks: nodes were started on snapshots or copies of their \
                 directories, or its data is corrupt"
            );
            let remedy = "copy this node's data directory if you need those writes; then run \
                          `kontiki check --discard-diverged`, which replaces the replica by a copy \
                          of the majority's; if it stays stopped, start this node with an empty \
                          directory";
            Problem::new(code::REPLICA_DIVERGED, Severity::Critical, summary, remedy).on(node)
        });

    let undecided =
        named(replicas.iter().filter(|group| group.refuses_leader())).map(|partitions| {
            let summary = format!(
                "the replica of {partitions} on {node} and its leader have committed different \
                 writes"
            );
            let remedy = "start the missing nodes, so that a majority decides; if none does, stop \
                          all nodes, and recover from the directories whose writes you want to \
                          keep";
            Problem::new(code::REPLICA_DIVERGED, Severity::Critical, summary, remedy).on(node)
        });

    // No check reaches a replica that has left its partition.
    let removed = replicas
        .iter()
        .filter(|group| group.has_diverged() && !is_member(group))
        .filter_map(|group| {
            let mark = this.replicas.groups()?.kept_by(group)?;
            let summary = format!(
                "{node} keeps its removed replica of {}, which has committed writes that the \
                 majority lacks, and takes no new one",
                group.partition()
            );
            let remedy = format!(
                "copy this node's data directory if you need those writes; then delete its file \
                 log/{mark}"
            );
            Some(Problem::new(code::REPLICA_DIVERGED, Severity::Critical, summary, remedy).on(node))
        });
    let removed: Vec<_> = removed.take(NAMED_MAX).collect();

    this.problems.note("diverged", stopped.into_iter().chain(undecided).chain(removed));
}

/// Names the partitions of the replicas, if there are any.
fn named<'a>(replicas: impl Iterator<Item = &'a Group>) -> Option<String> {
    let names: Vec<_> = replicas.map(|group| group.partition().to_string()).collect();
    match names.len() {
        0 => None,
        1..=NAMED_MAX => Some(names.join(", ")),
        count => Some(format!("{} and {} more", names[..NAMED_MAX].join(", "), count - NAMED_MAX)),
    }
}
