//! Sends a linearizable read to a follower if the follower can answer sooner than the leader.
//!
//! ```text
//!   the embedded node has a replica ───────────────────────> that replica ──┐
//!   a follower has answered probes clearly sooner than the leader ─> that ──┴─ any error ─> the leader, at once
//! ```
//!
//! **Invariant:** a call tries a follower at most once, and leaves at least half of its time for
//! the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki_types::command::Route;
use kontiki_types::{CallError, Descriptor, NodeId, PartitionId, Read, ReadLevel, Reject, Retry};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::time::Instant;
use tracing::debug;

use super::{Aim, Call, Router, Target, limited};
use crate::endpoint::{Answer, Endpoint, Variant};

/// After a follower fails a read, the partition's reads go to the leader for this many times as
/// long as the failed attempt took. A follower that keeps failing therefore wastes only a small
/// part of the callers' time.
const PAUSE_FACTOR: u32 = 50;
/// The maximum time for which reads avoid followers after a follower has failed a read.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The number of gets between two measurements of the latency to a partition's replicas. A client
/// that reads little never measures, and so opens no extra connections.
const MEASURE_AFTER_GETS: u32 = 256;
/// The minimum interval between two latency measurements of a partition's replicas.
const MEASURE_EVERY: Duration = Duration::from_secs(10);
/// The number of probe reads per replica in one measurement. Only the fastest probe counts, because
/// the others may include connection setup or queueing.
const PROBES: usize = 5;
/// The timeout of one probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// A follower is chosen only if its latency is at least this much below three quarters of the
/// leader's.
const GAIN_MIN: Duration = Duration::from_millis(1);

/// A node, and an endpoint through which it serves reads as a follower.
pub(super) type Way = (NodeId, Arc<dyn Endpoint>);

/// What a client knows about the followers of each partition. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Nearest(Arc<Mutex<BTreeMap<PartitionId, Choice>>>);

#[derive(Default)]
struct Choice {
    /// Until this time, reads go to the leader.
    paused_until: Option<Instant>,
    /// The remote follower that was clearly quicker than the leader at the last measurement.
    quickest: Option<NodeId>,
    measured_at: Option<Instant>,
    /// The number of gets since the last check of whether a latency measurement is due.
    gets: u32,
}

impl Nearest {
    fn of(&self, partition: PartitionId) -> MappedMutexGuard<'_, Choice> {
        MutexGuard::map(self.0.lock(), |all| all.entry(partition).or_default())
    }
}

impl Choice {
    fn is_paused(&mut self) -> bool {
        self.paused_until = self.paused_until.filter(|until| Instant::now() < *until);
        self.paused_until.is_some()
    }

    /// Counts a get, and returns whether it is time to measure the replicas' latencies.
    fn count_get(&mut self) -> bool {
        self.gets = (self.gets + 1) % MEASURE_AFTER_GETS;
        let is_due =
            self.gets == 0 && self.measured_at.is_none_or(|at| at.elapsed() >= MEASURE_EVERY);
        if is_due {
            self.measured_at = Some(Instant::now());
        }
        is_due
    }
}

impl Router {
    /// Returns the follower to try before `target`, the presumed leader. A remote follower serves
    /// only gets, so it is considered only if `read` is a get.
    pub(super) fn follower_for(
        &self,
        call: &Call,
        target: &Target,
        read: Option<&Read>,
    ) -> Option<Way> {
        let map = &target.view.map;
        let local = self.peers.local();
        if local == Some(target.node) {
            return None;
        }

        let descriptor = &map.partitions[target.at];
        let own = local.filter(|local| descriptor.replica_on(*local).is_some());
        let mut choice = self.nearest.of(target.partition);
        let is_paused = choice.is_paused();
        let quickest = choice.quickest;
        let node = match (own, read) {
            (Some(own), _) => {
                drop(choice);
                own
            }
            (None, Some(get @ Read::Get { keys })) => {
                let is_due = keys.len() == 1 && choice.count_get();
                drop(choice);
                if is_due {
                    self.measure(call, target, descriptor, get);
                }
                quickest.filter(|quickest| *quickest != target.node)?
            }
            (None, _) => return None,
        };
        if is_paused { None } else { self.way_to_follower(call, target, node) }
    }

