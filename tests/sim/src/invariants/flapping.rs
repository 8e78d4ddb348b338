//! Nothing comes back that was just undone: a bound that the operator has not asked to merge stays for at least the
//! period over which the highest load is taken.
//!
//! Source: `docs/design/partitions.md`.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_types::{Bytes, Descriptor, PartitionMap, key};

use crate::clock;

/// The bounds as they come and go.
#[derive(Default)]
pub(crate) struct Flapping {
    /// The newest descriptors.
    map: PartitionMap,
    /// When each bound was first seen, in true us.
    since_us: BTreeMap<Bytes, u64>,
    splits: usize,
    merges: usize,
    has_news: bool,
}

impl Flapping {
    /// Takes the descriptors of all replicas. `asked`: the bounds that the operator has asked to merge.
    pub(crate) fn check<'a>(
        &mut self,
        descriptors: impl Iterator<Item = &'a Descriptor>,
        asked: &BTreeSet<Bytes>,
        stays_ms: u64,
    ) -> Result<(), String> {
        let mut has_changed = false;
        descriptors.for_each(|descriptor| has_changed |= self.map.learn(std::slice::from_ref(descriptor)));
        if !has_changed || !self.map.tiles() {
            return Ok(());
        }
        let (now, mut before) = (clock::now_us(), std::mem::take(&mut self.since_us));
        let (is_first, counts) = (before.is_empty(), self.counts());
        for bound in self.map.partitions.iter().map(|descriptor| &descriptor.range.start) {
            let since = before.remove(bound);
            self.splits += usize::from(since.is_none() && !is_first);
            self.since_us.insert(bound.clone(), since.unwrap_or(if is_first { 0 } else { now }));
        }
        self.merges += before.len();
        self.has_news |= is_first || counts != self.counts();
        match before.iter().find(|(bound, since)| !asked.contains(*bound) && now - **since < stays_ms * 1000) {
            Some((bound, since)) => Err(format!(
                "the bound {} is merged away {} ms after it came",
                key::display_internal(bound),
                (now - since) / 1000
            )),
            None => Ok(()),
        }
    }

    /// The newest descriptors, once after each change of bounds.
    pub(crate) fn take_news(&mut self) -> Option<&PartitionMap> {
        std::mem::take(&mut self.has_news).then_some(&self.map)
    }

    /// The splits and the merges so far.
    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.splits, self.merges)
    }
}
