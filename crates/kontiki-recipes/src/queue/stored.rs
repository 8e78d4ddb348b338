//! The keys and values of a queue. No other file decodes a job, whose bytes `docs/internals/formats/recipes.md` lists.
//!
//! ```text
//!   jobs/LL-key/ order key, due, number     a job that a worker has filed. Once it has started, `due` is 0
//!   jobs/LL-wake/ time, order key           a hint to look at the order key's first row
//!   jobs/LL. version index                  inbox of lane LL: a job that was pushed with a delay or a time
//!   jobs/LL/ version index                  inbox of lane LL: a job that was pushed without
//!   dead/ number                            a dead letter
//! ```
//!
//! The nodes know the prefix `jobs/` and the three bytes after it. They keep splits away from the inboxes' future keys, and let
//! workers drain a full namespace. An import writes in key order, so filed jobs arrive before their hints and their successors.

use bytes::{Buf as _, Bytes};
use kontiki_client::{ScanOptions, WriteBatch};
use kontiki_types::{Error, Reject, Row, Version, key, limits};

use super::job::Job;
use crate::calls::home;

/// The number of lanes (shards) in a queue, and therefore the maximum number of workers that get jobs.
pub(super) const LANES: usize = 64;
/// The first byte of a job's value. The last two formats are headers, which a value of the first format follows.
const PLAIN: u8 = 1;
const FILED: u8 = 2;
const SCHEDULED: u8 = 3;
/// Set in the number of a job that was pushed with a delay or a time. A lane's two inboxes can have equal versions.
const SCHEDULED_BIT: u128 = 0x40;
const DELAY_DIGITS: usize = 11;
const ORDER_KEY_BYTES_MAX: usize = 1024;
const ERROR_BYTES_MAX: usize = 1024;
/// The maximum size of a job's body. It leaves room in the stored value for the order key and the last error message.
const BODY_BYTES_MAX: usize = limits::VALUE_BYTES_MAX - 4096;

/// Returns the lane that an order key hashes to.
pub(super) fn lane_of(order_key: &[u8]) -> usize {
    crc32fast::hash(order_key) as usize % LANES
}

/// Computes a job's number. It includes the lane, because lanes in different partitions can have equal versions.
pub(super) fn number_of(lane: usize, is_scheduled: bool, version: Version, index: u16) -> u128 {
    u128::from(version.0) << 24 | u128::from(index) << 8 | if is_scheduled { SCHEDULED_BIT } else { 0 } | lane as u128
}

pub(super) fn is_scheduled(number: u128) -> bool {
    number & SCHEDULED_BIT != 0
}

fn version_in(number: u128) -> Version {
    Version((number >> 24) as u64)
}

/// The position of a job among those of its order key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) due_ms: u64,
    pub(super) number: u128,
}

impl Place {
    /// A job that has started stays ahead of all others, whatever is filed later.
    pub(super) fn started(number: u128) -> Self {
        Self { due_ms: 0, number }
    }

    pub(super) fn waiting(due_ms: u64, number: u128) -> Self {
        Self { due_ms: due_ms.max(1), number }
    }

    /// Returns the place of a job that is due from the moment of its push.
    pub(super) fn pushed(number: u128) -> Self {
        Self::waiting(version_in(number).ms(), number)
    }
}

/// What a key says about its row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Slot {
    Pushed {
        number: u128,
    },
    Scheduled {
        number: u128,
    },
    Filed {
        order_key: Bytes,
        place: Place,
    },
    Hint {
        at_ms: u64,
        order_key: Bytes,
    },
    Dead {
        number: u128,
    },
    /// A delayed job of Kontiki 0.1.12, with the key of its timer.
    OldDelayed {
        due_ms: u64,
        timer: Bytes,
    },
    OldTimer,
}

/// The keys of one queue.
#[derive(Clone, Debug)]
pub(super) struct Keys(Bytes);

impl Keys {
    pub(super) fn of(name: &[u8]) -> Result<Self, Error> {
        home(name, "/.queue/").map(Self)
    }

    pub(super) fn below(&self, rest: &str) -> Bytes {
        [&self.0, rest.as_bytes()].concat().into()
    }

