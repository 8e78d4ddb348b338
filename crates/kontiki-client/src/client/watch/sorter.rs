//! Brings the events of several partitions, and of history, into the order of their versions.
//!
//! Its memory is bounded. When it is full, it drops the newer half, and the watch asks only for versions up to there
//! until all partitions have come so far.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_types::Version;
use kontiki_types::limits::UPDATE_BYTES_MAX;
use kontiki_types::watch::Event;
use tokio::time::Instant;

/// Bytes of the events that wait. One version may be larger.
const HELD_BYTES_MAX: usize = 16 * 1024 * 1024;

/// See the module.
pub(super) struct Sorter {
    held: BTreeMap<(Version, Bytes), Event>,
    bytes: usize,
    /// Everything up to here was released.
    pub(super) released: Version,
    /// The watch asks for nothing newer.
    pub(super) until: Version,
    /// Everything that was acknowledged before the instant has a version up to this one.
    vouched: Option<(Instant, Version)>,
    /// Everything that was acknowledged before this instant was released.
    pub(super) complete_at: Option<Instant>,
}

impl Sorter {
    pub(super) fn new(released: Version) -> Self {
        Self { held: BTreeMap::new(), bytes: 0, released, until: Version::MAX, vouched: None, complete_at: None }
    }

    /// Holds events. Returns whether it has dropped those above a new `until`, which must be asked for again.
    pub(super) fn hold(&mut self, events: Vec<Event>) -> bool {
        for event in events {
            self.bytes += event.size_bytes();
            self.held.insert((event.version, event.key.clone()), event);
        }
        if self.bytes <= HELD_BYTES_MAX {
            return false;
        }
        let until = self.version_at(HELD_BYTES_MAX / 2);
        if self.take_above(until).is_empty() {
            return false;
        }
        (self.until, self.vouched) = (until, None);
        true
    }

    /// The version that all partitions have to reach, so that nothing waits.
    pub(super) fn wanted(&self) -> Option<Version> {
        if self.until < Version::MAX { Some(self.until) } else { self.held.last_key_value().map(|((version, _), _)| *version) }
    }

    /// Releases one update of whole versions up to `reached`. `complete_at`: all partitions have delivered what was
    /// acknowledged before.
    pub(super) fn release(&mut self, reached: Version, complete_at: Option<Instant>) -> Vec<Event> {
        self.vouched = self.vouched.or_else(|| Some((complete_at?, self.wanted().unwrap_or_default())));
        let mut events: Vec<Event> = Vec::new();
        let mut bytes = 0;
        self.released = self.released.max(reached);
        while let Some(first) = self.held.first_entry().filter(|first| first.key().0 <= reached) {
            if let Some(last) = events.last().filter(|last| bytes >= UPDATE_BYTES_MAX && last.version < first.key().0) {
                self.released = last.version;
                break;
            }
            bytes += first.get().size_bytes();
            events.push(first.remove());
        }
        self.bytes -= bytes;
        if let Some((at, _)) = self.vouched.take_if(|(_, version)| *version <= self.released) {
            self.complete_at = Some(at);
        }
        events
    }

    /// The version of the event at which the held ones reach a size.
    fn version_at(&self, bytes: usize) -> Version {
        let mut sum = 0;
        let is_there = |event: &&Event| {
            sum += event.size_bytes();
            sum >= bytes
        };
        self.held.values().find(is_there).map_or(Version::MAX, |event| event.version)
    }

    fn take_above(&mut self, version: Version) -> BTreeMap<(Version, Bytes), Event> {
        let above = self.held.split_off(&(Version(version.0.saturating_add(1)), Bytes::new()));
        self.bytes -= above.values().map(Event::size_bytes).sum::<usize>();
        above
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(key: u8, version: u64, bytes: usize) -> Event {
        Event::new(vec![key].into(), Some(vec![0; bytes].into()), Version(version))
    }

    fn versions(events: &[Event]) -> Vec<u64> {
        events.iter().map(|event| event.version.0).collect()
    }

    #[test]
    fn an_update_has_whole_versions_and_its_age_waits_for_what_is_held() {
        let (mut sorter, now) = (Sorter::new(Version(1)), Instant::now());
        let large = UPDATE_BYTES_MAX;
        assert!(!sorter.hold(vec![event(1, 9, 1), event(1, 5, large), event(2, 5, large), event(2, 7, 1)]));
        assert_eq!((versions(&sorter.release(Version(8), Some(now))), sorter.released), (vec![5, 5], Version(5)));
        assert_eq!((versions(&sorter.release(Version(8), Some(now))), sorter.released), (vec![7], Version(8)));
        assert_eq!((sorter.complete_at, sorter.wanted()), (None, Some(Version(9))));
        assert_eq!(versions(&sorter.release(Version(9), Some(now))), [9]);
        assert_eq!((sorter.complete_at, sorter.bytes), (Some(now), 0));
    }

    #[test]
    fn a_full_one_keeps_the_older_half_and_never_cuts_a_version() {
        let mut sorter = Sorter::new(Version::ZERO);
        assert!(!sorter.hold((0..20).map(|key| event(key, 50, 1 << 20)).collect()), "all are of one version");
        assert!(sorter.hold((1..=20).map(|version| event(0, version, 1 << 20)).collect()));
        assert_eq!((sorter.until, sorter.held.len()), (Version(8), 8));
    }
}
