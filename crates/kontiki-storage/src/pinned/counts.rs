//! Remembers how many keys follow a page. Each page of a list states that count, and a list in pages would else walk its
//! range once for each of them.

use std::collections::VecDeque;

use kontiki_types::pinned::{Block, Field, Op, OpReply, Order, Page, Range, Revision, Txn};
use kontiki_types::{Fault, KeyRange, key};
use parking_lot::Mutex;

use super::txn::{Ran, Stage, run};

/// Lists that are read in pages at once.
const LISTS_MAX: usize = 64;

/// Ranges at revisions with their counts, the newest last.
#[derive(Debug, Default)]
pub(crate) struct Counts(Mutex<VecDeque<(KeyRange, Revision, u64)>>);

impl Counts {
    /// Runs a read. If that is one range and goes on from a page, its walk ends with its own page.
    pub(crate) fn read(&self, stage: &Stage<'_>, txn: &Txn) -> Result<Ran, Fault> {
        let asked = match &txn.blocks[..] {
            [Block { compares, success, .. }] if compares.is_empty() => match &success[..] {
                [Op::Range(asked)] if asked.limit > 0 && !asked.skips_count => asked,
                _ => return run(stage, txn),
            },
            _ => return run(stage, txn),
        };
        let count = self.take(asked);
        let mut ran = run(stage, &Op::Range(Range { skips_count: count.is_some(), ..asked.clone() }).into())?;
        if let Ok((reply, _)) = &mut ran
            && let [OpReply::Range(_, page)] = &mut reply.replies[..]
        {
            page.count = count.unwrap_or(page.count);
            self.note(asked, if asked.revision > 0 { asked.revision } else { stage.revision }, page);
        }
        Ok(ran)
    }

    /// The count of a range, if it goes on from a page.
    fn take(&self, asked: &Range) -> Option<u64> {
        let mut known = (asked.revision > 0 && !asked.count_only).then(|| self.0.lock())?;
        let at = known.iter().position(|(range, revision, _)| (range, *revision) == (&asked.range, asked.revision))?;
        known.remove(at).map(|(.., count)| count)
    }

    /// Notes what follows a page of a revision.
    fn note(&self, asked: &Range, revision: Revision, page: &Page) {
        let is_plain =
            asked.sort.0 == Field::Key && asked.sort.1 != Order::Descending && [asked.modified, asked.created] == [(0, 0); 2];
        let Some(last) = page.pairs.last().filter(|_| page.has_more && is_plain) else { return };
        let (rest, mut known) = (KeyRange::new(key::successor(&last.key), asked.range.end.to_vec()), self.0.lock());
        if known.len() >= LISTS_MAX {
            known.pop_front();
        }
        known.push_back((rest, revision, page.count - page.pairs.len() as u64));
    }
}
