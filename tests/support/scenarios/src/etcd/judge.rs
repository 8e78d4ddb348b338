//! Checks the observations of the etcd clients. The events delivered to watchers of all keys form
//! the reference history. Each acknowledged change, each read and each other watcher must agree
//! with that history.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use kontiki_etcd::pb::mvccpb::{Event, KeyValue};
use kontiki_types::Bytes;
use kontiki_types::pinned::FIRST_REVISION;

/// One response to one watcher.
#[derive(Clone, Debug)]
pub(crate) enum Told {
    Created(i64),
    Events(Vec<Event>),
    Progress(i64),
    Compacted(i64),
}

/// One watcher.
#[derive(Debug)]
pub(crate) struct Watched {
    pub keys: Range<Bytes>,
    pub has_all: bool,
    /// The requested start revision.
    pub start: i64,
    pub told: Vec<Told>,
}

/// The observations of all etcd clients, and the history derived from them.
#[derive(Debug, Default)]
pub struct Seen {
    pub(crate) watches: Vec<Watched>,
    /// The acknowledged revisions with their keys and values. A delete has an empty value.
    pub(crate) acknowledged: Vec<(i64, Vec<(Bytes, Bytes)>)>,
    /// The key of each successful compare-and-swap, the revision that it expected, and its own.
    swaps: Vec<(Bytes, i64, i64)>,
    /// The results of reads, each with all key-value pairs at a revision.
    pub(crate) reads: Vec<(i64, Vec<KeyValue>)>,
    /// The key-value pairs that each revision changed, for all revisions after the first.
    history: Vec<Vec<KeyValue>>,
    /// The same pairs, by key.
    by_key: BTreeMap<Bytes, Vec<KeyValue>>,
    compacted: i64,
}

fn pairs(events: &[Event]) -> Vec<KeyValue> {
    events.iter().filter_map(|event| event.kv.clone()).collect()
}

impl Seen {
    /// The revision up to which the history is known.
    pub(crate) fn known(&self) -> i64 {
        FIRST_REVISION + self.history.len() as i64
    }

    pub(crate) fn newest(&self) -> i64 {
        self.acknowledged.iter().map(|(revision, _)| *revision).max().unwrap_or(FIRST_REVISION)
    }

    pub(crate) fn lacks_events(&self) -> bool {
        self.known() < self.newest()
    }

    /// Returns a revision to compact at, and records that watchers may find the history compacted
    /// up to it from now on.
    pub(crate) fn will_compact(&mut self, behind: i64) -> i64 {
        self.compacted = self.compacted.max(self.known() - behind).max(FIRST_REVISION);
        self.compacted
    }

    pub(crate) fn swapped(&mut self, key: Bytes, value: Bytes, expected: i64, revision: i64) {
        self.swaps.push((key.clone(), expected, revision));
        self.acknowledged.push((revision, vec![(key, value)]));
    }

    pub(crate) fn tell(&mut self, watcher: usize, told: Told) {
        if let (true, Told::Events(events)) = (self.watches[watcher].has_all, &told) {
            for of_one in pairs(events).chunk_by(|one, next| one.mod_revision == next.mod_revision)
            {
                if of_one[0].mod_revision == self.known() + 1 {
                    self.history.push(of_one.to_vec());
                    for pair in of_one {
                        self.by_key.entry(pair.key.clone()).or_default().push(pair.clone());
                    }
                }
            }
        }
        self.watches[watcher].told.push(told);
    }

    /// Returns the known changes in the revisions `after + 1..=upto`.
    fn changes(&self, after: i64, upto: i64) -> impl Iterator<Item = &KeyValue> {
        let count = |revision: i64| usize::try_from(revision - FIRST_REVISION).unwrap_or(0);
        self.history.iter().take(count(upto)).skip(count(after)).flatten()
    }

    /// Returns the pair that a key had at a revision, unless the key did not exist.
    fn pair_at(&self, key: &Bytes, revision: i64) -> Option<&KeyValue> {
        let changes = self.by_key.get(key)?;
        let made = changes.partition_point(|pair| pair.mod_revision <= revision);
        changes[..made].last().filter(|pair| pair.version > 0)
    }

    fn state(&self, revision: i64) -> Vec<&KeyValue> {
        self.by_key.keys().filter_map(|key| self.pair_at(key, revision)).collect()
    }

    /// Checks all observations, and returns the number of events checked.
    ///
    /// # Errors
    /// A description of the first violation.
    pub fn check(&self) -> Result<usize, String> {
        let checked = self
            .check_history()
            .and_then(|()| self.watches.iter().map(|watched| self.check_watch(watched)).sum());
        checked.map_err(|why| format!("etcd: {why}"))
    }

