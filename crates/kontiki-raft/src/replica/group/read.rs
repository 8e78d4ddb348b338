//! Reads of one replica, at each level; and how old the state is that they see.

use std::sync::atomic::Ordering;

use kontiki_storage::machine::Hidden;
use kontiki_types::read::{Changes, ReadData, Scan};
use kontiki_types::txn::{ReadRange, Spans};
use kontiki_types::{CallError, NodeId, Read, ReadLevel, ReadReply, Reject, ReplicaId, Version};
use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Duration, Instant, timeout};

use super::{Group, LOCK_WAIT_MAX};
use crate::base::type_config::TypeConfig;
use crate::replica::bypass::Bypass;
use crate::replica::freshness::{self, ProbeReply, YOUNG_WITHIN};

/// How long a follower waits for a snapshot's version: what the leader has applied is here with the next heartbeat or
/// two.
const FOLLOWER_BEHIND_MAX: Duration = Duration::from_millis(500);

/// A page with more rows takes milliseconds even from memory, so it is not read on a thread of the runtime.
const CACHED_ROWS_MAX: u32 = 1024;

/// Leaves the time to tell the caller that a lock is the cause.
fn lock_deadline(wait: Duration) -> Instant {
    Instant::now() + wait.min(LOCK_WAIT_MAX) * 3 / 4
}

impl Group {
    /// Answers a read at a level. Waits at most `wait` for what the level demands.
    pub async fn read(&self, level: &ReadLevel, read: &Read, wait: Duration) -> Result<ReadReply, CallError> {
        match level {
            ReadLevel::Linearizable => {
                self.confirm(wait).await?;
                self.read_at(read, None, wait).await
            }
            ReadLevel::AtLeast(token) => {
                self.wait_clock(token.at(self.inner.partition), wait).await?;
                self.read_at(read, None, wait).await
            }
            ReadLevel::BoundedStale { age_ms_max } => {
                if self.age_ms().is_none_or(|age_ms| age_ms > *age_ms_max) {
                    match self.followed() {
                        Some(leader) => self.inner.freshness.renew(leader, wait).await,
                        // A leader confirms its leadership. Its age tells the result.
                        None if self.is_leader() => drop(timeout(wait.min(YOUNG_WITHIN), self.inner.read_index.wait()).await),
                        None => {}
                    }
                }
                let age_ms = self.age_ms().ok_or_else(|| CallError::unavailable(self.unheard()))?;
                if age_ms > *age_ms_max {
                    let why =
                        format!("this replica of {} is {age_ms} ms old, the bound is {age_ms_max} ms", self.inner.partition);
                    return Err(CallError::unavailable(why));
                }
                Ok(ReadReply { age_ms, ..self.read_at(read, None, wait).await? })
            }
            ReadLevel::Snapshot(version) => {
                // A follower may be a little behind, and waits shortly. The version need not come at all: the clock of
                // an idle partition stands still until the caller, by `VersionInFuture`, lets the leader advance it. So
                // the leader does not wait.
                if !self.is_leader() && self.reached(*version, wait.min(FOLLOWER_BEHIND_MAX)).await.is_none() {
                    return Err(self.stopped(&"it was shut down"));
                }
                self.read_at(read, Some(*version), wait).await
            }
        }
    }

    /// Waits until this leader has applied everything that was acknowledged before the call.
    pub(super) async fn confirm(&self, wait: Duration) -> Result<(), CallError> {
        self.leads().await?;
        let passed = timeout(wait, self.inner.read_index.wait()).await;
        match passed.map_err(|_| self.late("a majority did not confirm the read", wait))? {
            Ok(()) => Ok(()),
            Err(error) => Err(self.named(error).await),
        }
    }

