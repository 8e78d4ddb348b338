//! What a step decides, for jobs of the order key `k` unless a test says otherwise.

use kontiki_types::Version;

use super::*;
use crate::queue::stored::{PUSHED, SCHEDULED, Schedule, new_value, shard_of};

const NOW_MS: u64 = 1000;
const K: Bytes = Bytes::from_static(b"k");

struct Fixture {
    keys: Keys,
    clock: Clock,
}

impl Fixture {
    fn new() -> Self {
        let clock = Clock::default();
        clock.observe(Version::from_ms(NOW_MS));
        Self { keys: Keys::of(b"q").unwrap(), clock }
    }

    fn pushed(&self, order_key: &[u8], at_ms: u64, delay_ms: u64, body: &[u8]) -> Stored {
        let schedule = (delay_ms > 0).then_some(Schedule { delay_ms, at_ms: 0 });
        let section = if schedule.is_some() { SCHEDULED } else { PUSHED };
        let version = Version::from_ms(at_ms);
        let inbox = self.keys.in_shard(shard_of(order_key), section, &[]);
        let key = WriteBatch::appended(inbox, version, 0);
        let value = new_value(schedule, order_key, body).unwrap();
        Stored::read(&self.keys, &Row { key, value, version }).unwrap()
    }

    fn job(&self, at_ms: u64, delay_ms: u64) -> Stored {
        self.pushed(&K, at_ms, delay_ms, b"")
    }

    fn deferred(&self, stored: Stored) -> Stored {
        Stored { key: self.keys.deferred(&K, stored.position), ..stored }
    }

    fn plan(&self, inboxes: &[&Stored], watermark: Option<Position>) -> Plan<'_> {
        let inboxes = inboxes.iter().copied().cloned().collect();
        Plan::new(&self.keys, "w", &self.clock, Instant::now(), inboxes, watermark)
    }

    /// Adds a due timer, and returns the write that removes it.
    fn add_timer(&self, plan: &mut Plan<'_>, at_ms: u64) -> WriteBatch {
        let (key, version) = (self.keys.timer(at_ms, &K), Version::from_ms(1));
        plan.add_timer(K, at_ms, Row { key: key.clone(), value: Bytes::new(), version });
        WriteBatch::new().if_version(&key, version).delete(&key)
    }

    fn start_of(&self, stored: &Stored) -> WriteBatch {
        let batch = stored.removal().and(self.keys.unindexing(stored));
        batch.put(self.keys.running(&stored.job, "w"), stored.deferred_value(0))
    }

    fn deferral_of(&self, stored: &Stored) -> WriteBatch {
        stored.removal().and(self.keys.deferral(&K, stored.position, stored.deferred_value(0)))
    }
}

#[tokio::test(start_paused = true)]
async fn candidates_are_the_idle_order_keys_with_a_due_job_oldest_first() {
    let f = Fixture::new();
    let jobs = [("new", 30, 0), ("old", 10, 0), ("busy", 5, 0), ("later", 5, NOW_MS)]
        .map(|(order_key, at_ms, delay_ms)| f.pushed(order_key.as_bytes(), at_ms, delay_ms, b""));
    let mut plan = f.plan(&jobs.each_ref(), None);
    drop(f.add_timer(&mut plan, 20));

    let candidates = plan.candidates(&BTreeSet::from([Bytes::from("busy")]));
    assert_eq!(Vec::from_iter(candidates.into_iter().map(|(_, key)| key)), ["old", "k", "new"]);
}

#[tokio::test(start_paused = true)]
async fn the_job_that_was_due_first_starts_and_the_next_is_deferred_only_if_it_hides_others() {
    let f = Fixture::new();
    let (first, next) = (f.job(10, 5), f.job(20, 0));
    let with_next = f.start_of(&first).and(f.deferral_of(&next)).put(f.keys.timer(20, &K), "");
    for (defers_all, expected) in [(false, f.start_of(&first)), (true, with_next)] {
        let mut plan = f.plan(&[&next, &first], None);
        assert_eq!(plan.decide(&K, None, |_| true).unwrap().job, first.job);
        assert_eq!(plan.finish(defers_all), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_beyond_the_watermark_does_not_start() {
    let f = Fixture::new();
    let delayed = f.job(10, 50);
    let mut plan = f.plan(&[&delayed], Some(f.job(20, 0).position));
    drop(f.add_timer(&mut plan, 30));
    assert!(plan.candidates(&BTreeSet::new()).is_empty());
    assert_eq!(plan.finish(false), f.deferral_of(&delayed).put(f.keys.timer(60, &K), ""));
}

#[tokio::test(start_paused = true)]
async fn a_timer_stays_for_the_successor_moves_to_the_first_job_or_goes() {
    let f = Fixture::new();
    let (due, later) = (f.deferred(f.job(10, 0)), f.deferred(f.job(10, 2 * NOW_MS)));
    for first in [Some(&due), Some(&later), None] {
        let mut plan = f.plan(&[], None);
        let removal = f.add_timer(&mut plan, 10);
        assert_eq!(plan.decide(&K, first, |_| true).is_some(), first == Some(&due));
        let expected = match first {
            Some(first) if *first == due => f.start_of(&due).put(f.keys.timer(10, &K), ""),
            Some(first) => removal.put(f.keys.timer(first.due_ms(), &K), ""),
            None => removal,
        };
        assert_eq!(plan.finish(false), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_dead_job_holds_back_its_successor() {
    let f = Fixture::new();
    let dead =
        f.deferred(Stored { position: Position::started(1), pause_ms: NEVER, ..f.job(10, 0) });
    let next = f.job(20, 0);
    let mut plan = f.plan(&[&next], None);
    assert_eq!(plan.decide(&K, Some(&dead), |_| true), None);
    assert_eq!(plan.finish(false), f.deferral_of(&next).put(f.keys.timer(20, &K), ""));
}

#[tokio::test(start_paused = true)]
async fn a_job_that_is_not_admitted_is_polled() {
    let f = Fixture::new();
    let mut plan = f.plan(&[], None);
    let removal = f.add_timer(&mut plan, 0);
    assert_eq!(plan.decide(&K, Some(&f.deferred(f.job(10, 0))), |_| false), None);
    assert_eq!(plan.finish(false), removal.put(f.keys.timer(NOW_MS + POLL_MS, &K), ""));
}

#[tokio::test(start_paused = true)]
async fn a_full_step_moves_no_further_job() {
    let f = Fixture::new();
    let jobs = [b"a", b"b", b"c"].map(|order_key| f.pushed(order_key, 10, 0, &vec![0; 600_000]));
    let mut plan = f.plan(&jobs.each_ref(), None);
    let started =
        jobs.each_ref().map(|job| plan.decide(&job.job.order_key, None, |_| true).is_some());
    assert_eq!(started, [true, true, false]);
    assert!(plan.finish(true) == f.start_of(&jobs[0]).and(f.start_of(&jobs[1])));
}
