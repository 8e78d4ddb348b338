//! Watchers, and the writers of the keys that they watch, such as `b/w/3`. A watcher maintains a
//! copy of its range, and compares it with scans at the versions in its resume token. Sometimes a
//! watcher pauses, or swaps its token and copy for those that another watcher has saved. When the
//! clients stop, every watcher must catch up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki_checker::watch::{self as judged, Change, Watched, Written};
use kontiki_client::{Client, ScanOptions, Update, WatchOptions, WriteBatch};
use kontiki_types::watch::Mark;
use kontiki_types::{
    Bytes, CallError, Error, ErrorKind, KeyRange, NamespaceId, OpResult, ReadLevel, Reject,
    Version, key, limits,
};
use kontiki_workload::Caller as _;
use tokio::time::sleep;

use super::ledger::text;
use super::{Caller, Phase, Shared};
use crate::clock;
use crate::faults::Kind;

/// The number of keys that the writers write in each initial partition.
const KEYS: u64 = 4;
/// The maximum time between two updates of a watch. One is due every second, and the extra 50 ms
/// allow for the granularity of simulated time.
const UPDATE_WITHIN_US: u64 = 1_050_000;
/// After the clients have stopped, a watcher must receive all their writes within this time.
const CAUGHT_UP_WITHIN_US: u64 = 10_000_000;
/// The interval between comparisons of a copy with a scan.
const COMPARE_EVERY_US: u64 = 700_000;

/// After a node's clock leaps, watches may report a wrong staleness for this long. The value is the
/// longest leap, plus one second until a client receives its next timestamp.
const LEAP_MISLEADS_US: u64 = 7_000_000;

/// Value and version of each key.
type Copy = BTreeMap<Bytes, (Bytes, Version)>;

/// A watcher's options and position. Any client can resume from it.
#[derive(Clone)]
pub(super) struct WatcherState {
    start: String,
    end: String,
    rows_first: bool,
    in_order: bool,
    newest_only: bool,
    with_previous: bool,
    mark: Option<Mark>,
    copy: Copy,
}

/// Puts and deletes the watched keys, singly or several in one atomic write.
pub(super) async fn write(mut caller: Caller) {
    while caller.turn().await {
        let mut values = BTreeMap::new();
        for _ in 0..*caller.dice.pick(&[1, 1, 1, 3]) {
            let key = format!("{}/w/{}", caller.letter(), caller.dice.below(KEYS));
            values.insert(key, caller.chance(3, 4).then(|| caller.value()));
        }
        let batch = values.iter().fold(WriteBatch::new(), |batch, (key, value)| match value {
            Some(value) => batch.put(key.clone(), value.clone()),
            None => batch.delete(key.clone()),
        });
        let sent_us = clock::now_us();
        let Ok(reply) = caller.client.write(batch).await else {
            caller.breathe().await;
            continue;
        };
        let changes = values
            .into_iter()
            .zip(reply.results)
            .filter(|(_, result)| *result != OpResult::Deleted { existed: false });
        let changes =
            changes.map(|((key, value), _)| Change { key, version: reply.version.0, value });
        caller.shared.ledger().written.extend(changes.map(|change| Written {
            change,
            sent_us,
            answered_us: clock::now_us(),
        }));
    }
}

/// Runs a watcher on a client machine.
pub(super) async fn run(caller: Caller) {
    Watcher { caller, is_embedded: false, stopped_us: None }.run().await;
}

/// Runs a watcher embedded in a node. It tries the node's own replicas first. Its node may be
/// removed, and its clock may leap.
pub(crate) async fn embedded(shared: Arc<Shared>, client: Client) {
    shared.phase(Phase::Working).await;
    Watcher { caller: Caller::new(&shared, client), is_embedded: true, stopped_us: None }
        .run()
        .await;
}

struct Watcher {
    caller: Caller,
    is_embedded: bool,
    /// When the watcher noticed that the clients are stopping.
    stopped_us: Option<u64>,
}

