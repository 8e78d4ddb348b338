//! Transactions in a pinned (etcd-compatible) namespace. Each has comparisons and two branches,
//! which may contain nested transactions.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};

use super::{Pair, Refusal, Revision, bounded};
use crate::limits::{
    PINNED_CHANGE_BYTES_MAX, PINNED_OPS_MAX, PINNED_RAISED_BYTES_MAX, PINNED_RAISED_OPS_MAX,
    PINNED_REQUEST_BYTES_MAX, SCAN_PAGE_BYTES_MAX,
};
use crate::{KeyRange, key};

/// The maximum framing overhead of a comparison, operation or block in the log. It exceeds the
/// overhead in etcd's protocol.
const ITEM_BYTES: usize = 96;
/// The minimum and maximum number of pairs per page when copying a namespace. A page with the
/// minimum number of pairs stays below the response size limit, even if each pair has the maximum
/// size.
const PAGE_PAIRS_MIN: u64 = 4;
const PAGE_PAIRS_MAX: u64 = 250;
/// The maximum number of zero bytes in a key. Each zero byte occupies two bytes on disk, and one
/// message of a Raft snapshot must be able to hold three keys.
const KEY_ZEROS_MAX: usize = 64 * 1024;

/// One atomic request. Nested blocks are stored in a flat list, so that no decoder recurses on a
/// caller's input.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// The blocks, outermost first. Every block except the first is referenced by exactly one
    /// [`Op::Block`] in an earlier block.
    #[serde(deserialize_with = "blocks")]
    pub blocks: Vec<Block>,
}

/// Decodes the blocks of a transaction. The limit on items is doubled, because a nested block
/// counts twice here (as a block and as an operation) but only once in [`Txn::size_bytes`].
fn blocks<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Block>, D::Error> {
    let items_of =
        |block: &Block| 1 + block.compares.len() + block.success.len() + block.failure.len();
    from.deserialize_seq(bounded::List {
        items_max: 2 * (PINNED_CHANGE_BYTES_MAX / ITEM_BYTES) + 1,
        items_of,
    })
}

/// One nesting level of a transaction: a list of comparisons, and the operations to run depending
/// on their result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block {
    /// The comparisons. They see the keys as they were before the whole transaction.
    #[serde(deserialize_with = "bounded::operations")]
    pub compares: Vec<Compare>,
    /// The operations that run, in order, if all comparisons hold.
    #[serde(deserialize_with = "bounded::operations")]
    pub success: Vec<Op>,
    /// The operations that run otherwise.
    #[serde(deserialize_with = "bounded::operations")]
    pub failure: Vec<Op>,
}

/// A comparison that must hold for every key in a range. A range without keys counts as one absent
/// key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The keys.
    pub range: KeyRange,
    /// The required relation between each key's field and the target.
    pub relation: Relation,
    /// The field to compare, and the value to compare it with.
    pub target: Target,
}

/// The operator of a [`Compare`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Relation {
    Equal,
    NotEqual,
    Less,
    Greater,
}

/// A field of [`Pair`], and the value to compare it with. For an absent key, the numeric fields are
/// 0 and every comparison of the value fails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names are those of the fields")]
pub enum Target {
    Version(i64),
    Created(Revision),
    Modified(Revision),
    Lease(i64),
    Value(Bytes),
}

/// One operation of a branch. It sees the effects of earlier operations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Reads a range.
    Range(Range),
    /// Sets a key.
    Put(Put),
    /// Deletes keys.
    Delete(Delete),
    /// Runs the block with this index.
    Block(usize),
}

/// A field of [`Pair`] by which pairs are sorted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names are those of the fields")]
pub enum Field {
    #[default]
    Key,
    Version,
    Created,
    Modified,
    Value,
}

/// The direction of a sort.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// No order was requested, which sorts ascending. As in etcd, only the first `limit` + 1 keys
    /// are sorted if there is no filter.
    #[default]
    Unstated,
    /// The lowest value first.
    Ascending,
    /// The highest value first.
    Descending,
}

/// A range read. It filters the pairs, then sorts them, then applies the limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    /// The keys.
    pub range: KeyRange,
    /// The revision to read at. 0 or less reads the newest.
    pub revision: Revision,
    /// The maximum number of pairs, or 0 for no limit.
    pub limit: u64,
    /// The field and direction by which the pairs are sorted.
    pub sort: (Field, Order),
    /// Whether to omit the values.
    pub keys_only: bool,
    /// Whether to omit the pairs and return only their count.
    pub count_only: bool,
    /// Whether the caller does not need the count, so that the scan may stop at the last pair that
    /// it returns.
    pub skips_count: bool,
    /// The minimum and maximum `modified` revision. 0 means no bound.
    pub modified: (Revision, Revision),
    /// The minimum and maximum `created` revision. 0 means no bound.
    pub created: (Revision, Revision),
}

