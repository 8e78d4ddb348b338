//! Decides how many rounds of entries a group may have in flight. This file reads no clock and
//! waits for nothing.
//!
//! ```text
//!   proposed ── commit: disks, network and processors ──> durable here and on a majority ── apply: processors ──> applied
//! ```
//!
//! A round costs about the same however few writes it holds. While processors are the bottleneck, a
//! narrow window is best, because it packs the most writes into each round. While the disks or the
//! network are, it only makes a write wait one more commit for its place. Two times tell these
//! cases apart:
//!
//! - The fastest recent commit has waited least for processors, so it approximates the delay of the
//!   disks and the network.
//! - The time to apply includes the waits for a thread and for the Raft worker, so it grows with
//!   the load on the processors.
//!
//! The window doubles while the first is far longer than the second, and halves otherwise.
//!
//! Between distant nodes that would take many seconds, so the network's round trip sets a minimum
//! width. There, the bytes in flight grow as in TCP's slow start, until an entry takes much longer
//! than a round trip.
//!
//! **Invariant:** no window holds more writes or entries than two full rounds can, nor more bytes
//! than one follower may have unanswered. Memory, the lag of followers, and the number of writes
//! whose outcome can become unknown all rely on these bounds.

use std::collections::VecDeque;

use kontiki_types::limits;
use tokio::time::{Duration, Instant};

/// The narrowest window. This many rounds are admitted whatever their size and age.
const WIDTH_MIN: usize = limits::ENTRIES_IN_FLIGHT_MAX;
/// The widest window. It is half of `limits::APPENDS_UNANSWERED_MAX`, so every round is sent to the
/// followers at once.
const WIDTH_MAX: usize = limits::APPENDS_UNANSWERED_MAX / 2;
/// The maximum number of entries that are proposed together in one round. Even two full rounds are
/// well below the lag at which a replica counts as behind.
pub(super) const ROUND_ENTRIES_MAX: usize = 64;
/// The number of entries that are timed for each adjustment of the width.
const SAMPLES: usize = 32;
/// The group counts as waiting for its disks or network if the fastest commit takes this many times
/// as long as the upper quartile of the applies. A commit waits for a processor more often than an
/// apply does, so a smaller ratio proves nothing.
const COMMIT_TO_APPLY_MIN: u32 = 4;
/// A commit that is faster than this is not worth overlapping with more rounds.
const COMMIT_MIN: Duration = Duration::from_millis(1);
/// A round is overdue after this many times the duration of an average entry.
const OVERDUE_FACTOR: u32 = 3;
/// An entry that takes longer than this and two round trips indicates overload or a disk in
/// trouble. Writes should then wait in the queue, where they can still be refused. A leadership
/// transfer allows longer for the entries in flight.
const ENTRY_TIME_MAX: Duration = Duration::from_millis(100);
/// The window has at least one place for each such part of the network's round trip.
const ROUND_TRIP_PER_PLACE: Duration = Duration::from_millis(10);

/// The rounds that one group has in flight, and the limit on their number.
pub(super) struct Window {
    width: usize,
    /// Oldest first.
    rounds: VecDeque<Round>,
    last_number: u64,
    overdue_after: Duration,
    /// How much of the last commit was the network's round trip.
    network: Duration,
    /// With this many bytes in flight, only the first two places are used.
    bytes_max: usize,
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
            network: Duration::ZERO,
            bytes_max: limits::SHARED_BYTES_MAX,
            period: Period::default(),
        }
    }
}

impl Window {
    /// Returns how many rounds may be in flight.
    pub(super) fn width(&self) -> usize {
        self.width.max(self.network_width())
    }

    fn network_width(&self) -> usize {
        ((self.network.as_millis() as usize) / (ROUND_TRIP_PER_PLACE.as_millis() as usize))
            .min(WIDTH_MAX)
    }

