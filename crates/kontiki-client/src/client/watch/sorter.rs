//! Sorts events by version. Events arrive out of order from several partitions and from stored history.
//!
//! The buffer is bounded. While it is full, the watch reads only from the partitions that are furthest behind. That suffices if
//! each partition sends its events in version order. Otherwise the newer half is dropped, and the watch requests events only up
//! to the highest version that was kept, until all partitions have reached that version.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_types::Version;
use kontiki_types::limits::UPDATE_BYTES_MAX;
use kontiki_types::watch::Event;
use tokio::time::Instant;

/// The size at which the buffer is full. Each partition may add one more page, or the events of one version.
const HELD_BYTES_MAX: usize = 16 * 1024 * 1024;

/// A bounded buffer that releases events in version order.
pub(super) struct Sorter {
    held: BTreeMap<(Version, Bytes), Event>,
    bytes: usize,
    /// All events up to this version have been released.
    pub(super) released: Version,
    /// The highest version that the watch requests.
    pub(super) until: Version,
    /// An instant and a version such that no write acknowledged before the instant has a higher version. Once that version is
    /// released, the instant becomes `complete_at`.
    pending_complete_at: Option<(Instant, Version)>,
    /// Every write acknowledged before this instant has been released.
    pub(super) complete_at: Option<Instant>,
}

impl Sorter {
    pub(super) fn new(released: Version) -> Self {
        Self { held: BTreeMap::new(), bytes: 0, released, until: Version::MAX, pending_complete_at: None, complete_at: None }
    }

    pub(super) fn hold(&mut self, events: Vec<Event>) {
        for event in events {
            self.bytes += event.size_bytes();
            self.held.insert((event.version, event.key.clone()), event);
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes > HELD_BYTES_MAX
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether it lowered `until` and dropped the events above it, which must then be requested again.
    pub(super) fn drop_newer_half(&mut self) -> bool {
        let until = self.version_at(HELD_BYTES_MAX / 2);
        if self.take_above(until).is_empty() {
            return false;
        }
        self.until = until;
        self.pending_complete_at = None;
        true
    }

    /// Returns the version that all partitions must reach before the whole buffer can be released.
    pub(super) fn wanted(&self) -> Option<Version> {
        if self.until < Version::MAX { Some(self.until) } else { self.held.last_key_value().map(|((version, _), _)| *version) }
    }

    /// Releases the events for one update, up to version `reached`. The events of one version are never split between updates.
    /// The caller guarantees that all partitions have delivered every write acknowledged before `complete_at`.
    pub(super) fn release(&mut self, reached: Version, complete_at: Option<Instant>) -> Vec<Event> {
        self.pending_complete_at = self.pending_complete_at.or_else(|| Some((complete_at?, self.wanted().unwrap_or_default())));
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
        if let Some((at, _)) = self.pending_complete_at.take_if(|(_, version)| *version <= self.released) {
            self.complete_at = Some(at);
        }
        events
    }

    /// Returns the version at which the cumulative size of the buffered events reaches `bytes`.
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
        let mut sorter = Sorter::new(Version(1));
        let now = Instant::now();
        let large = UPDATE_BYTES_MAX;
        sorter.hold(vec![event(1, 9, 1), event(1, 5, large), event(2, 5, large), event(2, 7, 1)]);
        assert_eq!((versions(&sorter.release(Version(8), Some(now))), sorter.released), (vec![5, 5], Version(5)));
        assert_eq!((versions(&sorter.release(Version(8), Some(now))), sorter.released), (vec![7], Version(8)));
        assert_eq!((sorter.complete_at, sorter.wanted()), (None, Some(Version(9))));
        assert_eq!(versions(&sorter.release(Version(9), Some(now))), [9]);
        assert_eq!((sorter.complete_at, sorter.bytes), (Some(now), 0));
    }

    #[test]
    fn a_full_one_keeps_the_older_half_and_never_cuts_a_version() {
        let mut sorter = Sorter::new(Version::ZERO);
        sorter.hold((0..20).map(|key| event(key, 50, 1 << 20)).collect());
        assert!(sorter.is_full() && !sorter.drop_newer_half(), "all are of one version");
        sorter.hold((1..=20).map(|version| event(0, version, 1 << 20)).collect());
        assert!(sorter.drop_newer_half());
        assert_eq!((sorter.until, sorter.held.len()), (Version(8), 8));
    }
}
