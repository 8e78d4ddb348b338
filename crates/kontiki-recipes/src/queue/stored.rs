//! The keys and values of a queue.
//!
//! ```text
//!   NAME/.queue/jobs/LL/ version:8 index:2                a job of lane LL, 00 to 63
//!   NAME/.queue/dead/ number:16                           a dead letter
//!   NAME/.queue/delayed/MS/timer/ version:8 index:2       empty, with a TTL of MS ms (11 digits)
//!   NAME/.queue/delayed/MS/waiting/ version:8 index:2     the job that was appended right after that timer
//!   NAME/.queue/crew/worker/ID                            `1`, or empty for a legacy worker, under the worker's lease ID
//!   NAME/.queue/crew/lane/LL                              ID, under the same lease
//!   NAME/.queue/crew/job/ number:16                       ID, under the same lease
//!
//!   job, dead letter:   01 failures:4 length:2 order key length:2 last error body       numbers are big-endian
//! ```

use bytes::{Buf as _, Bytes};
use kontiki_client::WriteBatch;
use kontiki_types::{Error, Reject, Row, Version, key, limits};

use super::job::Job;
use crate::calls::home;

/// The number of lanes (shards) in a queue, and therefore the maximum number of workers that get jobs.
pub(super) const LANES: usize = 64;
/// The value of a worker's key. It says that the worker respects claims on jobs, and promotes delayed jobs.
pub(super) const WORKER_VALUE: &str = "1";
const DELAY_DIGITS: usize = 11;
const FORMAT: u8 = 1;
const ORDER_KEY_BYTES_MAX: usize = 1024;
const ERROR_BYTES_MAX: usize = 1024;
/// The maximum size of a job's body. It leaves room in the stored value for the order key and the last error message.
const BODY_BYTES_MAX: usize = limits::VALUE_BYTES_MAX - 4096;

/// Returns the lane (shard) that an order key hashes to.
pub(super) fn lane_of(order_key: &[u8]) -> usize {
    crc32fast::hash(order_key) as usize % LANES
}

/// Computes a job's number. It includes the lane, because lanes in different partitions can have equal versions.
pub(super) fn number_of(lane: usize, version: Version, index: u16) -> u128 {
    u128::from(version.0) << 24 | u128::from(index) << 8 | lane as u128
}

/// Returns the lane in a job's number.
pub(super) fn lane_in(number: u128) -> usize {
    usize::from(number as u8) % LANES
}

fn version_in(number: u128) -> Version {
    Version((number >> 24) as u64)
}

/// The keys of one queue.
#[derive(Clone, Debug)]
pub(super) struct Keys(Bytes);

impl Keys {
    pub(super) fn of(name: &[u8]) -> Result<Self, Error> {
        home(name, "/.queue/").map(Self)
    }

    fn below(&self, rest: &str) -> Bytes {
        [&self.0, rest.as_bytes()].concat().into()
    }

    pub(super) fn jobs(&self) -> Bytes {
        self.below("jobs/")
    }

    pub(super) fn lane(&self, lane: usize) -> Bytes {
        self.below(&format!("jobs/{lane:02}/"))
    }

    /// Returns the lane number in a key that starts with the prefix [`Keys::jobs`].
    pub(super) fn lane_at(&self, key: &[u8]) -> Option<usize> {
        let digits = key.get(self.0.len() + "jobs/".len()..)?.get(..2)?;
        str::from_utf8(digits).ok()?.parse().ok().filter(|lane| *lane < LANES)
    }

    pub(super) fn job(&self, number: u128) -> Bytes {
        WriteBatch::appended(self.lane(lane_in(number)), version_in(number), (number >> 8) as u16)
    }

    pub(super) fn delayed(&self) -> Bytes {
        self.below("delayed/")
    }

    /// Returns the prefix of the timers and the jobs that have this delay.
    pub(super) fn delay(&self, delay_ms: u64) -> Bytes {
        self.below(&format!("delayed/{delay_ms:0DELAY_DIGITS$}/"))
    }

    pub(super) fn timers(&self, delay_ms: u64) -> Bytes {
        [&self.delay(delay_ms)[..], b"timer/"].concat().into()
    }

    pub(super) fn waiting(&self, delay_ms: u64) -> Bytes {
        [&self.delay(delay_ms)[..], b"waiting/"].concat().into()
    }

    /// Returns the delay in a key that starts with the prefix [`Keys::delayed`], and whether the key is a timer.
    pub(super) fn delay_at(&self, key: &[u8]) -> Option<(u64, bool)> {
        let (digits, rest) = key.get(self.0.len() + "delayed/".len()..)?.split_at_checked(DELAY_DIGITS)?;
        let delay_ms = str::from_utf8(digits).ok()?.parse().ok()?;
        key.starts_with(&self.delay(delay_ms)).then_some((delay_ms, rest.starts_with(b"/timer/")))
    }

    pub(super) fn dead(&self) -> Bytes {
        self.below("dead/")
    }

    pub(super) fn dead_letter(&self, number: u128) -> Bytes {
        [&self.dead()[..], &number.to_be_bytes()].concat().into()
    }

    pub(super) fn crew(&self) -> Bytes {
        self.below("crew/")
    }

    pub(super) fn worker(&self, id: &str) -> Bytes {
        self.below(&format!("crew/worker/{id}"))
    }

    pub(super) fn claim(&self, lane: usize) -> Bytes {
        self.below(&format!("crew/lane/{lane:02}"))
    }

    pub(super) fn job_claims(&self) -> Bytes {
        self.below("crew/job/")
    }

    pub(super) fn job_claim(&self, number: u128) -> Bytes {
        [&self.job_claims()[..], &number.to_be_bytes()].concat().into()
    }
}

