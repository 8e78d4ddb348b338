//! Converts splits, merges, their settings and replica reports to and from protobuf.

use kontiki_types::command::Route;
use kontiki_types::partitioning::{
    BoundaryReason, Capacity, Figures, Hot, PartitionSettings, ReplicaReport, SettingsChange,
    SplitLimit,
};
use kontiki_types::reshape::{Reshaped, Seal};
use kontiki_types::{Epoch, NodeId, PartitionId, Reject};

use super::{descriptor, descriptor_to};
use crate::v1::{self, figures, split_limit::Limit};

impl From<Reshaped> for v1::ReshapeResponse {
    fn from(Reshaped { changed, partitions, gone, .. }: Reshaped) -> Self {
        Self {
            changed,
            partitions: partitions.iter().map(descriptor_to).collect(),
            gone_partition_id: gone.map(|id| id.0),
        }
    }
}

impl From<v1::ReshapeResponse> for Reshaped {
    fn from(wire: v1::ReshapeResponse) -> Self {
        let mut reshaped =
            Self::new(wire.changed, wire.partitions.into_iter().map(descriptor).collect());
        reshaped.gone = wire.gone_partition_id.map(PartitionId);
        reshaped
    }
}

impl From<SplitLimit> for v1::SplitLimit {
    fn from(limit: SplitLimit) -> Self {
        let limit = match limit {
            SplitLimit::Auto => None,
            SplitLimit::Off => Some(Limit::Off(true)),
            SplitLimit::At(figure) => Some(Limit::At(figure)),
        };
        Self { limit }
    }
}

impl From<v1::SplitLimit> for SplitLimit {
    fn from(wire: v1::SplitLimit) -> Self {
        match wire.limit {
            None => Self::Auto,
            Some(Limit::Off(_)) => Self::Off,
            Some(Limit::At(figure)) => Self::At(figure),
        }
    }
}

impl From<SettingsChange> for v1::PartitionSettings {
    fn from(SettingsChange { split_size, split_load, merge, .. }: SettingsChange) -> Self {
        Self {
            split_size: split_size.map(Into::into),
            split_load: split_load.map(Into::into),
            merge,
        }
    }
}

impl From<v1::PartitionSettings> for SettingsChange {
    fn from(wire: v1::PartitionSettings) -> Self {
        let mut change = Self::default();
        change.split_size = wire.split_size.map(Into::into);
        change.split_load = wire.split_load.map(Into::into);
        change.merge = wire.merge;
        change
    }
}

impl From<PartitionSettings> for v1::PartitionSettings {
    fn from(PartitionSettings { split_size, split_load, merge, .. }: PartitionSettings) -> Self {
        SettingsChange::default().split_size(split_size).split_load(split_load).merge(merge).into()
    }
}

impl TryFrom<v1::PartitionSettings> for PartitionSettings {
    type Error = Reject;

    fn try_from(wire: v1::PartitionSettings) -> Result<Self, Reject> {
        SettingsChange::from(wire).applied_to(Self::default())
    }
}

impl From<ReplicaReport> for v1::ReplicaReport {
    fn from(report: ReplicaReport) -> Self {
        let seal = report.seal.map(|Seal { into, index }| v1::Seal {
            into_partition_id: into.partition.0,
            into_conf: into.epoch.conf,
            into_bounds: into.epoch.bounds,
            index,
        });

        let capacity = report.capacity.map(|capacity| v1::Capacity {
            millicores: capacity.millicores,
            disk_bytes: capacity.disk_bytes,
            disk_free_bytes: capacity.disk_free_bytes,
        });
        let boundary = |(key, reason): (_, BoundaryReason)| v1::Boundary {
            key,
            reason: reason.name().to_owned(),
        };

        Self {
            node_id: report.node.0,
            descriptor: Some(descriptor_to(&report.descriptor)),
            has_state: report.has_state,
            seal,
            figures: report.figures.map(Into::into),
            capacity,
            boundaries: report.boundaries.into_iter().map(boundary).collect(),
            merges_unknown: report.merges_unknown,
            checked_ms: report.checked_ms,
            finding: report.finding.map(Into::into),
            is_requested_leader: report.is_requested_leader,
        }
    }
}

