//! The sizes of namespaces in the partitions that this node leads, and the usage that the other
//! nodes last reported. `cluster/namespaces` updates both.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki_storage::size::{Precision, Size};
use kontiki_types::namespace::{Usage, Usages};
use kontiki_types::{NamespaceId, NodeId, PartitionId, Version};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::{Instant, sleep_until};

use super::allowance::Allowance;

/// How long a namespace's counts are kept after a node has last asked for them.
const WANTED_FOR: Duration = Duration::from_secs(30);
/// How long a node reports that it has dropped a count. The answers to one poll are at most this
/// far apart, so a poll cannot miss both the former leader and its successor.
const HAND_OVER_TIME: Duration = Duration::from_millis(500);
/// How long the last usage report of an unresponsive node still counts. After that, other nodes
/// lead its partitions.
const REPORT_HOLDS: Duration = Duration::from_secs(5);
/// The minimum pause between two size measurements of full namespaces. The pause is also at least
/// three times the duration of the last measurement.
const REMEASURE_PAUSE: Duration = Duration::from_millis(50);

/// The `load_us` with which an answer to a poll for counts says that some of the namespace's keys
/// are in no count. No release reads the load from such an answer, and sums saturate, so the mark
/// carries over to the total. Nodes send it to each other.
const INCOMPLETE: u64 = u64::MAX;

/// Marks a count as lacking some of its namespace's keys.
pub(crate) fn mark_incomplete(count: &mut Usage) {
    count.load_us = INCOMPLETE;
}

/// Returns whether a count, or any part of a sum of counts, is marked as incomplete.
pub(crate) fn is_incomplete(count: &Usage) -> bool {
    count.load_us == INCOMPLETE
}

/// The keys of one namespace in one partition: the partition, its range epoch, and the namespace.
pub(crate) type PieceName = (PartitionId, u64, NamespaceId);

/// The size of one namespace in one partition.
#[derive(Clone, Debug)]
pub(crate) struct Estimate {
    pub(crate) size: Size,
    /// When the estimate began. `clock` is the partition's clock at that time.
    pub(crate) at: Instant,
    pub(crate) clock: Version,
}

/// The local size estimates of namespaces, and the other nodes' latest usage reports.
#[derive(Default)]
pub(crate) struct UsageBook {
    sizes: Mutex<Sizes>,
    /// Limits the thorough measurements of namespaces.
    pub allowance: Allowance,
    /// The rounds in which the wanted namespaces are counted.
    pub counting: Rounds,
    /// The rounds in which the total sizes of pinned namespaces are counted again.
    pub recounting: Rounds,
    /// The other nodes' exact sizes of the namespaces that may have reached their byte quota.
    pub heard_counts: Reports,
    /// When the last measurement of the namespaces at their byte quota began, and when the next may
    /// begin. Locked during a measurement.
    remeasured: tokio::sync::Mutex<Option<(Instant, Instant)>>,
}

#[derive(Default)]
struct Sizes {
    estimates: BTreeMap<PieceName, Estimate>,
    /// The latest exact sizes.
    counts: BTreeMap<PieceName, Estimate>,
    /// When a count of a namespace was last dropped, because its partition has another leader or
    /// range.
    handed_over: BTreeMap<NamespaceId, Instant>,
    /// The namespaces whose exact size a node has recently asked for, and when.
    wanted: BTreeMap<NamespaceId, Instant>,
}

impl UsageBook {
    pub(crate) fn estimate(&self, piece: &PieceName) -> Option<Estimate> {
        self.sizes.lock().estimates.get(piece).cloned()
    }

    /// Returns the latest exact size.
    pub(crate) fn count(&self, piece: &PieceName) -> Option<Estimate> {
        self.sizes.lock().counts.get(piece).cloned()
    }

