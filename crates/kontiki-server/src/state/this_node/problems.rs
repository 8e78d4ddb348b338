//! This node's part in the list of problems: those that only it can see, and the whole list for its metrics.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use kontiki_types::limits::NODES_EVER_MAX;
use kontiki_types::problem::{NodeProblems, Problem, Severity, code};
use kontiki_types::replication::odd;
use kontiki_types::{Descriptor, NamespaceId, NodeState, PartitionId, PartitionMap};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::Parts;
use crate::state::fitness::Fitness;
use crate::state::links::PeerLinks;
use crate::state::port_limit::PortLimit;

/// The interval between surveys of the cluster while the metrics are being scraped.
const SURVEY_EVERY: Duration = Duration::from_secs(10);
/// The number of surveys that follow a scrape. They outlast the usual scrape intervals.
const SURVEYS_PER_SCRAPE: usize = 30;
/// How long a survey waits for a silent node.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of commands in a remedy. The next ones appear once these have been run.
const COMMANDS_MAX: usize = 8;
/// The smallest replication factor that survives the loss of a node.
const REDUNDANT_MIN: u32 = 3;
/// How long unplanned elections are remembered, and how many of them.
const ELECTIONS_WINDOW: Duration = Duration::from_secs(600);
const ELECTIONS_MAX: usize = 4096;

#[derive(Default)]
pub(crate) struct Noted {
    /// The current problems that each background loop has found.
    by_finder: Mutex<BTreeMap<&'static str, Vec<Problem>>>,
    /// The problems of the whole cluster, if a recent survey has listed them.
    surveyed: Mutex<Option<Vec<Problem>>>,
    scraped: Notify,
    links: Mutex<PeerLinks>,
    ports: Mutex<Vec<Arc<PortLimit>>>,
    /// The partition, term and time of the unplanned elections in which this node has taken part, the newest first.
    elections: Mutex<VecDeque<(PartitionId, u64, Instant)>>,
}

impl Parts {
    /// Which nodes should lead nothing.
    pub(crate) fn fitness(&self) -> &Fitness {
        &self.fitness
    }

