//! This node's part in the list of problems: those that only it can see, and the whole list for its metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_types::problem::{NodeProblems, Problem, Severity, code};
use kontiki_types::replication::odd;
use kontiki_types::{Descriptor, PartitionId};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::ThisNode;
use crate::state::fitness::Fitness;

/// The interval between surveys of the cluster while the metrics are being scraped.
const SURVEY_EVERY: Duration = Duration::from_secs(10);
/// The number of surveys that follow a scrape. They outlast the usual scrape intervals.
const SURVEYS_PER_SCRAPE: usize = 30;
/// How long a survey waits for a silent node.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Noted {
    /// The current problems that each background loop has found.
    by_finder: Mutex<BTreeMap<&'static str, Vec<Problem>>>,
    /// The problems of the whole cluster, if a recent survey has listed them.
    surveyed: Mutex<Option<Vec<Problem>>>,
    scraped: Notify,
}

impl ThisNode {
    /// Which nodes have a full disk or damaged data files.
    pub(crate) fn fitness(&self) -> &Fitness {
        &self.inner.fitness
    }

    /// Replaces the problems that `finder` has reported, and logs each kind when it appears.
    pub(crate) fn note_problems(&self, finder: &'static str, problems: impl IntoIterator<Item = Problem>) {
        let problems: Vec<_> = problems.into_iter().collect();
        let before = self.inner.problems.by_finder.lock().insert(finder, problems.clone()).unwrap_or_default();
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
        let mut problems: Vec<_> = self.inner.problems.by_finder.lock().values().flatten().cloned().collect();
        problems.extend(self.too_few_replicas());
        let backups = self.metrics().backups();
        backups.with_findings(NodeProblems::new(self.node(), problems, self.wall_ms(), backups.get_ms()))
    }

    /// Compares the partitions with their replication factors, which the leader of the system partition knows best. A store that
    /// has always been a single node is meant to have one replica.
    fn too_few_replicas(&self) -> Option<Problem> {
        self.replica(PartitionId::SYSTEM).filter(|system| system.is_leader())?;
        let held = self.last_held().filter(|held| held.map.nodes.len() > 1)?;
        let voters = |one: &Descriptor| one.replicas.iter().filter(|replica| replica.votes()).count();
        let short =
            held.map.partitions.iter().filter(|one| voters(one) < odd(held.replication.of_partition(one) as usize)).count();
        let summary = format!("fewer replicas than configured: {short} of {} partitions", held.map.partitions.len());
        let remedy = "wait if `kontiki partitions` shows joining replicas; otherwise add nodes, or lower the number with `kontiki replicas set`";
        (short > 0).then(|| Problem::new(code::TOO_FEW_REPLICAS, Severity::Warning, summary, remedy))
    }

    /// Returns the problems for a scrape of the metrics, which must not wait. The first scrape gets only this node's own.
    pub(super) fn scrape_problems(&self) -> Vec<Problem> {
        self.inner.problems.scraped.notify_one();
        let surveyed = self.inner.problems.surveyed.lock().clone();
        surveyed.unwrap_or_else(|| self.own_problems().problems)
    }

    /// Surveys the cluster for as long as the metrics are scraped, so that an unmonitored node sends nothing.
    pub(crate) async fn survey_for_scrapes(self) {
        let Noted { surveyed, scraped, .. } = &self.inner.problems;
        let surveying = async {
            loop {
                scraped.notified().await;
                for _ in 0..SURVEYS_PER_SCRAPE {
                    let Ok(client) = self.poller(SURVEY_TIMEOUT) else { return };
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
