//! The metrics of splits and merges, and of the partition sizes and loads that trigger them.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use kontiki_types::PartitionId;
use kontiki_types::partitioning::{Figures, Hot};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

use super::{Durations, Label, NodeGauge, PartitionGauge, PartitionLabels};

#[derive(Default)]
pub(crate) struct PartitionMetrics {
    size_bytes: PartitionGauge,
    size_unverified: PartitionGauge,
    stored_bytes: PartitionGauge,
    load_ratio: Family<PartitionLabels, Gauge<f64, AtomicU64>>,
    hot_without_split_key: PartitionGauge,
    splits: Family<Label, Counter>,
    merges: Family<Label, Counter>,
    /// The buckets span 0.5 ms to 16 s.
    child_starts: Durations<500, 2, 16>,
    children_waiting: NodeGauge,
    /// The widest window of write batches among this node's leaders.
    pub(crate) write_window: NodeGauge,
}

impl PartitionMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        let help = "Bytes of the newest versions of a partition that this node leads, estimated";
        registry.register_with_unit("partition_size", help, Unit::Bytes, self.size_bytes.clone());
        let help = "1 if the size of a partition that this node leads is unverified, and may be \
                    off by more than 20 %";
        registry.register("partition_size_unverified", help, self.size_unverified.clone());
        let help = "Bytes on disk of a partition that this node leads, including old versions, and \
                    at least its size";
        registry.register_with_unit(
            "partition_stored",
            help,
            Unit::Bytes,
            self.stored_bytes.clone(),
        );
        let help = "Processor time per second of a partition that this node leads, estimated by a \
                    cost model";
        registry.register("partition_load_ratio", help, self.load_ratio.clone());
        let help =
            "1 if a partition that this node leads is hot, and no split key divides its load";
        registry.register("partition_hot_without_cut", help, self.hot_without_split_key.clone());
        registry.register(
            "partition_splits",
            "Splits that this node has ordered, by reason",
            self.splits.clone(),
        );
        registry.register(
            "partition_merges",
            "Merges that this node has driven, by outcome",
            self.merges.clone(),
        );
        let help = "Time from applying a split until the new partition has a leader";
        registry.register_with_unit(
            "partition_birth",
            help,
            Unit::Seconds,
            self.child_starts.0.clone(),
        );
        registry.register(
            "births_waiting",
            "Replicas that a split has made and that are not open yet",
            self.children_waiting.clone(),
        );
        let help = "Most batches of writes that a leader on this node allows in flight; above 2, \
                    disks or network are the limit";
        registry.register("write_window", help, self.write_window.clone());
    }

    pub(crate) fn split(&self, reason: &'static str) {
        self.splits.get_or_create(&[("reason", reason)]).inc();
    }

    /// Counts one finished merge, successful or not.
    pub(crate) fn merge(&self, end: &'static str) {
        self.merges.get_or_create(&[("end", end)]).inc();
    }

    /// Records how long each new partition took to get a leader, for the splits since the last
    /// call. `waiting` is the number of new partitions that have yet to be opened.
    pub(crate) fn child_starts(&self, took: &[Duration], waiting: usize) {
        took.iter().for_each(|took| self.child_starts.0.observe(took.as_secs_f64()));
        self.children_waiting.set(waiting as u64);
    }

    /// Records the size and load of a partition, or removes them if `figures` is `None`.
    pub(crate) fn figures(&self, partition: PartitionId, figures: Option<&Figures>) {
        let labels = PartitionLabels { partition: partition.0 };
        let Some(figures) = figures else {
            self.size_bytes.remove(&labels);
            self.size_unverified.remove(&labels);
            self.stored_bytes.remove(&labels);
            self.load_ratio.remove(&labels);
            self.hot_without_split_key.remove(&labels);
            return;
        };
        self.size_bytes.get_or_create(&labels).set(figures.size_bytes);
        self.size_unverified.get_or_create(&labels).set(figures.is_size_unverified.into());
        self.stored_bytes
            .get_or_create(&labels)
            .set(figures.stored_bytes.unwrap_or(figures.size_bytes));
        self.load_ratio
            .get_or_create(&labels)
            .set(Duration::from_micros(figures.load_us).as_secs_f64());
        self.hot_without_split_key
            .get_or_create(&labels)
            .set(matches!(figures.hot, Some(Hot::Key(_))).into());
    }
}