    /// The state of the links to the other members.
    pub(crate) fn links(&self) -> MutexGuard<'_, PeerLinks> {
        self.problems.links.lock()
    }

    /// Lists a problem whenever this port is at its limit of connections.
    pub(crate) fn monitor_port(&self, limit: Arc<PortLimit>) {
        self.problems.ports.lock().push(limit);
    }

    /// Records an unplanned election.
    pub(crate) fn note_election(&self, partition: PartitionId, term: u64) {
        let mut elections = self.problems.elections.lock();
        elections.truncate(ELECTIONS_MAX - 1);
        elections.push_front((partition, term, Instant::now()));
    }

    /// The time from which this node's certificate should be replaced.
    pub(super) fn certificate_due_ms(&self) -> Option<u64> {
        self.access().guard.as_ref()?.due_ms()
    }

    /// Replaces the problems that `finder` has reported, and logs each kind when it appears.
    pub(crate) fn note_problems(&self, finder: &'static str, problems: impl IntoIterator<Item = Problem>) {
        let problems: Vec<_> = problems.into_iter().collect();
        let before = self.problems.by_finder.lock().insert(finder, problems.clone()).unwrap_or_default();
        for new in problems.iter().filter(|new| before.iter().all(|old| (&old.code, old.severity) != (&new.code, new.severity))) {
            if new.severity == Severity::Critical {
                tracing::error!(node = %self.node(), "{new}");
            } else {
                tracing::warn!(node = %self.node(), "{new}");
            }
        }
    }

    /// Returns the problems that this node's status does not show. It waits neither for the disk nor for another node.
    pub(crate) fn own_problems(&self) -> NodeProblems {
        let mut problems: Vec<_> = self.problems.by_finder.lock().values().flatten().cloned().collect();
        problems.extend(self.too_few_replicas().or_else(|| self.single_replicas()));
        problems.extend(self.stale_rules());
        problems.extend(self.stopped_loops());
        problems.extend(few_node_ids(self.map_copy().current().nodes.len()));
        problems.extend(self.problems.ports.lock().iter().filter_map(|port| port.problem(self.node())));

        let backups = self.metrics().backups();
        let mut own = backups.with_findings(NodeProblems::new(self.node(), problems, self.wall_ms(), backups.get_ms()));
        own.links = self.links().report();
        own.certificate_due_ms = self.certificate_due_ms();

        let elections = self.problems.elections.lock();
        let recent = elections.iter().take_while(|(.., at)| at.elapsed() < ELECTIONS_WINDOW);
        own.elections = recent.map(|(partition, term, at)| ((*partition, *term), at.elapsed().as_millis() as u64)).collect();
        own
    }

    /// The message of a panic may quote a key, so only the log has it.
    fn stopped_loops(&self) -> Option<Problem> {
        let names = Some(self.loops().stopped()).filter(|names| !names.is_empty())?;
        let summary = format!("a panic has ended background work on {}: {}", self.node(), names.join(", "));
        let remedy = "restart the node, and report the panic in its log as a bug";
        Some(Problem::new(code::LOOP_STOPPED, Severity::Warning, summary, remedy).on(self.node()))
    }

    fn stale_rules(&self) -> Option<Problem> {
        self.authorizer.check_rules_age().err().filter(|_| self.access().is_closed())?;
        let summary = format!("{} refuses its users, because its access rules are older than --rules-max-age", self.node());
        let remedy = "let it reach the leader of the system partition";
        Some(Problem::new(code::PORT_UNAVAILABLE, Severity::Critical, summary, remedy).on(self.node()))
    }

    /// Compares the partitions with their replication factors, which the leader of the system partition knows best. A store that
    /// has always been a single node is meant to have one replica.
    fn too_few_replicas(&self) -> Option<Problem> {
        self.replicas.get(PartitionId::SYSTEM).filter(|system| system.is_leader())?;
        let held = self.system.last_read().filter(|held| held.map.nodes.len() > 1)?;
        let voters = |one: &Descriptor| one.replicas.iter().filter(|replica| replica.votes()).count();
        let short =
            held.map.partitions.iter().filter(|one| voters(one) < odd(held.replication.of_partition(one) as usize)).count();
        let summary = format!("fewer replicas than configured: {short} of {} partitions", held.map.partitions.len());
        if short == 0 {
            return None;
        }

        // Never advise a single replica. The setting would outlast the lack of nodes, and silence this problem.
        let possible = odd(active_nodes(&held.map)) as u32;
        if possible < REDUNDANT_MIN {
            let remedy = "add nodes until there are three; with fewer, each partition has only one copy";
            return Some(Problem::new(code::TOO_FEW_REPLICAS, Severity::Warning, summary, remedy));
        }

        let too_high = held.replication.namespaces.iter().filter(|(_, own)| **own > possible).map(|(id, _)| *id);
        let remedy = match self.commands_to_set_replicas(possible, held.replication.cluster > possible, too_high) {
            Some(commands) => format!("add nodes, or lower the number with {commands}"),
            None => "wait if `kontiki partitions` shows joining replicas; otherwise add nodes that have room".to_owned(),
        };
        Some(Problem::new(code::TOO_FEW_REPLICAS, Severity::Warning, summary, remedy))
    }

    /// Points out a cluster that has the nodes for redundancy, but is set to keep a single replica.
    fn single_replicas(&self) -> Option<Problem> {
        self.replicas.get(PartitionId::SYSTEM).filter(|system| system.is_leader())?;
        let held = self.system.last_read().filter(|held| held.replication.cluster == 1)?;
        let nodes = Some(active_nodes(&held.map)).filter(|nodes| *nodes >= REDUNDANT_MIN as usize)?;

        let summary = format!("the cluster is set to one replica although it has {nodes} nodes, so losing a disk loses data");
        let remedy = format!("unless that is intended, run `kontiki replicas set {REDUNDANT_MIN}`");
        Some(Problem::new(code::TOO_FEW_REPLICAS, Severity::Note, summary, remedy))
    }

    /// Returns the commands that set the replication factor of these namespaces, and of the cluster if `with_cluster` is true.
    /// Deleted namespaces are left out, because their factor cannot be changed.
    pub(crate) fn commands_to_set_replicas(
        &self,
        replicas: u32,
        with_cluster: bool,
        namespaces: impl IntoIterator<Item = NamespaceId>,
    ) -> Option<String> {
        let policy = self.access().policy();
        let live = namespaces.into_iter().filter_map(|id| policy.namespaces().get(id)).filter(|one| one.gone_at_ms.is_none());
        let of_namespaces = live.map(|one| format!("`kontiki replicas set {replicas} -n {}`", one.name));
        let of_cluster = with_cluster.then(|| format!("`kontiki replicas set {replicas}`"));

        let commands: Vec<_> = of_cluster.into_iter().chain(of_namespaces).take(COMMANDS_MAX).collect();
        (!commands.is_empty()).then(|| commands.join(" and "))
    }

    /// Returns the problems for a scrape of the metrics, which must not wait. The first scrape gets only this node's own.
    pub(super) fn scrape_problems(&self) -> Vec<Problem> {
        self.problems.scraped.notify_one();
        let surveyed = self.problems.surveyed.lock().clone();
        surveyed.unwrap_or_else(|| self.own_problems().problems)
    }

    /// Surveys the cluster for as long as the metrics are scraped, so that an unmonitored node sends nothing.
    pub(crate) async fn survey_for_scrapes(self: Arc<Self>) {
        let Noted { surveyed, scraped, .. } = &self.problems;
        let surveying = async {
            loop {
                scraped.notified().await;
                for _ in 0..SURVEYS_PER_SCRAPE {
                    let Ok(client) = self.network.poller(SURVEY_TIMEOUT) else { return };
                    let problems = client.problems().await.ok();
                    *surveyed.lock() = problems;
                    sleep(SURVEY_EVERY).await;
                }
                if futures::poll!(std::pin::pin!(scraped.notified())).is_ready() {
                    scraped.notify_one();
                } else {
                    *surveyed.lock() = None;
                }
            }
        };
        self.stopping().run_until_cancelled(surveying).await;
    }
}

fn active_nodes(map: &PartitionMap) -> usize {
    map.nodes.iter().filter(|node| node.state == NodeState::Active).count()
}

/// Returns a problem once half of the node ids are used. Its text is the same on all nodes, so that it is listed once.
fn few_node_ids(used: usize) -> Option<Problem> {
    let (severity, share) = match used * 4 / NODES_EVER_MAX {
        0 | 1 => return None,
        2 => (Severity::Note, "half"),
        3 => (Severity::Warning, "three quarters"),
        _ => (Severity::Critical, "all"),
    };
    let summary =
        format!("the cluster has used {share} of its {NODES_EVER_MAX} node ids, and no node can join without a new one");
    let remedy = "end any crash loop, keep data directories over restarts, and plan to restore a backup into a new cluster";
    Some(Problem::new(code::NODE_IDS_LOW, severity, summary, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_warns_long_before_its_node_ids_run_out() {
        let severities = [3, 2047, 2048, 3071, 3072, 4095, 4096].map(|used| few_node_ids(used).map(|one| one.severity.name()));
        assert_eq!(severities, [None, None, Some("note"), Some("note"), Some("warning"), Some("warning"), Some("critical")]);
    }
}