/// Encodes the stored value of a job that has not run yet.
pub(super) fn new_value(order_key: &[u8], body: &[u8]) -> Result<Bytes, Error> {
    limits::at_most("size in bytes of a job's order key", order_key.len(), ORDER_KEY_BYTES_MAX)?;
    limits::at_most("size in bytes of a job's body", body.len(), BODY_BYTES_MAX)?;
    Ok(encode(0, order_key, "", body))
}

fn encode(failures: u32, order_key: &[u8], error: &str, body: &[u8]) -> Bytes {
    let end = (0..=error.len().min(ERROR_BYTES_MAX)).rfind(|at| error.is_char_boundary(*at)).unwrap_or(0);
    let error = &error.as_bytes()[..end];
    let length = |part: &[u8]| (part.len() as u16).to_be_bytes();
    [&[FORMAT][..], &failures.to_be_bytes(), &length(order_key), order_key, &length(error), error, body].concat().into()
}

/// A job, with the key and version under which it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Stored {
    pub(super) key: Bytes,
    pub(super) version: Version,
    pub(super) job: Job,
    pub(super) error: String,
}

impl Stored {
    /// Decodes a stored row of the given lane as a job.
    pub(super) fn read(lane: usize, row: &Row) -> Result<Self, Error> {
        let number = row.key.last_chunk::<10>().map(|appended| {
            let mut appended = &appended[..];
            number_of(lane, Version(appended.get_u64()), appended.get_u16())
        });
        number.and_then(|number| Self::decode(number, row)).ok_or_else(|| foreign(row))
    }

    /// Reads a dead letter.
    pub(super) fn read_dead(row: &Row) -> Result<Self, Error> {
        row.key.last_chunk().and_then(|number| Self::decode(u128::from_be_bytes(*number), row)).ok_or_else(|| foreign(row))
    }

    fn decode(number: u128, row: &Row) -> Option<Self> {
        let mut rest = row.value.clone();
        rest.try_get_u8().ok().filter(|format| *format == FORMAT)?;
        let failures = rest.try_get_u32().ok()?;
        let mut part = || {
            let length = usize::from(rest.try_get_u16().ok()?);
            (length <= rest.len()).then(|| rest.split_to(length))
        };
        let order_key = part()?;
        let error = String::from_utf8_lossy(&part()?).into_owned();

        // Copy the bytes, because each part would keep the buffer of its whole page alive.
        let copy = Bytes::copy_from_slice;
        let job = Job { number, order_key: copy(&order_key), body: copy(&rest), failures, attempt: None };
        Some(Self { key: copy(&row.key), version: row.version, job, error })
    }

    /// Returns the version of the write that appended the job.
    pub(super) fn appended_at(&self) -> Version {
        version_in(self.job.number)
    }

    /// Returns the stored value of the job after one more failure.
    pub(super) fn failed(&self, error: &str) -> Bytes {
        encode(self.job.failures.saturating_add(1), &self.job.order_key, error, &self.job.body)
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.key.len() + self.job.order_key.len() + self.job.body.len()
    }
}

/// Returns the error for a row that does not belong among a queue's keys.
pub(super) fn foreign(row: &Row) -> Error {
    let key = key::display(&row.key);
    Reject::invalid(format!("`{key}` is not a job of format {FORMAT}; delete it, or upgrade if a newer program has pushed it"))
        .into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn row(value: impl Into<Bytes>) -> Row {
        Row { key: WriteBatch::appended("q/.queue/jobs/07/", Version(5), 2), value: value.into(), version: Version(5) }
    }

    #[test]
    fn stored_bytes_stay_as_they_are() {
        let keys = Keys::of(b"q").unwrap();
        assert_eq!(keys.lane(lane_of(b"123456789")), "q/.queue/jobs/38/");
        assert_eq!(keys.lane_at(&row("").key), Some(7));
        let stored = Stored::read(7, &row(new_value(b"k", b"body").unwrap())).unwrap();
        assert_eq!((stored.job.number, stored.failed("no")), (0x0500_0207, Bytes::from("\x01\0\0\0\x01\0\x01k\0\x02nobody")));
        assert_eq!(keys.job(stored.job.number), stored.key);
        assert_eq!(keys.job_claim(7), "q/.queue/crew/job/\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x07");
        assert_eq!(keys.timers(500), "q/.queue/delayed/00000000500/timer/");
        assert_eq!(keys.waiting(limits::TTL_MS_MAX), "q/.queue/delayed/31622400000/waiting/");
    }

    proptest! {
        #[test]
        fn a_job_is_read_as_it_was_written(failures: u32, order_key: Vec<u8>, error in ".{0,600}", body: Vec<u8>) {
            let Stored { job, error: kept, .. } = Stored::read(7, &row(encode(failures, &order_key, &error, &body))).unwrap();
            prop_assert_eq!((job.failures, &job.order_key[..], &job.body[..]), (failures, &order_key[..], &body[..]));
            prop_assert!(error.starts_with(&kept) && kept.len() <= ERROR_BYTES_MAX);
            prop_assert!(kept.len() >= error.len().min(ERROR_BYTES_MAX - 3));
        }

        #[test]
        fn other_bytes_are_a_job_or_an_error_that_names_the_key(value in prop::collection::vec(0..3u8, 0..16)) {
            match Stored::read(7, &row(value.clone())) {
                Ok(Stored { job, error, .. }) => prop_assert_eq!(encode(job.failures, &job.order_key, &error, &job.body), value),
                Err(error) => prop_assert!(error.to_string().contains("q/.queue/jobs/07/")),
            }
        }
    }
}