impl Watcher {
    async fn run(mut self) {
        let mut state = self.draw();
        while !self.is_done(None) {
            match self.watch(&mut state).await {
                Ok(true) => return,
                Ok(false) => {
                    // Save this position and take the previously saved one, which is another
                    // watcher's or an older one of this watcher.
                    let kept = self.caller.shared.kept.lock().replace(state.clone());
                    state = match (self.caller.dice.below(4), kept) {
                        (0 | 1, Some(kept)) => kept,
                        (2, _) => state,
                        _ => self.draw(),
                    };
                }
                Err(error) => {
                    if !self.may_end_with(&error, &state) {
                        return self.caller.violated(format!(
                            "watchers: {} ends with: {error}",
                            self.name(&state)
                        ));
                    }
                    self.caller.breathe().await;
                    state = self.draw();
                }
            }
        }
    }

    fn draw(&mut self) -> WatcherState {
        let letter = self.caller.letter();
        let dice = &mut self.caller.dice;
        let (start, end) = match dice.below(6) {
            0 => (String::new(), String::new()),
            1 => (format!("{letter}/w/1"), format!("{letter}/w/1\0")),
            2 => (format!("{letter}/w/"), format!("{letter}/w0")),
            3 => (format!("{letter}/"), format!("{letter}0")),
            _ => (format!("{letter}/r/"), format!("{}/x", char::from(letter as u8 + 1))),
        };

        let order = dice.below(4);
        let rows_first = dice.chance(2, 3);
        let with_previous = dice.chance(1, 4);
        let in_order = order.is_multiple_of(2);
        let newest_only = order < 2 && dice.chance(2, 3);
        WatcherState {
            start,
            end,
            rows_first,
            in_order,
            newest_only,
            with_previous: with_previous && !newest_only,
            mark: None,
            copy: Copy::new(),
        }
    }

    fn name(&self, state: &WatcherState) -> String {
        let flags = [
            (state.rows_first, ", rows first"),
            (state.in_order, ", in order"),
            (state.newest_only, ", newest only"),
            (self.is_embedded, ", inside a node"),
        ];
        let flags: String =
            flags.iter().filter(|(is_so, _)| *is_so).map(|(_, words)| *words).collect();
        format!("process {} on [{:?}, {:?}){flags}", self.caller.id, state.start, state.end)
    }

    fn may_end_with(&self, error: &Error, state: &WatcherState) -> bool {
        match error.kind() {
            // A watch with an initial snapshot restarts by itself when its history is gone, so it
            // can return this error only before its first resume token. A watch without an initial
            // snapshot needs no history until it has a resume token, so it can return this error
            // only afterwards.
            ErrorKind::Version => {
                let needed = state.mark.as_ref().map(|mark| mark.clone().into_parts().1.lowest());
                state.rows_first != needed.is_some()
                    && has_outlived_history(&self.caller.shared, error, needed)
            }
            ErrorKind::Unavailable | ErrorKind::Overloaded => {
                state.mark.is_none() || self.is_embedded
            }
            ErrorKind::Denied | ErrorKind::Stopped => self.is_embedded,
            _ => false,
        }
    }

    /// Returns whether the clients have stopped, and this watcher has either caught up with their
    /// writes or missed the deadline.
    fn is_done(&mut self, age: Option<Duration>) -> bool {
        if !self.caller.shared.is(Phase::Stopping) {
            return false;
        }
        let waited_us = clock::now_us() - *self.stopped_us.get_or_insert_with(clock::now_us);
        let is_late = waited_us > CAUGHT_UP_WITHIN_US;
        if is_late {
            let id = self.caller.id;
            self.caller.violated(format!(
                "watchers: process {id} has not caught up {} ms after the last write",
                waited_us / 1000
            ));
        }
        is_late || self.is_embedded || age.is_some_and(|age| us(age) < waited_us)
    }

