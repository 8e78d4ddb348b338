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
    Version, key,
};
use tokio::time::sleep;

use crate::{Actor, Setting, World, text};

/// The name of the count of comparisons.
pub const SCANS: &str = "scans compared with a copy";

/// The number of keys that the writers write in each initial partition.
const KEYS: u64 = 4;
/// The maximum time between two updates of a watch. One is due every second, and the extra 50 ms
/// allow for the granularity of simulated time.
const UPDATE_WITHIN_US: u64 = 1_050_000;
/// After the clients have stopped, a watcher must receive all their writes within this time.
const CAUGHT_UP_WITHIN_US: u64 = 10_000_000;

/// After a node's clock leaps, watches may report a wrong staleness for this long. The value is the
/// longest leap, plus one second until a client receives its next timestamp.
const LEAP_MISLEADS_US: u64 = 7_000_000;

/// Value and version of each key.
type Copy = BTreeMap<Bytes, (Bytes, Version)>;

/// A watcher's options and position. Any client can resume from it.
#[derive(Clone, Debug, Default)]
pub(crate) struct WatcherState {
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
pub async fn write(mut actor: Actor) {
    while actor.turn().await {
        let mut values = BTreeMap::new();
        for _ in 0..*actor.dice.pick(&[1, 1, 1, 3]) {
            let key = format!("{}w/{}", actor.area(), actor.dice.below(KEYS));
            values.insert(key, actor.dice.chance(3, 4).then(|| actor.value()));
        }
        let batch = values.iter().fold(WriteBatch::new(), |batch, (key, value)| match value {
            Some(value) => batch.put(key.clone(), value.clone()),
            None => batch.delete(key.clone()),
        });
        let sent_us = actor.world.now_us();
        let Ok(reply) = actor.client.write(batch).await else {
            actor.breathe().await;
            continue;
        };
        let changes = values
            .into_iter()
            .zip(reply.results)
            .filter(|(_, result)| *result != OpResult::Deleted { existed: false });
        let changes =
            changes.map(|((key, value), _)| Change { key, version: reply.version.0, value });
        let answered_us = actor.world.now_us();
        let written = changes.map(|change| Written { change, sent_us, answered_us });
        actor.world.seen().written.extend(written);
    }
}

/// Runs a watcher of random ranges, with random options.
pub async fn run(actor: Actor) {
    Watcher::new(actor, Role::Roaming).run().await;
}

/// Runs such a watcher embedded in a node. It tries the node's own replicas first. Its node may be
/// removed, and its clock may leap.
pub async fn embedded(actor: Actor) {
    Watcher::new(actor, Role::Embedded).run().await;
}

/// Runs a watcher of all keys that always resumes from its own token, so that it must be told every
/// write of the run.
pub async fn everything(actor: Actor, in_order: bool, with_previous: bool) {
    let state =
        WatcherState { rows_first: true, in_order, with_previous, ..WatcherState::default() };
    Watcher::new(actor, Role::Constant).follow(state).await;
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Roaming,
    Embedded,
    Constant,
}

struct Watcher {
    actor: Actor,
    role: Role,
    /// Whether the current watch has delivered an update.
    has_begun: bool,
    /// When the watcher noticed that the clients are stopping.
    stopped_us: Option<u64>,
}

impl Watcher {
    fn new(actor: Actor, role: Role) -> Self {
        Self { actor, role, has_begun: false, stopped_us: None }
    }

    fn is_embedded(&self) -> bool {
        self.role == Role::Embedded
    }

    async fn run(mut self) {
        let state = self.draw();
        self.follow(state).await;
    }

    async fn follow(mut self, mut state: WatcherState) {
        let is_constant = self.role == Role::Constant;
        while !self.is_done(None) {
            match self.watch(&mut state).await {
                Ok(true) => break,
                Ok(false) if is_constant => {}
                Ok(false) => {
                    // Save this position and take the previously saved one, which is another
                    // watcher's or an older one of this watcher.
                    let kept = self.actor.world.seen().kept.replace(state.clone());
                    state = match (self.actor.dice.below(4), kept) {
                        (0 | 1, Some(kept)) => kept,
                        (2, _) => state,
                        _ => self.draw(),
                    };
                }
                Err(error) if self.may_end_with(&error, &state) => {
                    self.actor.breathe().await;
                    if !is_constant {
                        state = self.draw();
                    }
                }
                Err(error) => {
                    let name = self.name(&state);
                    return self
                        .actor
                        .world
                        .violated(format!("watchers: {name} ends with: {error}"));
                }
            }
        }

        if is_constant {
            let name = self.name(&state);
            state.compare(self.actor.world, self.actor.client, name).await;
        }
    }