impl TryFrom<v1::ReplicaReport> for ReplicaReport {
    type Error = Reject;

    fn try_from(wire: v1::ReplicaReport) -> Result<Self, Reject> {
        let of = wire
            .descriptor
            .ok_or_else(|| Reject::invalid("the replica report has no partition"))?;
        let mut report = Self::new(NodeId(wire.node_id), descriptor(of));
        report.seal = wire.seal.map(|seal| {
            let epoch = Epoch { conf: seal.into_conf, bounds: seal.into_bounds };
            Seal {
                into: Route { partition: PartitionId(seal.into_partition_id), epoch },
                index: seal.index,
            }
        });
        report.has_state = wire.has_state;
        report.figures = wire.figures.map(Into::into);
        report.capacity = wire.capacity.map(|wire| {
            let mut capacity = Capacity::default();
            capacity.millicores = wire.millicores;
            capacity.disk_bytes = wire.disk_bytes;
            capacity.disk_free_bytes = wire.disk_free_bytes;
            capacity
        });
        report.boundaries = wire
            .boundaries
            .into_iter()
            .map(|wire| (wire.key, BoundaryReason::named(&wire.reason)))
            .collect();
        report.is_requested_leader = wire.is_requested_leader;
        report.merges_unknown = wire.merges_unknown;
        report.checked_ms = wire.checked_ms;
        report.finding = wire.finding.map(Into::into);
        Ok(report)
    }
}

impl From<Figures> for v1::Figures {
    fn from(all: Figures) -> Self {
        let (hot, left_load_us) = match all.hot {
            None => (None, 0),
            Some(Hot::Cut { at, left_load_us }) => (Some(figures::Hot::HotCut(at)), left_load_us),
            Some(Hot::Key(key)) => (Some(figures::Hot::HotKey(key)), 0),
        };
        Self {
            size_bytes: all.size_bytes,
            size_cut: all.size_cut,
            load_us: all.load_us,
            peak_load_us: all.peak_load_us,
            hot,
            left_load_us,
            writes_at_end: all.writes_at_end,
            stored_bytes: all.stored_bytes,
            apply_us: all.apply_us,
            peak_apply_us: all.peak_apply_us,
            lease_percent: all.lease_percent,
            lease_cut: all.lease_cut,
            stored_cut: all.stored_cut,
            calls_us: all.calls_us,
            peak_calls_us: all.peak_calls_us,
            calls_cut: all.calls_cut,
            left_calls_us: all.left_calls_us,
            is_size_unverified: all.is_size_unverified,
        }
    }
}

impl From<v1::Figures> for Figures {
    fn from(wire: v1::Figures) -> Self {
        let mut all = Self::default();
        all.size_bytes = wire.size_bytes;
        all.size_cut = wire.size_cut;
        all.writes_at_end = wire.writes_at_end;
        all.load_us = wire.load_us;
        all.peak_load_us = wire.peak_load_us;
        all.stored_bytes = wire.stored_bytes;
        all.apply_us = wire.apply_us;
        all.peak_apply_us = wire.peak_apply_us;
        all.lease_percent = wire.lease_percent;
        all.lease_cut = wire.lease_cut;
        all.stored_cut = wire.stored_cut;
        all.calls_us = wire.calls_us;
        all.peak_calls_us = wire.peak_calls_us;
        all.calls_cut = wire.calls_cut;
        all.left_calls_us = wire.left_calls_us;
        all.is_size_unverified = wire.is_size_unverified;
        all.hot = wire.hot.map(|hot| match hot {
            figures::Hot::HotCut(at) => Hot::Cut { at, left_load_us: wire.left_load_us },
            figures::Hot::HotKey(key) => Hot::Key(key),
        });
        all
    }
}
