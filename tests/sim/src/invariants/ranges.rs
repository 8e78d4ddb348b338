//! Every key belongs to exactly one partition. The replicas in one node's storage engine never
//! overlap, no two partitions that accept commands hold the same key, and some node holds the data
//! of each partition.
//!
//! A follower that skipped a split by installing a snapshot holds an empty replica of the child
//! partition for a while, so fewer than a majority of the nodes may have the child's data.
//!
//! Source: `docs/internals/design/partitions.md`.

use std::collections::BTreeMap;

use kontiki_types::{Descriptor, NodeId, PartitionId};

use super::Invariant;
use crate::shapes::Shape;
use crate::watch::Seen;

/// The highest applied index seen for each partition.
#[derive(Default)]
pub(crate) struct Ranges {
    newest: BTreeMap<PartitionId, u64>,
}

impl Invariant for Ranges {
    fn name(&self) -> &'static str {
        "every key has one holder"
    }

    fn check(&mut self, seen: &Seen) -> Result<(), String> {
        for (node, shapes) in seen.shapes() {
            if let Some(overlap) =
                overlap(shapes.iter().map(|shape| (&shape.descriptor, node.node)).collect())
            {
                return Err(overlap);
            }
            for shape in shapes {
                let Some(applied) = shape.applied.filter(|_| !seen.lost.has(node.node)) else {
                    continue;
                };
                let newest = self.newest.entry(shape.descriptor.id).or_default();
                *newest = applied.max(*newest);
            }
        }
        // A replica that lags, or is frozen (sealed) for a merge, does not reflect the current key
        // ranges.
        let is_live = |shape: &Shape| {
            !shape.is_sealed
                && shape
                    .applied
                    .is_some_and(|at| Some(&at) == self.newest.get(&shape.descriptor.id))
        };
        let mut live = BTreeMap::new();
        for (node, shapes) in seen.shapes().filter(|(node, _)| !seen.lost.has(node.node)) {
            let members = shapes
                .iter()
                .filter(|shape| is_live(shape) && shape.descriptor.replica_on(node.node).is_some());
            live.extend(members.map(|shape| (shape.descriptor.id, (&shape.descriptor, node.node))));
        }
        overlap(live.into_values().collect()).map_or(Ok(()), Err)?;
        check_data_is_held(seen)
    }
}

fn overlap(mut replicas: Vec<(&Descriptor, NodeId)>) -> Option<String> {
    replicas.sort_by_key(|(descriptor, _)| &descriptor.range.start);
    let pair = replicas.windows(2).find(|pair| pair[0].0.range.overlaps(&pair[1].0.range))?;
    let [one, other] = [pair[0], pair[1]]
        .map(|(it, node)| format!("{} {} {} on {node}", it.id, it.range, it.epoch));
    Some(format!("{one} overlaps {other}"))
}

/// Checks that each empty replica of a partition created by a split or merge can still obtain its
/// data. Some node must hold the state of that partition, or of a predecessor whose log contains
/// the split or merge.
fn check_data_is_held(seen: &Seen) -> Result<(), String> {
    let all = || seen.shapes().flat_map(|(_, shapes)| shapes);
    for Shape { descriptor: empty, .. } in
        all().filter(|shape| shape.applied.is_none() && shape.descriptor.epoch.bounds > 1)
    {
        if !all().any(|held| {
            held.applied.is_some() && held.descriptor.range.contains(&empty.range.start)
        }) {
            return Err(format!("no node holds the data of {} {}", empty.id, empty.range));
        }
    }
    Ok(())
}
