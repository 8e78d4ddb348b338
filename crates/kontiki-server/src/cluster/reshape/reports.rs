//! The replicas' reports about their ranges, and the conclusions drawn from the reports of all
//! nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use kontiki_placement::namespaces::between_namespaces;
use kontiki_raft::Group;
use kontiki_types::key::NAMESPACE_PREFIX_BYTES;
use kontiki_types::limits::SPLIT_KEY_BYTES_MAX;
use kontiki_types::partitioning::{BoundaryReason, Figures, Hot, PartitionSettings, ReplicaReport};
use kontiki_types::{Bytes, Descriptor, KeyRange, NodeId, PartitionId, PartitionMap, Role};
use tokio::time::timeout;

use crate::cluster::system::system_write::leading;
use crate::state::this_node::ThisNode;

/// The timeout of a request for one node's reports.
const REPORT_TIMEOUT: Duration = Duration::from_millis(700);

/// Returns a report for each running replica of this node.
pub(crate) fn own(this: &ThisNode) -> Vec<ReplicaReport> {
    let capacity = *this.meters.capacity.lock();
    let report = |group: &Group| {
        let mut report = ReplicaReport::new(this.node, Descriptor::clone(&group.descriptor()));
        report.has_state = group.reader().has_state();
        report.seal = group.reader().seal();
        let figures = this
            .meters
            .figures(group.partition(), group.descriptor().epoch.bounds)
            .filter(|_| group.is_leader());
        report.figures =
            figures.map(|figures| with_usable_split_keys(figures, &report.descriptor.range));
        report.capacity = Some(capacity);
        report.is_requested_leader = this.leaders.is_requested(group);
        let checks = group.reader().check_state();
        report.checked_ms = Some(checks.completed_ms).filter(|ms| *ms > 0);
        report.finding = checks.finding.as_ref().map(|(finding, _)| finding.clone());
        report
    };
    this.replicas.all().iter().filter(|group| group.fault().is_none()).map(report).collect()
}

/// Adds the reason for each split key to the system partition's report, if this node leads that
/// partition. If the disk hangs, the reports are sent without the reasons.
pub(crate) async fn add_boundaries(this: &ThisNode, reports: &mut [ReplicaReport]) {
    let report = reports.iter_mut().find(|report| report.descriptor.id == PartitionId::SYSTEM);
    let (Some(report), Ok(system)) = (report, leading(&this.replicas, PartitionId::SYSTEM)) else {
        return;
    };
    let Ok(Ok(held)) = timeout(REPORT_TIMEOUT / 2, this.system.read(&system)).await else { return };
    report.merges_unknown = held.merges_unknown;
    for pair in held.map.partitions.windows(2).skip(1) {
        let at = &pair[1].range.start;
        let reason = if pair.iter().any(Descriptor::is_pinned) {
            BoundaryReason::Pinned
        } else if held.partitioning.cuts.contains(at) {
            BoundaryReason::Manual
        } else {
            held.reasons.get(at).copied().unwrap_or_default()
        };
        report.boundaries.insert(at.clone(), reason);
    }
}

/// Truncates the keys in `figures` to the maximum length of a split key, and drops proposed split
/// keys that then fall outside the range.
fn with_usable_split_keys(mut figures: Figures, range: &KeyRange) -> Figures {
    let short =
        |key: Bytes| key.slice(..key.len().min(NAMESPACE_PREFIX_BYTES + SPLIT_KEY_BYTES_MAX));
    let is_inside = |at: &Bytes| *at != range.start && range.contains(at);
    figures.size_cut =
        figures.size_cut.map(short).map(|at| between_namespaces(at, range)).filter(is_inside);
    for split_key in [&mut figures.stored_cut, &mut figures.lease_cut, &mut figures.calls_cut] {
        *split_key = split_key.take().map(short).filter(is_inside);
    }
    figures.hot = figures.hot.map(|hot| match hot {
        Hot::Cut { at, left_load_us } if is_inside(&short(at.clone())) => {
            Hot::Cut { at: short(at), left_load_us }
        }
        Hot::Cut { at: key, .. } | Hot::Key(key) => Hot::Key(short(key)),
    });
    figures
}

/// Collects the reports of all `nodes` that respond.
pub(crate) async fn gather(
    this: &ThisNode,
    nodes: impl Iterator<Item = NodeId>,
    settings: Option<PartitionSettings>,
) -> Vec<ReplicaReport> {
    let Ok(client) = this.network.poller(REPORT_TIMEOUT) else { return Vec::new() };
    join_all(nodes.map(|node| client.rpc().reports_of(node, settings)))
        .await
        .into_iter()
        .flatten()
        .flatten()
        .collect()
}

/// Returns the partitions that must not be split or merged now. A partition is included if the
/// replica that holds its keys on one of its nodes, other than a joining one, has a different range
/// epoch than the map, has no data yet, or is sealed for a merge. If splits followed each other
/// faster than replicas apply them, snapshots would pile up.
pub(crate) fn unsettled(map: &PartitionMap, reports: &[ReplicaReport]) -> BTreeSet<PartitionId> {
    let mut unsettled = BTreeSet::new();
    for ReplicaReport { node, descriptor, has_state, seal, .. } in reports {
        for (at, _) in map.cut(&descriptor.range).unwrap_or_default() {
            let known = &map.partitions[at];
            let is_settled = (known.id, known.epoch.bounds)
                == (descriptor.id, descriptor.epoch.bounds)
                && *has_state
                && seal.is_none();
            let role = known.replica_on(*node).map(|replica| replica.role);
            if !is_settled && role.is_some_and(|role| role != Role::Joining) {
                unsettled.insert(known.id);
            }
        }
    }
    unsettled
}
