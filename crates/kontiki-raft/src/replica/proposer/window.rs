//! Decides how many rounds of entries a group may have in flight. This file reads no clock and waits for nothing.
//!
//! ```text
//!   proposed ── commit: disks, network and processors ──> durable here and on a majority ── apply: processors ──> applied
//! ```
//!
//! A round costs about the same however few writes it holds. While processors are the bottleneck, a narrow window is best,
//! because it packs the most writes into each round. While the disks or the network are, it only makes a write wait one more
//! commit for its place. Two times tell these cases apart:
//!
//! - The fastest recent commit has waited least for processors, so it approximates the delay of the disks and the network.
//! - The time to apply includes the waits for a thread and for the Raft worker, so it grows with the load on the processors.
//!
//! The window doubles while the first is far longer than the second, and halves otherwise.
//!
//! **Invariant:** no window holds more bytes, writes or entries than two full rounds can. Memory, the lag of followers, and the
//! number of writes whose outcome can become unknown all rely on this bound.

use std::collections::VecDeque;

use kontiki_types::limits;
use tokio::time::{Duration, Instant};

/// The narrowest window. This many rounds are admitted whatever their size and age.
const WIDTH_MIN: usize = limits::ENTRIES_IN_FLIGHT_MAX;
/// The widest window. It is half of `limits::APPENDS_UNANSWERED_MAX`, so every round is sent to the followers at once.
const WIDTH_MAX: usize = limits::APPENDS_UNANSWERED_MAX / 2;
/// The maximum number of entries that are proposed together in one round. Even two full rounds are well below the lag at which a
/// replica counts as behind.
pub(super) const ROUND_ENTRIES_MAX: usize = 64;
/// The number of entries that are timed for each adjustment of the width.
const SAMPLES: usize = 32;
/// The group counts as waiting for its disks or network if the fastest commit takes this many times as long as the upper quartile
/// of the applies. A commit waits for a processor more often than an apply does, so a smaller ratio proves nothing.
const COMMIT_TO_APPLY_MIN: u32 = 4;
/// A commit that is faster than this is not worth overlapping with more rounds.
const COMMIT_MIN: Duration = Duration::from_millis(1);
/// A round is overdue after this many times the duration of an average entry.
const OVERDUE_FACTOR: u32 = 3;
/// An entry that takes longer than this indicates overload or a disk in trouble. Writes should then wait in the queue, where they
/// can still be refused. It is half of the time that a leadership transfer allows for the entries in flight.
const ENTRY_TIME_MAX: Duration = Duration::from_millis(100);

/// The rounds that one group has in flight, and the limit on their number.
pub(super) struct Window {
    width: usize,
    /// Oldest first.
    rounds: VecDeque<Round>,
    last_number: u64,
    overdue_after: Duration,
    period: Period,
}

struct Round {
    number: u64,
    begun_at: Instant,
    entries: usize,
    writes: usize,
    bytes: usize,
}

/// What has been observed since the last adjustment.
#[derive(Default)]
struct Period {
    /// The commit time and the apply time of each entry.
    samples: Vec<(Duration, Duration)>,
    /// Whether a round had to wait because of the width.
    was_full: bool,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            width: WIDTH_MIN,
            rounds: VecDeque::new(),
            last_number: 0,
            overdue_after: Duration::ZERO,
            period: Period::default(),
        }
    }
}

impl Window {
    /// Returns how many rounds may be in flight.
    pub(super) fn width(&self) -> usize {
        self.width
    }

    /// Begins a round and returns its number. After `None`, the caller should try again when a round has ended.
    pub(super) fn begin(&mut self, now: Instant) -> Option<u64> {
        if self.rounds.len() >= self.width {
            self.period.was_full = true;
            return None;
        }
        if self.rounds.len() >= WIDTH_MIN && (self.is_overdue(now) || !self.is_light()) {
            return None;
        }
        self.last_number += 1;
        self.rounds.push_back(Round { number: self.last_number, begun_at: now, entries: 0, writes: 0, bytes: 0 });
        Some(self.last_number)
    }

    /// Counts an entry of the round that began last.
    pub(super) fn add_entry(&mut self, writes: usize, bytes: usize) {
        if let Some(round) = self.rounds.back_mut() {
            round.entries += 1;
            round.writes += writes;
            round.bytes += bytes;
        }
    }

    /// Ends a round, and frees its place.
    pub(super) fn end(&mut self, number: u64) {
        self.rounds.retain(|round| round.number != number);
    }

    /// Records how long an entry took to commit, and then to apply.
    pub(super) fn note_applied(&mut self, commit: Duration, apply: Duration) {
        if commit + apply > ENTRY_TIME_MAX {
            return self.reset();
        }
        self.period.samples.push((commit, apply));
        if self.period.samples.len() == SAMPLES {
            self.adjust();
        }
    }

    /// Returns to the narrowest window, because an entry has failed or was very slow.
    pub(super) fn reset(&mut self) {
        self.begin_period(WIDTH_MIN);
    }

    fn adjust(&mut self) {
        let samples = &self.period.samples;
        let fastest = samples.iter().map(|(commit, _)| *commit).min().unwrap_or_default();
        let quick_applies = samples.iter().filter(|(_, apply)| *apply * COMMIT_TO_APPLY_MIN <= fastest).count();
        let mean = samples.iter().map(|(commit, apply)| *commit + *apply).sum::<Duration>() / SAMPLES as u32;
        self.overdue_after = (mean * OVERDUE_FACTOR).min(ENTRY_TIME_MAX);
        let waits_for_io = fastest >= COMMIT_MIN && quick_applies >= SAMPLES * 3 / 4;
        self.begin_period(match (waits_for_io, self.period.was_full) {
            (true, true) => self.width * 2,
            (true, false) => self.width,
            (false, _) => self.width / 2,
        });
    }

    fn begin_period(&mut self, width: usize) {
        self.width = width.clamp(WIDTH_MIN, WIDTH_MAX);
        self.period.samples.clear();
        self.period.was_full = false;
    }

    /// Returns whether the oldest round should have ended by now. A disk that hangs yields no sample, so only this notices it.
    fn is_overdue(&self, now: Instant) -> bool {
        self.rounds.front().is_some_and(|oldest| now - oldest.begun_at > self.overdue_after)
    }

    /// Returns whether all rounds in flight together hold less than one full round can. The limit on bytes is lower, because
    /// a group with more in flight leaves the stream that groups share, and is more likely short of bandwidth than of places.
    fn is_light(&self) -> bool {
        let total = |of: fn(&Round) -> usize| self.rounds.iter().map(of).sum::<usize>();
        total(|round| round.bytes) < limits::SHARED_BYTES_MAX
            && total(|round| round.writes) < limits::ENTRY_WRITES_MAX
            && total(|round| round.entries) < ROUND_ENTRIES_MAX
    }
}

#[cfg(test)]
mod tests;
