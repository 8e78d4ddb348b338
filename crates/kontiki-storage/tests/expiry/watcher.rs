//! A watcher that requests one page at a time from real replicas. After each page, it must have
//! received every version of every key exactly once, up to the position that the page reports for
//! that key.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_storage::machine::MachineReader;
use kontiki_storage::mvcc::Between;
use kontiki_types::watch::{Event, Filters, Frontier};
use kontiki_types::{CallError, KeyRange, NamespaceId, Reject, Row, Version, key};

use super::model::Model;

/// The result of requesting a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Page {
    /// The watcher already has every event that the replica can deliver so far.
    None,
    Whole,
    /// The page ends early: between two keys, or between two versions of one key.
    Cut,
    /// The watcher's position is below the GC horizon.
    Refused,
}

pub(super) struct Watcher {
    range: KeyRange,
    filters: Filters,
    began: Frontier,
    reached: Frontier,
    /// The delivered events by internal key, in order of delivery.
    told: BTreeMap<Bytes, Vec<Event>>,
}

impl Watcher {
    pub(super) fn new(range: KeyRange, filters: Filters, began: Frontier) -> Self {
        Self { range, filters, reached: began.clone(), began, told: BTreeMap::new() }
    }

    /// Requests a page from one replica, for the first sub-range in which the watcher is behind.
    pub(super) fn page(&mut self, reader: &MachineReader) -> Page {
        let own = self.range.intersect(&reader.descriptor().range);
        let upto = reader.closed();
        let behind = self.reached.pieces(&own).find(|(_, after)| *after < upto && !own.is_empty());
        let Some((range, after)) = behind else { return Page::None };
        let asked = Between { range, after, upto, filters: self.filters };
        let page = match reader.events(&asked) {
            Err(CallError::Reject(Reject::VersionTooOld { .. })) if after < reader.horizon() => {
                return Page::Refused;
            }
            page => page.expect("a page"),
        };
        assert!(after >= reader.horizon(), "a mark below the horizon goes on");
        assert!(
            reader.events_in_memory(&asked).expect("a page").is_none_or(|same| same == page),
            "memory alone says otherwise"
        );
        let reached = page.reached.within(&asked.range);
        assert!(
            after <= reached.lowest() && after < reached.highest() && reached.highest() <= upto,
            "{asked:?}: {reached:?}"
        );
        self.reached = self.reached.with(&self.range, &asked.range, &reached);
        for event in page.events {
            self.told
                .entry(key::internal(NamespaceId::DEFAULT, &event.key))
                .or_default()
                .push(event);
        }
        if reached.as_even().is_some() { Page::Whole } else { Page::Cut }
    }

    pub(super) fn check(&self, model: &Model) {
        assert!(
            self.told.keys().all(|key| self.range.contains(key) && model.rows.contains_key(key)),
            "a foreign key was told"
        );
        for key in model.rows.keys().filter(|key| self.range.contains(key)) {
            let due = self.due(model, key);
            let told = self.told.get(key).map_or(&[][..], Vec::as_slice);
            let is_right = if self.filters.newest_only {
                let mut rest = due.iter();
                told.last() == due.last() && told.iter().all(|event| rest.any(|due| due == event))
            } else {
                told == due
            };
            let short = |events: &[Event]| {
                events
                    .iter()
                    .map(|it| (it.version, it.value.is_some(), it.expired))
                    .collect::<Vec<_>>()
            };
            assert!(
                is_right,
                "{key:?} with {:?}: told {:?}, due {:?}",
                self.filters,
                short(told),
                short(&due)
            );
        }
    }

    fn due(&self, model: &Model, key: &Bytes) -> Vec<Event> {
        let user = key.slice(key::NAMESPACE_PREFIX_BYTES..);
        let versions = &model.rows[key];
        let shown =
            |value: &Bytes| if self.filters.keys_only { Bytes::new() } else { value.clone() };
        let previous = |version: Version| {
            let (version, row) = versions.range(..version).next_back()?;
            Some(Row { key: user.clone(), value: shown(row.value.as_ref()?), version: *version })
        };
        let inside = versions.iter().filter(|(version, _)| {
            self.began.at(key) < **version && **version <= self.reached.at(key)
        });
        let wanted = inside.filter(|(_, row)| {
            if row.value.is_some() {
                !self.filters.without_puts
            } else {
                !self.filters.without_deletes
            }
        });
        let events = wanted.map(|(version, row)| {
            let mut event = Event::new(user.clone(), row.value.as_ref().map(shown), *version);
            event.expired = row.expired;
            event.previous = previous(*version).filter(|_| self.filters.with_previous);
            event
        });
        events.collect()
    }
}
