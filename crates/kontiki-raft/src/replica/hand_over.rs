//! Graceful leadership transfer, which callers should hardly notice.
//!
//! ```text
//!   writes continue      find a voter that is nearly caught up and has just replied
//!   writes are paused    entries in flight commit and are answered ── that voter has the last entry ── openraft: transfer
//!                        the voter campaigns, is elected, and a majority confirms it
//!   writes are released  with "not the leader, n2 is", which is true by now
//! ```
//!
//! openraft refuses writes from the moment a transfer starts until the end of the term. The new
//! leader accepts no writes until a majority has confirmed it. The transfer therefore starts only
//! when the target has every entry, and callers are redirected only once the target can serve them.
//! A caller waits for the entry in flight, the vote, the new leader's first entry and one redirect.
//! That is at most three round trips with their fsyncs.
//!
//! **Invariant:** writes are paused for a bounded time, whatever the other replicas do.

use std::sync::Arc;
use std::time::Duration;

use kontiki_types::{CallError, NodeId, ReplicaId, Retry, limits};
use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::base::type_config::TypeConfig;
use crate::replica::shared::Shared;

/// Writes are paused for a leadership transfer once the target lacks at most this many entries, not
/// counting those in flight.
const CLOSE_ENTRIES: u64 = limits::ENTRIES_IN_FLIGHT_MAX as u64;
/// The time limits below assume this heartbeat interval, in ms. With a longer interval, they are
/// scaled up in proportion.
const HEARTBEAT_MS: u32 = 100;
/// A transfer target must have replied to a message that was sent at most this long before the
/// search for a target began. A fresher reply cannot be required, because openraft sends no
/// heartbeat to a follower that has replied within about this time (`heartbeat_min_interval`).
pub(crate) const HEARD_BEFORE: Duration = Duration::from_millis(60);
/// How long to wait for a suitable target while writes continue.
const TARGET_TIMEOUT: Duration = Duration::from_millis(500);
/// How long writes stay paused while waiting for the entries in flight to be committed and applied.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
/// How long writes stay paused while waiting for the target to get the last entry, which a majority
/// already has.
const LAST_ENTRY_TIMEOUT: Duration = Duration::from_millis(60);
/// How long to wait for the new leader. If the transfer fails, this is long enough for the other
/// replicas to hold a normal election.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// The leadership transfers of one replica.
pub(super) struct HandOver {
    shared: Arc<Shared>,
    /// Allows only one transfer at a time.
    under_way: Mutex<()>,
}

