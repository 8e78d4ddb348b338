//! Divides a transaction into one part per partition.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{LeaseUses, Part, Txn};
use crate::lease::{LeaseId, Life};
use crate::{Condition, KeyRange, NamespaceId, Op, PartitionMap};

impl Txn {
    /// The operations of both branches.
    pub fn ops(&self) -> impl Iterator<Item = &Op<Bytes>> {
        self.write.ops.iter().chain(self.otherwise.iter().flatten())
    }

    /// Returns the anchor, the key whose partition decides the outcome. It is the smallest key
    /// written or, if there are no operations, the smallest key read.
    pub fn anchor(&self) -> &[u8] {
        let read = || self.write.conditions.iter().map(Condition::key).min();
        self.ops().map(Op::key).min().or_else(read).unwrap_or_default()
    }

    /// Returns the transaction's namespace. It is taken from the first key, because all keys of a
    /// call are in one namespace.
    pub fn namespace(&self) -> NamespaceId {
        crate::key::namespace_of(self.write.ops.first().map_or_else(|| self.anchor(), Op::key))
    }

    /// Whether all keys of the transaction are in `range`.
    pub fn lies_in(&self, range: &KeyRange) -> bool {
        self.write.conditions.iter().all(|condition| condition.lies_in(range))
            && self.ops().all(|op| op.lies_in(range))
    }

    /// Returns the payload size of its conditions and both branches, in bytes.
    pub fn size_bytes(&self) -> usize {
        self.write.size_bytes() + self.otherwise.iter().flatten().map(Op::size_bytes).sum::<usize>()
    }

    /// Divides the transaction into parts, keyed by their partition's index in the map. Returns
    /// `None` if the map has no partition for some key.
    pub fn cut(&self, map: &PartitionMap) -> Option<BTreeMap<usize, Part>> {
        let mut parts = BTreeMap::new();
        let empty = || Part { has_else: self.otherwise.is_some(), ..Part::default() };
        for (index, condition) in (0..).zip(&self.write.conditions) {
            let mut add =
                |at, piece| parts.entry(at).or_insert_with(empty).conditions.push((index, piece));
            if let Condition::Unchanged { since, .. } = condition {
                for (at, KeyRange { start, end }) in map.cut(&condition.span())? {
                    add(at, Condition::Unchanged { start, end, since: *since });
                }
            } else {
                add(map.index_of(condition.key())?, condition.clone());
            }
        }

        for (branch, ops) in [&self.write.ops].into_iter().chain(&self.otherwise).enumerate() {
            for (index, op) in (0..).zip(ops) {
                let mut add = |at, piece| {
                    parts.entry(at).or_insert_with(empty).ops[branch].push((index, piece))
                };
                if let Op::DeleteRange { .. } = op {
                    for (at, KeyRange { start, end }) in map.cut(&op.span())? {
                        add(at, Op::DeleteRange { start, end });
                    }
                } else {
                    add(map.index_of(op.key())?, op.clone());
                }
            }
        }

        Some(parts)
    }

    /// Returns whether this is one page of a paged delete: a single range delete, without a
    /// condition or an else branch. Only a page may stop at `limits::DELETE_RANGE_KEYS_MAX` keys.
    /// Any other write is applied whole, or rejected.
    pub fn is_page(&self) -> bool {
        matches!(self.write.ops[..], [Op::DeleteRange { .. }])
            && self.write.conditions.is_empty()
            && self.otherwise.is_none()
    }

    /// Makes sure that the write is no [page](Txn::is_page). Nodes of every release take a lone
    /// range delete for one, so it gets an empty else branch, which without a condition is never
    /// taken.
    pub fn forbid_paging(&mut self) {
        if self.is_page() {
            self.otherwise = Some(Vec::new());
        }
    }

    /// Returns whether the write has a range delete that must be whole, but could stop early in a
    /// `Step::Write`.
    pub fn needs_whole_ranges(&self) -> bool {
        self.ops().any(|op| matches!(op, Op::DeleteRange { .. }))
            && self.ops().all(Op::is_plain)
            && !self.is_page()
    }

    /// Returns whether the transaction attaches a key to a lease whose home key is outside `range`.
    pub fn uses_lease_outside(&self, range: &KeyRange) -> bool {
        self.ops().filter_map(|op| op.life()?.at()).any(|at| !range.contains(at))
    }

    /// The leases that must exist for each branch.
    pub fn lease_uses(&self) -> LeaseUses {
        [&self.write.ops[..], self.otherwise.as_deref().unwrap_or_default()].map(leases_needed)
    }

    /// Groups [`Txn::lease_uses`] by the index of each home key's partition. Returns `None` if the
    /// map has no partition for a home key.
    pub fn cut_leases(&self, map: &PartitionMap) -> Option<BTreeMap<usize, LeaseUses>> {
        let mut homes = BTreeMap::<_, LeaseUses>::new();
        for (branch, leases) in self.lease_uses().into_iter().enumerate() {
            for (id, at) in leases {
                homes.entry(map.index_of(&at)?).or_default()[branch].insert((id, at));
            }
        }
        Some(homes)
    }
}

/// Returns the leases that must already exist for `ops`. These are the leases of the keys that
/// remain afterwards, except for leases that are granted in `ops`. As in a write to a single
/// partition, a put that a later operation overwrites or deletes needs no lease.
fn leases_needed(ops: &[Op<Bytes>]) -> BTreeSet<(LeaseId, Bytes)> {
    let mut needed = BTreeSet::new();
    let mut later_keys = BTreeSet::new();
    let mut later_ranges = Vec::<KeyRange>::new();
    if ops.iter().all(|op| op.life().is_none()) {
        return needed;
    }

    for op in ops.iter().rev() {
        let stays = match op {
            Op::Put { key, .. }
            | Op::PutFor { key, .. }
            | Op::Touch { key, .. }
            | Op::Delete { key } => {
                later_keys.insert(key) && !later_ranges.iter().any(|range| range.contains(key))
            }
            Op::DeleteRange { .. } => {
                later_ranges.push(op.span());
                false
            }
            Op::Append { .. }
            | Op::Grant { .. }
            | Op::End { .. }
            | Op::Add { .. }
            | Op::PutKeepingTtl { .. } => true,
        };
        if let Some(Life::Lease { lease, at }) = op.life().filter(|_| stays) {
            needed.insert((*lease, at.clone()));
        }
    }

    for op in ops {
        if let Op::Grant { lease, at, .. } = op {
            needed.remove(&(*lease, at.clone()));
        }
    }
    needed
}

impl PartitionMap {
    /// Divides a range at partition boundaries into one or more pieces, each with its partition's
    /// index. Returns `None` if the map has a gap in the range.
    pub fn cut(&self, range: &KeyRange) -> Option<Vec<(usize, KeyRange)>> {
        let mut left = range.clone();
        let mut pieces = Vec::new();
        loop {
            let at = self.index_of(&left.start)?;
            let own = &self.partitions[at].range;
            pieces.push((at, left.intersect(own)));
            if own.contains_range(&left) {
                return Some(pieces);
            }
            left.start = own.end.clone();
        }
    }
}