impl Range {
    /// Returns the request for the first page of a scan that copies all keys as of `revision`.
    pub fn first_page(revision: Revision) -> Self {
        Self {
            range: KeyRange::all(),
            revision,
            limit: PAGE_PAIRS_MIN,
            skips_count: true,
            ..Self::default()
        }
    }

    /// Returns the request for the next page, sized according to the pairs in `found`. Returns
    /// `None` after the last page.
    pub fn next_page(&self, found: &Page) -> Option<Self> {
        let last = found.pairs.last().filter(|_| found.has_more)?;
        let bytes = found.pairs.iter().map(Pair::size_bytes).sum::<usize>();
        let limit = (u64::from(SCAN_PAGE_BYTES_MAX) * self.limit / bytes as u64)
            .clamp(PAGE_PAIRS_MIN, PAGE_PAIRS_MAX);
        Some(Self {
            range: KeyRange::new(key::successor(&last.key), Bytes::new()),
            limit,
            ..self.clone()
        })
    }

    /// Returns a request for the smallest page that starts at the same key. Send it after
    /// [`Refusal::AnswerTooLarge`], which occurs if many very large pairs follow small ones.
    /// Returns `None` if this request already asks for the smallest page.
    pub fn smaller_page(&self) -> Option<Self> {
        (self.limit > PAGE_PAIRS_MIN).then(|| Self { limit: PAGE_PAIRS_MIN, ..self.clone() })
    }
}

/// Sets a key's value and lease together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    /// The key.
    pub key: Bytes,
    /// The new value, or `None` to keep the current value.
    pub value: Option<Bytes>,
    /// The new lease, or `None` to keep the current lease.
    pub lease: Option<i64>,
    /// Whether to return the previous pair.
    pub with_previous: bool,
}

/// Deletes all keys of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delete {
    /// The keys.
    pub range: KeyRange,
    /// Whether to return the deleted pairs.
    pub with_previous: bool,
}

/// The result of a block.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnReply {
    /// Whether all comparisons held.
    pub succeeded: bool,
    /// One result for each operation of the branch that ran.
    pub replies: Vec<OpReply>,
}

/// The result of an operation, with the revision after it. Operations before the transaction's
/// first change report the revision from before the transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpReply {
    /// The result of a range read.
    Range(Revision, Page),
    /// The result of a put, with the previous pair.
    Put(Revision, Option<Pair>),
    /// The result of a delete, with the number of deleted keys and their pairs.
    Delete(Revision, u64, Vec<Pair>),
    /// The result of a nested block.
    Block(TxnReply),
}

/// The pairs that a range read returned.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The pairs.
    pub pairs: Vec<Pair>,
    /// Whether the limit excluded some pairs.
    pub has_more: bool,
    /// The number of keys in the range, before filters and the limit.
    pub count: u64,
}

impl From<Op> for Txn {
    fn from(op: Op) -> Self {
        Block { success: vec![op], ..Block::default() }.into()
    }
}

impl From<Block> for Txn {
    fn from(block: Block) -> Self {
        Self { blocks: vec![block] }
    }
}

impl Block {
    /// Returns the length of the block's longest list, which is what counts towards the limit on
    /// operations.
    fn longest(&self) -> usize {
        self.compares.len().max(self.success.len()).max(self.failure.len())
    }
}

impl Put {
    fn is_too_large(&self) -> bool {
        self.key.len() > PINNED_REQUEST_BYTES_MAX
            || self.key.len() + self.value.as_ref().map_or(0, Bytes::len) > PINNED_RAISED_BYTES_MAX
            || self.key.iter().filter(|byte| **byte == 0).nth(KEY_ZEROS_MAX).is_some()
    }
}

/// The keys and ranges that a branch may write.
#[derive(Default)]
struct Written<'t> {
    puts: BTreeSet<&'t Bytes>,
    /// The deleted ranges, indexed by their start. No range contains another, so they are also
    /// sorted by their end.
    deletes: BTreeMap<&'t Bytes, &'t KeyRange>,
}

impl<'t> Written<'t> {
    fn has_put_in(&self, range: &'t KeyRange) -> bool {
        self.puts.range::<&Bytes, _>(&range.start..).next().is_some_and(|put| range.contains(put))
    }