    fn draw(&mut self) -> WatcherState {
        let area = self.actor.area();
        let dice = &mut self.actor.dice;
        let (start, end) = match dice.below(6) {
            0 => (String::new(), String::new()),
            1 => (format!("{area}w/1"), format!("{area}w/1\0")),
            2 => (format!("{area}w/"), format!("{area}w0")),
            3 => (area.clone(), area.replace('/', "0")),
            _ => {
                let next = char::from(area.as_bytes()[0] + 1);
                (format!("{area}r/"), format!("{next}{}x", &area[1..]))
            }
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
            (self.is_embedded(), ", inside a node"),
        ];
        let flags: String =
            flags.iter().filter(|(is_so, _)| *is_so).map(|(_, words)| *words).collect();
        format!("process {} on [{:?}, {:?}){flags}", self.actor.id, state.start, state.end)
    }

    fn may_end_with(&self, error: &Error, state: &WatcherState) -> bool {
        match error.kind() {
            // A watch with an initial snapshot restarts by itself when its history is gone, so it
            // can return this error only before its first resume token. A watch without an initial
            // snapshot needs no history until it has a resume token, so it can return this error
            // only afterwards.
            ErrorKind::Version => {
                let mark = state.mark.as_ref().filter(|_| self.has_begun);
                let needed = mark.map(|mark| mark.clone().into_parts().1.lowest());
                state.rows_first != needed.is_some()
                    && has_outlived_history(&*self.actor.world, error, needed)
            }
            ErrorKind::Unavailable | ErrorKind::Overloaded => !self.has_begun || self.is_embedded(),
            ErrorKind::Denied | ErrorKind::Stopped => self.is_embedded(),
            _ => false,
        }
    }

    /// Returns whether the clients have stopped, and this watcher has either caught up with their
    /// writes or missed the deadline.
    fn is_done(&mut self, age: Option<Duration>) -> bool {
        if !self.actor.world.is_stopping() {
            return false;
        }
        let now_us = self.actor.world.now_us();
        let waited_us = now_us - *self.stopped_us.get_or_insert(now_us);
        let is_late = waited_us > CAUGHT_UP_WITHIN_US + self.actor.world.setting().stall_us;
        if is_late {
            let id = self.actor.id;
            self.actor.world.violated(format!(
                "watchers: process {id} has not caught up {} ms after the last write",
                waited_us / 1000
            ));
        }
        is_late || self.is_embedded() || age.is_some_and(|age| us(age) < waited_us)
    }

