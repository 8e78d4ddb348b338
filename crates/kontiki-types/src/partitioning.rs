//! What automatic splits and merges go by: the cluster's settings, and the figures that replicas report.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::reshape::Seal;
use crate::{Descriptor, NodeId, Reject};

/// The lowest size limit: below it, the estimates of sizes are too coarse.
pub const SPLIT_BYTES_MIN: u64 = 1024 * 1024;
/// The lowest load limit, in ms of processor time per second.
pub const SPLIT_LOAD_MS_MIN: u64 = 1;

/// A limit above which a partition is split.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SplitLimit {
    /// The cluster chooses it.
    #[default]
    Auto,
    /// No partition is split for this reason.
    Off,
    /// This figure.
    At(u64),
}

/// When partitions split and merge by themselves. The system partition holds them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PartitionSettings {
    /// In bytes of the newest versions. `Auto`: 512 MiB, and more when nodes hold many replicas.
    pub split_size: SplitLimit,
    /// In ms of processor time per second. `Auto`: 400.
    pub split_load: SplitLimit,
    /// Whether small, cold neighbours are merged.
    pub merge: bool,
}

impl fmt::Display for PartitionSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = |limit, unit| match limit {
            SplitLimit::Auto => "auto".to_owned(),
            SplitLimit::Off => "off".to_owned(),
            SplitLimit::At(figure) => format!("{figure} {unit}"),
        };
        let (size, load) = (shown(self.split_size, "bytes"), shown(self.split_load, "ms/s"));
        write!(f, "split size {size}, split load {load}, merge {}", if self.merge { "on" } else { "off" })
    }
}

/// A change of the settings. What it does not name stays.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "a change does nothing until it is given to Client::change_partition_settings"]
pub struct SettingsChange {
    /// See [`PartitionSettings::split_size`].
    pub split_size: Option<SplitLimit>,
    /// See [`PartitionSettings::split_load`].
    pub split_load: Option<SplitLimit>,
    /// See [`PartitionSettings::merge`].
    pub merge: Option<bool>,
}

impl SettingsChange {
    /// Sets the size limit, in bytes.
    pub fn split_size(self, limit: SplitLimit) -> Self {
        Self { split_size: Some(limit), ..self }
    }

    /// Sets the load limit, in ms of processor time per second.
    pub fn split_load(self, limit: SplitLimit) -> Self {
        Self { split_load: Some(limit), ..self }
    }

    /// Switches merging on or off.
    pub fn merge(self, is_on: bool) -> Self {
        Self { merge: Some(is_on), ..self }
    }

    /// The settings after the change.
    pub fn applied_to(self, now: PartitionSettings) -> Result<PartitionSettings, Reject> {
        let limits = [
            ("split size", self.split_size, SPLIT_BYTES_MIN, "bytes"),
            ("split load", self.split_load, SPLIT_LOAD_MS_MIN, "ms per second"),
        ];
        for (what, limit, least, unit) in limits {
            if let Some(SplitLimit::At(figure)) = limit
                && figure < least
            {
                let why = format!("the {what} is {figure} {unit}, the lowest is {least}; give more, or switch it off");
                return Err(Reject::invalid(why));
            }
        }
        Ok(PartitionSettings {
            split_size: self.split_size.unwrap_or(now.split_size),
            split_load: self.split_load.unwrap_or(now.split_load),
            merge: self.merge.unwrap_or(now.merge),
        })
    }
}

/// What a node says of one of its replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicaReport {
    /// The node.
    pub node: NodeId,
    /// The descriptor that the replica has applied, or was created with.
    pub descriptor: Descriptor,
    /// Whether it has applied an entry, or begun with a state. If not, it waits for a snapshot.
    pub has_state: bool,
    /// Set while the partition waits to be absorbed.
    pub seal: Option<Seal>,
    /// Size and load; only from a leader that has measured them under these bounds.
    pub figures: Option<Figures>,
}

impl ReplicaReport {
    /// The report of a replica that has a state, no seal and no figures.
    pub fn new(node: NodeId, descriptor: Descriptor) -> Self {
        Self { node, descriptor, has_state: true, seal: None, figures: None }
    }
}

/// The size and the load of a partition, as its leader measures them. Loads are processor time by a price list, in us
/// per second.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Figures {
    /// Bytes of the newest versions, estimated.
    pub size_bytes: u64,
    /// An internal key near the middle of the data, if the partition is large enough to have one.
    pub size_cut: Option<Bytes>,
    /// The load now.
    pub load_us: u64,
    /// The highest load of the last ten minutes; `None` until this leader has watched these bounds for so long.
    pub peak_load_us: Option<u64>,
    /// Where the load lies, once the partition has been hot for two windows in a row.
    pub hot: Option<Hot>,
    /// Whether writes go to the end of the range, so that the right half should stay with the parent.
    pub writes_at_end: bool,
}

/// Where the load of a hot partition lies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hot {
    /// A cut divides it well.
    Cut {
        /// The first internal key of the right half.
        at: Bytes,
        /// The load of the left half, in us per second.
        left_load_us: u64,
    },
    /// No cut divides it: most of it is on this internal key, or around it.
    Key(Bytes),
}