    /// Of the deleted ranges that start at or before `key`, returns the one that ends last.
    fn delete_upto(&self, key: &'t Bytes) -> Option<&'t KeyRange> {
        self.deletes.range::<&Bytes, _>(..=key).next_back().map(|(_, range)| *range)
    }

    /// Returns whether one of the two sets puts a key that the other puts or deletes. The time is
    /// proportional to the size of `other`.
    fn meets(&self, other: &Self) -> bool {
        let is_written = |key: &'t Bytes| {
            self.puts.contains(key)
                || self.delete_upto(key).is_some_and(|range| range.contains(key))
        };
        other.puts.iter().copied().any(is_written)
            || other.deletes.values().copied().any(|range| self.has_put_in(range))
    }

    fn add(&mut self, other: Self) {
        self.puts.extend(other.puts);
        for range in other.deletes.into_values() {
            if range.is_empty()
                || self.delete_upto(&range.start).is_some_and(|known| known.contains_range(range))
            {
                continue;
            }
            let later = self.deletes.range::<&Bytes, _>(&range.start..);
            let inside: Vec<&'t Bytes> = later
                .take_while(|(_, known)| range.contains_range(known))
                .map(|(start, _)| *start)
                .collect();
            for start in inside {
                self.deletes.remove(start);
            }
            self.deletes.insert(&range.start, range);
        }
    }
}

impl Txn {
    /// The operations of all branches.
    pub fn ops(&self) -> impl Iterator<Item = &Op> {
        self.blocks.iter().flat_map(|block| block.success.iter().chain(&block.failure))
    }

    /// Returns the comparisons of all blocks.
    pub fn compares(&self) -> impl Iterator<Item = &Compare> {
        self.blocks.iter().flat_map(|block| &block.compares)
    }

    /// Whether a branch may change a key.
    pub fn writes(&self) -> bool {
        self.ops().any(|op| matches!(op, Op::Put(_) | Op::Delete(_)))
    }

    /// Returns a transaction that only evaluates the comparisons. It takes the same branches,
    /// because comparisons never see the writes of their own transaction.
    pub fn only_compares(&self) -> Self {
        let nested =
            |ops: &[Op]| ops.iter().filter(|op| matches!(op, Op::Block(_))).cloned().collect();
        let strip = |block: &Block| Block {
            compares: block.compares.clone(),
            success: nested(&block.success),
            failure: nested(&block.failure),
        };
        Self { blocks: self.blocks.iter().map(strip).collect() }
    }

    /// Returns the operations that would run, given the reply to [`Txn::only_compares`]. The
    /// transaction must have passed [`Txn::check`].
    pub fn chosen_ops(&self, reply: &TxnReply) -> Vec<&Op> {
        self.chosen_in(0, reply)
    }

    fn chosen_in(&self, block: usize, reply: &TxnReply) -> Vec<&Op> {
        let block = &self.blocks[block];
        let mut nested = reply.replies.iter();
        let mut chosen = Vec::new();
        for op in if reply.succeeded { &block.success } else { &block.failure } {
            if let Op::Block(inner) = op
                && let Some(OpReply::Block(reply)) = nested.next()
            {
                chosen.extend(self.chosen_in(*inner, reply));
            } else {
                chosen.push(op);
            }
        }
        chosen
    }

    /// Returns the payload size in bytes.
    pub fn size_bytes(&self) -> usize {
        let of_range = |range: &KeyRange| range.start.len() + range.end.len();
        let compares = self.compares().map(|Compare { range, target, .. }| {
            of_range(range) + if let Target::Value(value) = target { value.len() } else { 0 }
        });
        let ops = self.ops().map(|op| match op {
            Op::Range(Range { range, .. }) | Op::Delete(Delete { range, .. }) => of_range(range),
            Op::Put(Put { key, value, .. }) => key.len() + value.as_ref().map_or(0, Bytes::len),
            Op::Block(_) => 0,
        });
        compares.chain(ops).map(|bytes| bytes + ITEM_BYTES).sum()
    }

    /// Returns whether the transaction returns at most one key-value pair, whichever branches it
    /// takes, and each of its ranges covers a single key.
    pub fn is_small(&self) -> bool {
        let pairs = |op: &Op| match op {
            Op::Range(Range { range, .. }) | Op::Delete(Delete { range, .. })
                if !range.is_one_key() =>
            {
                2
            }
            Op::Range(_) => 1,
            Op::Put(Put { with_previous, .. }) | Op::Delete(Delete { with_previous, .. }) => {
                usize::from(*with_previous)
            }
            Op::Block(_) => 0,
        };
        let most = |block: &Block| {
            block
                .success
                .iter()
                .map(pairs)
                .sum::<usize>()
                .max(block.failure.iter().map(pairs).sum())
        };
        self.blocks.iter().map(most).sum::<usize>() <= 1
            && self.compares().all(|compare| compare.range.is_one_key())
    }