    /// Stores a measurement. Measurements overlap, so a later one may have been stored already.
    pub(crate) fn record(&self, piece: PieceName, new: Estimate) {
        let Sizes { estimates, counts, wanted, .. } = &mut *self.sizes.lock();
        if counts.get(&piece).is_none_or(|known| known.at <= new.at) {
            if new.size.precision == Precision::Exact {
                counts.insert(piece, new.clone());
            } else if !wanted.contains_key(&piece.2) {
                counts.remove(&piece);
            }
        }

        let combined = match estimates.remove(&piece) {
            Some(known) if known.at > new.at => {
                Estimate { size: known.size.after(&new.size), ..known }
            }
            Some(known) => Estimate { size: new.size.after(&known.size), ..new },
            None => new,
        };
        estimates.insert(piece, combined);
    }

    /// Drops the sizes of the pieces that this node no longer leads, and the requests for counts
    /// that have lapsed. Returns the namespaces that have recently lost a count in this way.
    pub(crate) fn forget_all_but(&self, led: &BTreeSet<PieceName>) -> Vec<NamespaceId> {
        let Sizes { estimates, counts, handed_over, wanted } = &mut *self.sizes.lock();
        estimates.retain(|name, _| led.contains(name));
        wanted.retain(|_, asked| asked.elapsed() < WANTED_FOR);

        handed_over.retain(|_, at| at.elapsed() < HAND_OVER_TIME);
        handed_over.extend(
            counts.keys().filter(|name| !led.contains(name)).map(|name| (name.2, Instant::now())),
        );
        counts.retain(|name, _| led.contains(name));
        handed_over.keys().copied().collect()
    }

    /// Records that a node has asked for the exact sizes of these namespaces.
    pub(crate) fn note_wanted(&self, namespaces: impl Iterator<Item = NamespaceId>) {
        let now = Instant::now();
        self.sizes.lock().wanted.extend(namespaces.map(|id| (id, now)));
    }

    pub(crate) fn wanted(&self) -> BTreeSet<NamespaceId> {
        self.sizes.lock().wanted.keys().copied().collect()
    }

    /// Waits for a measurement that begins after this call. Concurrent callers share one, so
    /// `measure` may not be run.
    pub(crate) async fn remeasure(&self, measure: impl Future<Output = ()>) {
        let arrived = Instant::now();
        let mut last = self.remeasured.lock().await;
        if last.is_none_or(|(began, _)| began <= arrived) {
            sleep_until(last.map_or(arrived, |(_, next)| next)).await;
            let began = Instant::now();
            // Set the pause first, so that the next caller honours the pause even if this caller is
            // cancelled.
            *last = Some((last.map_or(arrived, |(before, _)| before), began + REMEASURE_PAUSE));
            measure.await;
            *last = Some((began, Instant::now() + REMEASURE_PAUSE.max(3 * began.elapsed())));
        }
    }
}

/// Lets calls ask one loop for a round of its work, and wait for the end of a round.
#[derive(Default)]
pub(crate) struct Rounds {
    asked: Notify,
    ended: Notify,
}

impl Rounds {
    pub(crate) fn ask(&self) {
        self.asked.notify_one();
    }

    /// Completes when the first round after this call ends, even if it is polled only later. That
    /// round may have begun earlier.
    pub(crate) fn next_end(&self) -> Notified<'_> {
        self.ended.notified()
    }

    pub(crate) async fn until_asked(&self) {
        self.asked.notified().await;
    }

    pub(crate) fn end(&self) {
        self.ended.notify_waiters();
    }
}

/// For each other node, when it was last polled and what it reported.
#[derive(Default)]
pub(crate) struct Reports(Mutex<BTreeMap<NodeId, (Instant, Usages)>>);

impl Reports {
    /// Adds the answers to a poll that began at `asked`, and returns the reports that still hold.
    pub(crate) fn update(
        &self,
        asked: Instant,
        answers: impl Iterator<Item = (NodeId, Usages)>,
    ) -> Vec<Usages> {
        let mut reports = self.0.lock();
        reports.extend(answers.map(|(node, usages)| (node, (asked, usages))));
        reports.retain(|_, (asked, _)| asked.elapsed() < REPORT_HOLDS);
        reports.values().map(|(_, usages)| usages.clone()).collect()
    }
}
