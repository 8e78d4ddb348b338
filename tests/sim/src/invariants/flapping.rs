//! Splits and merges do not flap. A new partition boundary lasts for at least the period over which
//! peak load is measured, unless the operator requests a merge.
//!
//! Source: `docs/internals/design/partitions.md`.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_storage::simulation;
use kontiki_types::{Bytes, Descriptor, NamespaceId, PartitionMap, key};

use crate::clock;

/// The internal (namespace-prefixed) keys at which the operator has asked for a split or a merge.
#[derive(Clone, Default)]
pub(crate) struct Asked {
    pub(crate) splits: BTreeSet<Bytes>,
    pub(crate) merges: BTreeSet<Bytes>,
}

/// Tracks split keys as they appear and disappear.
#[derive(Default)]
pub(crate) struct Flapping {
    /// The newest descriptors.
    map: PartitionMap,
    /// When each split key was first seen, in µs on the simulator's global clock.
    since_us: BTreeMap<Bytes, u64>,
    splits: usize,
    merges: usize,
    has_news: bool,
}

impl Flapping {
    /// Checks the descriptors of all replicas.
    pub(crate) fn check<'a>(
        &mut self,
        descriptors: impl Iterator<Item = &'a Descriptor>,
        asked: &Asked,
        stays_ms: u64,
    ) -> Result<(), String> {
        let mut has_changed = false;
        descriptors
            .for_each(|descriptor| has_changed |= self.map.learn(std::slice::from_ref(descriptor)));
        if !has_changed || !self.map.tiles() {
            return Ok(());
        }

        let now = clock::now_us();
        let mut before = std::mem::take(&mut self.since_us);
        let is_first = before.is_empty();
        let counts = self.counts();

        for bound in self.map.partitions.iter().map(|descriptor| &descriptor.range.start) {
            let since = before.remove(bound);
            if since.is_none() && !is_first {
                self.splits += 1;
                simulation::probe("automatic-split", is_planned(bound, &asked.splits));
            }
            self.since_us.insert(bound.clone(), since.unwrap_or(if is_first { 0 } else { now }));
        }

        self.merges += before.len();
        simulation::probe(
            "automatic-merge",
            before.keys().any(|bound| is_planned(bound, &asked.merges)),
        );

        self.has_news |= is_first || counts != self.counts();
        match before.iter().find(|(bound, since)| {
            !asked.merges.contains(*bound) && now - **since < stays_ms * 1000
        }) {
            Some((bound, since)) => Err(format!(
                "the bound {} is merged away {} ms after it came",
                key::display_internal(bound),
                (now - since) / 1000
            )),
            None => Ok(()),
        }
    }

    /// Returns the newest partition map if a split or merge has occurred since the last call.
    pub(crate) fn take_news(&mut self) -> Option<&PartitionMap> {
        std::mem::take(&mut self.has_news).then_some(&self.map)
    }

    /// Returns the numbers of splits and merges so far.
    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.splits, self.merges)
    }
}

/// Returns whether a split or merge at `bound` was automatic. Namespaces other than `default` never
/// count, because their workloads request splits without recording them in `asked`.
fn is_planned(bound: &Bytes, asked: &BTreeSet<Bytes>) -> bool {
    key::namespace_of(bound) == NamespaceId::DEFAULT && !asked.contains(bound)
}
