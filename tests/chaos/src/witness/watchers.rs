//! Three watchers of all keys, which therefore see everything that the workload writes. The first
//! requests the previous row with each event, and the second requests events in version order. The
//! third sometimes pauses and then resumes from its serialized resume token.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki_checker::history::{Call, Outcome};
use kontiki_client::{Client, ScanOptions, Watch, WatchOptions};
use kontiki_types::watch::Mark;
use kontiki_types::{ErrorKind, Row, Version};
use tokio::time::{Instant, sleep};

use super::copy::Mirror;
use super::{AFTER_ERROR, Case};
use crate::dice::Dice;

pub(super) const PROMISE: &str = "A watcher is told every write, once";
pub(super) const COUNTED: &[&str] = &[EVENTS, SCANS, PUTS, RESUMED, RESTARTS];
const EVENTS: &str = "events";
const SCANS: &str = "scans compared with a copy";
const PUTS: &str = "acknowledged puts looked for";
const RESUMED: &str = "watches resumed from a mark";
const RESTARTS: &str = "restarted behind the horizon";

/// The minimum and maximum time between two comparisons of a watcher's copy with a scan.
const SCAN_AFTER_MS: (u64, u64) = (1_000, 4_000);
/// The maximum pause of the third watcher.
const STILL_MS_MAX: u64 = 2_000;

struct Watcher {
    case: Arc<Case>,
    client: Client,
    number: u64,
    options: WatchOptions,
    watch: Watch,
    copy: Mirror,
}

/// Runs a watcher until its copy has been compared with a scan made after the faults were healed.
pub(super) async fn follow(case: Arc<Case>, client: Client, number: u64, mut dice: Dice) {
    let all = WatchOptions::all().rows_first();
    let (options, copy) = match number {
        0 => (all.unordered().with_previous(), Mirror::new(false, true)),
        1 => (all, Mirror::new(true, false)),
        _ => (all.unordered(), Mirror::new(false, false)),
    };
    let mut watcher =
        Watcher { case, watch: client.watch(options.clone()), client, number, options, copy };
    loop {
        let until =
            Instant::now() + Duration::from_millis(dice.between(SCAN_AFTER_MS.0, SCAN_AFTER_MS.1));
        while watcher.copy.span().is_none() || (Instant::now() < until && !watcher.case.stops()) {
            watcher.next().await;
        }

        let is_last = watcher.case.stops();
        if number > 1 && !is_last {
            sleep(Duration::from_millis(dice.below(STILL_MS_MAX))).await;
            watcher.resume();
        }

        if !watcher.compare().await {
            watcher.next().await;
        } else if is_last {
            return watcher.look_for_puts();
        }
    }
}

impl Watcher {
    fn wrong(&self, wrongs: impl IntoIterator<Item = String>) {
        wrongs
            .into_iter()
            .for_each(|wrong| self.case.wrong(format!("watcher {}: {wrong}", self.number + 1)));
    }

    /// Receives and checks one update.
    async fn next(&mut self) {
        match self.watch.next().await {
            Some(Ok(update)) => {
                self.case.count(EVENTS, update.events.len());
                self.case
                    .count(RESTARTS, usize::from(update.restarts && self.copy.mark().is_some()));
                let wrongs = self.copy.take(update.events, update.mark, update.restarts);
                return self.wrong(wrongs);
            }
            Some(Err(error)) if error.kind() == ErrorKind::Unavailable => {}
            Some(Err(error)) => self.wrong([format!("its watch has ended: {error}")]),
            None => self.wrong(["its watch has ended without an error".to_owned()]),
        }
        sleep(AFTER_ERROR).await;
        self.resume();
    }

    fn resume(&mut self) {
        let options = match self.copy.mark().map(|mark| Mark::from_bytes(&mark.to_bytes())) {
            None => self.options.clone(),
            Some(Ok(mark)) => self.options.clone().after(mark),
            Some(Err(reject)) => return self.wrong([format!("its own mark is refused: {reject}")]),
        };
        self.case.count(RESUMED, 1);
        self.watch = self.client.watch(options);
    }

    /// Scans all keys, follows the watch up to the scan's version, and compares the watcher's copy
    /// with the scan. Returns whether the comparison was possible.
    async fn compare(&mut self) -> bool {
        let mut scan = self.client.scan(ScanOptions::all());
        let (Ok(rows), Some(at)) = ((&mut scan).try_collect::<Vec<Row>>().await, scan.version())
        else {
            return false;
        };
        while self.copy.span().is_none_or(|(_, reached)| reached < at) {
            self.next().await;
        }
        let is_known = self.copy.span().is_some_and(|(base, _)| base <= at);
        if is_known {
            self.case.count(SCANS, 1);
            self.wrong(self.copy.compare(&rows, at));
        }
        is_known
    }

    /// Checks that every acknowledged put was delivered. Comparing with scans would miss
    /// overwritten puts.
    fn look_for_puts(&self) {
        let Some((base, reached)) = self.copy.span() else { return };
        for operation in self.case.record.operations() {
            if let (Call::Put { .. }, Outcome::Ok { version: Some(version), .. }) =
                (&operation.call, &operation.outcome)
                && base < Version(*version)
                && Version(*version) <= reached
            {
                self.case.count(PUTS, 1);
                self.wrong(self.copy.lacks(&operation.key, Version(*version)));
            }
        }
    }
}
