//! The events of a pinned (etcd-compatible) namespace by revision. The engine holds an index of the
//! keys that each revision changed, and the newest events are also kept in memory.

use std::collections::VecDeque;

use bytes::Bytes;
use kontiki_types::limits::{PINNED_ANSWER_BYTES_MAX, SCAN_KEYS_LOOKED_AT_MAX, UPDATE_BYTES_MAX};
use kontiki_types::pinned::{Event, FIRST_REVISION, History, Pair, Refusal, Revision};
use kontiki_types::{Fault, KeyRange, PartitionId, encoding};

use super::pairs::{Pairs, Pending};
use super::{revision_of, version_of};
use crate::engine::{Batch, Engine};
use crate::schema::{self, Key};

/// The capacity of the in-memory event buffer, in bytes. It holds a second or more of writes, which
/// is enough for a watcher that keeps up.
pub(crate) const RECENT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// A revision's list of changed keys is divided into records of about this many bytes, because each
/// record must fit in one message of a snapshot transfer. Part of the replicated format.
const PART_BYTES: usize = 256 * 1024;
/// The maximum number of revisions with events in one page, as in etcd.
const PAGE_REVISIONS_MAX: usize = 1000;

/// The contents of a history record: keys, each with whether it was deleted. The flag is needed
/// because a delete's data record may be compacted away.
type Stored<K> = Vec<(K, bool)>;

/// Events, and the revision up to which they are complete.
type Page = (Vec<Event>, Revision);

fn key_of(partition: PartitionId, revision: Revision, part: u32) -> Key<&'static [u8]> {
    Key::History { partition, revision: version_of(revision), part }
}

/// Writes the history records of one revision, which list the keys that it changed.
pub(crate) fn write_history(
    partition: PartitionId,
    mut events: &[Event],
    pending: &mut Pending,
    batch: &mut Batch,
) {
    for part in 0.. {
        let Some(revision) = events.first().map(|event| event.pair.modified) else { return };
        let mut bytes = 0;
        let mut keys: Stored<&Bytes> = Vec::new();
        while let Some(Event { pair, .. }) = events.get(keys.len()).filter(|_| bytes < PART_BYTES) {
            bytes += pair.key.len() + size_of::<u64>();
            keys.push((&pair.key, pair.is_deleted()));
        }
        batch.put_with(
            |out| key_of(partition, revision, part).encode_into(out),
            |out| encoding::encode_into(&keys, out),
        );
        pending.parts.push((revision, part));
        events = &events[keys.len()..];
    }
}

/// Deletes the history records of the revisions `[from, to)`.
pub(crate) fn trim_history(
    engine: &dyn Engine,
    partition: PartitionId,
    (from, to): (Revision, Revision),
    pending: &Pending,
    batch: &mut Batch,
) -> Result<(), Fault> {
    if from >= to {
        return Ok(());
    }
    let first = key_of(partition, from, 0).encode();
    let mut cursor = engine.cursor(&first, &key_of(partition, to, 0).encode())?;
    cursor.seek(&first)?;
    while cursor.valid() {
        batch.delete(cursor.key());
        cursor.next()?;
    }
    let unwritten = pending.parts.iter().filter(|(revision, _)| (from..to).contains(revision));
    unwritten
        .for_each(|(revision, part)| batch.delete(&key_of(partition, *revision, *part).encode()));
    Ok(())
}

/// A page that is being filled, with the counters that limit it.
#[derive(Default)]
struct Fill {
    events: Vec<Event>,
    bytes: usize,
    revisions: usize,
    looked_at: usize,
}

impl Fill {
    fn add(&mut self, event: Event) {
        self.revisions += usize::from(
            self.events.last().is_none_or(|last| last.pair.modified != event.pair.modified),
        );
        self.bytes += event.size_bytes();
        self.events.push(event);
    }

    fn is_full(&self) -> bool {
        self.bytes >= UPDATE_BYTES_MAX
            || self.revisions >= PAGE_REVISIONS_MAX
            || self.looked_at >= SCAN_KEYS_LOOKED_AT_MAX
    }
}

/// Returns the first revision at or after `from` that changed a range. May return a lower revision
/// if the range has too many records to scan. `from` must be above the compacted revision, so that
/// the data records include all such changes. This lets a watch on a rarely written range catch up
/// in time proportional to the range's size, however many revisions have changed other keys.
fn first_change(
    pairs: Pairs<'_>,
    range: &KeyRange,
    from: Revision,
    upto: Revision,
) -> Result<Revision, Fault> {
    let (start, end) =
        schema::data(&KeyRange::in_namespace(pairs.namespace, &range.start, &range.end));
    let mut cursor = pairs.engine.cursor(&start, &end)?;
    let mut first = upto + 1;
    cursor.seek(&start)?;
    for _ in 0..usize::try_from(upto - from).unwrap_or(0).min(SCAN_KEYS_LOOKED_AT_MAX) {
        if !cursor.valid() {
            return Ok(first);
        }
        let revision =
            schema::split_data(cursor.key()).map_or(from, |(_, version)| revision_of(version));
        if (from..first).contains(&revision) {
            first = revision;
        }
        // Skipping gains nothing if the range changes within the first page of revisions.
        if first - from < PAGE_REVISIONS_MAX as Revision {
            break;
        }
        cursor.next()?;
    }
    Ok(from)
}