impl HandOver {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, under_way: Mutex::default() }
    }

    /// Transfers leadership to the voter that `fit` and `turn` choose. `prepare` runs first, unless
    /// a transfer is under way.
    pub(super) async fn run(
        &self,
        fit: impl Fn(NodeId) -> bool,
        turn: usize,
        prepare: impl Future<Output = ()>,
    ) -> Result<(), CallError> {
        self.shared.check_leads()?;
        let Ok(_alone) = self.under_way.try_lock() else {
            return Err(CallError::unavailable(format!(
                "the leadership of {} is being handed over already",
                self.shared.partition
            )));
        };

        let fit = |node| fit(node) && !self.shared.disk.is_stalled(node);
        prepare.await;
        self.shared.quiescence.ensure_active().await;

        // Send a heartbeat to idle followers, so that a voter that is down is not chosen.
        let asked = Instant::now();
        self.shared
            .raft
            .trigger()
            .heartbeat()
            .await
            .map_err(|fatal| self.shared.stopped(&fatal))?;
        let close = self.close_target((&fit, turn), asked);
        self.within(TARGET_TIMEOUT, "no other voter that has caught up was heard", close).await??;

        let held = self
            .within(
                DRAIN_TIMEOUT,
                "what is under way was not committed",
                self.shared.proposer.hold(),
            )
            .await?;
        let complete = self.target((&fit, turn), asked, |now| length(now.last_log_index));
        let (to, term) = self
            .within(LAST_ENTRY_TIMEOUT, "no other voter had the last entry", complete)
            .await??;
        self.shared.leadership.hands_over(term);
        self.shared
            .raft
            .trigger()
            .transfer_leader(to)
            .await
            .map_err(|fatal| self.shared.stopped(&fatal))?;
        let taken = self
            .within(TAKEOVER_TIMEOUT, "the new leader did not take over", self.taken_over(term))
            .await;

        // Wait until the new leader is known, so that redirects can name it.
        self.shared.settled().await;
        drop(held);
        match taken? {
            Some(leader) if leader == to => Ok(()),
            Some(leader) if leader == self.shared.replica.0 => {
                Err(CallError::unavailable(format!(
                    "the chosen voter did not take over {}, and this replica was elected again",
                    self.shared.partition
                )))
            }
            Some(_) => Err(self
                .shared
                .check_leads()
                .err()
                .unwrap_or_else(|| self.shared.stopped(&"another voter was elected"))),
            None => Err(self.shared.stopped(&"it was shut down")),
        }
    }

    /// Adapts a time limit to the heartbeat interval, which operators raise for slow networks.
    fn stretched(&self, limit: Duration) -> Duration {
        let heartbeat_ms =
            u32::try_from(self.shared.raft.config().heartbeat_interval).unwrap_or(u32::MAX);
        limit * heartbeat_ms.max(HEARTBEAT_MS) / HEARTBEAT_MS
    }

    /// Runs one step of a transfer, and fails with the reason `late` if the step exceeds its time
    /// limit by two round trips.
    async fn within<T>(
        &self,
        limit: Duration,
        late: &str,
        step: impl Future<Output = T>,
    ) -> Result<T, CallError> {
        let limit = self.shared.latency.allow(self.stretched(limit), 2);
        timeout(limit, step).await.map_err(|_| self.shared.late(late, limit))
    }

    /// Waits for a voter that is nearly caught up. One round of proposals may have many entries, so
    /// a voter that lacks many entries also qualifies if it trails the commit index by a time
    /// shorter than `LAST_ENTRY_TIMEOUT`.
    async fn close_target(
        &self,
        choice: (&impl Fn(NodeId) -> bool, usize),
        asked: Instant,
    ) -> Result<(u64, u64), CallError> {
        let committed =
            |now: &RaftMetrics<TypeConfig>| length(now.cluster_committed.map(|id| id.index));
        loop {
            let at_start = committed(&self.shared.raft.metrics().borrow_watched());
            let close = self.target(choice, asked, move |now| {
                at_start.min(committed(now).saturating_sub(CLOSE_ENTRIES))
            });
            if let Ok(found) =
                timeout(self.shared.latency.allow(self.stretched(LAST_ENTRY_TIMEOUT), 1), close)
                    .await
            {
                return found;
            }
        }
    }

    /// Waits for a voter that can take over: it is eligible, has replied since `asked`, and its log
    /// has the `needed` length. Returns the voter and the current term.
    async fn target(
        &self,
        choice: (&impl Fn(NodeId) -> bool, usize),
        asked: Instant,
        needed: impl Fn(&RaftMetrics<TypeConfig>) -> u64,
    ) -> Result<(u64, u64), CallError> {
        let mut metrics = self.shared.raft.metrics();
        loop {
            let now = metrics.borrow_watched().clone();
            if now.current_leader != Some(self.shared.replica.0) {
                return Err(Retry::NotLeader {
                    partition: self.shared.partition,
                    leader: self.shared.leader(),
                }
                .into());
            }
            let heard = self
                .shared
                .acknowledged
                .alive_since(now.current_term, asked.checked_sub(self.stretched(HEARD_BEFORE)));
            let able = able(&now, choice.0, &heard, needed(&now));
            if let Some(to) = able.get(choice.1 % able.len().max(1)) {
                return Ok((*to, now.current_term));
            }
            if metrics.changed().await.is_err() {
                return Err(self.shared.stopped(&"it was shut down"));
            }
        }
    }

    /// Waits for the leader of a later term and returns its replica id. Returns `None` if this
    /// replica was shut down.
    async fn taken_over(&self, term: u64) -> Option<u64> {
        let mut metrics = self.shared.raft.server_metrics();
        loop {
            let (now, leader) = {
                let now = metrics.borrow_watched();
                (now.vote.leader_id.term, now.current_leader)
            };
            if now != term
                && let Some(leader) = leader
            {
                return Some(leader);
            }
            metrics.changed().await.ok()?;
        }
    }
}

/// Returns the length of a log that ends at this index.
fn length(last_index: Option<u64>) -> u64 {
    last_index.map_or(0, |index| index + 1)
}

/// Returns the voters that can take over, ordered by id.
fn able(
    now: &RaftMetrics<TypeConfig>,
    fit: impl Fn(NodeId) -> bool,
    heard: &[ReplicaId],
    needed: u64,
) -> Vec<u64> {
    let is_close = |id: &u64| {
        let matched = now
            .replication
            .iter()
            .flatten()
            .find(|(known, _)| *known == id)
            .and_then(|(_, matched)| *matched);
        length(matched.map(|matched| matched.index)) >= needed
    };
    let is_heard = |id: &u64| heard.contains(&ReplicaId(*id));
    let is_fit = |id: &u64| {
        now.membership_config.membership().get_node(id).is_some_and(|node| fit(NodeId(node.node)))
    };
    let voters = now.membership_config.voter_ids().filter(|id| *id != now.id);
    voters.filter(|id| is_fit(id) && is_close(id) && is_heard(id)).collect()
}