    fn in_lane(&self, lane: usize, rest: &[&[u8]]) -> Bytes {
        let mut key = [&self.0[..], b"jobs/", &[b'0' + (lane / 10) as u8, b'0' + (lane % 10) as u8]].concat();
        rest.iter().for_each(|part| key.extend_from_slice(part));
        key.into()
    }

    pub(super) fn jobs(&self) -> Bytes {
        self.below("jobs/")
    }

    /// Selects the jobs in all states, with their hints and timers.
    pub(super) fn everything(&self) -> ScanOptions {
        ScanOptions::range(self.dead(), key::prefix_end(&self.jobs()))
    }

    pub(super) fn inbox(&self, lane: usize, is_scheduled: bool) -> Bytes {
        self.in_lane(lane, &[if is_scheduled { b"." } else { b"/" }])
    }

    /// Selects both inboxes of a lane. The scheduled jobs come first.
    pub(super) fn inboxes(&self, lane: usize) -> ScanOptions {
        ScanOptions::range(self.inbox(lane, true), key::prefix_end(&self.inbox(lane, false)))
    }

    /// Returns the key that a job has until it is filed.
    pub(super) fn pushed(&self, number: u128) -> Bytes {
        let inbox = self.inbox(usize::from(number as u8) % LANES, is_scheduled(number));
        WriteBatch::appended(inbox, version_in(number), (number >> 8) as u16)
    }

    pub(super) fn filed_in(&self, lane: usize) -> Bytes {
        self.in_lane(lane, &[b"-key/"])
    }

    /// Returns the prefix of an order key's filed jobs.
    pub(super) fn line(&self, order_key: &[u8]) -> Bytes {
        self.in_lane(lane_of(order_key), &[b"-key/", &length(order_key), order_key])
    }

    pub(super) fn filed(&self, order_key: &[u8], place: Place) -> Bytes {
        [&self.line(order_key)[..], &place.due_ms.to_be_bytes(), &place.number.to_be_bytes()].concat().into()
    }

    pub(super) fn hints(&self, lane: usize) -> Bytes {
        self.in_lane(lane, &[b"-wake/"])
    }

    /// Only the worker of a lane writes hints with a time above 0.
    pub(super) fn hint(&self, at_ms: u64, order_key: &[u8]) -> Bytes {
        self.in_lane(lane_of(order_key), &[b"-wake/", &at_ms.to_be_bytes(), order_key])
    }

    /// Returns the key that every step in a lane rewrites, on the condition that no other step has.
    pub(super) fn turn(&self, lane: usize) -> Bytes {
        self.below(&format!("turn/{lane:02}"))
    }

    pub(super) fn dead(&self) -> Bytes {
        self.below("dead/")
    }

    pub(super) fn dead_letter(&self, number: u128) -> Bytes {
        [&self.dead()[..], &number.to_be_bytes()].concat().into()
    }

    pub(super) fn old_delayed(&self) -> Bytes {
        self.below("delayed/")
    }

    pub(super) fn crew(&self) -> Bytes {
        self.below("crew/")
    }

    pub(super) fn member(&self, worker: &str) -> Bytes {
        self.below(&format!("crew/member/{worker}"))
    }

    pub(super) fn paused(&self) -> Bytes {
        self.below("crew/paused")
    }

    pub(super) fn stopped(&self, worker: &str) -> Bytes {
        self.below(&format!("stopped/{worker}"))
    }

    /// Returns the lane of a key below [`Keys::jobs`].
    pub(super) fn lane_at(&self, key: &[u8]) -> Option<usize> {
        let digits = key.strip_prefix(&self.0[..])?.strip_prefix(b"jobs/")?.get(..2)?;
        decimal(digits).map(|lane| lane as usize).filter(|lane| *lane < LANES)
    }

    /// Interprets a key of [`Keys::everything`].
    pub(super) fn slot(&self, key: &[u8]) -> Result<Slot, Error> {
        self.parse(key).ok_or_else(|| foreign(key))
    }

