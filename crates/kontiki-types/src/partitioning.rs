//! The inputs to automatic splits and merges: the cluster's settings, and the measurements that
//! replicas report.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::reshape::Seal;
use crate::{Descriptor, NodeId, Reject};

/// The lowest size limit for splits that can be configured. Size estimates are too coarse for a
/// lower limit.
pub const SPLIT_BYTES_MIN: u64 = 1024 * 1024;
/// The lowest load limit for splits that can be configured, in ms of CPU time per second.
pub(crate) const SPLIT_LOAD_MS_MIN: u64 = 1;

/// A limit above which a partition is split.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SplitLimit {
    /// The cluster chooses the limit.
    #[default]
    Auto,
    /// There is no limit, so this criterion triggers no split.
    Off,
    /// An explicit limit.
    At(u64),
}

/// The settings for automatic splits and merges. They are stored in the system partition.
/// [`Default`] returns the settings of a cluster that has stored none. A new cluster starts with
/// the same settings, except that `merge` is on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PartitionSettings {
    /// The size limit in bytes, counting only the newest version of each key. `Auto` instead splits
    /// above 16 GiB on disk. `Auto` also splits a smaller partition if a disk is small, if smaller
    /// partitions are needed to balance the nodes, or if the partition nears a limit on leases.
    pub split_size: SplitLimit,
    /// The load limit, in ms of CPU time per second. `Auto` scales with the number of cores on the
    /// leader's node.
    pub split_load: SplitLimit,
    /// Whether adjacent partitions are merged automatically once there is no reason to keep them
    /// apart.
    pub merge: bool,
}

impl fmt::Display for PartitionSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = |limit, unit| match limit {
            SplitLimit::Auto => "auto".to_owned(),
            SplitLimit::Off => "off".to_owned(),
            SplitLimit::At(figure) => format!("{figure} {unit}"),
        };
        let size = shown(self.split_size, "bytes");
        let load = shown(self.split_load, "ms/s");
        write!(
            f,
            "split size {size}, split load {load}, merge {}",
            if self.merge { "on" } else { "off" }
        )
    }
}

/// A change to the settings. Settings that it does not set are unchanged.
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

    /// Switches automatic merges on or off. A change that does nothing but switch merges on has a
    /// second effect: merges then treat partition boundaries of [unknown](BoundaryReason::Unknown)
    /// origin like those from automatic splits.
    pub fn merge(self, is_on: bool) -> Self {
        Self { merge: Some(is_on), ..self }
    }

    /// Returns the settings after the change.
    pub fn applied_to(self, now: PartitionSettings) -> Result<PartitionSettings, Reject> {
        let limits = [
            ("split size", self.split_size, SPLIT_BYTES_MIN, "bytes"),
            ("split load", self.split_load, SPLIT_LOAD_MS_MIN, "ms per second"),
        ];
        for (what, limit, least, unit) in limits {
            if let Some(SplitLimit::At(figure)) = limit
                && figure < least
            {
                let why = format!(
                    "the {what} is {figure} {unit}, the lowest is {least}; give more, or switch it \
                     off"
                );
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

/// A node's report on one of its replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicaReport {
    /// The node.
    pub node: NodeId,
    /// The descriptor that the replica has applied, or was created with.
    pub descriptor: Descriptor,
    /// Whether the replica has applied an entry or was created with state. If not, it is waiting
    /// for a snapshot.
    pub has_state: bool,
    /// Set while the partition is frozen, waiting to be merged into its left neighbour.
    pub seal: Option<Seal>,
    /// The size and load. Only a leader that has measured them for the partition's current range
    /// reports them.
    pub figures: Option<Figures>,
    /// The resources of the node.
    pub capacity: Option<Capacity>,
    /// The reason for each boundary between user partitions, keyed by the first internal key after
    /// the boundary. Only the leader of the system partition sets this field, in its report on the
    /// system partition.
    pub boundaries: BTreeMap<Bytes, BoundaryReason>,
    /// Whether an operator has allowed merges to treat partition boundaries of unknown origin like
    /// those from automatic splits. It is reported together with `boundaries`.
    pub merges_unknown: bool,
    /// When the last complete check of the partition's replicas started, in ms since the Unix
    /// epoch.
    pub checked_ms: Option<u64>,
    /// What a replica check has found. It is reported until a later check passes the same span.
    pub finding: Option<crate::check::Finding>,
    /// Whether this replica leads because an operator has recently asked for it. Automatic
    /// placement then leaves the leader alone.
    pub is_requested_leader: bool,
}

impl ReplicaReport {
    /// Creates the report of a replica that has state, is not frozen for a merge, and has no
    /// measurements.
    pub fn new(node: NodeId, descriptor: Descriptor) -> Self {
        let boundaries = BTreeMap::new();
        Self {
            node,
            descriptor,
            has_state: true,
            seal: None,
            figures: None,
            capacity: None,
            boundaries,
            merges_unknown: false,
            checked_ms: None,
            finding: None,
            is_requested_leader: false,
        }
    }
}

/// The resources of a node, as far as they are known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Capacity {
    /// The CPU cores that the node may use, in thousandths of a core.
    pub millicores: Option<u32>,
    /// The size of the file system that holds its data directory.
    pub disk_bytes: Option<u64>,
    /// The free bytes of that file system.
    pub disk_free_bytes: Option<u64>,
}

/// Why there is a boundary between two partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum BoundaryReason {
    /// No reason was recorded, because the boundary comes from a backup or from before cluster
    /// level 13.
    #[default]
    Unknown,
    /// A user requested the boundary. Automatic merges keep it.
    Manual,
    /// A pinned (etcd-compatible) namespace begins or ends here. No merge removes the boundary.
    Pinned,
    /// The boundary was made to give a namespace its own partition.
    Namespace,
    /// The partition was above the size limit.
    Size,
    /// The partition was too large to spread the data evenly over the nodes.
    Balance,
    /// The partition had used more than half of its limit on leases, on leased keys or on their
    /// bytes.
    Leases,
    /// The split allowed another machine to take over part of the leader's load.
    Load,
    /// The split allowed another CPU core to take over part of the work of applying writes.
    Apply,
}