    /// Runs one watch. Returns whether the watcher is done.
    async fn watch(&mut self, state: &mut WatcherState) -> Result<bool, Error> {
        let shared = Arc::clone(&self.caller.shared);
        let seen_before = self.caller.client.token();
        let mut watch = self.caller.client.watch(state.options());
        let name = self.name(state);
        let number = shared.ledger().watches.len();
        shared.ledger().watches.push(state.record(name.clone()));

        let mut compared_us = clock::now_us();
        let until_us = compared_us + *self.caller.dice.pick(&[500_000, 3_000_000, 10_000_000]);

        // Clear the token until the first update, so that an error counts as a failure to start
        // even when the watch resumes from a token.
        let kept = state.mark.take();
        for count in 0.. {
            let asked_us = clock::now_us();
            let update = watch
                .next()
                .await
                .unwrap_or_else(|| Err(Error::new(ErrorKind::Internal, "no error")))?;
            let now_us = clock::now_us();
            if count > 0 && !self.is_embedded && now_us - asked_us > UPDATE_WITHIN_US {
                shared.violated(format!(
                    "watchers: {name} is told nothing for {} ms",
                    (now_us - asked_us) / 1000
                ));
            }
            if count == 0 && kept.is_none() && state.rows_first != update.restarts {
                shared.violated(format!(
                    "watchers: the first update of {name} says restarts: {}",
                    update.restarts
                ));
            }
            // The watch starts below any write that its client has made meanwhile. An earlier write
            // may have a higher version.
            if count == 0 && !state.rows_first && self.caller.client.token() != seen_before {
                shared.ledger().watches[number].called_us = 0;
            }

            let mut taken = state.take(&update);
            taken.age_us = taken
                .age_us
                .filter(|age_us| !follows_leap(&shared, now_us.saturating_sub(*age_us)));
            let has_rows = state.rows_first && taken.mark.rows_from.is_none();
            shared.ledger().watches[number].updates.push(taken);
            if has_rows && now_us > compared_us + COMPARE_EVERY_US {
                compared_us = now_us;
                tokio::spawn(state.clone().compare(
                    Arc::clone(&shared),
                    self.caller.client.clone(),
                    name.clone(),
                ));
            }

            if self.is_done(update.age) {
                return Ok(true);
            }

            if self.stopped_us.is_none() && now_us > until_us {
                break;
            }
            if self.stopped_us.is_none() && self.caller.chance(1, 150) {
                sleep(Duration::from_millis(self.caller.dice.between(100, 4_000))).await;
            }
        }
        Ok(false)
    }
}

impl WatcherState {
    fn options(&self) -> WatchOptions {
        let when = |is_so, options, change: fn(WatchOptions) -> WatchOptions| {
            if is_so { change(options) } else { options }
        };
        let options = when(
            self.rows_first,
            WatchOptions::range(self.start.clone(), self.end.clone()),
            WatchOptions::rows_first,
        );
        let options = when(!self.in_order, options, WatchOptions::unordered);
        let options = when(self.newest_only, options, WatchOptions::newest_only);
        let options = when(self.with_previous, options, WatchOptions::with_previous);
        self.mark.iter().cloned().fold(options, WatchOptions::after)
    }

    fn record(&self, name: String) -> Watched {
        let Self { in_order, newest_only, with_previous, .. } = *self;
        let start = self.start.clone();
        let end = self.end.clone();
        let after = self.mark.as_ref().map(|mark| self.judged(mark));
        Watched {
            name,
            start,
            end,
            called_us: clock::now_us(),
            after,
            in_order,
            newest_only,
            with_previous,
            updates: Vec::new(),
        }
    }

    /// Splits the watched range of user keys into the pieces for which a resume token has a single
    /// version.
    fn pieces(&self, mark: &Mark) -> Vec<(Bytes, Bytes, Version)> {
        let range = KeyRange::in_namespace(
            NamespaceId::DEFAULT,
            self.start.as_bytes(),
            self.end.as_bytes(),
        );
        let frontier = mark.clone().into_parts().1;
        frontier
            .pieces(&range)
            .map(|(piece, version)| (user(&piece.start), user(&piece.end), version))
            .collect()
    }