    /// Runs one watch. Returns whether the watcher is done.
    async fn watch(&mut self, state: &mut WatcherState) -> Result<bool, Error> {
        let world = Arc::clone(&self.actor.world);
        let Setting { compare_every_us, stall_us, .. } = *world.setting();
        let name = self.name(state);
        let called_us = world.now_us();
        let number = {
            let watches = &mut world.seen().watches;
            watches.push(state.record(name.clone(), called_us));
            watches.len() - 1
        };

        let seen_before = self.actor.client.token();
        let mut watch = self.actor.client.watch(state.options());
        let mut compared_us = called_us;
        let until_us = called_us + *self.actor.dice.pick(&[500_000, 3_000_000, 10_000_000]);

        self.has_begun = false;
        loop {
            let asked_us = world.now_us();
            let (update, polled_us) = world.stamped(watch.next()).await;
            let update =
                update.unwrap_or_else(|| Err(Error::new(ErrorKind::Internal, "no error")))?;
            let now_us = world.now_us();
            let is_first = !std::mem::replace(&mut self.has_begun, true);
            if !is_first && !self.is_embedded() && now_us - asked_us > UPDATE_WITHIN_US + stall_us {
                world.violated(format!(
                    "watchers: {name} is told nothing for {} ms",
                    (now_us - asked_us) / 1000
                ));
            }
            if is_first && state.mark.is_none() && state.rows_first != update.restarts {
                world.violated(format!(
                    "watchers: the first update of {name} says restarts: {}",
                    update.restarts
                ));
            }
            // The watch starts below any write that its client has made meanwhile. An earlier write
            // may have a higher version.
            if is_first && !state.rows_first && self.actor.client.token() != seen_before {
                world.seen().watches[number].called_us = 0;
            }
            if let Some(why) = state.wrong_previous(&update) {
                world.violated(format!("watchers: {name}: {why}"));
            }

            let mut taken = state.take(&update, now_us);
            taken.age_us = update
                .age
                .map(|age| us(age) + (now_us - polled_us))
                .filter(|age_us| !follows_leap(&*world, now_us.saturating_sub(*age_us)));
            let has_rows = state.rows_first && taken.mark.rows_from.is_none();
            world.seen().watches[number].updates.push(taken);
            if has_rows && now_us > compared_us + compare_every_us {
                compared_us = now_us;
                tokio::spawn(state.clone().compare(
                    Arc::clone(&world),
                    self.actor.client.clone(),
                    name.clone(),
                ));
            }

            if self.is_done(update.age) {
                return Ok(true);
            }

            if self.stopped_us.is_none() && now_us > until_us {
                return Ok(false);
            }
            if self.stopped_us.is_none() && self.actor.dice.chance(1, 150) {
                sleep(Duration::from_millis(self.actor.dice.between(100, 4_000))).await;
            }
        }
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
        let stored = self.mark.iter().map(Mark::to_bytes);
        stored
            .map(|bytes| Mark::from_bytes(&bytes).expect("invariant: a stored token is read back"))
            .fold(options, WatchOptions::after)
    }

    fn record(&self, name: String, called_us: u64) -> Watched {
        let Self { in_order, newest_only, with_previous, .. } = *self;
        let start = self.start.clone();
        let end = self.end.clone();
        let after = self.mark.as_ref().map(|mark| self.judged(mark));
        Watched {
            name,
            start,
            end,
            called_us,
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

    /// Describes the first event whose previous row is not the one in a complete copy. The checker
    /// knows only the rows that were delivered since the watch was last resumed.
    fn wrong_previous(&self, update: &Update) -> Option<String> {
        let is_complete = self.mark.as_ref().is_some_and(|mark| mark.version() > Version::ZERO);
        if !(self.with_previous && self.rows_first && is_complete) || update.restarts {
            return None;
        }

        let mut changed = BTreeMap::new();
        update.events.iter().find_map(|event| {
            let row = event.value.clone().map(|value| (value, event.version));
            let copied = changed
                .insert(&event.key, row)
                .unwrap_or_else(|| self.copy.get(&event.key).cloned());
            let previous = event.previous.as_ref().map(|row| (row.value.clone(), row.version));
            (previous != copied).then(|| {
                let key = key::display(&event.key);
                format!("{key} at {} follows {previous:?}, and not {copied:?}", event.version)
            })
        })
    }

    fn take(&mut self, update: &Update, at_us: u64) -> judged::Update {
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
        judged::Update { at_us, events, mark, age_us: None, restarts: update.restarts }
    }

    /// Compares the copy with scans at the versions of its resume token.
    async fn compare(self, world: Arc<dyn World>, client: Client, name: String) {
        for (start, end, version) in self.mark.iter().flat_map(|mark| self.pieces(mark)) {
            let scan = client.scan(
                ScanOptions::range(start.clone(), end.clone()).level(ReadLevel::Snapshot(version)),
            );
            let Ok(rows) =
                scan.map_ok(|row| (row.key, (row.value, row.version))).try_collect::<Copy>().await
            else {
                continue;
            };
            world.count(SCANS, 1);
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
                return world.violated(format!(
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
pub(crate) fn has_outlived_history(
    world: &dyn World,
    error: &Error,
    needed: Option<Version>,
) -> bool {
    let cause = std::error::Error::source(error).and_then(|source| source.downcast_ref());
    let Some(CallError::Reject(Reject::VersionTooOld { version, oldest })) = cause else {
        return false;
    };
    needed.is_none_or(|needed| needed <= *version)
        && version < oldest
        && world.may_have_collected(*oldest)
}

/// Returns whether `at_us` is shortly after a node's clock leapt ahead of real time, so that a
/// staleness reported for that time may be wrong.
pub(crate) fn follows_leap(world: &dyn World, at_us: u64) -> bool {
    world
        .seen()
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
