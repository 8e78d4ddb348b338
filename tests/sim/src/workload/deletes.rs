//! Leaves runs of deleted keys, and reads, writes and watches in them. Nodes cache such runs in
//! order to skip them.
//!
//! One caller owns a range of keys such as `a/g/0/17`, so it knows every result. After a write that
//! may or may not have been applied, it moves on to a new range.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki_client::{ScanOptions, WatchOptions, WriteBatch};
use kontiki_scenarios::text;
use kontiki_storage::simulation;
use kontiki_types::{Error, ErrorKind, ReadLevel, Version, limits};
use kontiki_workload::Caller as _;
use tokio::time::{sleep, timeout};

use super::Caller;
use crate::faults::Kind;

/// The number of keys in a range.
const KEYS: u64 = 48;
/// Scans and watches go back by at most this many writes.
const WRITES_BACK_MAX: usize = 8;
/// The longest pause between two calls, which keeps this workload a small part of a run.
const PAUSE_MS_MAX: u64 = 200;
/// A watch that takes longer is abandoned.
const WATCH_WITHIN: Duration = Duration::from_secs(2);

/// A key, and its new value unless it was deleted.
type Event = (String, Option<String>);

/// An acknowledged write: its version, and the number of events up to and including its own.
#[derive(Clone, Copy)]
struct Point {
    version: Version,
    events: usize,
}

/// The caller, and the history of its current range.
struct Owner<'c> {
    caller: &'c mut Caller,
    prefix: String,
    events: Vec<Event>,
    points: Vec<Point>,
}

pub(super) async fn run(mut caller: Caller) {
    while caller.turn().await {
        let number = caller.shared.ledger().delete_ranges;
        caller.shared.ledger().delete_ranges += 1;

        let owner = Owner {
            caller: &mut caller,
            prefix: format!("a/g/{number}/"),
            events: Vec::new(),
            points: Vec::new(),
        };
        if owner.work().await.is_err() {
            caller.breathe().await;
        }
    }
}