    fn judged(&self, mark: &Mark) -> judged::Mark {
        let steps = self
            .pieces(mark)
            .into_iter()
            .map(|(start, _, version)| (text(&start), version.0))
            .collect();
        judged::Mark {
            steps,
            rows_from: mark.clone().into_parts().2.map(|from| text(&user(&from))),
        }
    }

    fn take(&mut self, update: &Update) -> judged::Update {
        if update.restarts {
            self.copy.clear();
        }
        let mut events = Vec::new();
        for event in &update.events {
            match &event.value {
                Some(value) => self.copy.insert(event.key.clone(), (value.clone(), event.version)),
                None => self.copy.remove(&event.key),
            };
            let change = Change {
                key: text(&event.key),
                version: event.version.0,
                value: event.value.as_deref().map(text),
            };
            events.push((change, event.previous.as_ref().map(|row| row.version.0)));
        }
        self.mark = Some(update.mark.clone());
        let mark = self.judged(&update.mark);
        let age_us = update.age.map(us);
        judged::Update { at_us: clock::now_us(), events, mark, age_us, restarts: update.restarts }
    }

    /// Compares the copy with scans at the versions of its resume token.
    async fn compare(self, shared: Arc<Shared>, client: Client, name: String) {
        for (start, end, version) in self.mark.iter().flat_map(|mark| self.pieces(mark)) {
            let scan = client.scan(
                ScanOptions::range(start.clone(), end.clone()).level(ReadLevel::Snapshot(version)),
            );
            let Ok(rows) =
                scan.map_ok(|row| (row.key, (row.value, row.version))).try_collect::<Copy>().await
            else {
                continue;
            };
            let copied = self
                .copy
                .range(start..)
                .map(|(key, _)| key)
                .take_while(|key| end.is_empty() || **key < end);
            if let Some(key) =
                copied.chain(rows.keys()).find(|key| rows.get(*key) != self.copy.get(*key))
            {
                let copy = self.copy.get(key);
                let row = rows.get(key);
                let key = key::display(key);
                return shared.violated(format!(
                    "watchers: {name}: at {version} its copy of {key} is {copy:?}, a scan shows \
                     {row:?}"
                ));
            }
        }
    }
}

/// Returns whether the error is a legitimate `VersionTooOld`: the cluster was allowed to discard
/// the rejected version, and that version is not below `needed` (the oldest version that the
/// watcher needs).
pub(super) fn has_outlived_history(
    shared: &Shared,
    error: &Error,
    needed: Option<Version>,
) -> bool {
    let cause = std::error::Error::source(error).and_then(|source| source.downcast_ref());
    let Some(CallError::Reject(Reject::VersionTooOld { version, oldest })) = cause else {
        return false;
    };
    let retention_ms = shared.plan.history.retention_ms;
    // A wall clock that is ahead shortens the retention. Drift shortens it by far less than the
    // default hour, so it matters only with a shorter retention.
    let has_drift =
        shared.plan.kinds.contains(&Kind::ClockDrift) && retention_ms < limits::RETENTION_MS;
    let has_wrong_clock = has_drift || shared.plan.kinds.contains(&Kind::ClockJump);
    let is_due = oldest.ms() + retention_ms <= clock::Wall::default().now_ms();
    needed.is_none_or(|needed| needed <= *version)
        && version < oldest
        && (is_due || has_wrong_clock)
}

/// Returns whether `at_us` is shortly after a node's clock leapt ahead of real time, so that a
/// staleness reported for that time may be wrong.
pub(super) fn follows_leap(shared: &Shared, at_us: u64) -> bool {
    shared
        .ledger()
        .ends
        .upsets
        .leaps_us
        .iter()
        .any(|leap_us| (*leap_us..leap_us + LEAP_MISLEADS_US).contains(&at_us))
}

/// Returns the user key of an internal range bound, or an empty key for the end of the namespace.
fn user(bound: &Bytes) -> Bytes {
    key::split_internal(bound).map(|(_, user)| Bytes::copy_from_slice(user)).unwrap_or_default()
}

fn us(duration: Duration) -> u64 {
    duration.as_micros() as u64
}
