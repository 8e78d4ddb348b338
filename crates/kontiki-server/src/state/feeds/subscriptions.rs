//! The subscriptions of one watched replica. A range is indexed by its stem: the common prefix of
//! its two bounds, with which every key in the range starts. So matching a written row costs one
//! lookup per distinct stem length, however many keys and prefixes are watched.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use kontiki_types::watch::{Event, Filters, Frontier, Subscription};
use kontiki_types::{Bytes, KeyRange, Version};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The versions at which a watched range was last written, up to the version that its feed has
/// reached.
#[derive(Clone, Copy)]
pub(crate) struct Hits {
    /// The range has no row with a version strictly between `before` and `first`.
    before: Version,
    first: Version,
    /// The range has no row above this version.
    last: Version,
}

impl Hits {
    /// Returns the version to which a watcher at `at` can skip without missing a row, or
    /// `Version::MAX` if it has seen all rows.
    pub(crate) fn quiet_upto(self, at: Version) -> Version {
        match at {
            _ if at >= self.last => Version::MAX,
            _ if at >= self.before => at.max(Version(self.first.0.saturating_sub(1))),
            _ => at,
        }
    }
}

/// A page of events that one watcher has read. Identical watches can reuse it while it is being
/// delivered.
struct Shared {
    from: Frontier,
    events: Weak<Vec<Event>>,
    reached: Frontier,
}

/// A subscription: the state that identical watches share.
pub(crate) struct SharedSubscription {
    pub(crate) range: KeyRange,
    pub(crate) filters: Filters,
    pub(crate) until: Version,
    pub(crate) wake: Notify,
    hits: Mutex<Hits>,
    shared: Mutex<Option<Shared>>,
}

impl SharedSubscription {
    pub(super) fn hits(&self) -> Hits {
        *self.hits.lock()
    }

    /// Records that the range was written at versions from `first` to `last`. `round` is the feed's
    /// version before its current advance. Returns whether these are the subscription's first rows
    /// in that advance.
    pub(super) fn hit(&self, round: Version, first: Version, last: Version) -> bool {
        let mut hits = self.hits.lock();
        let is_first = hits.last <= round;
        *hits =
            if is_first { Hits { before: hits.last, first, last } } else { Hits { last, ..*hits } };
        is_first
    }

    /// Offers a page to identical watches that are at the same position.
    pub(crate) fn share(&self, from: Frontier, events: &Arc<Vec<Event>>, reached: Frontier) {
        *self.shared.lock() = Some(Shared { from, events: Arc::downgrade(events), reached });
    }

    /// Returns the page that another watcher has read from this position, and the position after
    /// it.
    pub(crate) fn shared(&self, from: &Frontier) -> Option<(Arc<Vec<Event>>, Frontier)> {
        let shared = self.shared.lock();
        let page = shared.as_ref().filter(|page| page.from == *from)?;
        Some((page.events.upgrade()?, page.reached.clone()))
    }
}

/// The subscriptions of one feed, indexed by stem (the common prefix of a range's bounds).
#[derive(Default)]
pub(super) struct SubscriptionIndex {
    /// The subscriptions, each with its number of watches.
    by_stem: BTreeMap<Bytes, Vec<(Arc<SharedSubscription>, usize)>>,
    /// How many stems there are of each length.
    lengths: BTreeMap<usize, usize>,
}

fn stem(range: &KeyRange) -> Bytes {
    range
        .start
        .slice(..range.start.iter().zip(&range.end).take_while(|(one, other)| one == other).count())
}

impl SubscriptionIndex {
    pub(super) fn is_empty(&self) -> bool {
        self.by_stem.is_empty()
    }

    /// Adds a watch to an identical subscription, or creates a subscription. A new one has no
    /// record of the writes up to version `closed`.
    pub(super) fn add(&mut self, asked: &Subscription, closed: Version) -> Arc<SharedSubscription> {
        let Subscription { range, filters, until, .. } = asked.clone();
        let stem = stem(&asked.range);
        let filed = self.by_stem.entry(stem.clone()).or_default();
        if let Some((subscription, watches)) = filed.iter_mut().find(|(subscription, _)| {
            (&subscription.range, subscription.filters, subscription.until)
                == (&range, filters, until)
        }) {
            *watches += 1;
            return subscription.clone();
        }
        *self.lengths.entry(stem.len()).or_default() += usize::from(filed.is_empty());
        let hits = Mutex::new(Hits { before: closed, first: closed, last: closed });
        let subscription = Arc::new(SharedSubscription {
            range,
            filters,
            until,
            wake: Notify::new(),
            hits,
            shared: Mutex::default(),
        });
        filed.push((subscription.clone(), 1));
        subscription
    }

    pub(super) fn remove(&mut self, subscription: &Arc<SharedSubscription>) {
        let stem = stem(&subscription.range);
        let Some(filed) = self.by_stem.get_mut(&stem) else { return };
        filed.retain_mut(|(known, watches)| {
            *watches -= usize::from(Arc::ptr_eq(known, subscription));
            *watches > 0
        });
        if filed.is_empty() {
            self.by_stem.remove(&stem);
            self.lengths.retain(|length, stems| {
                *stems -= usize::from(*length == stem.len());
                *stems > 0
            });
        }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Arc<SharedSubscription>> {
        self.by_stem.values().flatten().map(|(subscription, _)| subscription)
    }

    /// Returns the subscriptions whose ranges contain a key.
    pub(super) fn of_key<'a>(
        &'a self,
        key: &'a [u8],
    ) -> impl Iterator<Item = &'a Arc<SharedSubscription>> {
        let filed = self
            .lengths
            .range(..=key.len())
            .filter_map(|(length, _)| self.by_stem.get(&key[..*length]));
        filed
            .flatten()
            .map(|(subscription, _)| subscription)
            .filter(|subscription| subscription.range.contains(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_finds_the_ranges_that_hold_it_and_no_others() {
        let keys = ["", "a", "a\0", "a/", "a/1", "a0", "ab", "b", "b\u{7f}"];
        let ranges = keys
            .iter()
            .flat_map(|start| keys.iter().map(|end| KeyRange::new(*start, *end)))
            .filter(|range| !range.is_empty());
        let mut subscriptions = SubscriptionIndex::default();
        let mut added = Vec::new();
        for range in ranges {
            let asked = Subscription {
                range,
                after: Frontier::default(),
                until: Version::MAX,
                filters: Filters::default(),
                reports_progress: false,
            };
            added.extend([
                subscriptions.add(&asked, Version::ZERO),
                subscriptions.add(&asked, Version::ZERO),
            ]);
        }
        while let Some(subscription) = added.pop() {
            subscriptions.remove(&subscription);
            for key in keys.map(str::as_bytes) {
                let holding =
                    added.iter().filter(|subscription| subscription.range.contains(key)).count();
                assert_eq!(subscriptions.of_key(key).count(), holding.div_ceil(2), "{key:?}");
            }
        }
        assert!(subscriptions.is_empty() && subscriptions.lengths.is_empty());
    }
}