    /// Returns the way to the embedded node's replica of the target's partition, whatever its role.
    /// A read that is not linearizable fails there instead of waiting.
    pub(super) fn own_replica(&self, call: &Call, target: &Target) -> Option<Way> {
        let node = self.peers.local()?;
        target.view.map.partitions[target.at].replica_on(node)?;
        self.way_to_follower(call, target, node)
    }

    /// Like [`Router::own_replica`], unless that replica has failed recently.
    pub(super) fn ready_replica(&self, call: &Call, target: &Target) -> Option<Way> {
        self.own_replica(call, target).filter(|_| !self.nearest.of(target.partition).is_paused())
    }

    fn way_to_follower(&self, call: &Call, target: &Target, node: NodeId) -> Option<Way> {
        let direct = self.peers.open_node(&target.view.map, node)?;
        Some((node, call.through(direct.variant(Variant::Follower)?).ok()?))
    }

    /// Sends a read to a follower. Returns `None` if the leader must be asked instead.
    pub(super) async fn ask_follower<T: 'static>(
        &self,
        call: &Call,
        target: &Target,
        (node, endpoint): Way,
        send: impl FnOnce(&dyn Endpoint, Duration) -> Answer<T>,
    ) -> Option<T> {
        let since = Instant::now();
        let time = self.attempt_time_at(call, since).ok()?.min((call.deadline - since) / 2);
        let answer = call.traced(self, target.partition, node, send(endpoint.as_ref(), time));
        let error = match limited(call, endpoint.as_ref(), time, answer, false).await {
            Ok(answer) => {
                self.succeeded(call, target, Aim::Any);
                return Some(answer);
            }
            // The replica only lacks the latest entries, which is no reason to avoid it.
            Err(CallError::Reject(Reject::VersionInFuture { .. })) => return None,
            Err(error) => error,
        };
        debug!(partition = %target.partition, %node, %error, "a follower did not serve a read");

        // An isolated follower may name a former leader, so its hint replaces a cached leader only
        // if the follower names itself.
        if let CallError::Retry(Retry::NotLeader { leader: Some(leader), .. }) = error
            && (leader == node || self.map.leader(target.partition).is_none())
        {
            self.map.set_leader(target.partition, leader);
        }

        let until = Instant::now() + (since.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX);
        let mut choice = self.nearest.of(target.partition);
        choice.paused_until = choice.paused_until.max(Some(until));
        None
    }

    /// Repeats a get on all replicas in the background, and chooses a follower if one is clearly
    /// quicker than the leader.
    fn measure(&self, call: &Call, target: &Target, descriptor: &Descriptor, get: &Read) {
        let others = descriptor.voters().filter(|replica| replica.node != target.node);
        let followers: Vec<_> =
            others.filter_map(|replica| self.way_to_follower(call, target, replica.node)).collect();
        let nearest = self.nearest.clone();
        let leader = target.endpoint.clone();
        let route = target.route;
        let get = get.clone();
        nearest.0.lock().retain(|partition, _| !target.view.gone.contains(partition));
        if followers.is_empty() {
            return;
        }
        tokio::spawn(async move {
            let endpoints =
                std::iter::once(&leader).chain(followers.iter().map(|(_, endpoint)| endpoint));
            let probes: Vec<_> =
                endpoints.map(|endpoint| latency(endpoint.clone(), route, get.clone())).collect();
            let mut latencies = join_all(probes).await.into_iter();
            let of_leader = latencies.next().flatten();
            let quickest = latencies
                .zip(&followers)
                .filter_map(|(latency, (node, _))| Some((latency?, *node)))
                .min();
            let is_worth_it = |latency: Duration| {
                of_leader.is_some_and(|of_leader| latency + GAIN_MIN <= of_leader * 3 / 4)
            };
            nearest.of(route.partition).quickest =
                quickest.filter(|(latency, _)| is_worth_it(*latency)).map(|(_, node)| node);
        });
    }
}

/// Returns the lowest latency of a linearizable get, or `None` if any probe fails.
async fn latency(endpoint: Arc<dyn Endpoint>, route: Route, get: Read) -> Option<Duration> {
    let mut lowest = Duration::MAX;
    for _ in 0..PROBES {
        let since = Instant::now();
        endpoint.read(route, ReadLevel::Linearizable, get.clone(), PROBE_TIMEOUT).await.ok()?;
        lowest = lowest.min(since.elapsed());
    }
    Some(lowest)
}