    /// Runs the checks that do not depend on stored data, with the default limits. A transaction
    /// that passes never produces two events for one key in one revision.
    pub fn check(&self) -> Result<(), Refusal> {
        self.check_within(PINNED_OPS_MAX, PINNED_REQUEST_BYTES_MAX)
    }

    /// Like [`Txn::check`], with the highest limits that a node can be given. Replicas enforce
    /// these limits, whatever their own settings are.
    pub fn check_raised(&self) -> Result<(), Refusal> {
        self.check_within(PINNED_RAISED_OPS_MAX, PINNED_CHANGE_BYTES_MAX)
    }

    /// Returns whether the transaction is beyond the default limits.
    pub fn is_raised(&self) -> bool {
        // The sum over all blocks is an upper bound on the number of operations that count, and
        // computing it needs no allocation.
        let has_few = self.blocks.iter().map(Block::longest).sum::<usize>() <= PINNED_OPS_MAX
            || self.check_blocks(PINNED_OPS_MAX).is_ok();
        !has_few || self.size_bytes() > PINNED_REQUEST_BYTES_MAX
    }

    fn check_within(&self, ops_max: usize, bytes_max: usize) -> Result<(), Refusal> {
        self.check_blocks(ops_max)?;
        if self.size_bytes() > bytes_max {
            return Err(Refusal::RequestTooLarge);
        }
        if self.ops().nth(1).is_none() { Ok(()) } else { self.written(0).map(drop) }
    }

