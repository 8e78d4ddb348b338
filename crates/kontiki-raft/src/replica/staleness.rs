//! The staleness of a replica in either role. A leader measures it from the last confirmation by a
//! majority, and a follower from its last probe of the leader (`freshness.rs`).

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use kontiki_observe::waiting;
use kontiki_types::CallError;
use kontiki_types::report::Stage;
use tokio::time::{Duration, Instant, timeout};

use crate::replica::freshness::{Freshness, ProbeReply, REFRESH_TIMEOUT};
use crate::replica::shared::Shared;

/// A follower whose staleness exceeds this limit is cut off or far behind, because a healthy one
/// refreshes its staleness every second.
const FOLLOWING_STALENESS_MAX: Duration = Duration::from_millis(2500);

/// How far the state of one replica may lag behind the acknowledged writes.
pub(crate) struct Staleness {
    shared: Arc<Shared>,
    freshness: Freshness,
    /// Whether this replica has accepted an append since it was opened.
    has_accepted: AtomicBool,
}

impl Staleness {
    pub(super) fn new(shared: Arc<Shared>, freshness: Freshness) -> Self {
        Self { shared, freshness, has_accepted: AtomicBool::new(false) }
    }

    /// Returns the staleness, or `None` if it is unknown.
    pub(super) fn age(&self) -> Option<Duration> {
        self.complete_ago().or_else(|| self.freshness.age())
    }

    /// Returns the staleness in ms, after refreshing it if it exceeds `age_ms_max`. Fails if it
    /// still exceeds that bound.
    pub(super) async fn within(&self, age_ms_max: u64, wait: Duration) -> Result<u64, CallError> {
        let mut age_ms = self.age_ms();
        if age_ms.is_none_or(|age_ms| age_ms > age_ms_max) {
            match self.shared.followed() {
                // A probe's reply has only an index, which a replica of another history may have
                // passed. An append would show that.
                Some(_) if self.age().is_none() && !self.has_accepted.load(Relaxed) => {}
                Some(leader) => waiting(Stage::Confirm, self.freshness.renew(leader, wait)).await,
                // The leader refreshes its staleness by confirming its leadership with a quorum.
                // The staleness check below shows whether that succeeded.
                None if self.shared.is_leader() => {
                    let wait = wait.min(self.shared.latency.allow(REFRESH_TIMEOUT, 1));
                    drop(
                        waiting(Stage::Confirm, timeout(wait, self.shared.read_index.wait())).await,
                    )
                }
                None => {}
            }
            age_ms = self.age_ms();
        }
        let age_ms = age_ms.ok_or_else(|| CallError::unavailable(self.unheard()))?;
        if age_ms > age_ms_max {
            let why = format!(
                "this replica of {} is {age_ms} ms stale, the bound is {age_ms_max} ms",
                self.shared.partition
            );
            return Err(CallError::unavailable(why));
        }

        // Refresh early, so that a steady reader never has to wait.
        if age_ms > age_ms_max / 2 {
            let interval = Duration::from_millis(age_ms_max / 4);
            self.freshness.probe_every(interval, || self.shared.followed());
        }
        Ok(age_ms)
    }

    /// Returns whether this replica is a follower that is neither cut off nor far behind.
    pub(super) fn is_following(&self) -> bool {
        self.shared.leader().is_some_and(|leader| leader != self.shared.node)
            && !self.shared.bypass.is_on()
            && self.freshness.age().is_some_and(|age| age <= FOLLOWING_STALENESS_MAX)
    }

    /// Returns the reply to a follower's staleness probe, or `None` if this replica is not the
    /// leader or has not applied all acknowledged entries yet.
    pub(crate) fn probe_reply(&self) -> Option<ProbeReply> {
        // Read the applied index after the confirmation time, so that the index covers everything
        // that was acknowledged when the majority confirmed this leader.
        let confirmed = self.complete_ago()?;
        let next = *self.shared.applied.borrow();
        Some(ProbeReply {
            next,
            confirmed_us: u64::try_from(confirmed.as_nanos().div_ceil(1000)).ok()?,
        })
    }

    /// Records that this replica has accepted an append from its leader.
    pub(super) fn note_heard(&self) {
        self.has_accepted.store(true, Relaxed);
        self.freshness.led_by(|| self.shared.followed());
    }

    /// Records that this replica has every write that was acknowledged before `at`.
    pub(super) fn note_complete(&self, at: Instant) {
        self.freshness.complete(at);
    }

    /// Like [`Shared::confirmed_ago`], but returns `None` while a split is in flight. Followers may
    /// apply the split before this leader does, and the new partition then acknowledges writes that
    /// this replica does not know about.
    fn complete_ago(&self) -> Option<Duration> {
        self.shared.confirmed_ago().filter(|_| !self.shared.acknowledged.is_splitting())
    }

    /// Returns the staleness in ms, rounded up for comparison with a bound.
    fn age_ms(&self) -> Option<u64> {
        Some(u64::try_from(self.age()?.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX))
    }

    fn unheard(&self) -> String {
        format!(
            "this replica of {} has not heard from a leader since it started",
            self.shared.partition
        )
    }
}
