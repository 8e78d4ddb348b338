//! Reads the lease clock (`lease_clock`), which runs only while the partition has a leader and a quorum. Proposes the commands
//! that depend on that clock: lease renewals, and the expiry of leases and of keys with a TTL.

use kontiki_storage::locks::Locks;
use kontiki_types::lease::{EndStep, LeaseId};
use kontiki_types::txn::{Spans, Step, StepReply};
use kontiki_types::{CallError, Epoch, Level, Reply, Version};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Duration, Instant, sleep, timeout};

use super::{Group, unexpected};
use crate::replica::claims::Claim;
use crate::replica::leadership::SETTLE_TIMEOUT;
use crate::replica::lease_clock::{Comparison, LeaseTimestamp, TOLERANCE, TickInput};

/// Renewals wait for the next multiple of this interval, so that they share log entries.
const RENEWALS_EVERY: Duration = Duration::from_millis(50);
/// How long the leader waits for transactions to release their locks on keys that are due to expire.
const LOCK_RELEASE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a leadership transfer waits for the lease clock to be written to the log.
const RECORD_TIMEOUT: Duration = Duration::from_millis(200);
/// How often a new leader polls whether it has applied its first entry. No single event signals that.
const POLL_EVERY: Duration = Duration::from_millis(5);

impl Group {
    /// Advances the lease clock, and returns its value in ms if this replica is the leader. The node calls this ten times a
    /// second on every replica that has leases or keys with a TTL.
    pub fn turn_led_time(&self) -> Option<u64> {
        self.inner.lease_clock.tick(|| self.lease_clock_input()).map(|timestamp| timestamp.ms)
    }

    /// Returns how long the lease clock has been paused since the last call, counting only the time while this replica was the
    /// leader.
    pub fn take_time_stood(&self) -> Duration {
        self.inner.lease_clock.take_paused()
    }

    fn lease_clock_input(&self) -> TickInput {
        let leader = || self.inner.raft.metrics().borrow_watched().vote.leader_id;
        let (before, confirmed_ago) = (leader(), self.confirmed_ago());
        let leads = confirmed_ago.filter(|_| leader() == before).map(|ago| (before, ago));
        let (ends, is_sealed) = (self.inner.reader.ends(), self.inner.reader.seal().is_some());
        let next = *self.inner.applied.borrow();
        let awaited = self.log().last_index().is_some_and(|last| last >= next).then_some(next);
        let disk_hangs = self.disk().hang().is_some();
        let table = ends.lock();
        TickInput { leads, applied_ms: table.led_ms(), applied_at: table.read_at_index(), is_sealed, awaited, disk_hangs }
    }

    fn term_for_lease_clock(&self) -> u64 {
        self.inner.raft.metrics().borrow_watched().current_term
    }

    /// Returns whether this replica is a follower whose lease clock may differ from its leader's.
    pub fn doubts_led_time(&self) -> bool {
        self.inner.lease_clock.to_compare(self.term_for_lease_clock()).is_some()
    }

    /// On a follower whose lease clock may differ from its leader's: asks the leader to compare the two clocks, and returns
    /// whether they agree. `ask` must pass an applied index and a clock value to [`Group::compare_led_time`] on the leader.
    pub async fn check_led_time<F: Future<Output = Result<bool, CallError>>>(
        &self,
        ask: impl FnOnce(u64, u64) -> F,
    ) -> Result<bool, CallError> {
        // Read the index first, so that the clock value reflects every timestamp in the log up to that index.
        let (term, applied_index) = (self.term_for_lease_clock(), self.inner.reader.applied_index());
        self.turn_led_time();
        let Some(led_ms) = self.inner.lease_clock.to_compare(term) else { return Ok(true) };
        let is_agreed = ask(applied_index, led_ms).await?;
        if is_agreed {
            self.inner.lease_clock.note_agreed(term);
        }
        Ok(is_agreed)
    }

    /// On the leader: returns whether a follower's lease clock agrees with its own. If not, the authoritative value is
    /// written to the log.
    pub async fn compare_led_time(&self, applied_index: u64, led_ms: u64) -> Result<bool, CallError> {
        self.leads().await?;
        let comparison = self.inner.lease_clock.compare(|| self.lease_clock_input(), applied_index, led_ms);
        if comparison == Comparison::Record {
            self.end_step(self.descriptor().epoch, EndStep::Time).await?;
        }
        Ok(comparison == Comparison::Agreed)
    }

