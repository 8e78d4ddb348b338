//! What is wrong, according to this node's loops and ports? `status` adds what the other owners
//! show.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use kontiki_types::problem::{Problem, Severity};
use kontiki_types::{NodeId, PartitionId};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::state::Network;
use crate::state::port_limit::PortLimit;

/// The interval between surveys of the cluster while the metrics are being scraped.
const SURVEY_EVERY: Duration = Duration::from_secs(10);
/// The number of surveys that follow a scrape. They outlast the usual scrape intervals.
const SURVEYS_PER_SCRAPE: usize = 30;
/// How long a survey waits for a silent node.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long unplanned elections are remembered, and how many of them.
const ELECTIONS_WINDOW: Duration = Duration::from_secs(600);
const ELECTIONS_MAX: usize = 4096;

/// The problems that have been reported to this node.
#[derive(Default)]
pub(crate) struct Problems {
    node: NodeId,
    /// The current problems that each background loop has found.
    by_finder: Mutex<BTreeMap<&'static str, Vec<Problem>>>,
    /// The problems of the whole cluster, if a recent survey has listed them.
    surveyed: Mutex<Option<Vec<Problem>>>,
    scraped: Notify,
    ports: Mutex<Vec<Arc<PortLimit>>>,
    /// The partition, term and time of the unplanned elections in which this node has taken part,
    /// the newest first.
    elections: Mutex<VecDeque<(PartitionId, u64, Instant)>>,
}

impl Problems {
    pub(crate) fn new(node: NodeId) -> Self {
        Self { node, ..Self::default() }
    }

    /// Replaces the problems that `finder` has reported, and logs each kind when it appears.
    pub(crate) fn note(&self, finder: &'static str, problems: impl IntoIterator<Item = Problem>) {
        let problems: Vec<_> = problems.into_iter().collect();
        let before = self.by_finder.lock().insert(finder, problems.clone()).unwrap_or_default();
        for new in problems.iter().filter(|new| {
            before.iter().all(|old| (&old.code, old.severity) != (&new.code, new.severity))
        }) {
            if new.severity == Severity::Critical {
                tracing::error!(node = %self.node, "{new}");
            } else {
                tracing::warn!(node = %self.node, "{new}");
            }
        }
    }

    /// Lists a problem whenever this port is at its limit of connections.
    pub(crate) fn monitor_port(&self, limit: Arc<PortLimit>) {
        self.ports.lock().push(limit);
    }

    pub(crate) fn note_election(&self, partition: PartitionId, term: u64) {
        let mut elections = self.elections.lock();
        elections.truncate(ELECTIONS_MAX - 1);
        elections.push_front((partition, term, Instant::now()));
    }

    pub(super) fn of_loops(&self) -> Vec<Problem> {
        self.by_finder.lock().values().flatten().cloned().collect()
    }

    pub(super) fn of_ports(&self) -> Vec<Problem> {
        self.ports.lock().iter().filter_map(|port| port.problem(self.node)).collect()
    }

    /// Returns the partition and term of each recent unplanned election, and its age in ms.
    pub(super) fn elections(&self) -> BTreeMap<(PartitionId, u64), u64> {
        let elections = self.elections.lock();
        let recent = elections.iter().take_while(|(.., at)| at.elapsed() < ELECTIONS_WINDOW);
        recent
            .map(|(partition, term, at)| ((*partition, *term), at.elapsed().as_millis() as u64))
            .collect()
    }

    /// Returns the cluster's problems for a scrape of the metrics, which must not wait. The first
    /// scrape gets `None`.
    pub(super) fn scrape(&self) -> Option<Vec<Problem>> {
        self.scraped.notify_one();
        self.surveyed.lock().clone()
    }

    /// Surveys the cluster for as long as the metrics are scraped, so that an unmonitored node
    /// sends nothing.
    pub(crate) async fn survey_for_scrapes(self: Arc<Self>, network: Arc<Network>) {
        loop {
            self.scraped.notified().await;
            for _ in 0..SURVEYS_PER_SCRAPE {
                let Ok(client) = network.poller(SURVEY_TIMEOUT) else { return };
                let problems = client.problems().await.ok();
                *self.surveyed.lock() = problems;
                sleep(SURVEY_EVERY).await;
            }
            if futures::poll!(std::pin::pin!(self.scraped.notified())).is_ready() {
                self.scraped.notify_one();
            } else {
                *self.surveyed.lock() = None;
            }
        }
    }
}
