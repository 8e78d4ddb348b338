//! Tracks how stale a replica may be, for bounded-stale reads. A follower has to probe its leader,
//! because the age of an unsolicited message is unknown. The message may have waited in the socket
//! of a paused process, or behind a network partition.
//!
//! ```text
//!   follower, at T by its own clock ── probe ──> leader: complete up to this index, last confirmed by a quorum D ago
//!             <──────────────────────── reply ────
//!   once that index is applied, the follower has every write that was acknowledged before T - D
//! ```
//!
//! The leader handled the probe after T, so its confirmation happened no earlier than T - D. No two
//! clocks are compared, because T is on the follower's clock and D is a duration on the leader's. A
//! follower probes when a read needs fresher state. It also probes once a second while it receives
//! appends, so that it knows its staleness if the leader fails. While the group is quiescent, the
//! heartbeats carry the same information (`node/heartbeat.rs`).
//!
//! **Invariant:** only one probe is in flight at a time, and reads that arrive in the meantime
//! share the next one. The leader is probed at most once per round trip, no matter how many reads
//! demand a bound that no follower can meet.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_types::{NodeId, ReplicaId, encoding};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Duration, Instant, timeout};

use crate::base::identity::ReplicaIdentity;
use crate::base::transport::{Envelope, Refusal, Transport, TransportError};

/// The message kinds of the probe and its reply. Other kinds are defined in `codec` and
/// `node/heartbeat.rs`.
pub(crate) const PROBE: u32 = 20;
pub(crate) const PROBE_REPLY: u32 = 21;

/// How often a follower probes its leader when no read requires it.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// How long a read waits for the leader's reply and for the reported index to be applied. The wait
/// is short because another replica may be fresher.
pub(crate) const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

/// The leader's reply to a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProbeReply {
    /// The next index that the leader will apply. All acknowledged entries are below it.
    pub(crate) next: u64,
    /// How long ago a majority confirmed its leadership, in us.
    pub(crate) confirmed_us: u64,
}

/// Encodes a probe reply. `None` means that the replica is not the leader, or has not applied all
/// acknowledged entries yet.
pub(crate) fn encode(known: Option<ProbeReply>) -> Bytes {
    encoding::encode(&known).into()
}

fn decode(payload: &[u8]) -> Result<Option<ProbeReply>, TransportError> {
    encoding::decode(payload).map_err(|error| {
        TransportError::refused(Refusal::Malformed, format!("what a leader knows: {error}"))
    })
}

/// A probe and its result.
#[derive(Clone, Copy)]
struct Probed {
    at: Instant,
    /// An instant and an index: every write acknowledged before the instant is in an entry below
    /// the index. `None` if the leader gave no usable reply.
    complete: Option<(Instant, u64)>,
}

/// Tracks when this replica was last known to have all acknowledged writes.
#[derive(Clone)]
pub(crate) struct Freshness {
    /// The latest instant before which this replica provably has all acknowledged writes.
    fresh_at: Arc<Mutex<Option<Instant>>>,
    /// The last probe. Locked while the next one is in flight.
    probed: Arc<tokio::sync::Mutex<Option<Probed>>>,
    /// When the last periodic probe was sent. Locked until this replica has applied the log up to
    /// the index in the probe's reply.
    probed_unasked_at: Arc<tokio::sync::Mutex<Option<Instant>>>,
    from: ReplicaIdentity,
    transport: Arc<dyn Transport>,
    applied: watch::Receiver<u64>,
    /// The node's runtime. A reader may be on another one, which must not delay the probe that all
    /// readers share.
    runtime: Handle,
}

impl Freshness {
    /// Creates the state of a replica that has had no contact with a leader yet. `applied` watches
    /// the next index to apply.
    pub(crate) fn new(
        from: ReplicaIdentity,
        transport: Arc<dyn Transport>,
        applied: watch::Receiver<u64>,
    ) -> Self {
        Self {
            fresh_at: Arc::default(),
            probed: Arc::default(),
            probed_unasked_at: Arc::default(),
            from,
            transport,
            applied,
            runtime: Handle::current(),
        }
    }

    /// Returns the current staleness, or `None` if no leader has ever replied.
    pub(crate) fn age(&self) -> Option<Duration> {
        self.fresh_at.lock().map(|at| at.elapsed())
    }

    /// Sends a periodic probe to the leader if one is due. It is called for every append, because
    /// an append shows that the leader is alive.
    pub(crate) fn led_by(&self, leader: impl FnOnce() -> Option<(ReplicaId, NodeId)>) {
        self.probe_every(ASK_EVERY, leader);
    }

