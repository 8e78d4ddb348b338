//! The transactions of a pinned namespace: compares, two branches, and further transactions inside of these.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Pair, Refusal, Revision};
use crate::limits::{PINNED_OPS_MAX, PINNED_REQUEST_BYTES_MAX, SCAN_PAGE_BYTES_MAX};
use crate::{KeyRange, key};

/// The framing of a compare, an operation or a block in the log, at most; and more than it has in etcd's protocol.
const ITEM_BYTES: usize = 96;
/// Pairs of a page of a copy. The most of the largest pairs stay below the limit of an answer.
const PAGE_PAIRS_MIN: u64 = 4;
const PAGE_PAIRS_MAX: u64 = 250;
/// Zero bytes of a key. Each takes two on disk, and one message of a snapshot has to hold three keys.
const KEY_ZEROS_MAX: usize = 64 * 1024;

/// One atomic request. It is flat, so that no decoder recurses on a caller's bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// The outermost comes first. Each other one is named by one [`Op::Block`] of an earlier one.
    pub blocks: Vec<Block>,
}

/// Compares, and what follows from them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block {
    /// They see the keys as they were before the whole transaction.
    pub compares: Vec<Compare>,
    /// Runs in order if all compares hold.
    pub success: Vec<Op>,
    /// Runs otherwise.
    pub failure: Vec<Op>,
}

/// What must hold of each key of a range. An empty range counts as one absent key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The keys.
    pub range: KeyRange,
    /// How what they have stands to the target.
    pub relation: Relation,
    /// What they are compared with.
    pub target: Target,
}

/// See [`Compare`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Relation {
    Equal,
    NotEqual,
    Less,
    Greater,
}

/// A field of [`Pair`], and what it is compared with. The numbers of an absent key are 0; its value holds no compare.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names are those of the fields")]
pub enum Target {
    Version(i64),
    Created(Revision),
    Modified(Revision),
    Lease(i64),
    Value(Bytes),
}

/// One step of a branch. It sees what earlier ones have done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Reads.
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
    /// Ascending; without a filter only among the first `limit` + 1 keys, as etcd does it.
    #[default]
    Unstated,
    /// The least first.
    Ascending,
    /// The greatest first.
    Descending,
}

/// Reads pairs: filters, then sorts, then cuts off.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    /// The keys.
    pub range: KeyRange,
    /// 0 or less reads the newest.
    pub revision: Revision,
    /// The most pairs; 0 for all.
    pub limit: u64,
    /// How they are sorted.
    pub sort: (Field, Order),
    /// Leaves the values out.
    pub keys_only: bool,
    /// Leaves the pairs out.
    pub count_only: bool,
    /// The caller knows the count: the walk may end with the last pair that it needs.
    pub skips_count: bool,
    /// The least and the greatest `modified`; 0 is no bound.
    pub modified: (Revision, Revision),
    /// The same of `created`.
    pub created: (Revision, Revision),
}

impl Range {
    /// The first page of a copy of all keys at a revision.
    pub fn first_page(revision: Revision) -> Self {
        Self { range: KeyRange::all(), revision, limit: PAGE_PAIRS_MIN, skips_count: true, ..Self::default() }
    }

    /// The page after this one, sized by the pairs that this one has found; `None` after the last.
    pub fn next_page(&self, found: &Page) -> Option<Self> {
        let (last, bytes) =
            (found.pairs.last().filter(|_| found.has_more)?, found.pairs.iter().map(Pair::size_bytes).sum::<usize>());
        let limit = (u64::from(SCAN_PAGE_BYTES_MAX) * self.limit / bytes as u64).clamp(PAGE_PAIRS_MIN, PAGE_PAIRS_MAX);
        Some(Self { range: KeyRange::new(key::successor(&last.key), Bytes::new()), limit, ..self.clone() })
    }
}

/// Sets value and lease together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    /// The key.
    pub key: Bytes,
    /// `None` keeps the value.
    pub value: Option<Bytes>,
    /// `None` keeps the lease.
    pub lease: Option<i64>,
    /// Whether to return the pair before.
    pub with_previous: bool,
}

/// Deletes all keys of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delete {
    /// The keys.
    pub range: KeyRange,
    /// Whether to return their pairs.
    pub with_previous: bool,
}

/// What a block has done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnReply {
    /// Whether all compares held.
    pub succeeded: bool,
    /// One for each operation of the branch.
    pub replies: Vec<OpReply>,
}

/// What an operation has done, with the revision after it: the old one before the transaction's first change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpReply {
    /// Of a range.
    Range(Revision, Page),
    /// Of a put: the pair before.
    Put(Revision, Option<Pair>),
    /// Of a delete: how many keys, and their pairs.
    Delete(Revision, u64, Vec<Pair>),
    /// Of a block.
    Block(TxnReply),
}

/// What a range has found.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The pairs.
    pub pairs: Vec<Pair>,
    /// Whether the limit has cut some off.
    pub has_more: bool,
    /// The keys of the range, before filters and limit.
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

/// What a branch may write.
#[derive(Default)]
struct Written<'t> {
    puts: BTreeSet<&'t Bytes>,
    deletes: Vec<&'t KeyRange>,
}

