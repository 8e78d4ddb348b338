//! Divides the backups of a location into histories, and orders each history without trusting a
//! clock.
//!
//! A history is the sequence of states that one cluster went through. A cluster that is created or
//! restored begins a new one, and so does a cluster whose schedule notices that its disks were
//! reverted.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use kontiki_types::ClusterId;

use super::Found;
use crate::format::manifest::Manifest;

/// A folder with a readable manifest.
#[derive(Clone, Copy)]
pub(crate) struct Member<'a> {
    /// The index of the folder in the listing.
    pub at: usize,
    pub found: &'a Found,
    pub manifest: &'a Manifest,
    pub time_ms: u64,
    /// The sequence number, if a schedule has recorded one.
    pub sequence: Option<u64>,
}

pub(crate) struct History<'a> {
    pub id: u32,
    pub cluster: ClusterId,
    /// The backups, in the order in which they were taken.
    pub members: Vec<Member<'a>>,
    /// The range of their sequence numbers, if any has one.
    pub sequences: Option<RangeInclusive<u64>>,
}

impl<'a> History<'a> {
    fn new(id: u32, cluster: ClusterId, mut members: Vec<Member<'a>>) -> Self {
        members.sort_by_key(|member| member.manifest.version);
        // Versions stand still after a clock was ahead, so sequence numbers decide among the
        // backups that have one.
        let mut counted: Vec<_> =
            members.iter().copied().filter(|member| member.sequence.is_some()).collect();
        counted.sort_by_key(|member| member.sequence);
        let sequences = counted
            .first()
            .zip(counted.last())
            .and_then(|(first, last)| Some(first.sequence?..=last.sequence?));
        members
            .iter_mut()
            .filter(|member| member.sequence.is_some())
            .zip(counted)
            .for_each(|(slot, member)| *slot = member);
        Self { id, cluster, members, sequences }
    }

    /// Returns the id as operators see it.
    pub(crate) fn name(&self) -> String {
        format!("{:08x}", self.id)
    }
}

/// Returns the histories, ordered by the times of their first backups. A backup that records no
/// history, such as a manual one, belongs to the history that its cluster had at that time. Those
/// from around a revert could belong to either side, and are kept apart.
pub(crate) fn histories(found: &[Found]) -> Vec<History<'_>> {
    let mut clusters = BTreeMap::<_, Vec<_>>::new();
    for (at, found) in found.iter().enumerate() {
        let Some(manifest) = found.backup.as_ref().map(|backup| &backup.manifest) else { continue };
        let (history, sequence) = manifest
            .origin()
            .position
            .map(|position| (position.history, position.sequence))
            .unzip();
        let member = Member { at, found, manifest, time_ms: manifest.time_ms(), sequence };
        clusters.entry(manifest.cluster.0).or_default().push((history, member));
    }

    let mut all = Vec::new();
    for (cluster, mut members) in clusters {
        members.sort_by_key(|(_, member)| member.time_ms);
        let mut by_id = BTreeMap::<u32, Vec<_>>::new();
        let mut current = None;
        let mut pending = Vec::new();
        let apart = |after: Option<u32>| crc32fast::hash(&cluster) ^ after.unwrap_or(0);
        for (history, member) in members {
            let Some(id) = history else {
                pending.push(member);
                continue;
            };
            let continues =
                current.is_none_or(|current| current == id) && !member.manifest.origin().is_fork;
            by_id
                .entry(if continues { id } else { apart(current) })
                .or_default()
                .append(&mut pending);
            by_id.entry(id).or_default().push(member);
            current = Some(id);
        }

        by_id.entry(current.unwrap_or(apart(None))).or_default().append(&mut pending);
        by_id.retain(|_, members| !members.is_empty());
        all.extend(
            by_id.into_iter().map(|(id, members)| History::new(id, ClusterId(cluster), members)),
        );
    }

    all.sort_by_key(|history| history.members.first().map(|member| member.time_ms));
    all
}
