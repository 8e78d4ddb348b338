//! Evaluates an etcd transaction on the key-value pairs of one revision, without changing anything.
//! The caller writes the resulting events. The same code can therefore answer a read, apply a
//! write, and reproduce the original reply for a retry.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::iter;

use bytes::Bytes;
use kontiki_types::limits::{MESSAGE_BYTES_MAX, PINNED_ANSWER_BYTES_MAX};
use kontiki_types::pinned::{
    Compare, Delete, Event, Field, NO_LEASE, Op, OpReply, Order, Page, Pair, Put, Range, Refusal,
    Relation, Revision, Target, Txn, TxnReply,
};
use kontiki_types::{Fault, KeyRange};

use super::history::RECENT_BYTES_MAX;
use super::pairs::{Pairs, within};

/// The state against which a transaction runs.
pub(crate) struct Stage<'a> {
    pub(crate) pairs: Pairs<'a>,
    /// The newest revision before the transaction.
    pub(crate) revision: Revision,
    pub(crate) compacted: Revision,
    /// Checks whether a key may be attached to a lease.
    pub(crate) check_lease: &'a dyn Fn(i64) -> Result<(), Refusal>,
}

/// A transaction's reply and the events of the revision that it creates, if any.
pub(crate) type TxnOutcome = Result<(TxnReply, Vec<Event>), Refusal>;

enum Stop {
    Refused(Refusal),
    Fault(Fault),
}

impl From<Refusal> for Stop {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<Fault> for Stop {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

struct Run<'a> {
    stage: &'a Stage<'a>,
    txn: &'a Txn,
    events: Vec<Event>,
    /// Maps each key to its position in `events`. Filled lazily, so it may cover only a prefix of
    /// `events`.
    places: BTreeMap<Bytes, usize>,
    /// The bytes of the key-value pairs collected for the reply.
    bytes: usize,
    /// The bytes of the key-value pairs that were deleted or overwritten.
    deleted_bytes: usize,
    /// Whether the transaction exceeds the default limits.
    is_raised: bool,
}

pub(crate) fn run(stage: &Stage<'_>, txn: &Txn) -> Result<TxnOutcome, Fault> {
    if let Err(refusal) = txn.check_raised() {
        return Ok(Err(refusal));
    }
    let is_raised = txn.is_raised();
    let mut run = Run {
        stage,
        txn,
        events: Vec::new(),
        places: BTreeMap::new(),
        bytes: 0,
        deleted_bytes: 0,
        is_raised,
    };
    match run.block(0) {
        Ok(reply) => Ok(Ok((reply, run.events))),
        Err(Stop::Refused(refusal)) => Ok(Err(refusal)),
        Err(Stop::Fault(fault)) => Err(fault),
    }
}

fn holds(compare: &Compare, pair: &Pair<&[u8]>) -> bool {
    let order = match &compare.target {
        Target::Version(other) => pair.version.cmp(other),
        Target::Created(other) => pair.created.cmp(other),
        Target::Modified(other) => pair.modified.cmp(other),
        Target::Lease(other) => pair.lease.cmp(other),
        Target::Value(_) if pair.is_deleted() => return false,
        Target::Value(other) => pair.value.cmp(other),
    };
    match compare.relation {
        Relation::Equal => order.is_eq(),
        Relation::NotEqual => order.is_ne(),
        Relation::Less => order.is_lt(),
        Relation::Greater => order.is_gt(),
    }
}

fn sort(pairs: &mut [Pair], (field, order): (Field, Order)) {
    let ascending = |one: &Pair, other: &Pair| match field {
        Field::Key => one.key.cmp(&other.key),
        Field::Version => one.version.cmp(&other.version),
        Field::Created => one.created.cmp(&other.created),
        Field::Modified => one.modified.cmp(&other.modified),
        Field::Value => one.value.cmp(&other.value),
    };
    let direct =
        if order == Order::Descending { Ordering::reverse } else { std::convert::identity };
    pairs.sort_by(|one, other| direct(ascending(one, other)));
}

impl Run<'_> {
    fn revision(&self) -> Revision {
        self.stage.revision + Revision::from(!self.events.is_empty())
    }

    fn block(&mut self, at: usize) -> Result<TxnReply, Stop> {
        let block = &self.txn.blocks[at];
        let mut succeeded = true;
        for compare in &block.compares {
            succeeded = succeeded && self.compare(compare)?;
        }
        let replies =
            if succeeded { &block.success } else { &block.failure }.iter().map(|op| match op {
                Op::Range(range) => self.range(range),
                Op::Put(put) => self.put(put),
                Op::Delete(delete) => self.delete(delete),
                Op::Block(inner) => self.block(*inner).map(OpReply::Block),
            });
        Ok(TxnReply { succeeded, replies: replies.collect::<Result<_, _>>()? })
    }

    fn compare(&self, compare: &Compare) -> Result<bool, Fault> {
        let mut all_hold = None;
        self.stage.pairs.each(&compare.range, self.stage.revision, iter::empty(), |pair| {
            *all_hold.insert(holds(compare, &pair))
        })?;
        Ok(all_hold.unwrap_or_else(|| holds(compare, &Pair::default())))
    }

    /// Like [`Pairs::each`]. If `at` is not positive, reads the newest revision together with this
    /// transaction's changes so far.
    fn each(
        &mut self,
        range: &KeyRange,
        at: Revision,
        take: impl FnMut(Pair<&[u8]>) -> bool,
    ) -> Result<(), Fault> {
        if at > 0 {
            return self.stage.pairs.each(range, at, iter::empty(), take);
        }
        let unplaced = self.events.iter().enumerate().skip(self.places.len());
        self.places.extend(unplaced.map(|(place, event)| (event.pair.key.clone(), place)));
        let own = within(&self.places, range).map(|place| &self.events[*place].pair);
        self.stage.pairs.each(range, self.stage.revision, own, take)
    }

