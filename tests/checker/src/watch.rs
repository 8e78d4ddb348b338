//! Checks the events that watches delivered. A write is known if it was acknowledged, or if any
//! watch delivered it.
//!
//! | rule | meaning |
//! |---|---|
//! | once | an event lies between the tokens of the previous and its own update; a key's versions rise; no token goes back |
//! | no gap | every known write between a watch's first and last resume token was delivered, with its value |
//! | in order | versions increase across all keys, and the token is a single version, so no version is split across updates |
//! | age | the token covers every write that was acknowledged longer ago than the reported age |
//! | begin | a new watch skips writes acknowledged before it was requested, and delivers those sent after its first update |
//! | previous | an event's previous row is the one that was delivered last |

use std::collections::BTreeMap;

/// The slack for comparing times, because the machines' clocks and the history's clock may differ
/// by one simulation step.
const STEP_US: u64 = 2_000;

/// A put or a delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// Its key.
    pub key: String,
    /// Its version.
    pub version: u64,
    /// Its value, or `None` for a delete.
    pub value: Option<String>,
}

/// An acknowledged change.
#[derive(Clone, Debug)]
pub struct Written {
    /// The change.
    pub change: Change,
    /// When it was sent.
    pub sent_us: u64,
    /// When it was acknowledged.
    pub answered_us: u64,
}

/// A watch's resume token.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    /// The start of each key range, and the version up to which that range has been delivered, in
    /// key order.
    pub steps: Vec<(String, u64)>,
    /// The first key that the initial snapshot has yet to cover.
    pub rows_from: Option<String>,
}

impl Mark {
    fn at(&self, key: &str) -> u64 {
        self.steps
            .iter()
            .rev()
            .find(|(from, _)| from.as_str() <= key)
            .map_or(0, |(_, version)| *version)
    }
}

/// A batch of events that a watch delivered.
#[derive(Clone, Debug, Default)]
pub struct Update {
    /// When the watcher received it.
    pub at_us: u64,
    /// The events, each with the version of its previous row, if it has one.
    pub events: Vec<(Change, Option<u64>)>,
    /// The resume token that was delivered with the events.
    pub mark: Mark,
    /// The staleness that the update reports. Its resume token must cover all writes acknowledged
    /// longer ago than this.
    pub age_us: Option<u64>,
    /// Whether the update begins a new initial snapshot.
    pub restarts: bool,
}

/// One watch, from the call that starts it to its end.
#[derive(Clone, Debug, Default)]
pub struct Watched {
    /// A description of the watcher and its options.
    pub name: String,
    /// The inclusive start of the watched range.
    pub start: String,
    /// The exclusive end of the watched range, or empty if it is unbounded.
    pub end: String,
    /// When the client started the watch.
    pub called_us: u64,
    /// The resume token that the watch continues from, or `None` if the watch starts at the current
    /// time.
    pub after: Option<Mark>,
    /// Whether versions must increase across all keys.
    pub in_order: bool,
    /// Whether the watch may skip values that were overwritten.
    pub newest_only: bool,
    /// Whether events include their previous row.
    pub with_previous: bool,
    /// The updates that the watch delivered.
    pub updates: Vec<Update>,
}

/// The values of the known writes, by version and key.
type Known<'a> = BTreeMap<(u64, &'a str), &'a Option<String>>;

/// Checks all watches, and returns the number of events delivered.
///
/// # Errors
/// A description of the first violation.
pub fn check(watches: &[Watched], written: &[Written]) -> Result<usize, String> {
    let told = || {
        watches
            .iter()
            .flat_map(|watch| &watch.updates)
            .flat_map(|update| &update.events)
            .map(|(change, _)| change)
    };
    let mut known = Known::new();
    for Change { key, version, value } in written.iter().map(|write| &write.change).chain(told()) {
        if let Some(other) = known.insert((*version, key), value).filter(|other| *other != value) {
            return Err(format!(
                "watchers: {key} at {version} is told as {value:?}, and is known as {other:?}"
            ));
        }
    }
    for watch in watches {
        let judged = watch.check_events(&known).and_then(|()| watch.check_times(written));
        judged.map_err(|why| format!("watchers: {}: {why}", watch.name))?;
    }
    Ok(told().count())
}

