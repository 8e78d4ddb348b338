//! Sorts events by version. Events arrive out of order from several partitions and from stored
//! history.
//!
//! The buffer is bounded. While it is full, the watch reads only from the partitions that are
//! furthest behind. That suffices if each partition sends its events in version order. Otherwise
//! the newer half is dropped, and the watch requests events only up to the highest version that was
//! kept, until all partitions have reached that version.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use kontiki_types::limits::UPDATE_BYTES_MAX;
use kontiki_types::watch::{Event, Frontier};
use kontiki_types::{KeyRange, Version};
use tokio::time::Instant;

/// The size at which the buffer is full. Each partition may add one more page, or the events of one
/// version.
const HELD_BYTES_MAX: usize = 16 * 1024 * 1024;
/// While the buffers of one client exceed this together, each is full at the size of one update. A
/// node runs thousands of its callers' watches through one client, and an unavailable partition
/// holds back all of them.
const CLIENT_HELD_BYTES_MAX: usize = 256 * 1024 * 1024;

/// A bounded buffer that releases events in version order.
pub(super) struct Sorter {
    held: BTreeMap<(Version, Bytes), Event>,
    bytes: usize,
    /// The sum of `bytes` over the client's sorters.
    client_bytes: Arc<AtomicUsize>,
    /// The position at which an unordered watch has left off, until `released` has passed all of
    /// it.
    head_start: Option<Frontier>,
    /// All events up to this version have been released.
    pub(super) released: Version,
    /// The highest version that the watch requests.
    pub(super) until: Version,
    /// An instant and a version such that no write acknowledged before the instant has a higher
    /// version. Once that version is released, the instant becomes `complete_at`.
    pending_complete_at: Option<(Instant, Version)>,
    /// Every write acknowledged before this instant has been released.
    pub(super) complete_at: Option<Instant>,
}

impl Sorter {
    /// Creates a sorter for the events after `start`.
    pub(super) fn new(start: &Frontier, client_bytes: Arc<AtomicUsize>) -> Self {
        Self {
            held: BTreeMap::new(),
            bytes: 0,
            client_bytes,
            head_start: start.as_even().is_none().then(|| start.clone()),
            released: start.lowest(),
            until: Version::MAX,
            pending_complete_at: None,
            complete_at: None,
        }
    }

    pub(super) fn hold(&mut self, events: Vec<Event>) {
        let bytes: usize = events.iter().map(Event::size_bytes).sum();
        self.bytes += bytes;
        self.client_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.held
            .extend(events.into_iter().map(|event| ((event.version, event.key.clone()), event)));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes > HELD_BYTES_MAX
            || (self.bytes > UPDATE_BYTES_MAX
                && self.client_bytes.load(Ordering::Relaxed) > CLIENT_HELD_BYTES_MAX)
    }

    /// Returns `position`, raised wherever the watch had a head start on it.
    pub(super) fn with_head_start(&self, range: &KeyRange, position: Frontier) -> Frontier {
        match &self.head_start {
            Some(head_start) => position.at_least(range, head_start),
            None => position,
        }
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether it lowered `until` and dropped the events above it, which must then be
    /// requested again.
    pub(super) fn drop_newer_half(&mut self) -> bool {
        let until = self.version_at(self.bytes.min(HELD_BYTES_MAX) / 2);
        if self.take_above(until).is_empty() {
            return false;
        }
        self.until = until;
        self.pending_complete_at = None;
        true
    }

    /// Returns the version that all partitions must reach before the whole buffer can be released,
    /// and the transactions that a head start has cut are whole.
    pub(super) fn wanted(&self) -> Option<Version> {
        if self.until < Version::MAX {
            return Some(self.until);
        }
        let newest = self.held.last_key_value().map(|((version, _), _)| *version);
        newest.max(self.head_start.as_ref().map(Frontier::highest))
    }

    /// Releases the events for one update, up to version `reached`. The events of one version are
    /// never split between updates. The caller guarantees that all partitions have delivered every
    /// write acknowledged before `complete_at`.
    pub(super) fn release(&mut self, reached: Version, complete_at: Option<Instant>) -> Vec<Event> {
        self.pending_complete_at = self
            .pending_complete_at
            .or_else(|| Some((complete_at?, self.wanted().unwrap_or_default())));
        let mut events: Vec<Event> = Vec::new();
        let mut bytes = 0;
        self.released = self.released.max(reached);
        while let Some(first) = self.held.first_entry().filter(|first| first.key().0 <= reached) {
            if let Some(last) = events
                .last()
                .filter(|last| bytes >= UPDATE_BYTES_MAX && last.version < first.key().0)
            {
                self.released = last.version;
                break;
            }
            bytes += first.get().size_bytes();
            events.push(first.remove());
        }
        self.shrink(bytes);
        self.head_start.take_if(|head_start| head_start.highest() <= self.released);
        if let Some((at, _)) =
            self.pending_complete_at.take_if(|(_, version)| *version <= self.released)
        {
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
        self.shrink(above.values().map(Event::size_bytes).sum());
        above
    }

    fn shrink(&mut self, bytes: usize) {
        if bytes > 0 {
            self.bytes -= bytes;
            self.client_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

impl Drop for Sorter {
    fn drop(&mut self) {
        self.shrink(self.bytes);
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
        let mut sorter = Sorter::new(&Frontier::even(Version(1)), Arc::default());
        let now = Instant::now();
        let large = UPDATE_BYTES_MAX;
        sorter.hold(vec![event(1, 9, 1), event(1, 5, large), event(2, 5, large), event(2, 7, 1)]);
        assert_eq!(
            (versions(&sorter.release(Version(8), Some(now))), sorter.released),
            (vec![5, 5], Version(5))
        );
        assert_eq!(
            (versions(&sorter.release(Version(8), Some(now))), sorter.released),
            (vec![7], Version(8))
        );
        assert_eq!((sorter.complete_at, sorter.wanted()), (None, Some(Version(9))));
        assert_eq!(versions(&sorter.release(Version(9), Some(now))), [9]);
        assert_eq!((sorter.complete_at, sorter.bytes), (Some(now), 0));
    }

    #[test]
    fn a_full_one_keeps_the_older_half_and_never_cuts_a_version() {
        let mut sorter = Sorter::new(&Frontier::default(), Arc::default());
        sorter.hold((0..20).map(|key| event(key, 50, 1 << 20)).collect());
        assert!(sorter.is_full() && !sorter.drop_newer_half(), "all are of one version");
        sorter.hold((1..=20).map(|version| event(0, version, 1 << 20)).collect());
        assert!(sorter.drop_newer_half());
        assert_eq!((sorter.until, sorter.held.len()), (Version(8), 8));
    }

    #[test]
    fn the_sorters_of_a_client_fill_sooner_while_they_hold_too_much_together() {
        let client_bytes = Arc::<AtomicUsize>::default();
        let large = event(0, 1, HELD_BYTES_MAX / 2);
        let holding = |event: &Event| {
            let mut sorter = Sorter::new(&Frontier::default(), Arc::clone(&client_bytes));
            sorter.hold(vec![event.clone()]);
            sorter
        };
        let small = holding(&event(0, 1, 1));
        let mut sorters: Vec<_> =
            (0..CLIENT_HELD_BYTES_MAX / (HELD_BYTES_MAX / 2)).map(|_| holding(&large)).collect();
        assert!(sorters.iter().all(Sorter::is_full) && !small.is_full());

        sorters[0].release(Version(1), None);
        assert!(!sorters.iter().any(Sorter::is_full));
        drop((small, sorters));
        assert_eq!(client_bytes.load(Ordering::Relaxed), 0);
    }
}