    fn range(&mut self, asked: &Range) -> Result<OpReply, Stop> {
        match asked.revision {
            revision if revision > self.stage.revision => {
                return Err(Refusal::FutureRevision.into());
            }
            revision if revision > 0 && revision < self.stage.compacted => {
                return Err(Refusal::Compacted.into());
            }
            _ => {}
        }

        let limit =
            usize::try_from(asked.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let (field, order) = asked.sort;
        let is_filtered = asked.modified != (0, 0) || asked.created != (0, 0);
        let is_in_key_order = field == Field::Key && order != Order::Descending;
        let needs_all = !is_in_key_order && (is_filtered || order != Order::Unstated);
        let is_inside =
            |found, (least, most)| (least == 0 || found >= least) && (most == 0 || found <= most);

        let mut page = Page::default();
        let mut bytes = self.bytes;
        self.each(&asked.range, asked.revision, |mut pair| {
            page.count += 1;
            let has_room = needs_all || page.pairs.len() <= limit;
            if has_room
                && !asked.count_only
                && is_inside(pair.modified, asked.modified)
                && is_inside(pair.created, asked.created)
            {
                if asked.keys_only && field != Field::Value {
                    pair.value = &[];
                }
                bytes += pair.size_bytes();
                page.pairs.push(pair.copied());
                // Pairs that sort beyond the limit can be dropped early.
                if page.pairs.len() / 4 > limit {
                    sort(&mut page.pairs, asked.sort);
                    bytes -=
                        page.pairs.drain(limit + 1..).map(|pair| pair.size_bytes()).sum::<usize>();
                }
            }
            bytes <= PINNED_ANSWER_BYTES_MAX && (has_room || !asked.skips_count)
        })?;

        self.keep(bytes - self.bytes)?;
        if !is_in_key_order {
            sort(&mut page.pairs, asked.sort);
        }

        page.has_more = page.pairs.len() > limit;
        page.pairs.truncate(limit);
        if asked.keys_only {
            page.pairs.iter_mut().for_each(|pair| pair.value = Bytes::new());
        }
        Ok(OpReply::Range(self.revision(), page))
    }

    fn keep(&mut self, bytes: usize) -> Result<(), Refusal> {
        self.bytes += bytes;
        if self.bytes > PINNED_ANSWER_BYTES_MAX { Err(Refusal::AnswerTooLarge) } else { Ok(()) }
    }

    /// Runs a put. No earlier operation can have changed the key, because `Txn::check` rejects
    /// that.
    fn put(&mut self, put: &Put) -> Result<OpReply, Stop> {
        put.lease.filter(|lease| *lease != NO_LEASE).map_or(Ok(()), self.stage.check_lease)?;
        let previous = self.stage.pairs.get(&put.key, self.stage.revision)?;
        let modified = self.stage.revision + 1;
        let before = previous.as_ref();
        let pair = Pair {
            key: put.key.clone(),
            value: put
                .value
                .as_ref()
                .or(before.map(|before| &before.value))
                .ok_or(Refusal::KeyNotFound)?
                .clone(),
            lease: put.lease.or(before.map(|before| before.lease)).ok_or(Refusal::KeyNotFound)?,
            created: before.map_or(modified, |before| before.created),
            version: before.map_or(1, |before| before.version.saturating_add(1)),
            modified,
        };

        let returned = before.filter(|_| put.with_previous).cloned();
        let bytes = before.map_or(0, Pair::size_bytes);

        // Count the copy of the old pair towards the size limit of the answer, but only if the
        // transaction or the old pair exceeds the default size limits. Within those limits, the
        // copies are bounded anyway, and replicas that run older Kontiki versions must reach the
        // same result.
        if (put.with_previous || put.value.is_none())
            && (self.is_raised || bytes > MESSAGE_BYTES_MAX)
        {
            self.keep(bytes)?;
        }

        // As in a delete, the events omit the previous values once their total size exceeds the
        // event buffer's capacity.
        self.deleted_bytes += bytes;
        let is_kept = self.deleted_bytes <= RECENT_BYTES_MAX;
        let previous =
            previous.map(|old| if is_kept { old } else { Pair::deleted(put.key.clone(), 0) });
        self.events.push(Event { pair, previous });
        Ok(OpReply::Put(modified, returned))
    }

    fn delete(&mut self, delete: &Delete) -> Result<OpReply, Stop> {
        let mut found = Vec::new();
        let mut bytes = 0;
        let modified = self.stage.revision + 1;
        let buffer_left = RECENT_BYTES_MAX.saturating_sub(self.deleted_bytes);
        self.each(&delete.range, 0, |pair| {
            bytes += pair.size_bytes();
            // Omit the previous values once their total size exceeds the event buffer's capacity.
            // The events will not fit in the buffer anyway, so watchers will read those values from
            // the engine.
            let keeps_value = delete.with_previous || bytes <= buffer_left;
            found.push(if keeps_value {
                pair.copied()
            } else {
                Pair::deleted(Bytes::copy_from_slice(pair.key), 0)
            });
            !delete.with_previous || bytes <= PINNED_ANSWER_BYTES_MAX
        })?;
        self.deleted_bytes += bytes;
        self.keep(if delete.with_previous { bytes } else { 0 })?;
        let count = found.len() as u64;
        let returned = if delete.with_previous { found.clone() } else { Vec::new() };
        self.events.extend(found.into_iter().map(|pair| Event {
            pair: Pair::deleted(pair.key.clone(), modified),
            previous: Some(pair),
        }));
        Ok(OpReply::Delete(self.revision(), count, returned))
    }
}