/// Reads one page from the engine. `asked.upto` must not exceed the current revision, and
/// `asked.from` must not be below `compacted`.
pub(crate) fn read_history(
    pairs: Pairs<'_>,
    partition: PartitionId,
    asked: &History,
    compacted: Revision,
) -> Result<Result<Page, Refusal>, Fault> {
    let from = asked.from.max(FIRST_REVISION + 1);
    let mut fill = Fill::default();
    let may_skip = from > compacted
        && !asked.range.is_empty()
        && asked.upto - from >= PAGE_REVISIONS_MAX as Revision;
    let from = if may_skip { first_change(pairs, &asked.range, from, asked.upto)? } else { from };
    if from > asked.upto {
        return Ok(Ok((Vec::new(), asked.upto.max(asked.from - 1))));
    }

    let first = key_of(partition, from, 0).encode();
    let mut reached = from - 1;
    let mut cursor = pairs.engine.cursor(&first, &key_of(partition, asked.upto + 1, 0).encode())?;
    cursor.seek(&first)?;

    while cursor.valid() {
        let Key::History { revision, .. } = Key::decode(cursor.key())? else {
            return Err(schema::corrupt(cursor.key(), "it is not a history record"));
        };
        let revision = revision_of(revision);
        if revision > reached + 1 || (revision > reached && fill.is_full()) {
            break;
        }

        let keys: Stored<&[u8]> = schema::decode(cursor.key(), cursor.value())?;
        reached = revision;
        fill.looked_at += keys.len();

        for (key, is_deleted) in keys.into_iter().filter(|(key, _)| asked.range.contains(key)) {
            let key = Bytes::copy_from_slice(key);
            let pair = if is_deleted {
                Some(Pair::deleted(key, revision))
            } else {
                pairs.get(&key, revision)?
            };
            let Some(pair) = pair.filter(|pair| pair.modified == revision) else {
                return Ok(Err(Refusal::Compacted));
            };
            let has_previous = asked.with_previous
                && revision > compacted
                && pair.version != 1
                && fill.bytes < PINNED_ANSWER_BYTES_MAX;
            let previous = if has_previous { pairs.get(&pair.key, revision - 1)? } else { None };
            fill.add(Event { pair, previous });
            if asked.is_live && fill.bytes > RECENT_BYTES_MAX {
                return Ok(Err(Refusal::AnswerTooLarge));
            }
        }

        cursor.next()?;
    }

    // Every revision has a history record, except the one at which an import began. A missing
    // record is therefore reported as a compacted revision.
    Ok(if reached < from { Err(Refusal::Compacted) } else { Ok((fill.events, reached)) })
}

/// The events of the newest revisions, with no revision missing. Compaction does not remove them,
/// so a watcher that keeps up loses nothing.
#[derive(Debug, Default)]
pub(crate) struct Recent {
    revisions: VecDeque<Box<[Event]>>,
    bytes: usize,
}

fn number(events: &[Event]) -> Revision {
    events.first().map_or(0, |event| event.pair.modified)
}

fn size_bytes(events: &[Event]) -> usize {
    events.iter().map(Event::size_bytes).sum()
}

impl Recent {
    /// Adds the events of newly applied revisions.
    pub(crate) fn extend(&mut self, revisions: Vec<Box<[Event]>>) {
        for events in revisions {
            let is_whole =
                events.iter().all(|event| !event.previous.as_ref().is_some_and(Pair::is_deleted));
            if !is_whole
                || self.revisions.back().is_some_and(|last| number(last) + 1 != number(&events))
            {
                *self = Self::default();
            }
            if is_whole {
                self.bytes += size_bytes(&events);
                self.revisions.push_back(events);
            }
        }
        while self.bytes > RECENT_BYTES_MAX {
            self.bytes -=
                self.revisions.pop_front().map_or(self.bytes, |oldest| size_bytes(&oldest));
        }
    }

    /// Returns the net number of keys added to a range after `after` and up to `upto`, if all those
    /// revisions are in memory.
    pub(crate) fn growth(&self, range: &KeyRange, after: Revision, upto: Revision) -> Option<i64> {
        let oldest = number(self.revisions.front()?);
        let from = usize::try_from(after + 1 - oldest).ok()?;
        let to = usize::try_from(upto + 1 - oldest).ok()?;
        let revisions =
            (from <= to && to <= self.revisions.len()).then(|| self.revisions.range(from..to))?;
        let inside = revisions
            .flat_map(|events| events.iter())
            .filter(|event| range.contains(&event.pair.key));
        Some(
            inside
                .map(|event| {
                    i64::from(!event.pair.is_deleted()) - i64::from(event.previous.is_some())
                })
                .sum(),
        )
    }

    /// Returns one page, if its first revision is in memory.
    pub(crate) fn page(&self, asked: &History) -> Option<Page> {
        let skipped =
            usize::try_from(asked.from.checked_sub(number(self.revisions.front()?))?).ok()?;
        let mut fill = Fill::default();
        let mut reached = None;
        for events in self.revisions.range(skipped.min(self.revisions.len())..) {
            if fill.is_full() || number(events) > asked.upto {
                break;
            }
            events
                .iter()
                .filter(|event| asked.range.contains(&event.pair.key))
                .for_each(|event| fill.add(event.clone()));
            reached = Some(number(events));
            fill.looked_at += events.len();
        }
        Some((fill.events, reached?))
    }
}