impl BoundaryReason {
    const ALL: [Self; 8] = [
        Self::Manual,
        Self::Pinned,
        Self::Namespace,
        Self::Size,
        Self::Balance,
        Self::Leases,
        Self::Load,
        Self::Apply,
    ];

    /// Returns the name under which the reason is stored, sent and shown.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Manual => "manual",
            Self::Pinned => "pinned",
            Self::Namespace => "namespace",
            Self::Size => "size",
            Self::Balance => "balance",
            Self::Leases => "leases",
            Self::Load => "load",
            Self::Apply => "apply",
        }
    }

    /// Returns the reason with this name, or `Unknown` for a name that a later release introduced.
    pub fn named(name: &str) -> Self {
        Self::ALL.into_iter().find(|reason| reason.name() == name).unwrap_or_default()
    }
}

/// The size and load of a partition, as measured by its leader. Loads are CPU time in us per
/// second, as estimated by a cost model.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Figures {
    /// The estimated size in bytes, counting only the newest version of each key.
    pub size_bytes: u64,
    /// A candidate split key: an internal key near the middle of the data, if the partition is
    /// large enough to have one.
    pub size_cut: Option<Bytes>,
    /// The current load, including the fixed cost of each Raft log entry.
    pub load_us: u64,
    /// The highest load of the last ten minutes. `None` until this leader has observed the current
    /// range for that long.
    pub peak_load_us: Option<u64>,
    /// Where the load is concentrated, once the partition has been hot for two consecutive
    /// measurement windows.
    pub hot: Option<Hot>,
    /// Whether writes go to the end of the key range. If so, a split should give the left half to
    /// the new partition.
    pub writes_at_end: bool,
    /// The size on disk including old versions, but at least `size_bytes`.
    pub stored_bytes: Option<u64>,
    /// A candidate split key: an internal key near the middle of the data on disk, if at least a
    /// fifth of the data is on each side.
    pub stored_cut: Option<Bytes>,
    /// The load of calls, excluding the fixed cost of each Raft log entry. The `Auto` load limit is
    /// compared with this value.
    pub calls_us: u64,
    /// The highest `calls_us` of the last ten minutes. `None` while `peak_load_us` is `None`.
    pub peak_calls_us: Option<u64>,
    /// A candidate split key: an internal key that divides `calls_us` well. Reported only if the
    /// load limit is `Auto` and calls run concurrently.
    pub calls_cut: Option<Bytes>,
    /// The part of `calls_us` that lies to the left of `calls_cut`.
    pub left_calls_us: u64,
    /// The CPU time that each replica spends applying writes, in us per second. A replica uses only
    /// one core for this.
    pub apply_us: u64,
    /// The highest `apply_us` of the last ten minutes. `None` while `peak_load_us` is `None`.
    pub peak_apply_us: Option<u64>,
    /// The highest utilisation among the partition's limits on leases, on leased keys and on their
    /// bytes, in percent.
    pub lease_percent: u64,
    /// A candidate split key: an internal key that divides the leases, leased keys or bytes that
    /// `lease_percent` measures. It is reported once they exceed half of their limit.
    pub lease_cut: Option<Bytes>,
    /// Whether `size_bytes` comes from a small sample that the leader has yet to verify, and may be
    /// off by more than 20 %.
    pub is_size_unverified: bool,
}

/// Where the load of a hot partition is concentrated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hot {
    /// There is a split key that divides the load well.
    Cut {
        /// The first internal key of the right half.
        at: Bytes,
        /// The load of the left half, in us per second.
        left_load_us: u64,
    },
    /// No split key divides the load, because most of it is on or around this internal key.
    Key(Bytes),
}
