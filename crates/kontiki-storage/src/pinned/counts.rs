//! Caches the key counts of large ranges. Every page of a range read reports the total number of
//! keys in its range. Without this cache, a paginated list or a poll for the first key would scan
//! the whole range each time.
//!
//! A count from an earlier revision is updated with the events that are still in memory.

use std::collections::VecDeque;

use kontiki_types::pinned::{Block, Field, Op, OpReply, Order, Page, Range, Revision, Txn};
use kontiki_types::{Fault, KeyRange, key};
use parking_lot::Mutex;

use super::txn::{Stage, TxnOutcome, run};

/// The maximum number of cached counts. Each concurrent paginated list and each polled range needs
/// an entry.
const COUNTS_MAX: usize = 128;
/// A range with fewer keys is counted again each time.
const KEYS_MIN: u64 = 64;

/// Returns the net number of keys added to a range between two revisions, if known. The first
/// revision is exclusive and the second inclusive.
pub(crate) type Growth<'a> = &'a dyn Fn(&KeyRange, Revision, Revision) -> Option<i64>;

#[derive(Clone, Debug)]
struct Count {
    range: KeyRange,
    revision: Revision,
    keys: u64,
    /// Whether the range is what remains of a paginated read after one page. Such a range is
    /// requested only once.
    is_rest: bool,
}

/// The cached counts, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Counts(Mutex<VecDeque<Count>>);

impl Counts {
    /// Runs a read. If it reads a single range whose count is cached, the scan stops at the end of
    /// the requested page.
    pub(crate) fn read(
        &self,
        stage: &Stage<'_>,
        txn: &Txn,
        growth: Growth<'_>,
    ) -> Result<TxnOutcome, Fault> {
        let asked = match &txn.blocks[..] {
            [Block { compares, success, .. }] if compares.is_empty() => match &success[..] {
                [Op::Range(asked)]
                    if (asked.limit > 0 || asked.count_only) && !asked.skips_count =>
                {
                    asked
                }
                _ => return run(stage, txn),
            },
            _ => return run(stage, txn),
        };

        let revision = if asked.revision > 0 { asked.revision } else { stage.revision };
        let known = self.take(&asked.range, revision);
        let count = known.as_ref().and_then(|known| match known.revision {
            earlier if earlier < revision => {
                known.keys.checked_add_signed(growth(&asked.range, earlier, revision)?)
            }
            _ => Some(known.keys),
        });

        let mut shortened = Range { skips_count: count.is_some(), ..asked.clone() };
        if asked.count_only && count.is_some() {
            // The count is cached and only the requested revision still needs validating, so read
            // an empty range.
            shortened.range = KeyRange::new("a", "a");
        }

        let mut ran = run(stage, &Op::Range(shortened).into())?;
        if let Ok((reply, _)) = &mut ran
            && let [OpReply::Range(_, page)] = &mut reply.replies[..]
        {
            page.count = count.unwrap_or(page.count);
            if page.count >= KEYS_MIN && !known.is_some_and(|known| known.is_rest) {
                self.note(Count {
                    range: asked.range.clone(),
                    revision,
                    keys: page.count,
                    is_rest: false,
                });
            }
            if let Some(range) = rest(asked, page) {
                self.note(Count {
                    range,
                    revision,
                    keys: page.count.saturating_sub(page.pairs.len() as u64),
                    is_rest: true,
                });
            }
        }
        Ok(ran)
    }

    /// Returns the newest cached count of a range at or below a revision.
    fn take(&self, range: &KeyRange, revision: Revision) -> Option<Count> {
        let mut known = self.0.lock();
        let fitting = known
            .iter()
            .enumerate()
            .filter(|(_, count)| count.revision <= revision && count.range == *range);
        let (at, count) = fitting.max_by_key(|(_, count)| count.revision)?;
        if count.is_rest { known.remove(at) } else { Some(count.clone()) }
    }

    fn note(&self, count: Count) {
        let mut known = self.0.lock();
        if !count.is_rest {
            known.retain(|other| {
                other.is_rest || other.revision > count.revision || other.range != count.range
            });
        }
        if known.len() >= COUNTS_MAX {
            known.pop_front();
        }
        known.push_back(count);
    }
}

/// Returns the range that the next page of a paginated read will request, if it can be predicted.
fn rest(asked: &Range, page: &Page) -> Option<KeyRange> {
    let is_plain = asked.sort.0 == Field::Key
        && asked.sort.1 != Order::Descending
        && [asked.modified, asked.created] == [(0, 0); 2];
    let last = page.pairs.last().filter(|_| page.has_more && is_plain)?;
    Some(KeyRange::new(key::successor(&last.key), asked.range.end.to_vec()))
}
