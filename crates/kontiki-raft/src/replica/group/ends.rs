//! Reads the led time, and proposes what needs it: renewals, and the ends of leases and timed keys.

use kontiki_storage::locks::Locks;
use kontiki_types::lease::{EndStep, LeaseId};
use kontiki_types::txn::{Spans, Step, StepReply};
use kontiki_types::{CallError, Epoch, Reply, Version};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Duration, Instant, sleep, timeout};

use super::{Group, unexpected};
use crate::replica::claims::Claim;
use crate::replica::leadership::SETTLED_WITHIN;
use crate::replica::led_time::{Reading, Seen};

/// Renewals wait for the next multiple of this, and so share their entries.
const RENEWALS_EVERY: Duration = Duration::from_millis(50);
/// How long all that is over waits for the part of it that transactions hold.
const WAY_WITHIN: Duration = Duration::from_millis(100);
/// Between two looks of a new leader whether it has applied its first entry. No single event tells that.
const LOOK_EVERY: Duration = Duration::from_millis(5);

impl Group {
    /// Counts the led time on, and returns it in ms if this replica leads. The node calls it ten times a second on every
    /// replica in which something is to end.
    pub fn turn_led_time(&self) -> Option<u64> {
        self.turn().map(|reading| reading.ms)
    }

    /// The time that this replica has led without counting, since the last call.
    pub fn take_time_stood(&self) -> Duration {
        self.inner.led_time.take_stood()
    }

    fn turn(&self) -> Option<Reading> {
        self.inner.led_time.turn(|| {
            let leader = || self.inner.raft.metrics().borrow_watched().vote.leader_id;
            let (before, confirmed_ago) = (leader(), self.confirmed_ago());
            let leads = confirmed_ago.filter(|_| leader() == before).map(|ago| (before, ago));
            let (ends, is_sealed) = (self.inner.reader.ends(), self.inner.reader.seal().is_some());
            let table = ends.lock();
            Seen { leads, applied_ms: table.led_ms(), applied_at: table.read_at_index(), is_sealed }
        })
    }

    /// The led time now. A new leader has none until it has applied what its predecessors have read.
    pub(super) async fn reading(&self) -> Result<Reading, CallError> {
        let reading = async {
            loop {
                if let Some(reading) = self.turn() {
                    return Ok(reading);
                }
                self.leads().await?;
                sleep(LOOK_EVERY).await;
            }
        };
        timeout(2 * SETTLED_WITHIN, reading)
            .await
            .map_err(|_| self.late("the leader has not applied its log", 2 * SETTLED_WITHIN))?
    }

    /// Replicates and applies one step about ends, with the led time of now.
    pub async fn end_step(&self, epoch: Epoch, step: EndStep) -> Result<StepReply, CallError> {
        self.leads().await?;
        self.propose_step(Step::Ends(epoch, Box::new(step)), Version::ZERO, Duration::ZERO).await
    }

    /// Lets new transactions give way on keys that are to end, and waits a moment for those that hold some: overlapping
    /// readers could else keep a dead holder's key for ever.
    pub async fn make_way(&self, keys: impl FnOnce() -> Spans) -> Option<Claim> {
        if self.inner.reader.locks().is_empty() {
            return None;
        }
        let keys = keys();
        let claim = self.inner.claims.add(keys.clone());
        let is_free = |locks: &Locks| locks.iter().all(|(_, held)| !held.intents.overlaps(&keys) && !held.reads.overlaps(&keys));
        // What is still held waits for the next step.
        let _ = self.await_locks(Instant::now() + WAY_WITHIN, is_free).await;
        Some(claim)
    }

    /// Gives leases their TTLs again, and returns these; 0 for a lease that does not lie here.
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
