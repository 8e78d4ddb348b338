//! Lets an embedded client follow the elections that its node's replicas see. A leader that has fallen silent sends no redirect, so
//! calls would otherwise wait for it until its connection times out.

use std::collections::BTreeMap;

use kontiki_types::{CallError, NodeId, PartitionId, Retry};
use tokio::sync::watch;
use tokio::time::{Duration, Instant, sleep};

use super::{Router, Target};

/// How long a former leader may still answer. Its own answer is better, because it says whether a write was applied.
const GRACE: Duration = Duration::from_millis(100);
/// How long an election is remembered. Only the attempts that were in flight at the time need it.
const KEPT_FOR: Duration = Duration::from_secs(2);

/// The winners of the latest elections, and when they became known.
#[derive(Clone, Default)]
pub(super) struct Elections(watch::Sender<BTreeMap<PartitionId, (NodeId, Instant)>>);

impl Router {
    /// Directs a partition's calls to its new leader, including those in flight.
    pub(crate) fn note_elected(&self, partition: PartitionId, leader: NodeId) {
        self.map.set_leader(partition, leader);

        let now = Instant::now();
        self.elections.0.send_modify(|elected| {
            elected.retain(|_, (_, at)| now - *at < KEPT_FOR);
            elected.insert(partition, (leader, now));
        });
    }

    /// Returns whether this client is embedded in another node than the target.
    pub(super) fn sees_elections(&self, target: &Target) -> bool {
        self.peers.local().is_some_and(|local| local != target.node)
    }

    /// Awaits an attempt at a leader. If another node is elected after `since`, abandons it and returns a redirect.
    pub(super) async fn unless_deposed<T>(
        &self,
        target: &Target,
        since: Instant,
        attempt: impl Future<Output = T>,
    ) -> Result<T, CallError> {
        let deposed = async {
            let is_successor = |(leader, at): &(NodeId, Instant)| *leader != target.node && *at >= since;
            let mut elected = self.elections.0.subscribe();
            // The router holds the sender, so this cannot fail.
            let _ = elected.wait_for(|elected| elected.get(&target.partition).is_some_and(is_successor)).await;
            sleep(GRACE).await;
            elected.borrow().get(&target.partition).map(|(leader, _)| *leader)
        };

        tokio::select! {
            biased;
            result = attempt => Ok(result),
            leader = deposed => Err(Retry::NotLeader { partition: target.partition, leader }.into()),
        }
    }
}
