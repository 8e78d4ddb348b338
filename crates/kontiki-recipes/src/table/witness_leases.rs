//! Which witness a handle relies on in each partition, and when it renews that lease.

use std::time::Duration;

use bytes::Bytes;
use kontiki_types::{Row, Version};
use tokio::time::Instant;

/// A handle gets or renews its lease in a partition when it has begun this many writes there within
/// `PERIOD`.
const BUSY_WRITES: u32 = 8;
const PERIOD: Duration = Duration::from_millis(400);
/// A witness that has served this many writes is replaced without waiting for the next period. If
/// all rows change more often, looking for others would cost more than it saves.
const USEFUL_WRITES: u64 = 64;
/// A transaction reads only the key of a larger witness, which takes a call of its own.
const SMALL_BYTES_MAX: usize = 4096;

#[derive(Clone)]
pub(super) struct Witness {
    pub(super) key: Bytes,
    pub(super) version: Version,
    pub(super) is_small: bool,
}

impl Witness {
    pub(super) fn of(row: Row) -> Self {
        let is_small = row.value.len() <= SMALL_BYTES_MAX;
        Self { key: Bytes::copy_from_slice(&row.key), version: row.version, is_small }
    }
}

pub(super) struct Lease {
    pub(super) witness: Witness,
    /// The version of the record that was read after the witness was listed.
    pub(super) record: Version,
    pub(super) until: Instant,
}

#[derive(Default)]
pub(super) struct Partition {
    pub(super) lease: Option<Lease>,
    /// The number of writes that have relied on a witness since one was last given up.
    pub(super) served: u64,
    writes: u32,
    period_end: Option<Instant>,
}

impl Partition {
    /// Counts a write, and returns whether the lease is to be renewed.
    pub(super) fn count_write(&mut self, now: Instant) -> bool {
        if self.period_end.is_none_or(|end| end <= now) {
            self.period_end = Some(now + PERIOD);
            self.writes = 0;
        }
        self.writes += 1;
        self.writes == BUSY_WRITES
    }

    /// Ends the lease if `has_changed` holds for its witness.
    pub(super) fn give_up_if(&mut self, has_changed: impl FnOnce(&Witness) -> bool) {
        let is_given_up = self.lease.take_if(|lease| has_changed(&lease.witness)).is_some();
        if is_given_up && std::mem::take(&mut self.served) >= USEFUL_WRITES {
            self.period_end = None;
        }
    }
}
