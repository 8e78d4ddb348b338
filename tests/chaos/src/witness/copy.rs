//! A watcher's copy of all keys, with every version that the watch delivered. It detects violations
//! of the watch guarantees.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_types::watch::{Event, Mark};
use kontiki_types::{Bytes, Row, Version, key};

/// The copy that a watcher builds from its events. The checking methods return the violations that
/// they find.
#[derive(Debug, Default)]
pub(super) struct Mirror {
    /// Whether the watch delivers events in version order across keys, and whether its events
    /// include the previous row.
    in_order: bool,
    with_previous: bool,
    rows: BTreeMap<Bytes, BTreeMap<Version, Option<Bytes>>>,
    /// The version of the initial snapshot, once it is complete.
    base: Option<Version>,
    mark: Option<Mark>,
}

impl Mirror {
    pub(super) fn new(in_order: bool, with_previous: bool) -> Self {
        Self { in_order, with_previous, ..Self::default() }
    }

    pub(super) fn mark(&self) -> Option<&Mark> {
        self.mark.as_ref()
    }

    /// Returns the version of the initial snapshot, and the version up to which the copy is
    /// complete.
    pub(super) fn span(&self) -> Option<(Version, Version)> {
        self.base.zip(self.mark.as_ref().map(Mark::version))
    }

    /// Applies an update, and returns the violations in it.
    pub(super) fn take(&mut self, events: Vec<Event>, mark: Mark, restarts: bool) -> Vec<String> {
        if restarts {
            *self = Self::new(self.in_order, self.with_previous);
        }
        let mut wrongs = Vec::new();
        let before = self.mark.take().filter(|_| self.base.is_some());
        if let Some(before) = before.as_ref().filter(|before| mark.version() < before.version()) {
            wrongs.push(format!(
                "the mark goes back from {} to {}",
                before.version(),
                mark.version()
            ));
        }
        if self.in_order && before.is_some() && !events.is_sorted_by_key(|event| event.version) {
            wrongs.push(format!("the versions up to {} do not rise", mark.version()));
        }
        for event in events {
            let why = self.contradiction(&event, before.as_ref(), &mark);
            wrongs.extend(why.map(|why| {
                format!("`{}` at version {} {why}", key::display(&event.key), event.version)
            }));
            // Copy the bytes, because an event shares its buffer with the whole update.
            let value = event.value.as_deref().map(Bytes::copy_from_slice);
            self.rows
                .entry(Bytes::copy_from_slice(&event.key))
                .or_default()
                .insert(event.version, value);
        }
        self.base = self.base.or(Some(mark.version()).filter(|version| *version > Version::ZERO));
        self.mark = Some(mark);
        wrongs
    }

    /// Checks one event. `before` is the previous resume token, or `None` during the initial
    /// snapshot.
    fn contradiction(&self, event: &Event, before: Option<&Mark>, mark: &Mark) -> Option<String> {
        let last = self.rows.get(&event.key).and_then(BTreeMap::last_key_value);
        if let Some((last, _)) = last.filter(|(last, _)| **last >= event.version) {
            return Some(format!("comes after its version {last}: a repeat"));
        }
        let reached = before?.version_of(&event.key);
        let previous = event.previous.as_ref().map(|row| (row.version, &row.value));
        if event.version <= reached {
            return Some(format!("comes after the mark {reached}"));
        }
        if event.version > mark.version_of(&event.key) {
            return Some(format!("lies above its own mark {}", mark.version_of(&event.key)));
        }
        let told = last.and_then(|(version, value)| Some((*version, value.as_ref()?)));
        (self.with_previous && previous != told).then(|| {
            format!("follows {}, but {} was told last: a gap", shown(previous), shown(told))
        })
    }

