//! The lease clock of a partition (`LedTime`): the number of milliseconds for which the partition has had a leader that
//! could accept renewals. It does not use the wall clock.
//!
//! Every replica advances its own lease clock by its monotonic clock. A follower resets its clock to each timestamp that it
//! applies from the log, so a new leader continues where the old one stopped. Only a leader's timestamps enter the log.
//!
//! The lease clock of a replica that has restarted or was partitioned away falls behind. A follower therefore compares its clock
//! with its leader's after each such interruption and in each new term, and the lower value is raised to the higher one.
//!
//! **Invariant:** a lease clock exceeds the last applied timestamp by at most the real time since that timestamp was taken.
//! At least the TTL therefore passes between a renewal and the expiry, under any leader.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::time::{Duration, Instant};

use crate::base::type_config::LeaderId;

/// The most that one tick adds to the lease clock. A longer gap means that the process was paused, and could not receive renewals
/// in the meantime.
const TURN_MAX: Duration = Duration::from_millis(200);
/// Two lease clocks agree if they differ by at most this much.
pub(crate) const TOLERANCE: Duration = Duration::from_secs(1);

/// A timestamp of a leader's lease clock. Only the same leader may write it to the log, and only in the same term, because a
/// later leader's clock may be further ahead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Reading {
    pub(crate) leader: LeaderId,
    pub(crate) ms: u64,
}

/// The replica's state that a clock tick takes as input.
pub(crate) struct Seen {
    /// On a leader that has applied an entry of its own term: its leader id, and how long ago a majority confirmed it.
    pub(crate) leads: Option<(LeaderId, Duration)>,
    /// The highest timestamp applied from the log. It must be read after `leads`.
    pub(crate) applied_ms: u64,
    /// A log index that changes whenever a lease clock timestamp is applied.
    pub(crate) applied_at: u64,
    /// Whether the partition is frozen (sealed) for a merge, and therefore accepts no renewals.
    pub(crate) is_sealed: bool,
    /// The index of the next entry to apply, if the log contains that entry.
    pub(crate) awaited: Option<u64>,
    /// Whether the node's disk hangs, so that it may refuse entries.
    pub(crate) disk_hangs: bool,
}

/// The result of a leader's comparison of a follower's lease clock with its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// The two clocks agree.
    Agreed,
    /// The clocks differed. The leader's value is now authoritative and must be written to the log.
    Record,
    /// One of the two replicas has to apply more of the log first.
    Later,
}

/// The lease clock of one replica.
pub(crate) struct LedTime {
    /// The clock pauses once this much time has passed since a follower last heard from its leader, or since a majority last
    /// confirmed a leader. It also pauses once an entry has waited this long to be applied.
    patience: Duration,
    /// Whether a message from the leader has arrived since the last tick.
    was_heard: AtomicBool,
    count: Mutex<Count>,
}

#[derive(Default)]
struct Count {
    led: Duration,
    turned_at: Option<Instant>,
    heard_at: Option<Instant>,
    applied_at: Option<u64>,
    /// The index of the log entry that is waiting to be applied, and when it began to wait.
    awaited: Option<(u64, Instant)>,
    leads: Option<LeaderId>,
    /// How long the clock has been paused on a leader since `take_stood` was last called.
    stood: Duration,
    /// The term in which this clock last agreed with the leader's. `missed` is how long the clock has been paused since
    /// then.
    agreed_in: Option<u64>,
    missed: Duration,
    /// The leader id under which this replica last took a timestamp to write to the log.
    proposed_as: Option<LeaderId>,
}

impl LedTime {
    pub(crate) fn new(patience: Duration) -> Self {
        Self { patience, was_heard: AtomicBool::new(false), count: Mutex::default() }
    }

    /// Records that a message from the leader has arrived.
    pub(crate) fn note_heard(&self) {
        self.was_heard.store(true, Ordering::Relaxed);
    }

    /// Advances the clock by the time since the last tick. On a leader, returns the timestamp.
    pub(crate) fn turn(&self, look: impl FnOnce() -> Seen) -> Option<Reading> {
        let mut count = self.count.lock();
        self.advance(&mut count, &look())
    }