    /// Finds out, linearizably and without the log, whether ranges are as they were read. Returns the version up to which
    /// they are; `None` if one has changed, or its history is gone.
    pub async fn validate(&self, reads: &[ReadRange], wait: Duration) -> Result<Option<Version>, CallError> {
        self.confirm(wait).await?;
        let reader = &self.inner.reader;
        let keys: Spans = reads.iter().map(|read| read.range.clone()).collect();
        let at_call = reader.clock();
        if reader.locks().hide(&keys, at_call) {
            self.await_locks(lock_deadline(wait), |locks| !locks.hide(&keys, at_call)).await?;
        }
        let at = reader.clock();
        for read in reads.iter().filter(|read| read.since < at) {
            let mut left = read.clone();
            let is_one_key = read.range.is_one_key();
            loop {
                // A page of a range may take milliseconds: other tasks run between two.
                if is_one_key {
                    tokio::task::consume_budget().await;
                } else {
                    tokio::task::yield_now().await;
                }
                match self.read_at(&left.first_change(), Some(at), wait).await.map(|reply| reply.data) {
                    Ok(ReadData::Changes { changes, resume }) if changes.is_empty() => match resume {
                        Some(resume) => left.range.start = resume,
                        None => break,
                    },
                    Ok(_) | Err(CallError::Reject(Reject::VersionTooOld { .. })) => return Ok(None),
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(Some(at))
    }

    /// Reads at a version, or at the newest, once no intent is in the way.
    async fn read_at(&self, read: &Read, at: Option<Version>, wait: Duration) -> Result<ReadReply, CallError> {
        match self.try_read(read, at).await? {
            Ok(reply) => Ok(reply),
            Err(hidden) => Box::pin(self.read_hidden(read, at, hidden, lock_deadline(wait))).await,
        }
    }

    /// A read of the newest takes its version when the intents that it has met are gone: they may be acknowledged at a
    /// version above the clock. It waits for none that come after that, and so ends beside a busy key.
    async fn read_hidden(
        &self,
        read: &Read,
        asked: Option<Version>,
        mut hidden: Hidden,
        until: Instant,
    ) -> Result<ReadReply, CallError> {
        let mut version = asked;
        loop {
            self.await_locks(until, |locks| !locks.hide(&hidden.keys, hidden.at)).await?;
            let at = *version.get_or_insert_with(|| self.inner.reader.clock());
            match self.try_read(read, Some(at)).await? {
                Ok(reply) if asked.is_none() => return Ok(ReadReply { clock: at, ..reply }),
                Ok(reply) => return Ok(reply),
                Err(again) => hidden = again,
            }
        }
    }

    /// Reads on this thread what is small and cached. Everything else is read where blocking is allowed.
    async fn try_read(&self, read: &Read, at: Option<Version>) -> Result<Result<ReadReply, Hidden>, CallError> {
        let is_small = match read {
            Read::Scan(Scan { rows_max, .. }) | Read::Changes(Changes { rows_max, .. }) => *rows_max <= CACHED_ROWS_MAX,
            Read::Get { .. } | Read::Clock => true,
        };
        if is_small && let Some(result) = self.reader().try_read_cached(read, at) {
            return result;
        }
        let (reader, read) = (self.reader().clone(), read.clone());
        Box::pin(self.disk().read(move || reader.try_read(&read, at))).await?
    }

    /// Waits until this replica's clock has reached `version`, and returns whether it has. `None`: the replica was shut
    /// down.
    pub(super) async fn reached(&self, version: Version, wait: Duration) -> Option<bool> {
        let reader = &self.inner.reader;
        let mut applied = self.inner.applied.clone();
        let waiting = async { applied.wait_for(|_| reader.clock() >= version).await.is_ok() };
        match timeout(wait, self.bypass().or(waiting)).await {
            Ok(Some(is_reached)) => is_reached.then_some(true),
            Ok(None) | Err(_) => Some(false),
        }
    }

    /// As [`Group::reached`], with an error if it has not.
    pub(super) async fn wait_clock(&self, version: Version, wait: Duration) -> Result<(), CallError> {
        match self.reached(version, wait).await {
            Some(true) => Ok(()),
            None => Err(self.stopped(&"it was shut down")),
            Some(false) if self.bypass().is_on() => Err(Bypass::refusal(self.partition())),
            Some(false) => {
                let why = format!("this replica has reached version {}, version {version} was asked", self.inner.reader.clock());
                Err(self.late(&why, wait))
            }
        }
    }

    /// This replica has applied everything that was acknowledged longer ago than this. `None` if that is not known.
    pub fn age(&self) -> Option<Duration> {
        self.complete_ago().or_else(|| self.inner.freshness.age())
    }

    /// The age, rounded up for a comparison with a bound.
    fn age_ms(&self) -> Option<u64> {
        Some(u64::try_from(self.age()?.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX))
    }

    fn unheard(&self) -> String {
        format!("this replica of {} has not heard from a leader since it started", self.inner.partition)
    }

    /// Whether a majority has confirmed this leader within `time`. A leader without followers goes on believing that it
    /// leads.
    pub fn has_led_within(&self, time: Duration) -> bool {
        self.confirmed_ago().is_some_and(|ago| ago <= time)
    }

    /// On a leader that has applied everything that was acknowledged: how long ago a majority confirmed that.
    pub(crate) fn confirmed_ago(&self) -> Option<Duration> {
        if !self.is_leader() {
            return None;
        }
        let watched = self.inner.raft.metrics();
        let metrics = watched.borrow_watched();
        let applied = metrics.last_applied.map(|applied| applied.leader_id.term);
        let led_ago = self.led_ago(&metrics);
        // This replica counts as confirming itself. If it has voted for another one since, Raft does not know yet.
        if self.inner.log.vote().is_some_and(|vote| vote.leader_id != metrics.vote.leader_id) {
            return None;
        }
        freshness::of_leader(applied, metrics.current_term, led_ago)
    }

    /// As [`Group::confirmed_ago`], for all keys of this replica: followers may apply a split before this leader does,
    /// and the child then acknowledges writes of which it knows nothing.
    fn complete_ago(&self) -> Option<Duration> {
        self.confirmed_ago().filter(|_| self.inner.splits_under_way.load(Ordering::Acquire) == 0)
    }

    /// On a leader: how long ago a majority last confirmed it.
    pub(crate) fn led_ago(&self, metrics: &RaftMetrics<TypeConfig>) -> Option<Duration> {
        let now = Instant::now();
        let voters = metrics.membership_config.membership().get_joint_config();
        let led_at = self.inner.acknowledged.led_at(self.inner.replica, metrics.current_term, voters, now)?;
        Some(now.saturating_duration_since(led_at))
    }

    /// The answer to a follower's probe; `None` if this replica does not lead, or has not applied everything yet.
    pub(crate) fn probe_reply(&self) -> Option<ProbeReply> {
        // In this order: everything that was acknowledged when a majority confirmed this leader is applied by now.
        let confirmed = self.complete_ago()?;
        let next = *self.inner.applied.borrow();
        Some(ProbeReply { next, confirmed_us: u64::try_from(confirmed.as_nanos().div_ceil(1000)).ok()? })
    }

    /// The leader, as Raft knows it; `None` on the leader itself.
    fn followed(&self) -> Option<(ReplicaId, NodeId)> {
        let watched = self.inner.raft.server_metrics();
        let now = watched.borrow_watched();
        let leader = now.current_leader.filter(|leader| *leader != self.inner.replica.0)?;
        Some((ReplicaId(leader), NodeId(now.membership_config.get_node(&leader)?.node)))
    }

    /// Notes that this replica has accepted an append of its leader.
    pub(crate) fn note_accepted(&self) {
        self.inner.quiescence.note_heard();
        self.inner.lease.note_heard();
        self.inner.led_time.note_heard();
        self.inner.freshness.led_by(|| self.followed());
    }

    /// Everything that was acknowledged before this instant is here.
    pub(crate) fn note_complete(&self, at: Instant) {
        self.inner.led_time.note_heard();
        self.inner.freshness.complete(at);
    }
}