    /// Compares the copy with a scan of all keys at a version within `span`.
    pub(super) fn compare(&self, scanned: &[Row], at: Version) -> Vec<String> {
        let scanned: BTreeMap<_, _> =
            scanned.iter().map(|row| (&row.key, (row.version, &row.value))).collect();
        let differs = |key: &Bytes| {
            let newest = self.rows.get(key).and_then(|versions| versions.range(..=at).next_back());
            let copied = newest.and_then(|(version, value)| Some((*version, value.as_ref()?)));
            let scanned = scanned.get(key).copied();
            let says = || {
                format!(
                    "`{}` is {} in the copy, and {} in a scan at {at}",
                    key::display(key),
                    shown(copied),
                    shown(scanned)
                )
            };
            (copied != scanned).then(says)
        };
        self.rows
            .keys()
            .chain(scanned.keys().copied())
            .collect::<BTreeSet<_>>()
            .into_iter()
            .filter_map(differs)
            .collect()
    }

    /// Returns a violation if the copy lacks an acknowledged put. The caller must pass a version
    /// within `span`.
    pub(super) fn lacks(&self, key: &str, version: Version) -> Option<String> {
        let is_told =
            self.rows.get(key.as_bytes()).is_some_and(|versions| versions.contains_key(&version));
        (!is_told).then(|| format!("the put of `{key}` at version {version} was never told: a gap"))
    }
}

fn shown(row: Option<(Version, &Bytes)>) -> String {
    row.map_or_else(
        || "no row".to_owned(),
        |(version, value)| format!("`{}`@{version}", key::display(value)),
    )
}

#[cfg(test)]
mod tests {
    use kontiki_types::ClusterId;
    use kontiki_types::watch::Frontier;

    use super::*;

    fn row(key: &'static str, version: u64) -> Row {
        Row { key: key.into(), value: "v".into(), version: Version(version) }
    }

    fn take(copy: &mut Mirror, puts: &[(&'static str, u64)], mark: u64) -> String {
        let events = puts
            .iter()
            .map(|(key, version)| Event::new((*key).into(), Some("v".into()), Version(*version)));
        copy.take(
            events.collect(),
            Mark::new(ClusterId([0; 16]), Frontier::even(Version(mark)), None),
            false,
        )
        .join("; ")
    }

    /// Returns a copy whose initial snapshot holds key `a` at version 3, with a resume token at
    /// version 5.
    fn begun(in_order: bool, with_previous: bool) -> Mirror {
        let mut copy = Mirror::new(in_order, with_previous);
        assert_eq!(take(&mut copy, &[("a", 3)], 5), "");
        copy
    }

    #[test]
    fn each_broken_promise_of_an_update_is_found() {
        let cases: [(bool, bool, &[_], _, _); 6] = [
            (false, false, &[("a", 6), ("a", 6)], 7, "a repeat"),
            (false, false, &[("b", 5)], 7, "comes after the mark"),
            (false, false, &[("b", 8)], 7, "above its own mark"),
            (false, false, &[], 4, "goes back"),
            (true, false, &[("b", 7), ("c", 6)], 7, "do not rise"),
            (false, true, &[("a", 6)], 7, "a gap"),
        ];
        for (in_order, with_previous, puts, mark, expected) in cases {
            let wrongs = take(&mut begun(in_order, with_previous), puts, mark);
            assert!(wrongs.contains(expected), "{expected}: {wrongs}");
        }
        assert_eq!(take(&mut begun(false, true), &[("b", 7), ("c", 6)], 7), "");
    }

    #[test]
    fn a_copy_is_compared_as_it_was_at_the_version_of_the_scan() {
        let mut copy = begun(false, false);
        assert_eq!(take(&mut copy, &[("a", 8), ("b", 9)], 9), "");
        assert_eq!(copy.compare(&[row("a", 3)], Version(7)), [""; 0]);
        for scanned in [vec![], vec![row("a", 6)], vec![row("a", 3), row("c", 6)]] {
            assert_eq!(copy.compare(&scanned, Version(7)).len(), 1, "{scanned:?}");
        }
        assert!(copy.lacks("a", Version(8)).is_none() && copy.lacks("a", Version(7)).is_some());
    }
}