    /// Like [`LedTime::turn`], for a timestamp that may be written to the log.
    pub(crate) fn turn_for_log(&self, look: impl FnOnce() -> Seen) -> Option<Reading> {
        let mut count = self.count.lock();
        let reading = self.advance(&mut count, &look())?;
        count.proposed_as = Some(reading.leader);
        Some(reading)
    }

    /// On a follower that is in contact with its leader: returns the clock value as of the last tick, unless it is known to
    /// agree with the leader's.
    pub(crate) fn to_compare(&self, term: u64) -> Option<u64> {
        let count = self.count.lock();
        let follows = count.leads.is_none() && count.heard_at.is_some_and(|at| at.elapsed() <= self.patience);
        (follows && (count.agreed_in != Some(term) || count.missed > TOLERANCE)).then(|| count.led.as_millis() as u64)
    }

    /// Records that this clock agreed with the clock of the leader of `term`.
    pub(crate) fn note_agreed(&self, term: u64) {
        let mut count = self.count.lock();
        (count.agreed_in, count.missed) = (Some(term), Duration::ZERO);
    }

    /// On a leader: compares its own clock with the value that a follower read after it had applied `applied_index`.
    ///
    /// A higher value is adopted only if the follower had applied the last timestamp in the log, and this leader has not yet
    /// taken a timestamp to write to the log. The module's invariant then holds as if that follower had become the leader.
    pub(crate) fn compare(&self, look: impl FnOnce() -> Seen, applied_index: u64, led_ms: u64) -> Comparison {
        let mut count = self.count.lock();
        let (seen, theirs) = (look(), Duration::from_millis(led_ms));
        let Some(own) = self.advance(&mut count, &seen) else { return Comparison::Later };
        if theirs.abs_diff(count.led) <= TOLERANCE {
            return Comparison::Agreed;
        }
        if theirs > count.led && count.proposed_as != Some(own.leader) {
            if applied_index < seen.applied_at {
                return Comparison::Later;
            }
            count.led = theirs;
        }
        Comparison::Record
    }

    fn advance(&self, count: &mut Count, seen: &Seen) -> Option<Reading> {
        let now = Instant::now();
        if self.was_heard.swap(false, Ordering::Relaxed) {
            count.heard_at = Some(now);
        }
        let passed = count.turned_at.replace(now).map_or(Duration::ZERO, |before| now - before);
        let silence = seen.leads.map(|(_, ago)| ago).or(count.heard_at.map(|at| now - at)).filter(|_| !seen.is_sealed);
        // Heartbeats need no disk, but lease renewals do. Contact between replicas therefore does not prove that lease holders
        // can renew, so also check that entries are being applied.
        let since = |index| count.awaited.filter(|(known, _)| *known == index).map_or(now, |(_, since)| since);
        let awaited = seen.awaited.map(|index| (index, since(index)));
        let is_stalled = seen.disk_hangs || awaited.is_some_and(|(_, since)| now - since > self.patience);
        count.awaited = awaited;
        let runs = !is_stalled && silence.is_some_and(|silence| silence <= self.patience);
        let counted = if runs { passed.min(TURN_MAX) } else { Duration::ZERO };
        let leads = seen.leads.map(|(leader, _)| leader);
        let has_led = leads.is_some() && leads == count.leads;
        let is_news = count.applied_at.replace(seen.applied_at) != Some(seen.applied_at);
        count.led = if is_news && !has_led { Duration::from_millis(seen.applied_ms) } else { count.led + counted };
        count.stood += if has_led { passed - counted } else { Duration::ZERO };
        count.missed += passed - counted;
        count.leads = leads;
        leads.map(|leader| Reading { leader, ms: count.led.as_millis() as u64 })
    }

