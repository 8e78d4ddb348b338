//! Moves calls from a leader that has fallen silent to its successor. A silent leader sends no
//! redirect, so calls would otherwise wait for it until they time out.
//!
//! ```text
//!   the embedded node's replica sees an election ─────────────────────────────────────────┐
//!   an attempt is slow ──> its node gives no sign of life ──> another voter serves a read ─┴─> repeat the attempts there
//! ```
//!
//! **Invariant:** while the leader's node gives signs of life, no call is repeated and no other
//! node is asked, however slow it is.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki_types::command::Route;
use kontiki_types::{CallError, NodeId, PartitionId, Read, ReadLevel, Retry};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Duration, Instant, sleep, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::map_cache::MapCache;
use super::{Call, Router, Target, limited};
use crate::endpoint::{Answer, Endpoint};

/// An attempt pays attention to elections only after this time, so that most attempts pay nothing
/// for it.
const SLOW_AFTER: Duration = Duration::from_millis(100);
/// How long a former leader may still answer. Its own answer is better, because it says whether a
/// write was applied.
const GRACE: Duration = Duration::from_millis(100);
/// How long an election is remembered. Only the attempts that were in flight at the time need it.
const KEPT_FOR: Duration = Duration::from_secs(2);
/// A node is silent after this time without a sign of life. A connection asks for one every 250 ms,
/// and an election takes longer.
const SILENT_AFTER: Duration = Duration::from_millis(450);
/// How often a search looks at the leader's connection, and asks each other voter while that is
/// silent.
const LOOK_EVERY: Duration = Duration::from_millis(50);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// A search ends after this time, because its attempts may belong to callers that have stopped
/// polling.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The search for a leader's successor. It runs for as long as a slow attempt holds it.
type Search = AbortOnDropHandle<()>;

/// What the clients of one process know about elections.
#[derive(Clone, Default)]
pub(super) struct Elections {
    /// The winners of the latest elections, and when they became known.
    winners: watch::Sender<BTreeMap<PartitionId, (NodeId, Instant)>>,
    searches: Arc<Mutex<Searches>>,
}

/// The searches by partition and presumed leader.
type Searches = BTreeMap<(PartitionId, NodeId), Weak<Search>>;

impl Elections {
    fn note(&self, map: &MapCache, partition: PartitionId, leader: NodeId) {
        map.set_leader(partition, leader);

        let now = Instant::now();
        self.winners.send_modify(|elected| {
            elected.retain(|_, (_, at)| now - *at < KEPT_FOR);
            elected.insert(partition, (leader, now));
        });
    }
}

impl Router {
    /// Directs a partition's calls to its new leader, including those in flight.
    pub(crate) fn note_elected(&self, partition: PartitionId, leader: NodeId) {
        self.elections.note(&self.map, partition, leader);
    }

    /// Awaits the answer to an attempt that began at `since`, like [`limited`]. The outer error is
    /// a redirect, with which the attempt was abandoned because another node has been elected.
    pub(super) async fn await_leader<T>(
        &self,
        call: &Call,
        target: &Target,
        since: Instant,
        time: Duration,
        mut answer: Answer<T>,
        applies: bool,
    ) -> Result<Result<T, CallError>, CallError> {
        if let Ok(result) = timeout(SLOW_AFTER.min(time), &mut answer).await {
            return Ok(result);
        }

        let _search = self.search_successor(target);
        let rest = time.saturating_sub(SLOW_AFTER);
        Box::pin(self.unless_deposed(
            target,
            since,
            limited(call, target.endpoint.as_ref(), rest, answer, applies),
        ))
        .await
    }

    /// Awaits an attempt at a leader. If another node is elected after `since`, abandons it and
    /// returns a redirect.
    pub(super) async fn unless_deposed<T>(
        &self,
        target: &Target,
        since: Instant,
        attempt: impl Future<Output = T>,
    ) -> Result<T, CallError> {
        let deposed = async {
            let is_successor =
                |(leader, at): &(NodeId, Instant)| *leader != target.node && *at >= since;
            let mut elected = self.elections.winners.subscribe();
            // The router holds the sender, so this cannot fail.
            let _ = elected
                .wait_for(|elected| elected.get(&target.partition).is_some_and(is_successor))
                .await;
            let elected_at = elected.borrow().get(&target.partition).map_or(since, |(_, at)| *at);
            sleep_until(elected_at + GRACE).await;
            elected.borrow().get(&target.partition).map(|(leader, _)| *leader)
        };

        tokio::select! {
            biased;
            result = attempt => Ok(result),
            leader = deposed => {
                Err(Retry::NotLeader { partition: target.partition, leader }.into())
            }
        }
    }

    /// Starts or joins the search for the target's successor, unless the embedded node would see
    /// the election itself.
    fn search_successor(&self, target: &Target) -> Option<Arc<Search>> {
        let map = &target.view.map;
        let descriptor = &map.partitions[target.at];
        if self.peers.local().is_some_and(|local| descriptor.replica_on(local).is_some()) {
            return None;
        }

        let key = (target.partition, target.node);
        let mut searches = self.elections.searches.lock();
        if let Some(search) =
            searches.get(&key).and_then(Weak::upgrade).filter(|search| !search.is_finished())
        {
            return Some(search);
        }

        let leader = self.peers.node(map, target.node)?;
        let others =
            descriptor.voters().map(|replica| replica.node).filter(|node| *node != target.node);
        let others: Vec<_> =
            others.filter_map(|node| Some((node, self.peers.open_node(map, node)?))).collect();
        if others.is_empty() {
            return None;
        }

        let runtime = self.peers.home().cloned().or_else(|| Handle::try_current().ok())?;
        let elections = self.elections.clone();
        let cache = self.map.clone();
        let route = target.route;
        let task = runtime.spawn(async move {
            if let Ok(Some(successor)) =
                timeout(SEARCH_TIMEOUT, successor(leader, others, route)).await
            {
                elections.note(&cache, route.partition, successor);
            }
        });

        let search = Arc::new(AbortOnDropHandle::new(task));
        searches.retain(|_, search| search.strong_count() > 0);
        searches.insert(key, Arc::downgrade(&search));
        Some(search)
    }
}

/// Returns the first of the other voters that leads the partition while the presumed leader is
/// silent.
async fn successor(
    leader: Arc<dyn Endpoint>,
    others: Vec<(NodeId, Arc<dyn Endpoint>)>,
    route: Route,
) -> Option<NodeId> {
    let mut probes = FuturesUnordered::new();
    for (node, voter) in others {
        probes.push(until_elected(leader.clone(), node, voter, route));
    }
    while let Some(found) = probes.next().await {
        if found.is_some() {
            return found;
        }
    }
    None
}

/// Returns `node` once it serves a linearizable read, or `None` if it never will. A voter that
/// knows of no leader holds the read back for a while, and so answers as soon as it has won.
async fn until_elected(
    leader: Arc<dyn Endpoint>,
    node: NodeId,
    voter: Arc<dyn Endpoint>,
    route: Route,
) -> Option<NodeId> {
    loop {
        if leader.activity().is_some_and(|link| link.ask_for_sign_of_life() >= SILENT_AFTER) {
            match voter.read(route, ReadLevel::Linearizable, Read::Clock, PROBE_TIMEOUT).await {
                Ok(_) => return Some(node),
                Err(CallError::Reject(_) | CallError::Denied(_)) => return None,
                Err(_) => {}
            }
        }
        sleep(LOOK_EVERY).await;
    }
}