    fn parse(&self, key: &[u8]) -> Option<Slot> {
        let rest = key.strip_prefix(&self.0[..])?;
        if let Some(number) = rest.strip_prefix(b"dead/") {
            return Some(Slot::Dead { number: u128::from_be_bytes(number.try_into().ok()?) });
        }

        if let Some(rest) = rest.strip_prefix(b"delayed/") {
            let (digits, rest) = rest.split_at_checked(DELAY_DIGITS)?;
            let delay_ms = decimal(digits)?;
            if rest.starts_with(b"/timer/") {
                return Some(Slot::OldTimer);
            }
            let (version, index) = appended(rest.strip_prefix(b"/waiting/")?)?;
            let timers = self.below(&format!("delayed/{delay_ms:0DELAY_DIGITS$}/timer/"));
            let timer = WriteBatch::appended(timers, version, index.saturating_sub(1));
            return Some(Slot::OldDelayed { due_ms: version.ms() + delay_ms, timer });
        }

        let lane = self.lane_at(key)?;
        let rest = &rest["jobs/LL".len()..];
        if let Some(mut rest) = rest.strip_prefix(b"-wake/") {
            return Some(Slot::Hint { at_ms: rest.try_get_u64().ok()?, order_key: Bytes::copy_from_slice(rest) });
        }
        if let Some(mut rest) = rest.strip_prefix(b"-key/") {
            let order_key = Bytes::copy_from_slice(part(&mut rest)?);
            let place = Place { due_ms: rest.try_get_u64().ok()?, number: rest.try_get_u128().ok()? };
            return (rest.is_empty() && lane_of(&order_key) == lane).then_some(Slot::Filed { order_key, place });
        }

        let (inbox, rest) = rest.split_first()?;
        let (version, index) = appended(rest)?;
        match inbox {
            b'/' => Some(Slot::Pushed { number: number_of(lane, false, version, index) }),
            b'.' => Some(Slot::Scheduled { number: number_of(lane, true, version, index) }),
            _ => None,
        }
    }
}

fn decimal(digits: &[u8]) -> Option<u64> {
    digits.iter().try_fold(0, |sum, digit| digit.is_ascii_digit().then(|| sum * 10 + u64::from(digit - b'0')))
}

fn appended(mut suffix: &[u8]) -> Option<(Version, u16)> {
    (suffix.len() == 10).then(|| (Version(suffix.get_u64()), suffix.get_u16()))
}

fn length(part: &[u8]) -> [u8; 2] {
    (part.len() as u16).to_be_bytes()
}

/// Takes a length and that many bytes.
fn part<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = rest.try_get_u16().ok()?;
    let (part, after) = rest.split_at_checked(length.into())?;
    *rest = after;
    Some(part)
}

/// When a scheduled job is due: after the delay from its push, but not before the time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Schedule {
    pub(super) delay_ms: u64,
    pub(super) at_ms: u64,
}

/// Encodes a job for an inbox.
pub(super) fn new_value(schedule: Option<Schedule>, order_key: &[u8], body: &[u8]) -> Result<Bytes, Error> {
    limits::at_most("size in bytes of a job's order key", order_key.len(), ORDER_KEY_BYTES_MAX)?;
    limits::at_most("size in bytes of a job's body", body.len(), BODY_BYTES_MAX)?;
    let header = schedule.map(|when| [&[SCHEDULED][..], &when.delay_ms.to_be_bytes(), &when.at_ms.to_be_bytes()].concat());
    Ok(encode(&header.unwrap_or_default(), 0, order_key, "", body))
}

fn encode(header: &[u8], failures: u32, order_key: &[u8], error: &str, body: &[u8]) -> Bytes {
    let end = (0..=error.len().min(ERROR_BYTES_MAX)).rfind(|at| error.is_char_boundary(*at)).unwrap_or(0);
    let error = &error.as_bytes()[..end];
    [header, &[PLAIN], &failures.to_be_bytes(), &length(order_key), order_key, &length(error), error, body].concat().into()
}

/// The state in a job's row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The job may start this long after the row was written. The pause is 0 for a job that has never started.
    Waiting { pause_ms: u64 },
    /// The worker with this id has begun an attempt, which `Job::failures` does not count yet.
    Running { worker: String },
    /// The row stands in for a dead letter, to hold back its successors.
    Blocking,
}

