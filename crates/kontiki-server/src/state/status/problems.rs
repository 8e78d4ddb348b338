//! This node's part in the list of problems: those that only it can see.

use kontiki_raft::Loops;
use kontiki_types::limits::NODES_EVER_MAX;
use kontiki_types::problem::{NodeProblems, Problem, Severity, code};
use kontiki_types::replication::odd;
use kontiki_types::{NamespaceId, NodeId, NodeState, PartitionId, PartitionMap};

use crate::state::Access;
use crate::state::this_node::ThisNode;

/// The maximum number of commands in a remedy. The next ones appear once these have been run.
const COMMANDS_MAX: usize = 8;
/// The smallest replication factor that survives the loss of a node.
const REDUNDANT_MIN: u32 = 3;

/// Returns the problems that this node's status does not show. It waits neither for the disk nor
/// for another node.
pub(crate) fn own_problems(this: &ThisNode) -> NodeProblems {
    let mut problems = this.problems.of_loops();
    problems.extend(too_few_replicas(this).or_else(|| single_replicas(this)));
    problems.extend(stale_rules(this));
    problems.extend(stopped_loops(&this.loops, this.node));
    problems.extend(few_node_ids(this.map.current().nodes.len()));
    problems.extend(this.problems.of_ports());

    let backups = &this.metrics.backups;
    let mut own = backups.with_findings(NodeProblems::new(
        this.node,
        problems,
        this.wall_ms(),
        backups.get_ms(),
    ));
    own.links = this.peers.report();
    own.certificate_due_ms = this.access.certificate_due_ms();
    own.elections = this.problems.elections();
    own
}

/// The message of a panic may quote a key, so only the log has it.
fn stopped_loops(loops: &Loops, node: NodeId) -> Option<Problem> {
    let names = Some(loops.stopped()).filter(|names| !names.is_empty())?;
    let summary = format!("a panic has ended background work on {node}: {}", names.join(", "));
    let remedy = "restart the node, and report the panic in its log as a bug";
    Some(Problem::new(code::LOOP_STOPPED, Severity::Warning, summary, remedy).on(node))
}

fn stale_rules(this: &ThisNode) -> Option<Problem> {
    this.authorizer.check_rules_age().err().filter(|_| this.access.is_closed())?;
    let summary = format!(
        "{} refuses its users, because its access rules are older than --rules-max-age",
        this.node
    );
    let remedy = "let it reach the leader of the system partition";
    Some(Problem::new(code::PORT_UNAVAILABLE, Severity::Critical, summary, remedy).on(this.node))
}

/// Compares the partitions with their replication factors, which the leader of the system partition
/// knows best. A store that has always been a single node is meant to have one replica.
fn too_few_replicas(this: &ThisNode) -> Option<Problem> {
    this.replicas.get(PartitionId::SYSTEM).filter(|system| system.is_leader())?;
    let held = this.system.last_read().filter(|held| held.map.nodes.len() > 1)?;
    let short = held
        .map
        .partitions
        .iter()
        .filter(|one| one.voters().count() < odd(held.replication.of_partition(one) as usize))
        .count();
    let summary = format!(
        "fewer replicas than configured: {short} of {} partitions",
        held.map.partitions.len()
    );
    if short == 0 {
        return None;
    }

    // Never advise a single replica. The setting would outlast the lack of nodes, and silence this
    // problem.
    let possible = odd(active_nodes(&held.map)) as u32;
    if possible < REDUNDANT_MIN {
        let remedy = "add nodes until there are three; with fewer, the loss of one node can cause \
                      an outage, and lose writes";
        return Some(Problem::new(code::TOO_FEW_REPLICAS, Severity::Warning, summary, remedy));
    }

    let too_high =
        held.replication.namespaces.iter().filter(|(_, own)| **own > possible).map(|(id, _)| *id);
    let remedy = match commands_to_set_replicas(
        &this.access,
        possible,
        held.replication.cluster > possible,
        too_high,
    ) {
        Some(commands) => format!("add nodes, or lower the number with {commands}"),
        None => "wait if `kontiki partitions` shows joining replicas; otherwise add nodes that \
                 have room"
            .to_owned(),
    };
    Some(Problem::new(code::TOO_FEW_REPLICAS, Severity::Warning, summary, remedy))
}

/// Points out a cluster that has the nodes for redundancy, but is set to keep a single replica.
fn single_replicas(this: &ThisNode) -> Option<Problem> {
    this.replicas.get(PartitionId::SYSTEM).filter(|system| system.is_leader())?;
    let held =
        this.system.last_read().filter(|held| odd(held.replication.cluster as usize) == 1)?;
    let nodes = Some(active_nodes(&held.map)).filter(|nodes| *nodes >= REDUNDANT_MIN as usize)?;

    let summary = format!(
        "the cluster is set to one replica although it has {nodes} nodes, so losing a disk loses \
         data"
    );
    let remedy = format!("unless that is intended, run `kontiki replicas set {REDUNDANT_MIN}`");
    Some(Problem::new(code::TOO_FEW_REPLICAS, Severity::Note, summary, remedy))
}

/// Returns the commands that set the replication factor of these namespaces, and of the cluster if
/// `with_cluster` is true. Deleted namespaces are left out, because their factor cannot be changed.
pub(crate) fn commands_to_set_replicas(
    access: &Access,
    replicas: u32,
    with_cluster: bool,
    namespaces: impl IntoIterator<Item = NamespaceId>,
) -> Option<String> {
    let policy = access.policy();
    let live = namespaces
        .into_iter()
        .filter_map(|id| policy.namespaces().get(id))
        .filter(|one| one.gone_at_ms.is_none());
    let of_namespaces =
        live.map(|one| format!("`kontiki replicas set {replicas} -n {}`", one.name));
    let of_cluster = with_cluster.then(|| format!("`kontiki replicas set {replicas}`"));

    let commands: Vec<_> = of_cluster.into_iter().chain(of_namespaces).take(COMMANDS_MAX).collect();
    (!commands.is_empty()).then(|| commands.join(" and "))
}

fn active_nodes(map: &PartitionMap) -> usize {
    map.nodes.iter().filter(|node| node.state == NodeState::Active).count()
}

/// Returns a problem once half of the node ids are used. Its text is the same on all nodes, so that
/// it is listed once.
fn few_node_ids(used: usize) -> Option<Problem> {
    let (severity, share) = match used * 4 / NODES_EVER_MAX {
        0 | 1 => return None,
        2 => (Severity::Note, "half"),
        3 => (Severity::Warning, "three quarters"),
        _ => (Severity::Critical, "all"),
    };
    let summary = format!(
        "the cluster has used {share} of its {NODES_EVER_MAX} node ids, and no node can join \
         without a new one"
    );
    let remedy = "end any crash loop, keep data directories over restarts, and plan to restore a \
                  backup into a new cluster";
    Some(Problem::new(code::NODE_IDS_LOW, severity, summary, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_warns_long_before_its_node_ids_run_out() {
        let severities = [3, 2047, 2048, 3071, 3072, 4095, 4096]
            .map(|used| few_node_ids(used).map(|one| one.severity.name()));
        assert_eq!(
            severities,
            [
                None,
                None,
                Some("note"),
                Some("note"),
                Some("warning"),
                Some("warning"),
                Some("critical")
            ]
        );
    }
}