    /// Probes the leader in the background, unless that was last done within `interval`.
    pub(crate) fn probe_every(
        &self,
        interval: Duration,
        leader: impl FnOnce() -> Option<(ReplicaId, NodeId)>,
    ) {
        let Ok(mut probed_unasked_at) = self.probed_unasked_at.clone().try_lock_owned() else {
            return;
        };
        if probed_unasked_at.is_some_and(|at| at.elapsed() < interval) {
            return;
        }
        let Some(leader) = leader() else { return };
        *probed_unasked_at = Some(Instant::now());
        let this = self.clone();
        // The task does not keep the replica alive. It holds only the replica's identity.
        self.runtime.spawn(async move {
            this.learn(leader).await;
            drop(probed_unasked_at);
        });
    }

    /// Brings this replica as up to date as possible, provided that the leader replies quickly. The
    /// caller checks the staleness afterwards.
    pub(crate) async fn renew(&self, leader: (ReplicaId, NodeId), wait: Duration) {
        let _ =
            timeout(wait.min(REFRESH_TIMEOUT + self.transport.round_trip()), self.learn(leader))
                .await;
    }

    /// Probes the leader, and waits until everything that it has acknowledged is applied here.
    async fn learn(&self, leader: (ReplicaId, NodeId)) {
        let Some((at, next)) = self.answer(leader).await else { return };
        let mut applied = self.applied.clone();
        // An error means that the replica has stopped.
        if applied.wait_for(|applied_next| *applied_next >= next).await.is_ok() {
            self.complete(at);
        }
    }

    /// Records that this replica has every write that was acknowledged before `at`.
    pub(crate) fn complete(&self, at: Instant) {
        let mut fresh_at = self.fresh_at.lock();
        *fresh_at = (*fresh_at).max(Some(at));
    }

    /// Returns the result of the first probe that starts after this call. All waiters share that
    /// probe.
    async fn answer(&self, leader: (ReplicaId, NodeId)) -> Option<(Instant, u64)> {
        let since = Instant::now();
        loop {
            let mut last = self.probed.clone().lock_owned().await;
            if let Some(probed) = last.filter(|probed| probed.at >= since) {
                return probed.complete;
            }
            let this = self.clone();
            // Probe in a separate task, because other reads wait for the result too and must not
            // lose it if this caller is cancelled.
            self.runtime.spawn(async move { *last = Some(this.ask(leader).await) });
        }
    }

    async fn ask(&self, (to_replica, to_node): (ReplicaId, NodeId)) -> Probed {
        let at = Instant::now();
        let within = REFRESH_TIMEOUT + self.transport.round_trip();
        let answer = self.send((to_replica, to_node), Bytes::new(), within).await;
        let known = answer.and_then(|answer| decode(&answer.payload)).unwrap_or_else(|error| {
            tracing::debug!(
                to = %to_node,
                partition = %self.from.partition,
                %error,
                "the leader was not asked for the age of this replica"
            );
            None
        });
        let complete = known.and_then(|known| {
            Some((at.checked_sub(Duration::from_micros(known.confirmed_us))?, known.next))
        });
        Probed { at, complete }
    }

    /// Sends a probe, and checks that the reply comes from the probed replica.
    pub(super) async fn send(
        &self,
        (of, node): (ReplicaId, NodeId),
        payload: Bytes,
        within: Duration,
    ) -> Result<Envelope, TransportError> {
        let question = self.from.envelope(node, of, PROBE, payload, Vec::new());
        let answer = self.transport.call(node, question, within).await?;
        self.from.identity.check(&answer)?;
        let ends = (answer.partition, answer.from_replica, answer.to_replica, answer.kind);
        if ends != (self.from.partition, of, self.from.replica, PROBE_REPLY) {
            let why = format!(
                "replica {of} of {} was asked, and another replica has answered",
                self.from.partition
            );
            return Err(TransportError::refused(Refusal::Misdelivered, why));
        }
        Ok(answer)
    }
}

/// Returns a leader's staleness: the time since it was last certainly the leader. Returns `None`
/// until it has applied an entry of its own term, and therefore all previously acknowledged
/// entries.
pub(crate) fn of_leader(
    applied_term: Option<u64>,
    term: u64,
    led_ago: Option<Duration>,
) -> Option<Duration> {
    led_ago.filter(|_| applied_term == Some(term))
}

#[cfg(test)]
mod tests;