impl<'t> Written<'t> {
    fn has_put_in(&self, range: &KeyRange) -> bool {
        self.puts.range::<&Bytes, _>(&range.start..).next().is_some_and(|put| range.contains(put))
    }

    fn meets(&self, other: &Self) -> bool {
        !self.puts.is_disjoint(&other.puts)
            || self.deletes.iter().any(|range| other.has_put_in(range))
            || other.deletes.iter().any(|range| self.has_put_in(range))
    }

    fn add(&mut self, other: Self) {
        self.puts.extend(other.puts);
        self.deletes.extend(other.deletes);
    }
}

impl Txn {
    /// The operations of all branches.
    pub fn ops(&self) -> impl Iterator<Item = &Op> {
        self.blocks.iter().flat_map(|block| block.success.iter().chain(&block.failure))
    }

    /// All compares.
    pub fn compares(&self) -> impl Iterator<Item = &Compare> {
        self.blocks.iter().flat_map(|block| &block.compares)
    }

    /// Whether a branch may change a key.
    pub fn writes(&self) -> bool {
        self.ops().any(|op| matches!(op, Op::Put(_) | Op::Delete(_)))
    }

    /// Payload bytes.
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

    /// Whether no branch returns more than one pair, and no range of it has more than one key.
    pub fn is_small(&self) -> bool {
        let pairs = |op: &Op| match op {
            Op::Range(Range { range, .. }) | Op::Delete(Delete { range, .. }) if !range.is_one_key() => 2,
            Op::Range(_) => 1,
            Op::Put(Put { with_previous, .. }) | Op::Delete(Delete { with_previous, .. }) => usize::from(*with_previous),
            Op::Block(_) => 0,
        };
        let most = |block: &Block| block.success.iter().map(pairs).sum::<usize>().max(block.failure.iter().map(pairs).sum());
        self.blocks.iter().map(most).sum::<usize>() <= 1 && self.compares().all(|compare| compare.range.is_one_key())
    }

    /// Checks what can be checked without the data. No revision of a transaction that passes has two events of one key.
    pub fn check(&self) -> Result<(), Refusal> {
        let mut rooms = vec![None; self.blocks.len()];
        *rooms.first_mut().ok_or(Refusal::TooManyOps)? = Some(PINNED_OPS_MAX);
        for (at, block) in self.blocks.iter().enumerate() {
            let longest = block.compares.len().max(block.success.len()).max(block.failure.len());
            let left = rooms[at].and_then(|room: usize| room.checked_sub(longest)).ok_or(Refusal::TooManyOps)?;
            for op in block.success.iter().chain(&block.failure) {
                match op {
                    Op::Block(inner) if rooms.get_mut(*inner).is_none_or(|room| room.replace(left).is_some()) => {
                        return Err(Refusal::TooManyOps);
                    }
                    Op::Put(put) if put.key.is_empty() => return Err(Refusal::EmptyKey),
                    Op::Put(put) if put.key.iter().filter(|byte| **byte == 0).nth(KEY_ZEROS_MAX).is_some() => {
                        return Err(Refusal::RequestTooLarge);
                    }
                    _ => {}
                }
            }
        }
        if self.size_bytes() > PINNED_REQUEST_BYTES_MAX {
            return Err(Refusal::RequestTooLarge);
        }
        if self.ops().nth(1).is_none() { Ok(()) } else { self.written(0).map(drop) }
    }

    fn written(&self, block: usize) -> Result<Written<'_>, Refusal> {
        let mut both = Written::default();
        for branch in [&self.blocks[block].success, &self.blocks[block].failure] {
            let mut all = Written::default();
            for op in branch {
                let own = match op {
                    Op::Range(_) => continue,
                    Op::Put(put) => Written { puts: [&put.key].into(), deletes: Vec::new() },
                    Op::Delete(delete) => Written { puts: BTreeSet::new(), deletes: vec![&delete.range] },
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
            let blocks =
                vec![block(vec![Op::Block(1), Op::Block(2)], vec![]), block(vec![first], vec![]), block(vec![], vec![second])];
            assert_eq!((apart.check(), Txn { blocks }.check()), (Ok(()), Err(Refusal::DuplicateKey)));
        }
    }

    #[test]
    fn blocks_that_are_no_tree_are_refused() {
        let naming = |inner: &[usize]| block(inner.iter().copied().map(Op::Block).collect(), vec![]);
        let shapes: [&[&[usize]]; 6] = [&[], &[&[0]], &[&[1]], &[&[], &[]], &[&[1, 1], &[]], &[&[], &[2], &[1]]];
        for shape in shapes {
            assert_eq!(
                Txn { blocks: shape.iter().copied().map(naming).collect() }.check(),
                Err(Refusal::TooManyOps),
                "{shape:?}"
            );
        }
        let chain = |depth| Txn { blocks: (1..=depth).map(|next| naming(&[next])).chain([naming(&[])]).collect() };
        assert_eq!((chain(PINNED_OPS_MAX).check(), chain(PINNED_OPS_MAX + 1).check()), (Ok(()), Err(Refusal::TooManyOps)));
    }
}
