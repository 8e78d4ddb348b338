//! The metrics of the node's identity, its peers, the redundancy of partitions, and its disk. Each
//! scrape collects them again, so a former member leaves no series behind.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use kontiki_client::admin::NodeStatus;
use kontiki_types::NodeId;
use kontiki_types::partitioning::Capacity;
use kontiki_types::problem::{Problem, code};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Unit;

use crate::state::redundancy::Redundancy;

/// The total duration of all fsyncs, and their histogram.
pub(crate) type Fsyncs = (Duration, Vec<(Duration, u64)>);

pub(super) fn encode_fsyncs(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    (total, buckets): &Fsyncs,
) -> fmt::Result {
    let seconds =
        |bound: Duration| if bound == Duration::MAX { f64::INFINITY } else { bound.as_secs_f64() };
    let buckets: Vec<_> = buckets.iter().map(|(bound, count)| (seconds(*bound), *count)).collect();
    let count = buckets.iter().map(|(_, count)| count).sum();
    let help = "Duration of an fsync of the raft log";
    let mut histogram =
        encoder.encode_descriptor(name, help, Some(&Unit::Seconds), MetricType::Histogram)?;
    histogram.encode_histogram::<NoLabelSet>(total.as_secs_f64(), count, &buckets, None)
}

pub(super) fn gauge(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    value: u64,
) -> fmt::Result {
    encoder
        .encode_descriptor(name, help, None, MetricType::Gauge)?
        .encode_gauge(&i64::try_from(value).unwrap_or(i64::MAX))
}

/// The values of one scrape.
#[derive(Debug)]
pub(crate) struct HealthMetrics {
    pub status: NodeStatus,
    pub peers_up: BTreeMap<NodeId, bool>,
    pub redundancy: Redundancy,
    pub capacity: Capacity,
    pub certificate_due_ms: Option<u64>,
    pub problems: Vec<Problem>,
    pub tasks: usize,
    /// `None` once the node has stopped.
    pub fsyncs: Option<Fsyncs>,
}

impl HealthMetrics {
    fn encode_identity(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let NodeStatus { node, version, cluster_level, .. } = &self.status;
        let help = "Always 1; the label is the version of the program";
        let mut build = encoder.encode_descriptor("build_info", help, None, MetricType::Gauge)?;
        build.encode_family(&[("version", version.as_str())])?.encode_gauge(&1_i64)?;

        let help = "Always 1; the labels are the id and the zone of this node";
        let id = node.id.0.to_string();
        let mut info = encoder.encode_descriptor("node_info", help, None, MetricType::Gauge)?;
        info.encode_family(&[("node", id.as_str()), ("zone", node.zone.as_str())])?
            .encode_gauge(&1_i64)?;

        let help = "The cluster level that this node uses";
        gauge(encoder, "cluster_level", help, cluster_level.0.into())
    }

    fn encode_peers(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let help = "1 if another member answered the last ping of this node";
        let mut up = encoder.encode_descriptor("peer_up", help, None, MetricType::Gauge)?;
        for (peer, is_up) in &self.peers_up {
            up.encode_family(&[("peer", peer.0)])?.encode_gauge(&i64::from(*is_up))?;
        }
        let help = "Round-trip time of pings to another member, as a moving average";
        let mut trips = encoder.encode_descriptor(
            "peer_round_trip",
            help,
            Some(&Unit::Seconds),
            MetricType::Gauge,
        )?;
        for (peer, took_us) in &self.status.round_trips_us {
            trips
                .encode_family(&[("peer", peer.0)])?
                .encode_gauge(&Duration::from_micros(*took_us).as_secs_f64())?;
        }
        Ok(())
    }

    fn encode_redundancy(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut gauge = |name, help, count: usize| gauge(encoder, name, help, count as u64);
        let help = "Partitions of the cluster with fewer reachable voters than they should have, \
                    as seen from this node";
        gauge("partitions_under_replicated", help, self.redundancy.under_replicated)?;
        let help = "Partitions of the cluster without a reachable leader, as seen from this node";
        gauge("partitions_without_leader", help, self.redundancy.without_leader)?;
        let help = "Partitions of the cluster with a majority of their voters in one of several \
                    zones or hosts";
        gauge("partitions_at_zone_risk", help, self.redundancy.at_zone_risk)
    }

    fn encode_problems(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut counts = BTreeMap::<_, i64>::new();
        for problem in &self.problems {
            let known =
                code::SECTIONS.iter().map(|(code, _)| *code).find(|code| *code == problem.code);
            *counts.entry((known.unwrap_or("other"), problem.severity.name())).or_default() += 1;
        }
        let help = "Problems of the cluster that kontiki doctor lists, as seen from this node";
        let mut family = encoder.encode_descriptor("problems", help, None, MetricType::Gauge)?;
        for ((code, severity), count) in counts {
            family
                .encode_family(&[("code", code), ("severity", severity)])?
                .encode_gauge(&count)?;
        }
        Ok(())
    }

    fn encode_disk(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let sizes = [
            (
                "disk_size",
                "Size of the file system of the data directory",
                self.capacity.disk_bytes,
            ),
            (
                "disk_free",
                "Free space on the file system of the data directory",
                self.capacity.disk_free_bytes,
            ),
        ];
        // Omit unknown sizes, because a disk that has not been measured yet must not look full.
        for (name, help, bytes) in sizes {
            let Some(bytes) = bytes else { continue };
            let mut gauge =
                encoder.encode_descriptor(name, help, Some(&Unit::Bytes), MetricType::Gauge)?;
            gauge.encode_gauge(&i64::try_from(bytes).unwrap_or(i64::MAX))?;
        }
        self.fsyncs.as_ref().map_or(Ok(()), |fsyncs| encode_fsyncs(encoder, "log_fsync", fsyncs))
    }
}

impl Collector for HealthMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.encode_identity(&mut encoder)?;
        let help = "Live tasks of the node's tokio runtime, including the application's if it \
                    shares the runtime";
        gauge(&mut encoder, "runtime_tasks", help, self.tasks as u64)?;
        self.encode_peers(&mut encoder)?;
        self.encode_redundancy(&mut encoder)?;
        self.encode_problems(&mut encoder)?;
        self.encode_disk(&mut encoder)
    }
}
