//! The led time of a partition: the milliseconds for which it had a leader that could take renewals. No wall clock is asked.
//!
//! Every replica counts, by its monotonic clock. A follower starts again from each reading that it applies, so a new leader
//! goes on where the old one was. Only a leader's count enters the log.
//!
//! A replica that has restarted, or was cut off, has missed time. So a follower compares its count with its leader's after
//! each gap and in each new term, and the lower count is brought up to the higher one.
//!
//! **Invariant:** a count exceeds the last applied reading by at most the real time since that was taken. So between a
//! renewal and an end lies at least the TTL, under any leader.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::time::{Duration, Instant};

use crate::base::type_config::LeaderId;

/// What one turn adds at most. A process that has stood still has heard no renewal meanwhile.
const TURN_MAX: Duration = Duration::from_millis(200);
/// Counts that differ by no more than this agree.
pub(crate) const TOLERANCE: Duration = Duration::from_secs(1);

/// A leader's count. It may enter the log only under this leadership: a later one may have counted further.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Reading {
    pub(crate) leader: LeaderId,
    pub(crate) ms: u64,
}

/// What a replica knows at a turn.
pub(crate) struct Seen {
    /// On a leader that has applied an entry of its own term: its leadership, and how long ago a majority confirmed it.
    pub(crate) leads: Option<(LeaderId, Duration)>,
    /// The highest reading that was applied; looked at after `leads`.
    pub(crate) applied_ms: u64,
    /// Changes whenever a reading is applied.
    pub(crate) applied_at: u64,
    /// A sealed partition takes no renewal.
    pub(crate) is_sealed: bool,
}

/// What a leader makes of a follower's count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// The two agree.
    Agreed,
    /// They differed. The leader's count is the valid one now, and has to enter the log.
    Record,
    /// One of the two replicas has to apply more of the log first.
    Later,
}

/// The count of one replica.
pub(crate) struct LedTime {
    /// A replica counts for so long after it has last heard its leader, or its majority.
    patience: Duration,
    /// Whether the leader was heard since the last turn.
    was_heard: AtomicBool,
    count: Mutex<Count>,
}

#[derive(Default)]
struct Count {
    led: Duration,
    turned_at: Option<Instant>,
    heard_at: Option<Instant>,
    applied_at: Option<u64>,
    leads: Option<LeaderId>,
    /// Time that a leader has not counted, since it was last asked for.
    stood: Duration,
    /// The term in which this replica has last agreed with its leader, and the time that it has not counted since.
    agreed_in: Option<u64>,
    missed: Duration,
    /// The last leadership under which a reading was taken for the log.
    proposed_as: Option<LeaderId>,
}

impl LedTime {
    pub(crate) fn new(patience: Duration) -> Self {
        Self { patience, was_heard: AtomicBool::new(false), count: Mutex::default() }
    }

    /// Notes a message of the leader.
    pub(crate) fn note_heard(&self) {
        self.was_heard.store(true, Ordering::Relaxed);
    }

    /// Counts what has passed since the last turn. Returns the reading, on a leader.
    pub(crate) fn turn(&self, look: impl FnOnce() -> Seen) -> Option<Reading> {
        let mut count = self.count.lock();
        self.advance(&mut count, &look())
    }

    /// As [`LedTime::turn`], for a reading that may enter the log.
    pub(crate) fn turn_for_log(&self, look: impl FnOnce() -> Seen) -> Option<Reading> {
        let mut count = self.count.lock();
        let reading = self.advance(&mut count, &look())?;
        count.proposed_as = Some(reading.leader);
        Some(reading)
    }

    /// On a follower that hears its leader: its count as of the last turn, unless it is known to agree with the leader's.
    pub(crate) fn to_compare(&self, term: u64) -> Option<u64> {
        let count = self.count.lock();
        let follows = count.leads.is_none() && count.heard_at.is_some_and(|at| at.elapsed() <= self.patience);
        (follows && (count.agreed_in != Some(term) || count.missed > TOLERANCE)).then(|| count.led.as_millis() as u64)
    }

    /// Notes that the leader of a term has agreed.
    pub(crate) fn note_agreed(&self, term: u64) {
        let mut count = self.count.lock();
        (count.agreed_in, count.missed) = (Some(term), Duration::ZERO);
    }

    /// On a leader: compares the count that a follower has taken after it had applied `applied_index`.
    ///
    /// A higher count is adopted only if it builds on the last reading of the log, and this leader has taken none since.
    /// The invariant then holds as if that follower had become the leader.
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
        let counted = if silence.is_some_and(|silence| silence <= self.patience) { passed.min(TURN_MAX) } else { Duration::ZERO };
        let leads = seen.leads.map(|(leader, _)| leader);
        let has_led = leads.is_some() && leads == count.leads;
        let is_news = count.applied_at.replace(seen.applied_at) != Some(seen.applied_at);
        count.led = if is_news && !has_led { Duration::from_millis(seen.applied_ms) } else { count.led + counted };
        count.stood += if has_led { passed - counted } else { Duration::ZERO };
        count.missed += passed - counted;
        count.leads = leads;
        leads.map(|leader| Reading { leader, ms: count.led.as_millis() as u64 })
    }

    /// The time that this replica has led without counting, since the last call.
    pub(crate) fn take_stood(&self) -> Duration {
        std::mem::take(&mut self.count.lock().stood)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const TURN: Duration = Duration::from_millis(100);

    fn turn(time: &LedTime, leads: Option<(u64, Duration)>, (applied_ms, applied_at): (u64, u64)) -> Option<u64> {
        let leads = leads.map(|(term, ago)| (LeaderId { term, node_id: 1 }, ago));
        time.turn(|| Seen { leads, applied_ms, applied_at, is_sealed: false }).map(|reading| reading.ms)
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
        let sealed = time.turn(|| Seen { leads, applied_ms: 5000, applied_at: 5300, is_sealed: true });
        assert_eq!((sealed.map(|reading| reading.ms), time.take_stood()), (Some(5300), 50 * TURN));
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
        let look = || Seen { leads, applied_ms: 5000, applied_at: 7, is_sealed: false };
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
