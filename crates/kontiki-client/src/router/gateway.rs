//! Leaves a failed node behind a load balancer or a DNS name. A client that cannot reach the map's
//! addresses sends every call through a gateway: whichever node its connection to a seed address
//! has reached.
//!
//! A failed attempt does not show whether the gateway or the node behind it is at fault, so the
//! client searches for a connection through which the partition's leader answers:
//!
//! ```text
//!   an attempt fails, is slow or is cancelled ──> probe the voters through the gateway            ──> the first connection
//!                                            └──> a little later, through new connections as well ──> that succeeds is kept
//! ```
//!
//! **Invariant:** a search ends no attempt. A replaced connection stays open for its calls, so
//! leaving a node that is merely slow cannot make the outcome of a write unknown.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use kontiki_types::command::Route;
use kontiki_types::{NodeId, PartitionId, Read, ReadLevel};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::peers::{Gateway, Peers, SPARE_EVERY};
use super::retry::{Action, decide};
use super::{Call, Router, Target};
use crate::endpoint::{Contact, EndpointExt as _, Variant};

/// An attempt is slow after this time. The gateway then has as long again before new connections
/// compete with it.
pub(super) const SLOW_AFTER: Duration = Duration::from_millis(500);
/// The gateway's head start after an attempt has failed.
pub(super) const HEAD_START: Duration = Duration::from_millis(100);
/// An attempt that is cancelled sooner says nothing about the gateway.
const CANCELLED_AFTER_MIN: Duration = Duration::from_millis(50);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const SEARCH_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a failed attempt waits for the search. There may be no leader, and a stale read needs
/// none.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// How long after a failure all reads go to the leader first, because another replica may be the
/// node that has failed.
const PREFER_LEADER_FOR: Duration = Duration::from_secs(30);

/// The searches of one client, at most one for each partition. Dropping it stops them.
#[derive(Default)]
pub(super) struct Searches {
    running: Mutex<BTreeMap<PartitionId, Search>>,
    recovered_at: Mutex<Option<Instant>>,
}

struct Search {
    leader: watch::Receiver<Option<NodeId>>,
    task: AbortOnDropHandle<()>,
}

impl Searches {
    /// Whether a read that any replica may serve should go to the leader first.
    pub(super) fn prefers_leader(&self) -> bool {
        self.recovered_at.lock().is_some_and(|at| at.elapsed() < PREFER_LEADER_FOR)
    }
}

/// Starts a search if an attempt is cancelled. A caller with a short timeout of its own never lets
/// an attempt fail.
struct Pending<'a> {
    router: &'a Router,
    target: &'a Target,
    /// When the attempt began, or `None` once it has ended.
    since: Option<Instant>,
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        if self.since.is_some_and(|since| since.elapsed() >= CANCELLED_AFTER_MIN) {
            self.router.search(self.target, SLOW_AFTER);
        }
    }
}

impl Router {
    /// Awaits an attempt, and starts a search if it is slow or is cancelled.
    pub(super) async fn supervised<T>(
        &self,
        target: &Target,
        attempt: impl Future<Output = T>,
    ) -> T {
        if !target.is_relayed {
            return attempt.await;
        }
        let mut pending = Pending { router: self, target, since: Some(Instant::now()) };
        let mut attempt = pin!(attempt);
        if let Ok(result) = timeout(SLOW_AFTER, &mut attempt).await {
            pending.since.take();
            return result;
        }
        // On a slow link, new connections would only take bandwidth from the attempt.
        if target.endpoint.last_transfer().is_none_or(|last| last.elapsed() >= SLOW_AFTER) {
            self.search(target, SLOW_AFTER);
        }
        let result = attempt.await;
        pending.since.take();
        result
    }

    /// Searches after a failed attempt. Returns the node to call next, if one is found soon.
    pub(super) async fn await_search(&self, call: &Call, target: &Target) -> Option<NodeId> {
        let mut found = self.search(target, HEAD_START)?;
        let leader = *timeout(WAIT_MAX.min(call.left() / 2), found.wait_for(Option::is_some))
            .await
            .ok()?
            .ok()?;
        *self.searches.recovered_at.lock() = Some(Instant::now());
        leader
    }