    fn check_history(&self) -> Result<(), String> {
        let mut last = BTreeMap::<_, &KeyValue>::new();
        let mut values = BTreeSet::new();
        let mut revisions = BTreeSet::new();
        for pair in self.history.iter().flatten() {
            let before = last.insert(&pair.key, pair).filter(|before| before.version > 0);
            let due = before.map_or((pair.mod_revision, 1), |before| {
                (before.create_revision, before.version + 1)
            });
            let follows = if pair.version == 0 {
                before.is_some()
            } else {
                due == (pair.create_revision, pair.version)
            };
            if !follows || (pair.version > 0 && !values.insert(&pair.value)) {
                return Err(format!("{pair:?} is applied twice, or does not follow {before:?}"));
            }
        }
        for (revision, written) in &self.acknowledged {
            let told: Vec<_> = self
                .changes(revision - 1, *revision)
                .map(|pair| (pair.key.clone(), pair.value.clone()))
                .collect();
            if !revisions.insert(revision) || (*revision <= self.known() && told != *written) {
                return Err(format!(
                    "revision {revision} is acknowledged twice, or for {written:?} and watched as \
                     {told:?}"
                ));
            }
        }
        for (key, expected, revision) in &self.swaps {
            let replaced = self.pair_at(key, revision - 1).map_or(0, |pair| pair.mod_revision);
            if *revision <= self.known() && replaced != *expected {
                return Err(format!(
                    "the swap at {revision} expects revision {expected}, and replaces {replaced}"
                ));
            }
        }
        match self
            .reads
            .iter()
            .find(|(at, read)| *at <= self.known() && !self.state(*at).into_iter().eq(read))
        {
            Some((at, read)) => Err(format!(
                "a range at {at} has {read:?}, and the events make {:?}",
                self.state(*at)
            )),
            None => Ok(()),
        }
    }

    /// Checks a watcher's guarantees: events are delivered in order and exactly once, no revision
    /// is delivered in part, and no event is at or below the revision of an earlier progress
    /// notification.
    fn check_watch(&self, Watched { keys, start, told, .. }: &Watched) -> Result<usize, String> {
        let mut reached = start - 1;
        let mut count = 0;
        for told in told {
            let (upto, events) = match told {
                Told::Created(now) if *start == 0 => {
                    reached = *now;
                    continue;
                }
                Told::Created(_) => continue,
                Told::Compacted(at) if reached + 1 < *at && *at <= self.compacted => break,
                Told::Compacted(at) => {
                    return Err(format!(
                        "a watcher that has all up to {reached} is canceled at {at}"
                    ));
                }
                Told::Progress(upto) => (reached.max(*upto), &[][..]),
                Told::Events(events) => {
                    (pairs(events).last().map_or(0, |last| last.mod_revision), &events[..])
                }
            };

            let due = self.changes(reached, upto).filter(|pair| keys.contains(&pair.key));
            let mut got = pairs(events);
            let is_behind = got.first().is_some_and(|first| first.mod_revision <= reached);
            got.retain(|pair| pair.mod_revision <= self.known());
            if is_behind || !due.eq(&got) {
                return Err(format!(
                    "a watcher of {keys:?} from {start} that has all up to {reached} is told \
                     {told:?}"
                ));
            }

            for (event, pair) in events.iter().zip(&got) {
                let before = self.pair_at(&pair.key, pair.mod_revision - 1);
                let may_lack = event.prev_kv.is_none() && pair.mod_revision <= self.compacted;
                if event.prev_kv.as_ref() != before && !may_lack {
                    return Err(format!("{event:?} follows {before:?}"));
                }
            }

            reached = upto;
            count += got.len();
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str, revision: i64) -> Event {
        let value = format!("{key}{revision}").into();
        let pair = KeyValue {
            key: key.into(),
            value,
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            lease: 0,
        };
        Event { kv: Some(pair), ..Event::default() }
    }

    #[test]
    fn a_swap_that_overwrites_a_newer_value_is_found() {
        let first = put("a", 2);
        let mut second = put("a", 3);
        let pair = second.kv.as_mut().unwrap();
        pair.create_revision = 2;
        pair.version = 2;
        second.prev_kv = first.kv.clone();

        let judged = |expected| {
            let mut seen = Seen::default();
            let keys = "a".into().."z".into();
            seen.watches.push(Watched { keys, has_all: true, start: 2, told: Vec::new() });
            seen.tell(0, Told::Events(vec![first.clone(), second.clone()]));
            seen.swapped("a".into(), "a3".into(), expected, 3);
            seen.check()
        };
        assert_eq!(judged(2), Ok(2));
        assert!(judged(0).is_err_and(|why| why.contains("the swap")));
    }

    #[test]
    fn each_broken_promise_is_found() {
        let a = put("a", 2);
        let b = put("b", 2);
        let c = put("c", 3);
        let events = |all: &[&Event]| Told::Events(all.iter().copied().cloned().collect());
        let judged = |told: Vec<Told>| {
            let mut seen = Seen::default();
            for (has_all, told) in [(true, vec![events(&[&a, &b, &c])]), (false, told)] {
                seen.watches.push(Watched {
                    keys: "a".into().."z".into(),
                    has_all,
                    start: 2,
                    told: Vec::new(),
                });
                told.into_iter().for_each(|told| seen.tell(seen.watches.len() - 1, told));
            }
            seen.check()
        };
        assert_eq!(judged(vec![events(&[&a, &b]), Told::Progress(2), events(&[&c])]), Ok(6));

        let broken = [
            vec![events(&[&c, &a, &b])],
            vec![events(&[&a, &b]), events(&[&a, &b])],
            vec![events(&[&c])],
            vec![events(&[&a]), events(&[&b])],
            vec![Told::Progress(2), events(&[&a, &b])],
            vec![Told::Compacted(3)],
        ];

        for told in broken {
            assert!(judged(told.clone()).is_err(), "{told:?}");
        }
    }
}