/// A job, with the key and version under which it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Stored {
    pub(super) key: Bytes,
    pub(super) version: Version,
    pub(super) slot: Slot,
    pub(super) job: Job,
    pub(super) error: String,
    pub(super) state: State,
    /// How many of the latest attempts in a row were lost with their workers.
    pub(super) losses: u8,
    /// The time from which the job may start, if it is waiting. It is above 0.
    pub(super) due_ms: u64,
}

impl Stored {
    /// Decodes the row of a job in any state and format.
    pub(super) fn read(keys: &Keys, row: &Row) -> Result<Self, Error> {
        Self::decode(keys.slot(&row.key)?, row).ok_or_else(|| foreign(&row.key))
    }

    fn decode(slot: Slot, row: &Row) -> Option<Self> {
        let mut rest = &row.value[..];
        let format = |rest: &mut &[u8], format: u8| rest.try_get_u8().ok().filter(|found| *found == format);
        let mut state = State::Waiting { pause_ms: 0 };
        let mut losses = 0;
        let (number, due_ms) = match &slot {
            Slot::Pushed { number } | Slot::Dead { number } => (*number, version_in(*number).ms()),
            // The job gets its number when it is adopted.
            Slot::OldDelayed { due_ms, .. } => (0, *due_ms),
            Slot::Scheduled { number } => {
                format(&mut rest, SCHEDULED)?;
                let delayed_ms = version_in(*number).ms().saturating_add(rest.try_get_u64().ok()?);
                (*number, delayed_ms.max(rest.try_get_u64().ok()?))
            }
            Slot::Filed { place, .. } => {
                format(&mut rest, FILED)?;
                losses = rest.try_get_u8().ok()?;
                state = match rest.try_get_u8().ok()? {
                    0 => State::Waiting { pause_ms: rest.try_get_u64().ok()? },
                    1 => State::Running { worker: str::from_utf8(part(&mut rest)?).ok()?.to_owned() },
                    2 => State::Blocking,
                    _ => return None,
                };
                let pause_ms = if let State::Waiting { pause_ms } = state { pause_ms } else { 0 };
                (place.number, if place.due_ms > 0 { place.due_ms } else { row.version.ms().saturating_add(pause_ms) })
            }
            Slot::Hint { .. } | Slot::OldTimer => return None,
        };

        format(&mut rest, PLAIN)?;
        let failures = rest.try_get_u32().ok()?;
        // Copy the bytes, because each part would keep the buffer of its whole page alive.
        let copy = Bytes::copy_from_slice;
        let order_key = copy(part(&mut rest)?);
        let error = String::from_utf8_lossy(part(&mut rest)?).into_owned();
        let job = Job { number, order_key, body: copy(rest), failures, attempt: None };
        Some(Self { key: copy(&row.key), version: row.version, slot, job, error, state, losses, due_ms: due_ms.max(1) })
    }

    /// Returns the condition that the row is as it was read.
    pub(super) fn unchanged(&self) -> WriteBatch {
        WriteBatch::new().if_version(self.key.clone(), self.version)
    }

    /// Encodes the job as a filed one in the given state.
    pub(super) fn filed_value(&self, state: &State) -> Bytes {
        let header = |state: u8, rest: &[&[u8]]| [&[FILED, self.losses, state][..], &rest.concat()].concat();
        let Job { failures, order_key, body, .. } = &self.job;
        let with_job = |header: Vec<u8>| encode(&header, *failures, order_key, &self.error, body);
        match state {
            State::Waiting { pause_ms } => with_job(header(0, &[&pause_ms.to_be_bytes()])),
            State::Running { worker } => with_job(header(1, &[&length(worker.as_bytes()), worker.as_bytes()])),
            State::Blocking => encode(&header(2, &[]), *failures, order_key, "", b""),
        }
    }

    pub(super) fn dead_value(&self) -> Bytes {
        encode(&[], self.job.failures, &self.job.order_key, &self.error, &self.job.body)
    }
}

/// Returns the error for a row that does not belong among a queue's keys.
fn foreign(key: &[u8]) -> Error {
    let key = key::display(key);
    Reject::invalid(format!("`{key}` is not a job in a known format; delete it, or upgrade if a newer program has written it"))
        .into()
}

#[cfg(test)]
mod tests;
