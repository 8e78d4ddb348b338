//! The reads of a run that takes turns on busy keys. Others wait during a turn, so it should
//! contain few round trips.

use std::collections::BTreeSet;

use bytes::Bytes;
use kontiki_types::Row;

use super::Transaction;
use crate::client::reads::Found;
use crate::router::Recency;

/// A get of a busy key repeats at most this many earlier reads, each of a value of at most this
/// size.
const REPEATED_MAX: usize = 8;
const REPEATED_VALUE_BYTES_MAX: usize = 4096;

impl Transaction {
    /// Returns whether a get of these keys is expected to wait for a turn.
    pub(super) fn expects_turn(&self, keys: &[Bytes]) -> bool {
        self.snapshot.is_none() && self.turns.expects(keys)
    }

    /// Returns the keys to read again together with a busy key. Its row will be newer than the
    /// earlier reads, and those that are repeated at the same version need no validation.
    pub(super) fn reads_to_repeat(&self, busy: &[Bytes]) -> Vec<Bytes> {
        let [key] = busy else { return Vec::new() };
        if self.keys.len() > REPEATED_MAX {
            return Vec::new();
        }

        let view = self.client.router().view();
        let Some(home) = view.map.lookup(key) else { return Vec::new() };

        let is_small = |row: &Option<Row>| {
            row.as_ref().is_some_and(|row| row.value.len() <= REPEATED_VALUE_BYTES_MAX)
        };
        self.keys
            .iter()
            .filter(|(key, (row, _))| home.range.contains(key) && is_small(row))
            .map(|(key, _)| key.clone())
            .collect()
    }

    /// Compares repeated reads with their first results.
    pub(super) fn compare_repeated(&mut self, keys: &[Bytes], found: Vec<Found>) {
        for (key, Found { row: again, clock, .. }) in keys.iter().zip(found) {
            let Some((Some(row), since)) = self.keys.get_mut(key) else { continue };
            if again.is_some_and(|again| again.version == row.version) {
                *since = clock.max(*since);
            } else {
                self.conflict.get_or_insert_with(|| vec![key.clone()]);
            }
        }
    }

    /// Finds one of the suspects of a failed validation that has changed, by bisection.
    pub(super) async fn find_changed(&self, suspects: &[Bytes]) -> Option<Bytes> {
        let suspects: BTreeSet<_> = suspects.iter().collect();
        let mut reads: Vec<_> =
            self.read_set().filter(|read| suspects.contains(&read.range.start)).collect();

        let client = self.in_time();
        while reads.len() > 1 {
            let later = reads.split_off(reads.len() / 2);
            if client.validate(reads.clone(), Recency::Linearizable).await.ok()? {
                reads = later;
            }
        }
        reads.pop().map(|read| read.range.start)
    }
}
