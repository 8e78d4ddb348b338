//! Reads recent events without a scan of their range. The journal names the records, and each is
//! read with one point read.

use std::collections::BTreeMap;

use kontiki_types::watch::Event;
use kontiki_types::{Fault, Version};

use super::hints::Hints;
use super::history::{Between, Events, Filling, event_of, page_by_version};
use super::journal::Chunk;
use super::scan::{Forward, at, key_of};
use crate::engine::Engine;
use crate::{schema, simulation};

/// The number of records after which a page takes no further chunk of the journal.
const PAGE_RECORDS: usize = 8192;
/// Searching up to this many chunks of the journal costs less than finding out whether a range is
/// small.
const FEW_CHUNKS: usize = 8;
/// A range with fewer keys and bytes than these is scanned faster than many chunks are searched.
/// Thousands of watches of single keys may resume at once.
const SMALL_RANGE_KEYS: usize = 32;
const SMALL_RANGE_BYTES: usize = 128 * 1024;

/// Reads one page of events. Returns `None` if the journal does not reach back far enough, or if a
/// scan is cheaper.
pub(crate) fn recent_events(
    engine: &dyn Engine,
    hints: &Hints,
    asked: &Between,
) -> Result<Option<Events>, Fault> {
    let Some(chunks) = hints.journal(asked.after, asked.upto) else { return Ok(None) };
    if chunks.len() > FEW_CHUNKS && is_small(engine, hints, asked)? {
        return Ok(None);
    }
    simulation::probe("watch-reads-the-journal", true);

    let (records, upto) = select(&chunks, asked);
    if !asked.filters.newest_only {
        let rows = records
            .into_iter()
            .filter_map(|(version, part)| load(engine, asked, part, version).transpose());
        return page_by_version(Some(engine), asked, rows, upto).map(Some);
    }

    let mut newest = BTreeMap::new();
    newest.extend(records.into_iter().map(|(version, part)| (part, version)));
    let mut page = Filling::new(Some(engine), asked.filters);
    for (part, version) in newest {
        if page.is_full() {
            return Ok(Some(page.end_at(&asked.range, upto, &key_of(part)?, asked.after)));
        }
        if let Some(event) = load(engine, asked, part, version)? {
            page.push(event)?;
        }
    }
    Ok(Some(page.end_even(upto)))
}

fn is_small(engine: &dyn Engine, hints: &Hints, asked: &Between) -> Result<bool, Fault> {
    let mut walk = Forward::skipping(engine, Some(hints), &asked.range, Version::MAX, asked.after)?;
    let mut bytes = 0;
    for _ in 0..SMALL_RANGE_KEYS {
        let has_key = walk.pass(|cursor, _, _| {
            bytes += cursor.value().len();
            Ok(())
        })?;
        if !has_key || bytes > SMALL_RANGE_BYTES {
            return Ok(!has_key);
        }
    }
    Ok(false)
}

/// Returns the versions and key prefixes of the first records that were asked for, in order, and
/// the version up to which they are complete. The journal itself is not in version order, because a
/// transaction commits below the clock.
fn select<'c>(chunks: &'c [Chunk], asked: &Between) -> (Vec<(Version, &'c [u8])>, Version) {
    let (from, to) = schema::data(&asked.range);
    let mut records = Vec::new();
    let mut upto = asked.upto;
    for chunk in chunks {
        for (part, version) in chunk.records() {
            if asked.after < version
                && version <= upto
                && (from.as_slice()..to.as_slice()).contains(&part)
            {
                records.push((version, part));
            }
        }
        if records.len() >= simulation::threshold("watch-page-records", PAGE_RECORDS, 2)
            && chunk.closed > asked.after
        {
            upto = upto.min(chunk.closed);
            break;
        }
    }

    records.retain(|(version, _)| *version <= upto);
    records.sort_unstable();
    records.dedup();
    (records, upto)
}

/// Reads one record. It is missing only if the GC horizon has passed it, which the caller checks
/// afterwards.
fn load(
    engine: &dyn Engine,
    asked: &Between,
    part: &[u8],
    version: Version,
) -> Result<Option<Event>, Fault> {
    let on_disk = at(part, version);
    let Some(record) = engine.get(&on_disk)? else { return Ok(None) };
    event_of(key_of(part)?, version, (&on_disk, &record), asked.filters).map(Some)
}
