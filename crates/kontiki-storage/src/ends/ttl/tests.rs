//! Counts the deadline records that a leader reads, and checks that it still finds every key in
//! time.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_types::{NamespaceId, key};
use parking_lot::Mutex;

use super::*;
use crate::engine::MemoryEngine;

const MINUTE_MS: u64 = 60_000;

/// A leader's expiry table, and the minute in which each key must expire.
struct Leader {
    engine: Arc<MemoryEngine>,
    expiry: Ends,
    minutes: BTreeMap<Bytes, u64>,
    padding: usize,
}

impl Leader {
    fn new(padding: usize) -> Self {
        let table = Table { range: KeyRange::namespace(NamespaceId::DEFAULT), ..Table::default() };
        Self {
            engine: MemoryEngine::new(),
            expiry: Ends(Arc::new(Mutex::new(table))),
            minutes: BTreeMap::new(),
            padding,
        }
    }

    fn apply(&mut self, number: u64, minute: u64) -> Batch {
        let key = key::internal(
            NamespaceId::DEFAULT,
            format!("{number:08}{}", "-".repeat(self.padding)).as_bytes(),
        );
        let mut batch = Batch::new();
        self.expiry.lock().set_ttl(&key, Version(1), minute * MINUTE_MS, &mut batch);
        self.minutes.insert(key, minute);
        batch
    }

    fn write(&self, batch: &Batch) {
        self.engine.write(batch).expect("writes");
        self.expiry.lock().note_written();
    }

    fn put(&mut self, number: u64, minute: u64) {
        let batch = self.apply(number, minute);
        self.write(&batch);
    }

    /// Expires the keys of a minute, and returns the number of seeks and records that it took to
    /// find them.
    fn expire(&mut self, minute: u64) -> usize {
        let mut read = 0;
        while self.expiry.lock().needs_walk(minute * MINUTE_MS) {
            self.expiry.lock().keep_soon(minute * MINUTE_MS);
            let mut resume = Some(Bytes::new());
            while let Some(from) = resume {
                resume = self.expiry.load_chunk(&*self.engine, &from, &mut read).expect("reads");
            }

            self.expiry.lock().soon.as_mut().expect("an index").prune();
            self.delete_expired(minute);
        }
        assert!(
            self.minutes.values().all(|due| *due > minute),
            "a key was missed in minute {minute}"
        );
        read
    }

    fn delete_expired(&mut self, minute: u64) {
        let mut table = self.expiry.lock();
        let mut batch = Batch::new();
        for (_, key) in table.timed_over(minute * MINUTE_MS).cloned().collect::<Vec<_>>() {
            assert_eq!(self.minutes.remove(&key), Some(minute));
            table.note_soon(&key, None);
            batch.delete(&Key::Timed { key }.encode());
        }
        self.engine.write(&batch).expect("writes");
    }
}

#[test]
fn the_records_read_depend_on_what_expires_and_not_on_what_stays() {
    for keys in [2000, 20_000] {
        let mut leader = Leader::new(0);
        (0..keys).for_each(|number| leader.put(number, 1000));
        assert!(leader.expire(1) >= keys as usize);
        assert_eq!(leader.expire(2), 0);

        (0..10).for_each(|tenth| leader.put(tenth * keys / 10, 4));
        assert_eq!([3, 4, 5].map(|minute| leader.expire(minute)), [0, 650, 0]);
        leader.expire(1000);
    }
}

#[test]
fn keys_expire_in_their_minute_while_deadlines_move_both_ways() {
    let mut leader = Leader::new(0);
    for minute in 1..120 {
        for step in minute * 100..(minute + 1) * 100 {
            leader.put(step * 7919 % 3001, minute + 1 + step * step % 997);
            leader.put(10_000 + step, minute + 15);
        }
        leader.expire(minute);
    }
}

#[test]
fn a_deadline_that_reaches_the_engine_after_a_scan_is_not_lost() {
    let mut leader = Leader::new(0);
    let stalled = leader.apply(7, 3);
    leader.expire(1);
    leader.write(&stalled);
    leader.expire(3);
}

#[test]
fn more_keys_than_fit_in_memory_expire_at_once() {
    let mut leader = Leader::new(4000);
    (0..20_000).for_each(|number| leader.put(number, 2));
    leader.expire(1);
    assert!(leader.expire(2) < 21_000);
}

#[test]
fn keys_that_earlier_deadlines_evict_from_memory_are_found_again() {
    let mut leader = Leader::new(4000);
    leader.put(0, 1);
    leader.expire(1);

    // No deadline lies beyond the index, so only the evictions can make a chunk due.
    leader.expiry.lock().keep_soon(5 * MINUTE_MS);
    (0..1000).for_each(|number| leader.put(number, 5));
    (1000..8500).for_each(|number| leader.put(number, 3));
    assert!(leader.expiry.lock().timed_over(5 * MINUTE_MS).count() < 8500, "none was evicted");

    leader.delete_expired(3);
    assert_eq!(leader.expire(5), 1001);
}

#[test]
fn chunks_that_are_joined_to_save_memory_keep_their_deadlines() {
    let mut leader = Leader::new(4000);
    (0..3000).for_each(|number| leader.put(number, 2 + number % 7));
    leader.expiry.lock().soon.get_or_insert_default().chunk_keys = 1;
    for minute in 1..9 {
        leader.expire(minute);
    }
    assert_eq!(leader.expiry.lock().soon.as_ref().map(|soon| soon.chunk_keys), Some(2));
}
