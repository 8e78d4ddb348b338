//! The reads of a run that takes turns on busy keys. Others wait during a turn, so it should contain few round trips.

use bytes::Bytes;
use kontiki_types::{KeyRange, ReadLevel, Row, Version, limits};

use super::Transaction;
use crate::client::keys::user;

/// A get of a busy key repeats at most this many earlier reads, each of a value of at most this size.
const REPEATED_MAX: usize = 8;
const REPEATED_VALUE_BYTES_MAX: usize = 4096;

impl Transaction {
    /// Returns whether a get of these keys is expected to wait for a turn.
    pub(super) fn expects_turn(&self, keys: &[Bytes]) -> bool {
        self.snapshot.is_none() && self.turns.expects(keys)
    }

    /// Returns the keys to read again together with a busy key. Its row will be newer than the earlier reads, and those that are
    /// repeated at the same version need no validation.
    pub(super) fn reads_to_repeat(&self, busy: &[Bytes]) -> Vec<Bytes> {
        let view = self.client.router().view();
        let ([key], true) = (busy, self.keys.len() <= REPEATED_MAX) else { return Vec::new() };
        let Some(home) = view.map.lookup(key) else { return Vec::new() };

        let is_small = |row: &Option<Row>| row.as_ref().is_some_and(|row| row.value.len() <= REPEATED_VALUE_BYTES_MAX);
        self.keys.iter().filter(|(key, (row, _))| home.range.contains(key) && is_small(row)).map(|(key, _)| key.clone()).collect()
    }

    /// Compares repeated reads with their first results.
    pub(super) fn compare_repeated(&mut self, keys: &[Bytes], rows: Vec<Option<Row>>, clocks: Vec<Version>) {
        for ((key, again), clock) in keys.iter().zip(rows).zip(clocks) {
            let Some((Some(row), read)) = self.keys.get_mut(key) else { continue };
            if again.is_some_and(|again| again.version == row.version) {
                read.since = read.since.max(clock);
            } else {
                self.conflict.get_or_insert_with(|| vec![key.clone()]);
            }
        }
    }

    /// Takes the turns for a scan, by a get whose rows are discarded. After an error, the scan goes on without them.
    pub(super) async fn take_turns_for(&self, range: &KeyRange) {
        let mut keys = self.turns.missing_for(range);
        keys.retain(|key| limits::check_user_key(&user(key)).is_ok());
        if keys.is_empty() || self.snapshot.is_some() {
            return;
        }

        self.turns.begin_batch(keys.len());
        let client = self.in_time();
        if let Err(error) = Box::pin(client.get_each(&keys, &ReadLevel::Linearizable, self.read_calls())).await {
            tracing::debug!(%error, "a scan has not got its turn");
        }
    }
}
