//! The events of a range between two versions, a page at a time: from the engine key by key, or from rows in memory version
//! by version. A page says by a frontier how far it has come, so either source goes on where the other has stopped.

use bytes::Bytes;
use kontiki_types::lease::Lifetimes;
use kontiki_types::limits::{SCAN_KEYS_LOOKED_AT_MAX, UPDATE_BYTES_MAX};
use kontiki_types::watch::{Event, Filters, Frontier};
use kontiki_types::{Fault, KeyRange, Row, Version, key};

use super::scan::{Forward, at, key_of, version_here};
use super::{Flags, Kind, flags, kind, value, value_at};
use crate::engine::{Cursor, Engine};
use crate::schema;

/// The writes of a range above one version, up to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Between {
    /// Internal keys.
    pub range: KeyRange,
    /// The watcher has everything up to here.
    pub after: Version,
    /// A closed version.
    pub upto: Version,
    /// What the watcher gets.
    pub filters: Filters,
}

/// One page of events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Events {
    /// With user keys. Those of one key are in their order.
    pub events: Vec<Event>,
    /// How far the range has come with them.
    pub reached: Frontier,
}

/// A page that is being filled.
struct Filling<'a> {
    /// Where previous rows are read, if they are asked for.
    engine: Option<&'a dyn Engine>,
    filters: Filters,
    events: Vec<Event>,
    bytes: usize,
}

impl<'a> Filling<'a> {
    fn new(engine: Option<&'a dyn Engine>, filters: Filters) -> Self {
        Self { engine: engine.filter(|_| filters.with_previous), filters, events: Vec::new(), bytes: 0 }
    }

    fn is_full(&self) -> bool {
        self.bytes >= UPDATE_BYTES_MAX
    }

    /// Takes an event with an internal key.
    fn push(&mut self, event: Event) -> Result<(), Fault> {
        let Some(mut event) = self.filters.apply(event) else { return Ok(()) };
        let before = self.engine.map(|engine| value_at(engine, &event.key, Version(event.version.0 - 1))).transpose()?;
        event.key = event.key.slice(key::NAMESPACE_PREFIX_BYTES..);
        event.previous = before.flatten().map(|(version, value)| Row {
            key: event.key.clone(),
            value: if self.filters.keys_only { Bytes::new() } else { value },
            version,
        });
        self.bytes += event.size_bytes();
        self.events.push(event);
        Ok(())
    }

    /// Takes the record at a cursor.
    fn push_record(&mut self, key: &Bytes, version: Version, cursor: &dyn Cursor) -> Result<(), Fault> {
        let (record, is_put) = (cursor.value(), kind(cursor.key(), cursor.value())? == Kind::Put);
        let value = is_put.then(|| if self.filters.keys_only { Bytes::new() } else { Bytes::copy_from_slice(value(record)) });
        let mut event = Event::new(key.clone(), value, version);
        event.expired = flags(record) == Flags::Expired;
        self.push(event)
    }

    /// Ends the page: the keys before `cut` have reached one version, and the rest what `rest` says.
    fn end(self, range: &KeyRange, reached: Version, cut: &Bytes, rest: impl IntoIterator<Item = (KeyRange, Version)>) -> Events {
        let done = (KeyRange::new(range.start.clone(), cut.clone()), reached);
        Events { events: self.events, reached: Frontier::of([done].into_iter().chain(rest)) }
    }
}

/// One page from the engine. The caller has made sure that `asked.after` is not below the horizon.
pub fn history(engine: &dyn Engine, asked: &Between) -> Result<Events, Fault> {
    let Between { range, after, upto, filters } = asked;
    let (mut page, (from, to)) = (Filling::new(Some(engine), *filters), schema::data(range));
    let (mut walk, mut versions) = (Forward::open(engine, range, *upto)?, engine.cursor(&from, &to)?);
    let rest = |key: Bytes| (KeyRange::new(key, range.end.clone()), *after);
    let mut looked_at = 0;
    while looked_at < SCAN_KEYS_LOOKED_AT_MAX && !page.is_full() {
        let mut changed = None;
        let note = |_: &dyn Cursor, part: &[u8], newest: Version| {
            changed = (newest > *after).then(|| (part.to_vec(), newest));
            Ok(())
        };
        if !walk.pass(note)? {
            break;
        }
        looked_at += 1;
        let Some((part, newest)) = changed else { continue };
        let key = key_of(&part)?;
        // Newer records lie before older ones.
        versions.seek_for_prev(&at(&part, if filters.newest_only { newest } else { Version(after.0 + 1) }))?;
        while let Some(version) = version_here(&*versions, &part)?.filter(|version| *version <= newest) {
            page.push_record(&key, version, &*versions)?;
            looked_at += 1;
            if version < newest && (page.is_full() || looked_at >= SCAN_KEYS_LOOKED_AT_MAX) {
                return Ok(page.end(range, *upto, &key, [(KeyRange::of_key(&key), version), rest(key::successor(&key))]));
            }
            versions.prev()?;
        }
    }
    Ok(match walk.resume()? {
        Some(key) => page.end(range, *upto, &key.clone(), [rest(key)]),
        None => Events { events: page.events, reached: Frontier::even(*upto) },
    })
}

/// One page of `rows`: all rows of the range up to `upto`, with internal keys, by version and key. Only a version that
/// does not fit into a page is cut. `engine` is needed for previous rows.
pub fn page_of_rows(engine: Option<&dyn Engine>, asked: &Between, rows: Vec<Event>, upto: Version) -> Result<Events, Fault> {
    let mut page = Filling::new(engine, asked.filters);
    for row in rows {
        if page.is_full() {
            let before = Version(row.version.0 - 1);
            if page.events[0].version == row.version {
                return Ok(page.end(
                    &asked.range,
                    row.version,
                    &row.key,
                    [(KeyRange::new(row.key.clone(), asked.range.end.clone()), before)],
                ));
            }
            page.events.retain(|event| event.version <= before);
            return Ok(Events { events: page.events, reached: Frontier::even(before) });
        }
        page.push(row)?;
    }
    Ok(Events { events: page.events, reached: Frontier::even(upto) })
}

/// One page of the rows at a version that end, with user keys.
pub fn lifetimes(engine: &dyn Engine, range: &KeyRange, version: Version) -> Result<Lifetimes, Fault> {
    /// What a row takes in an answer besides its key.
    const ROW_BYTES: usize = 32;
    let user = |key: Bytes| key.slice(key::NAMESPACE_PREFIX_BYTES..);
    let (mut walk, mut rows, mut bytes) = (Forward::open(engine, range, version)?, Vec::new(), 0);
    for _ in 0..SCAN_KEYS_LOOKED_AT_MAX {
        let there = walk.pass(|cursor, part, _| {
            if let Flags::Ends(lifetime) = flags(cursor.value()) {
                bytes += part.len() + ROW_BYTES;
                rows.push((user(key_of(part)?), lifetime));
            }
            Ok(())
        })?;
        if !there || bytes >= UPDATE_BYTES_MAX {
            break;
        }
    }
    Ok((rows, walk.resume()?.map(user)))
}