/// The updates of a watch since it started or last restarted.
struct Stretch<'a> {
    first: &'a Mark,
    last: &'a Mark,
    /// The delivered versions of each key, and whether each is a put.
    told: BTreeMap<&'a str, Vec<(u64, bool)>>,
}

impl<'a> Stretch<'a> {
    fn new(first: &'a Mark) -> Self {
        Self { first, last: first, told: BTreeMap::new() }
    }
}

impl Watched {
    fn covers(&self, key: &str) -> bool {
        self.start.as_str() <= key && (self.end.is_empty() || key < self.end.as_str())
    }

    fn check_events(&self, known: &Known<'_>) -> Result<(), String> {
        let Some(first) = self.updates.first() else { return Ok(()) };
        let mut stretch = Stretch::new(self.after.as_ref().unwrap_or(&first.mark));
        for update in &self.updates {
            let checked = self.check_mark(stretch.last, &update.mark).and_then(|()| {
                if update.restarts {
                    self.check_whole(
                        &std::mem::replace(&mut stretch, Stretch::new(&update.mark)),
                        known,
                    )?;
                }
                self.take(&mut stretch, update)
            });
            checked.map_err(|why| format!("at {} ms: {why}", update.at_us / 1000))?;
        }
        self.check_whole(&stretch, known)
    }

    fn check_mark(&self, before: &Mark, now: &Mark) -> Result<(), String> {
        if self.in_order && now.steps.len() > 1 {
            return Err(format!("a mark in order has several versions: {now:?}"));
        }
        let back =
            before.steps.iter().chain(&now.steps).any(|(key, _)| now.at(key) < before.at(key));
        if back { Err(format!("the mark goes back from {before:?} to {now:?}")) } else { Ok(()) }
    }

    fn take<'a>(&self, stretch: &mut Stretch<'a>, update: &'a Update) -> Result<(), String> {
        let are_rows = update.restarts || stretch.last.rows_from.is_some();
        if self.in_order
            && !are_rows
            && !update.events.is_sorted_by_key(|(change, _)| change.version)
        {
            return Err("the versions of an update do not rise".to_owned());
        }

        for (Change { key, version, value }, previous) in &update.events {
            let told = stretch.told.entry(key).or_default();
            let before = stretch.last.at(key);
            let now = update.mark.at(key);
            let last_row = told.last().map(|(version, is_put)| is_put.then_some(*version));
            let wrong = [
                (!self.covers(key), "is not watched"),
                (
                    told.last().is_some_and(|(last, _)| last >= version || are_rows),
                    "comes twice, or behind a newer version",
                ),
                (!are_rows && *version <= before, "is at or below an earlier mark"),
                (*version > now, "is above its own mark"),
                (
                    self.with_previous && last_row.is_some_and(|row| row != *previous),
                    "names another row before it than was told",
                ),
            ];
            if let Some((_, why)) = wrong.iter().find(|(is_so, _)| *is_so) {
                return Err(format!(
                    "{key} at {version} {why}; the mark moves from {before} to {now}"
                ));
            }
            told.push((*version, value.is_some()));
        }