    /// Begins a round and returns its number. After `None`, the caller should try again when a
    /// round has ended.
    pub(super) fn begin(&mut self, now: Instant) -> Option<u64> {
        if self.rounds.len() >= self.width() {
            self.period.was_full = true;
            return None;
        }
        if self.rounds.len() >= WIDTH_MIN && (self.is_overdue(now) || !self.is_light()) {
            return None;
        }
        self.last_number += 1;
        self.rounds.push_back(Round {
            number: self.last_number,
            begun_at: now,
            entries: 0,
            writes: 0,
            bytes: 0,
        });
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

    /// Records how long an entry took to commit, and then to apply. `round_trip` is that to the
    /// farthest peer.
    pub(super) fn note_applied(&mut self, commit: Duration, apply: Duration, round_trip: Duration) {
        if commit + apply > ENTRY_TIME_MAX + 2 * round_trip {
            return self.reset();
        }

        // A majority may be nearer than the farthest peer.
        self.network = round_trip.min(commit);
        self.adjust_bytes();

        self.period.samples.push((commit, apply));
        if self.period.samples.len() == SAMPLES {
            self.adjust();
        }
    }

    /// Returns to the narrowest window, because an entry has failed or was very slow.
    pub(super) fn reset(&mut self) {
        self.network = Duration::ZERO;
        self.bytes_max = limits::SHARED_BYTES_MAX;
        self.begin_period(WIDTH_MIN);
    }

    /// Over a long link, raises a limit that is in use by the size of the oldest round, which
    /// doubles it in each round trip.
    fn adjust_bytes(&mut self) {
        if self.network_width() <= WIDTH_MIN {
            self.bytes_max = limits::SHARED_BYTES_MAX;
        } else if self.total(|round| round.bytes) >= self.bytes_max / 2 {
            let delivered = self.rounds.front().map_or(0, |oldest| oldest.bytes);
            self.bytes_max = (self.bytes_max + delivered)
                .min(limits::APPEND_BYTES_UNANSWERED_MAX - limits::ENTRY_BYTES_MAX);
        }
    }

    fn adjust(&mut self) {
        let samples = &self.period.samples;
        let fastest = samples.iter().map(|(commit, _)| *commit).min().unwrap_or_default();
        let quick_applies =
            samples.iter().filter(|(_, apply)| *apply * COMMIT_TO_APPLY_MIN <= fastest).count();
        let mean = samples.iter().map(|(commit, apply)| *commit + *apply).sum::<Duration>()
            / SAMPLES as u32;
        self.overdue_after = (mean * OVERDUE_FACTOR).min(ENTRY_TIME_MAX);
        let waits_for_io = fastest >= COMMIT_MIN && quick_applies >= SAMPLES * 3 / 4;
        self.begin_period(match (waits_for_io, self.period.was_full) {
            (true, true) => self.width() * 2,
            (true, false) => self.width,
            (false, _) => self.width / 2,
        });
    }

    fn begin_period(&mut self, width: usize) {
        self.width = width.clamp(WIDTH_MIN, WIDTH_MAX);
        self.period.samples.clear();
        self.period.was_full = false;
    }

    /// Returns whether the oldest round should have ended by now. A disk that hangs yields no
    /// sample, so only this notices it.
    fn is_overdue(&self, now: Instant) -> bool {
        self.rounds
            .front()
            .is_some_and(|oldest| now - oldest.begun_at > self.overdue_after + 2 * self.network)
    }

    /// Returns whether there is room for another round beyond the first two. On a short link the
    /// limit on bytes is low, because a group with more in flight leaves the stream that groups
    /// share, and is more likely short of bandwidth than of places.
    fn is_light(&self) -> bool {
        self.total(|round| round.bytes) < self.bytes_max
            && self.total(|round| round.writes) < limits::ENTRY_WRITES_MAX
            && self.total(|round| round.entries) < ROUND_ENTRIES_MAX
    }

    fn total(&self, of: fn(&Round) -> usize) -> usize {
        self.rounds.iter().map(of).sum()
    }
}

#[cfg(test)]
mod tests;