    /// Checks that the blocks form a tree within the limits, and checks each put. The depth has a
    /// limit of its own, because the code that runs a transaction and encodes its reply is
    /// recursive.
    fn check_blocks(&self, ops_max: usize) -> Result<(), Refusal> {
        // For each block: how many operations it may still have after its enclosing blocks are
        // counted, and its depth.
        let mut rooms: Vec<Option<(usize, usize)>> = vec![None; self.blocks.len()];
        *rooms.first_mut().ok_or(Refusal::TooManyOps)? = Some((ops_max, 0));
        for (at, block) in self.blocks.iter().enumerate() {
            let (room, depth) = rooms[at]
                .filter(|(_, depth)| *depth <= PINNED_OPS_MAX)
                .ok_or(Refusal::TooManyOps)?;
            let left = (room.checked_sub(block.longest()).ok_or(Refusal::TooManyOps)?, depth + 1);
            for op in block.success.iter().chain(&block.failure) {
                match op {
                    Op::Block(inner)
                        if rooms
                            .get_mut(*inner)
                            .is_none_or(|room| room.replace(left).is_some()) =>
                    {
                        return Err(Refusal::TooManyOps);
                    }
                    Op::Put(put) if put.key.is_empty() => return Err(Refusal::EmptyKey),
                    Op::Put(put) if put.is_too_large() => return Err(Refusal::RequestTooLarge),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    fn written(&self, block: usize) -> Result<Written<'_>, Refusal> {
        let mut both = Written::default();
        for branch in [&self.blocks[block].success, &self.blocks[block].failure] {
            let mut all = Written::default();
            for op in branch {
                let own = match op {
                    Op::Range(_) => continue,
                    Op::Put(put) => Written { puts: [&put.key].into(), deletes: BTreeMap::new() },
                    Op::Delete(delete) => Written {
                        puts: BTreeSet::new(),
                        deletes: [(&delete.range.start, &delete.range)].into(),
                    },
                    Op::Block(inner) => self.written(*inner)?,
                };
                if all.meets(&own) {
                    return Err(Refusal::DuplicateKey);
                }
                all.add(own);
            }
            both.add(all);
        }
        Ok(both)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn put(key: &'static str) -> Op {
        Op::Put(Put { key: key.into(), value: None, lease: None, with_previous: false })
    }

    fn block(success: Vec<Op>, failure: Vec<Op>) -> Block {
        Block { compares: Vec::new(), success, failure }
    }

    #[test]
    fn a_put_and_a_delete_in_sibling_blocks_are_refused_in_both_orders() {
        let delete = || Op::Delete(Delete { range: KeyRange::new("a", "c"), with_previous: false });
        for (first, second) in [(put("b"), delete()), (delete(), put("b"))] {
            let apart = Txn::from(block(vec![first.clone()], vec![second.clone()]));
            let blocks = vec![
                block(vec![Op::Block(1), Op::Block(2)], vec![]),
                block(vec![first], vec![]),
                block(vec![], vec![second]),
            ];
            assert_eq!(
                (apart.check(), Txn { blocks }.check()),
                (Ok(()), Err(Refusal::DuplicateKey))
            );
        }
    }

    #[test]
    fn blocks_that_are_no_tree_are_refused() {
        let naming =
            |inner: &[usize]| block(inner.iter().copied().map(Op::Block).collect(), vec![]);
        let shapes: [&[&[usize]]; 6] =
            [&[], &[&[0]], &[&[1]], &[&[], &[]], &[&[1, 1], &[]], &[&[], &[2], &[1]]];
        for shape in shapes {
            assert_eq!(
                Txn { blocks: shape.iter().copied().map(naming).collect() }.check(),
                Err(Refusal::TooManyOps),
                "{shape:?}"
            );
        }
        let chain = |depth| Txn {
            blocks: (1..=depth).map(|next| naming(&[next])).chain([naming(&[])]).collect(),
        };
        assert_eq!(
            (chain(PINNED_OPS_MAX).check(), chain(PINNED_OPS_MAX + 1).check()),
            (Ok(()), Err(Refusal::TooManyOps))
        );
        assert_eq!(chain(PINNED_OPS_MAX + 1).check_raised(), Err(Refusal::TooManyOps));
    }

    fn put_of(key: Vec<u8>, value_bytes: usize) -> Op {
        Op::Put(Put {
            key: key.into(),
            value: Some(vec![0; value_bytes].into()),
            lease: None,
            with_previous: false,
        })
    }

    fn delete_of(range: KeyRange) -> Op {
        Op::Delete(Delete { range, with_previous: false })
    }

    #[test]
    fn what_the_default_limits_refuse_needs_the_level_of_raised_limits() {
        let ops = |count: usize| -> Vec<Op> {
            let op = |(at, key): (usize, String)| {
                if at < count / 2 {
                    delete_of(KeyRange::of_key(key.as_bytes()))
                } else {
                    put_of(key.into(), 0)
                }
            };
            (0..count).map(|at| (at, at.to_string())).map(op).collect()
        };
        let flat = |count| Txn::from(block(ops(count), vec![]));
        let nested = |count| Txn {
            blocks: vec![
                block(vec![Op::Block(1)], vec![Op::Block(2)]),
                block(ops(count), vec![]),
                block(ops(count), vec![]),
            ],
        };
        let large = |bytes: usize| Txn::from(put_of(vec![1], bytes - 1));
        for usual in [
            flat(PINNED_OPS_MAX),
            nested(PINNED_OPS_MAX - 1),
            large(PINNED_REQUEST_BYTES_MAX - ITEM_BYTES),
        ] {
            assert_eq!((usual.check(), usual.is_raised()), (Ok(()), false));
        }
        let just_above = [
            flat(PINNED_OPS_MAX + 1),
            nested(PINNED_OPS_MAX),
            large(PINNED_REQUEST_BYTES_MAX - ITEM_BYTES + 1),
        ];
        for raised in just_above
            .into_iter()
            .chain([flat(PINNED_RAISED_OPS_MAX), large(PINNED_RAISED_BYTES_MAX)])
        {
            assert_eq!(
                (raised.check().is_ok(), raised.check_raised(), raised.is_raised()),
                (false, Ok(()), true)
            );
        }
        assert_eq!(flat(PINNED_RAISED_OPS_MAX + 1).check_raised(), Err(Refusal::TooManyOps));
        for huge in [
            large(PINNED_RAISED_BYTES_MAX + 1),
            put_of(vec![1; PINNED_REQUEST_BYTES_MAX + 1], 0).into(),
        ] {
            assert_eq!(huge.check_raised(), Err(Refusal::RequestTooLarge));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(7),
            cases: 2000,
            ..ProptestConfig::default()
        })]

        #[test]
        fn a_put_conflicts_with_exactly_the_deletes_that_cover_its_key(
            bounds in prop::collection::vec((1..20_u8, 0..20_u8), 0..8),
            key in 1..20_u8,
            place in 0..9_usize,
        ) {
            // An `end` of 0 means that the range has no upper bound.
            let range = |(start, end): (u8, u8)| {
                KeyRange::new(vec![start], if end == 0 { vec![] } else { vec![end] })
            };
            let is_covered = bounds.iter().any(|bounds| range(*bounds).contains(&[key]));
            let mut ops: Vec<Op> = bounds.into_iter().map(range).map(delete_of).collect();
            ops.insert(place.min(ops.len()), put_of(vec![key], 0));
            prop_assert_eq!(
                Txn::from(block(ops, vec![])).check(),
                if is_covered { Err(Refusal::DuplicateKey) } else { Ok(()) }
            );
        }
    }
}