        stretch.last = &update.mark;
        Ok(())
    }

    fn check_whole(&self, stretch: &Stretch<'_>, known: &Known<'_>) -> Result<(), String> {
        let steps = stretch.first.steps.iter().chain(&stretch.last.steps);
        let versions = steps.map(|(_, version)| *version);
        let lowest = versions.clone().fold(stretch.first.at(&self.start), u64::min);
        let highest = versions.max().unwrap_or(0);
        let later = known.range((lowest, "")..).map(|(write, _)| write);
        let between = later.take_while(|(version, _)| *version <= highest);

        for (version, key) in between.filter(|(_, key)| self.covers(key)) {
            let first = stretch.first.at(key);
            let last = stretch.last.at(key);
            let stands_for_it =
                |(told, _): &(u64, bool)| told == version || (self.newest_only && told > version);
            if first < *version
                && *version <= last
                && !stretch.told.get(key).is_some_and(|told| told.iter().any(stands_for_it))
            {
                return Err(format!(
                    "a gap: {key} at {version} was not told between the marks {first} and {last}"
                ));
            }
        }
        Ok(())
    }

    fn check_times(&self, written: &[Written]) -> Result<(), String> {
        for Written { change: Change { key, version, .. }, sent_us, answered_us } in written {
            let Some(first) = self.updates.first().filter(|_| self.covers(key)) else { continue };
            let is_behind = first.mark.at(key) >= *version;
            if self.after.is_none()
                && if is_behind { *sent_us > first.at_us } else { *answered_us < self.called_us }
            {
                return Err(format!(
                    "it begins on the wrong side of {key} at {version}: {:?}",
                    first.mark
                ));
            }
            // Resume tokens never go back, so it is enough to check the first update whose reported
            // staleness implies that it covers the write.
            let later =
                &self.updates[self.updates.partition_point(|update| update.at_us < *answered_us)..];
            let vouches = |update: &&Update| {
                update.age_us.is_some_and(|age| answered_us + STEP_US + age < update.at_us)
            };
            if let Some(update) =
                later.iter().find(vouches).filter(|update| update.mark.at(key) < *version)
            {
                let [at, age, answered] =
                    [update.at_us, update.age_us.unwrap_or(0), *answered_us].map(|us| us / 1000);
                return Err(format!(
                    "at {at} ms it states an age of {age} ms, and lacks {key} at {version}, \
                     answered at {answered} ms"
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(key: &str, version: u64) -> Change {
        Change { key: key.to_owned(), version, value: Some("v".to_owned()) }
    }

    fn update(at_ms: u64, mark: u64, events: &[(&str, u64, Option<u64>)]) -> Update {
        let events = events
            .iter()
            .map(|(key, version, previous)| (change(key, *version), *previous))
            .collect();
        let mark = Mark { steps: vec![(String::new(), mark)], rows_from: None };
        Update { at_us: at_ms * 1000, events, mark, age_us: Some(50_000), restarts: false }
    }

    /// Returns the verdict on a valid watch after `spoil` has modified it.
    fn verdict(spoil: fn(&mut Watched)) -> String {
        let first = update(100, 5, &[("a", 3, None), ("b", 4, None)]);
        let updates = vec![update(0, 1, &[]), first, update(200, 9, &[("a", 7, Some(3))])];
        let mut watch =
            Watched { in_order: true, with_previous: true, updates, ..Watched::default() };
        spoil(&mut watch);
        let written = [(3, 10_000), (7, 90_000)].map(|(version, us)| Written {
            change: change("a", version),
            sent_us: us,
            answered_us: us,
        });
        check(&[watch], &written).err().unwrap_or_default()
    }

    #[test]
    fn each_broken_rule_is_named() {
        assert_eq!(verdict(|_| {}), "");
        assert!(verdict(|watch| watch.updates[2].events.clear()).contains("a gap"));
        assert!(verdict(|watch| watch.updates[2].events[0].0.version = 3).contains("twice"));
        assert!(
            verdict(|watch| watch.updates[2].events[0].0 = change("c", 5)).contains("earlier mark")
        );
        assert!(verdict(|watch| watch.updates[2].events[0].0.version = 10).contains("own mark"));
        assert!(verdict(|watch| watch.updates[2].events[0].0.value = None).contains("is known as"));
        assert!(verdict(|watch| watch.updates[2].events[0].1 = None).contains("another row"));
        assert!(verdict(|watch| watch.updates[1].events.reverse()).contains("do not rise"));
        assert!(verdict(|watch| watch.updates.push(update(300, 8, &[]))).contains("goes back"));
        assert!(verdict(|watch| watch.updates[1].age_us = Some(0)).contains("states an age"));
        assert!(verdict(|watch| watch.called_us = 20_000).contains("wrong side"));
    }
}