impl Owner<'_> {
    /// Makes calls until the clients stop or a write fails.
    async fn work(mut self) -> Result<(), Error> {
        self.write(WriteBatch::new(), 0..KEYS, true).await?;
        while self.caller.turn().await {
            sleep(Duration::from_millis(self.caller.below(PAUSE_MS_MAX))).await;
            let one = self.caller.below(KEYS);
            let long = self.caller.below(KEYS / 3)..KEYS - self.caller.below(KEYS / 3);
            let short = one..KEYS.min(one + 1 + self.caller.below(8));
            let run = if self.caller.chance(2, 3) { long } else { short };

            match self.caller.below(15) {
                0 => self.write(WriteBatch::new(), run, true).await?,
                1 | 2 => self.write(WriteBatch::new(), one..one + 1, true).await?,
                3 => self.write(WriteBatch::new(), run, false).await?,
                4 | 5 => self.delete_range(run).await?,
                6..9 => self.put_if_unchanged(run, one).await?,
                9 | 10 => {
                    // A range delete has no single version, so end the history with a put.
                    self.write(WriteBatch::new(), one..one + 1, true).await?;
                    self.watch(run).await;
                }
                _ => self.scan(run).await,
            }
        }
        Ok(())
    }

    fn key(&self, number: u64) -> String {
        format!("{}{number:02}", self.prefix)
    }

    fn keys(&self, run: &Range<u64>) -> Range<String> {
        self.key(run.start)..self.key(run.end)
    }

    /// Returns the rows of a range after the first `events` events.
    fn rows(&self, keys: &Range<String>, events: usize) -> BTreeMap<String, String> {
        let newest: BTreeMap<_, _> = self.events[..events]
            .iter()
            .filter(|(key, _)| keys.contains(key))
            .map(|(key, value)| (key, value))
            .collect();
        newest.into_iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?))).collect()
    }

    fn events_after(&self, keys: &Range<String>, point: Point) -> Vec<Event> {
        self.events[point.events..].iter().filter(|(key, _)| keys.contains(key)).cloned().collect()
    }

    /// Draws one of the last `back` writes, unless clocks may be so far apart that versions do not
    /// order them across a split.
    fn draw_point(&mut self, back: usize) -> Option<Point> {
        let plan = &self.caller.shared.plan;
        let is_ordered =
            !(plan.is_closed && plan.reshapes() && plan.kinds.contains(&Kind::ClockJump));
        is_ordered
            .then(|| *self.caller.dice.pick(&self.points[self.points.len().saturating_sub(back)..]))
    }

    /// Records that a run was deleted, and returns the number of keys that it had.
    fn note_deleted(&mut self, run: &Range<u64>) -> usize {
        let rows = self.rows(&self.keys(run), self.events.len());
        self.events.extend(rows.keys().map(|key| (key.clone(), None)));
        rows.len()
    }

    fn compare<T: PartialEq + std::fmt::Debug>(
        &self,
        call: &str,
        keys: &Range<String>,
        found: T,
        expected: T,
    ) {
        if found != expected {
            self.caller
                .violated(format!("deletes: {call} of {keys:?} gives {found:?}, not {expected:?}"));
        }
    }

    /// Puts or deletes each key of a run, under the conditions of `batch`.
    async fn write(
        &mut self,
        mut batch: WriteBatch,
        run: Range<u64>,
        puts: bool,
    ) -> Result<(), Error> {
        let value = self.caller.value();
        let keys: Vec<_> = run.clone().map(|number| self.key(number)).collect();
        for key in &keys {
            batch = if puts {
                batch.put(key.clone(), value.clone())
            } else {
                batch.delete(key.clone())
            };
        }
        let version = self.caller.client.write(batch).await?.version;

        if puts {
            self.events.extend(keys.into_iter().map(|key| (key, Some(value.clone()))));
        } else {
            self.note_deleted(&run);
        }
        self.points.push(Point { version, events: self.events.len() });
        Ok(())
    }

    async fn delete_range(&mut self, run: Range<u64>) -> Result<(), Error> {
        let keys = self.keys(&run);
        let count = self.caller.client.delete_range(keys.start.clone(), keys.end.clone()).await?;
        let expected = self.note_deleted(&run);
        self.compare("a range delete", &keys, count, expected as u64);
        Ok(())
    }

    async fn put_if_unchanged(&mut self, run: Range<u64>, one: u64) -> Result<(), Error> {
        let Some(since) = self.draw_point(2) else { return Ok(()) };
        let keys = self.keys(&run);
        let is_unchanged = self.events_after(&keys, since).is_empty();

        let condition =
            WriteBatch::new().if_unchanged(keys.start.clone(), keys.end.clone(), since.version);
        let holds = match self.write(condition, one..one + 1, true).await {
            Ok(()) => true,
            Err(error)
                if matches!(error.kind(), ErrorKind::ConditionFailed | ErrorKind::Version) =>
            {
                false
            }
            Err(error) => return Err(error),
        };

        // A condition also fails if its version is no longer retained.
        let plan = &self.caller.shared.plan;
        if holds
            || (plan.history.retention_ms == limits::RETENTION_MS
                && !plan.kinds.contains(&Kind::ClockJump))
        {
            self.compare("`if_unchanged`", &keys, holds, is_unchanged);
        }
        Ok(())
    }

    async fn scan(&mut self, run: Range<u64>) {
        let keys = self.keys(&run);
        let (level, events) = match (self.caller.below(3), self.draw_point(WRITES_BACK_MAX)) {
            (0, Some(point)) => (ReadLevel::Snapshot(point.version), point.events),
            (1, _) => (ReadLevel::AtLeast(self.caller.client.token()), self.events.len()),
            _ => (ReadLevel::Linearizable, self.events.len()),
        };
        let limit = *self.caller.dice.pick(&[1, 3, KEYS]);
        let mut options =
            ScanOptions::range(keys.start.clone(), keys.end.clone()).level(level).limit(limit);
        let mut expected: Vec<_> = self.rows(&keys, events).into_iter().collect();
        if self.caller.chance(1, 2) {
            options = options.reverse();
            expected.reverse();
        }
        expected.truncate(limit as usize);

        let rows =
            self.caller.client.scan(options).map_ok(|row| (text(&row.key), text(&row.value)));
        if let Ok(found) = rows.try_collect().await {
            self.compare("a scan", &keys, found, expected);
        }
    }

    /// Watches from an earlier version up to the last write.
    async fn watch(&mut self, run: Range<u64>) {
        let Some((since, last)) = self.draw_point(WRITES_BACK_MAX).zip(self.points.last().copied())
        else {
            return;
        };
        let keys = self.keys(&run);
        let options =
            WatchOptions::range(keys.start.clone(), keys.end.clone()).after_version(since.version);
        let options = if self.caller.chance(1, 2) { options } else { options.unordered() };
        let mut expected = self.events_after(&keys, since);

        let mut watch = self.caller.client.watch(options);
        let mut found = Vec::new();
        let caught_up = async {
            while found.len() < expected.len() {
                let update = watch.next().await?.ok()?;
                found.extend(
                    update
                        .events
                        .iter()
                        .map(|event| (text(&event.key), event.value.as_deref().map(text))),
                );
                if update.mark.into_parts().1.lowest() >= last.version {
                    break;
                }
            }
            Some(())
        };
        let Ok(Some(())) = timeout(WATCH_WITHIN, caught_up).await else { return };

        // Only the order of each key's events is compared.
        found.sort_by(|one, other| one.0.cmp(&other.0));
        expected.sort_by(|one, other| one.0.cmp(&other.0));
        simulation::probe(
            "watch-replays-deletes",
            expected.iter().any(|(_, value)| value.is_none()),
        );
        self.compare("a watch", &keys, found, expected);
    }
}