    /// Starts or joins the search for the target's partition, if the client depends on a gateway
    /// and there could be another.
    fn search(
        &self,
        target: &Target,
        head_start: Duration,
    ) -> Option<watch::Receiver<Option<NodeId>>> {
        if !target.is_relayed || target.view.map.nodes.len() < 2 || !self.peers.needs_gateway() {
            return None;
        }

        let runtime = self.peers.home().cloned().or_else(|| Handle::try_current().ok())?;
        let mut running = self.searches.running.lock();
        if let Some(search) =
            running.get(&target.partition).filter(|search| !search.task.is_finished())
        {
            return Some(search.leader.clone());
        }

        running.retain(|_, search| !search.task.is_finished());
        let descriptor = &target.view.map.partitions[target.at];
        let voters: Vec<_> = descriptor.voters().map(|replica| replica.node).collect();

        let peers = self.peers.clone();
        let map = self.map.clone();
        let route = target.route;
        let (found, leader) = watch::channel(None);
        let task = runtime.spawn(async move {
            if let Ok((gateway, node)) =
                timeout(SEARCH_TIMEOUT, race(&peers, route, &voters, head_start)).await
            {
                peers.adopt(gateway);
                map.set_leader(route.partition, node);
                found.send_replace(Some(node));
            }
        });
        running.insert(
            target.partition,
            Search { leader: leader.clone(), task: AbortOnDropHandle::new(task) },
        );
        Some(leader)
    }
}

/// Probes in rounds until one probe succeeds. Each round but the first adds a new connection.
async fn race(
    peers: &Peers,
    route: Route,
    voters: &[NodeId],
    head_start: Duration,
) -> (Gateway, NodeId) {
    let since = Instant::now();
    let mut probes = FuturesUnordered::new();
    let mut spare = None::<Gateway>;
    let mut round_ends = since + head_start;
    loop {
        // The spare is kept for the whole round, so that the searches for other partitions can
        // share it.
        for gateway in peers.gateways().into_iter().chain(spare.clone()) {
            probes.push(probe(gateway, route, voters).boxed());
        }
        loop {
            tokio::select! {
                biased;
                Some(result) = probes.next() => if let Some(found) = result { return found },
                () = sleep_until(round_ends) => break,
            }
        }
        spare = peers.spare();
        round_ends = Instant::now() + SPARE_EVERY.max(since.elapsed() / 8);
    }
}

/// Sends a linearizable read to each voter through the gateway, and returns the one that serves it.
async fn probe(gateway: Gateway, route: Route, voters: &[NodeId]) -> Option<(Gateway, NodeId)> {
    while gateway.endpoint.contact() != Contact::Answers {
        let since = Instant::now();
        let level = ReadLevel::BoundedStale { age_ms_max: u64::MAX };
        let _ = gateway.endpoint.read(route, level, Read::Clock, PROBE_TIMEOUT).await;
        // A refusal is final, but a slow handshake continues in the background.
        if gateway.endpoint.contact() != Contact::Answers && since.elapsed() < SPARE_EVERY {
            return None;
        }
    }

    let mut answers = FuturesUnordered::new();
    for &node in voters {
        let answer = gateway.endpoint.variant(Variant::Toward(node))?.read(
            route,
            ReadLevel::Linearizable,
            Read::Clock,
            PROBE_TIMEOUT,
        );
        answers.push(async move { (node, answer.await) });
    }

    let mut reached = 0;
    let mut refusing = None;
    while let Some((node, answer)) = answers.next().await {
        match answer.map_err(|error| decide(&error)) {
            Ok(_) => return Some((gateway, node)),
            Err(Action::Elsewhere | Action::Replaced) => continue,
            Err(Action::Follow(_)) => {}
            Err(_) => refusing = Some(node),
        }
        reached += 1;
        // No other gateway cures an overload, a missing right or a stale route. It is enough that
        // this one is not cut off.
        if let Some(node) = refusing.filter(|_| reached > voters.len() / 2) {
            return Some((gateway, node));
        }
    }

    None
}
