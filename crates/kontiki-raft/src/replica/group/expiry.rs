//! Reads the lease clock (`lease_clock`), which runs only while the partition has a leader and a
//! quorum. Proposes the commands that depend on that clock: lease renewals, and the expiry of
//! leases and of keys with a TTL.

use kontiki_storage::locks::Locks;
use kontiki_storage::machine::Weight;
use kontiki_types::lease::{EndStep, LeaseId};
use kontiki_types::txn::{Spans, Step, StepReply};
use kontiki_types::{CallError, Epoch, Reply, Version};
use tokio::time::{Duration, Instant, timeout};

use super::{Group, unexpected};
use crate::replica::claims::Claim;
use crate::replica::lease_clock::Comparison;

/// How long the leader waits for transactions to release their locks on keys that are due to
/// expire.
const LOCK_RELEASE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a leadership transfer waits for the lease clock to be written to the log.
const RECORD_TIMEOUT: Duration = Duration::from_millis(200);

impl Group {
    /// Advances the lease clock, and returns its value in ms if this replica is the leader. The
    /// node calls this ten times a second on every replica that has leases or keys with a TTL.
    pub fn tick_lease_clock(&self) -> Option<u64> {
        self.inner.lease_time.tick()
    }

    /// Lets the lease clock count a gap before the next [`Group::tick_lease_clock`], which it would
    /// otherwise take for a pause of the process. It replaces any gap that was announced before.
    pub fn expect_led_time_gap(&self, gap: Duration) {
        self.inner.lease_time.clock.expect_gap(gap);
    }

    /// Returns how long the lease clock has been paused since the last call, counting only the time
    /// while this replica was the leader.
    pub fn take_time_stood(&self) -> Duration {
        self.inner.lease_time.clock.take_paused()
    }

    /// Returns whether this replica is a follower whose lease clock may differ from its leader's.
    pub fn doubts_led_time(&self) -> bool {
        self.inner.lease_time.may_differ()
    }

    /// On a follower whose lease clock may differ from its leader's: asks the leader to compare the
    /// two clocks, and returns whether they agree. `ask` must pass an applied index and a clock
    /// value to [`Group::compare_led_time`] on the leader.
    pub async fn check_led_time<F: Future<Output = Result<bool, CallError>>>(
        &self,
        ask: impl FnOnce(u64, u64) -> F,
    ) -> Result<bool, CallError> {
        self.inner.lease_time.check(ask).await
    }

    /// On the leader: returns whether a follower's lease clock agrees with its own. If not, the
    /// authoritative value is written to the log.
    pub async fn compare_led_time(
        &self,
        applied_index: u64,
        lease_clock_ms: u64,
    ) -> Result<bool, CallError> {
        self.shared().leads().await?;
        let comparison = self.inner.lease_time.compare(applied_index, lease_clock_ms);
        if comparison == Comparison::Record {
            self.end_step(self.descriptor().epoch, EndStep::Time).await?;
        }
        Ok(comparison == Comparison::Agreed)
    }

    /// Writes the lease clock's value to the log before a leadership transfer. The next leader may
    /// have just restarted, in which case its own lease clock is behind.
    pub(super) async fn record_lease_clock(&self) {
        if self.inner.lease_time.is_worth_recording() {
            // Ignore a failure. It only makes leases last longer, and must not stop the leadership
            // transfer.
            let within = self.shared().latency.allow(RECORD_TIMEOUT, 1);
            let _ =
                timeout(within, Box::pin(self.end_step(self.descriptor().epoch, EndStep::Time)))
                    .await;
        }
    }

    /// Replicates and applies one operation on leases or TTLs, stamped with the current value of
    /// the lease clock.
    pub async fn end_step(&self, epoch: Epoch, step: EndStep) -> Result<StepReply, CallError> {
        self.shared().leads().await?;
        self.propose_step(Step::Ends(epoch, Box::new(step)), Version::ZERO, Duration::ZERO, None)
            .await
    }

    /// Makes the partition record the version at which each new lease is granted, unless it already
    /// does. A failure is ignored, because the grant that follows either fails in the same way or
    /// creates a lease without a version, which is also valid.
    pub(super) async fn track_grants(&self) {
        let own = self.descriptor();
        if own.is_pinned() || self.reader().ends().lock().tracks_grants() {
            return;
        }
        let Ok(timestamp) = self.timestamp(None).await else { return };
        let step = Step::Ends(own.epoch, Box::new(EndStep::TrackGrants));
        let _ = self
            .shared()
            .proposer
            .step(step, Weight::default(), Version::ZERO, Some(timestamp), None)
            .await;
    }

    /// Delays new transactions on expiring keys, and waits briefly for existing locks on those
    /// keys. Otherwise, overlapping readers could keep the key of a dead lease holder from ever
    /// expiring.
    pub async fn make_way(&self, keys: impl FnOnce() -> Spans) -> Option<Claim> {
        if self.reader().locks().is_empty() {
            return None;
        }
        let keys = keys();
        let claim = self.inner.lock_waits.claim_for_expiry(keys.clone());
        // A timeout is ignored. Keys that are still locked expire in a later attempt.
        let until = Instant::now() + self.shared().latency.allow(LOCK_RELEASE_TIMEOUT, 3);
        let _ = self.inner.lock_waits.wait(until, |locks| !locks_any(locks, &keys)).await;
        Some(claim)
    }

    /// Returns whether a transaction has locked one of the keys.
    pub fn is_locked(&self, keys: impl FnOnce() -> Spans) -> bool {
        if self.reader().locks().is_empty() {
            return false;
        }
        let keys = keys();
        locks_any(&self.reader().locks(), &keys)
    }

    /// Renews leases to their full TTLs and returns the TTLs. The TTL is 0 for a lease that does
    /// not exist in this partition.
    pub async fn renew(&self, epoch: Epoch, leases: Vec<LeaseId>) -> Result<Vec<u64>, CallError> {
        self.shared().leads().await?;
        self.inner.lease_time.next_renewals().await;
        match self.end_step(epoch, EndStep::Renew { leases }).await? {
            StepReply::Renewed(ttls) => Ok(ttls),
            other => Err(unexpected(Reply::Steps(vec![other]))),
        }
    }
}

fn locks_any(locks: &Locks, keys: &Spans) -> bool {
    locks.iter().any(|(_, held)| held.intents.overlaps(keys) || held.reads.overlaps(keys))
}