    /// Writes the lease clock's value to the log before a leadership transfer. The next leader may have just restarted, in which
    /// case its own lease clock is behind.
    pub(crate) async fn record_lease_clock(&self) {
        // On a stalled disk the entry might never be written, and would delay the transfer.
        if !self.inner.reader.has_ends() || self.disk().stalled_us() > 0 {
            return;
        }
        let now_ms = self.turn_led_time().unwrap_or(0);
        let is_due = {
            let ends = self.inner.reader.ends();
            let table = ends.lock();
            table.has_deadlines() && Duration::from_millis(now_ms.saturating_sub(table.led_ms())) > TOLERANCE
        };
        if is_due {
            // Ignore a failure. It only makes leases last longer, and must not stop the leadership transfer.
            let _ = timeout(RECORD_TIMEOUT, Box::pin(self.end_step(self.descriptor().epoch, EndStep::Time))).await;
        }
    }

    /// Returns the current timestamp of the lease clock. A new leader has none until it has applied the timestamps that
    /// previous leaders logged.
    pub(super) async fn lease_timestamp(&self) -> Result<LeaseTimestamp, CallError> {
        let timestamp = async {
            loop {
                if let Some(timestamp) = self.inner.lease_clock.tick_for_log(|| self.lease_clock_input()) {
                    return Ok(timestamp);
                }
                self.leads().await?;
                sleep(POLL_EVERY).await;
            }
        };
        timeout(2 * SETTLE_TIMEOUT, timestamp)
            .await
            .map_err(|_| self.late("the leader has not applied its log", 2 * SETTLE_TIMEOUT))?
    }

    /// Replicates and applies one operation on leases or TTLs, stamped with the current value of the lease clock.
    pub async fn end_step(&self, epoch: Epoch, step: EndStep) -> Result<StepReply, CallError> {
        self.leads().await?;
        self.propose_step(Step::Ends(epoch, Box::new(step)), Version::ZERO, Duration::ZERO, None).await
    }

    /// Makes the partition record the version at which each new lease is granted, unless it already does. A failure is ignored,
    /// because the grant that follows either fails in the same way or creates a lease without a version, which is also valid.
    pub(super) async fn track_grants(&self) {
        let own = self.descriptor();
        if !self.inner.proposer.allows(Level::CATCH_UP) || own.is_pinned() || self.inner.reader.ends().lock().tracks_grants() {
            return;
        }
        let Ok(timestamp) = self.lease_timestamp().await else { return };
        let step = Step::Ends(own.epoch, Box::new(EndStep::TrackGrants));
        let _ = self.inner.proposer.step(step, Version::ZERO, Some(timestamp), None).await;
    }

    /// Delays new transactions on expiring keys, and waits briefly for existing locks on those keys. Otherwise, overlapping
    /// readers could keep the key of a dead lease holder from ever expiring.
    pub async fn make_way(&self, keys: impl FnOnce() -> Spans) -> Option<Claim> {
        if self.inner.reader.locks().is_empty() {
            return None;
        }
        let keys = keys();
        let claim = self.inner.expiry_claims.add(keys.clone());
        // A timeout is ignored. Keys that are still locked expire in a later attempt.
        let _ = self.await_locks(Instant::now() + LOCK_RELEASE_TIMEOUT, |locks| !locks_any(locks, &keys)).await;
        Some(claim)
    }

    /// Returns whether a transaction has locked one of the keys.
    pub fn is_locked(&self, keys: impl FnOnce() -> Spans) -> bool {
        if self.inner.reader.locks().is_empty() {
            return false;
        }
        let keys = keys();
        locks_any(&self.inner.reader.locks(), &keys)
    }

    /// Renews leases to their full TTLs and returns the TTLs. The TTL is 0 for a lease that does not exist in this
    /// partition.
    pub async fn renew(&self, epoch: Epoch, leases: Vec<LeaseId>) -> Result<Vec<u64>, CallError> {
        self.leads().await?;
        let past = (Instant::now() - self.inner.opened_at).as_nanos() % RENEWALS_EVERY.as_nanos();
        sleep(RENEWALS_EVERY - Duration::from_nanos(past as u64)).await;
        match self.end_step(epoch, EndStep::Renew { leases }).await? {
            StepReply::Renewed(ttls) => Ok(ttls),
            other => Err(unexpected(Reply::Steps(vec![other]))),
        }
    }
}

fn locks_any(locks: &Locks, keys: &Spans) -> bool {
    locks.iter().any(|(_, held)| held.intents.overlaps(keys) || held.reads.overlaps(keys))
}