    /// Returns how long the clock has been paused while this replica was the leader, since the last call.
    pub(crate) fn take_stood(&self) -> Duration {
        std::mem::take(&mut self.count.lock().stood)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const TURN: Duration = Duration::from_millis(100);

    const IDLE: Seen = Seen { leads: None, applied_ms: 5000, applied_at: 1, is_sealed: false, awaited: None, disk_hangs: false };

    fn turn(time: &LedTime, leads: Option<(u64, Duration)>, (applied_ms, applied_at): (u64, u64)) -> Option<u64> {
        let leads = leads.map(|(term, ago)| (LeaderId { term, node_id: 1 }, ago));
        time.turn(|| Seen { leads, applied_ms, applied_at, ..IDLE }).map(|reading| reading.ms)
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_counts_no_time_in_which_it_takes_no_renewal() {
        let time = LedTime::new(6 * TURN);
        assert_eq!(turn(&time, Some((1, Duration::ZERO)), (5000, 1)), Some(5000));
        for (passes, confirmed, expected) in [(TURN, TURN, 5100), (50 * TURN, TURN, 5300), (TURN, 7 * TURN, 5300)] {
            advance(passes).await;
            assert_eq!(turn(&time, Some((1, confirmed)), (5000, expected)), Some(expected));
        }
        advance(TURN).await;
        let leads = Some((LeaderId { term: 1, node_id: 1 }, TURN));
        let sealed = time.turn(|| Seen { leads, applied_at: 5300, is_sealed: true, ..IDLE });
        assert_eq!((sealed.map(|reading| reading.ms), time.take_stood()), (Some(5300), 50 * TURN));
    }

    #[tokio::test(start_paused = true)]
    async fn the_clock_pauses_while_nothing_is_applied_or_the_disk_hangs() {
        let time = LedTime::new(6 * TURN);
        let leads = Some((LeaderId { term: 1, node_id: 1 }, Duration::ZERO));
        let after_ten_ticks = async |awaited: fn(u64) -> Option<u64>, disk_hangs| {
            let mut ms = None;
            for tick in 0..10 {
                advance(TURN).await;
                ms = time.turn(|| Seen { leads, awaited: awaited(tick), disk_hangs, ..IDLE }).map(|reading| reading.ms);
            }
            ms
        };
        assert_eq!(after_ten_ticks(Some, false).await, Some(5900), "entries wait, but they are applied");
        assert_eq!(after_ten_ticks(|_| Some(20), false).await, Some(6600), "one entry waits");
        assert_eq!(after_ten_ticks(|_| None, true).await, Some(6600), "the disk hangs");
        assert_eq!(after_ten_ticks(|_| None, false).await, Some(7600));
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_goes_on_from_the_last_reading_by_what_it_has_heard_since() {
        for (last, expected) in [((5000, 1), 6700), ((5000, 2), 5000)] {
            let time = LedTime::new(6 * TURN);
            assert_eq!(turn(&time, None, (5000, 1)), None);
            for number in 0..40 {
                advance(TURN).await;
                if number < 10 {
                    time.note_heard();
                }
                turn(&time, None, (5000, 1));
            }
            advance(TURN).await;
            assert_eq!(turn(&time, Some((2, Duration::ZERO)), last), Some(expected));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_adopts_a_higher_count_only_if_no_reading_can_have_come_between() {
        let leads = Some((LeaderId { term: 2, node_id: 1 }, Duration::ZERO));
        let look = || Seen { leads, applied_at: 7, ..IDLE };
        let time = LedTime::new(6 * TURN);
        for (applied_index, theirs, verdict, own) in [
            (7, 5900, Comparison::Agreed, 5000),
            (7, 1000, Comparison::Record, 5000),
            (6, 30_000, Comparison::Later, 5000),
            (7, 30_000, Comparison::Record, 30_000),
        ] {
            assert_eq!(time.compare(look, applied_index, theirs), verdict);
            assert_eq!(time.turn(look).map(|reading| reading.ms), Some(own));
        }
        time.turn_for_log(look);
        assert_eq!(time.compare(look, 7, 50_000), Comparison::Record);
        assert_eq!(time.turn(look).map(|reading| reading.ms), Some(30_000));
    }
}
