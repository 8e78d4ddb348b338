//! Something that is wrong with a cluster, and what to do about it. `status`, `doctor`, the console
//! and the metrics all show these values.

use std::collections::BTreeMap;
use std::fmt;

use crate::{NodeId, PartitionId};

/// How urgently a [`Problem`] needs an operator. The more urgent severity compares greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Severity {
    /// Worth knowing, and possibly intended.
    Note,
    /// The cluster serves, but tolerates less than it should.
    Warning,
    /// Calls fail, or may return wrong data.
    Critical,
}

impl Severity {
    /// Returns `note`, `warning` or `critical`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Note => "note",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// Something that is wrong with a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
    /// The kind of problem, such as `disk-full`. Codes stay the same in all releases, while the
    /// texts may change.
    pub code: String,
    /// How urgent it is.
    pub severity: Severity,
    /// The affected node, unless the problem concerns partitions or the whole cluster.
    pub node: Option<NodeId>,
    /// What is wrong.
    pub summary: String,
    /// What to do.
    pub remedy: String,
}

impl Problem {
    /// Creates a problem that concerns no particular node.
    pub fn new(
        code: &str,
        severity: Severity,
        summary: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self {
            code: code.to_owned(),
            severity,
            node: None,
            summary: summary.into(),
            remedy: remedy.into(),
        }
    }

    /// Attributes the problem to a node.
    pub fn on(self, node: NodeId) -> Self {
        Self { node: Some(node), ..self }
    }

    /// Returns the page and section of the manual that explain the repair.
    pub fn manual(&self) -> String {
        let section = code::SECTIONS.iter().find(|(code, _)| *code == self.code);
        "docs/operate/repair.md".to_owned()
            + &section.map(|(_, section)| format!("#{section}")).unwrap_or_default()
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {} [{} {}]", self.summary, self.remedy, self.severity.name(), self.code)
    }
}

/// What one node contributes to the list of problems, beyond its status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeProblems {
    /// The node.
    pub node: NodeId,
    /// The problems that only this node can see. They quote no keys.
    pub problems: Vec<Problem>,
    /// The node's wall clock, in ms since the Unix epoch.
    pub wall_ms: u64,
    /// The interval of scheduled backups, or 0 without a schedule.
    pub backup_interval_ms: u64,
    /// The time of the newest scheduled backup that the node knows of, or 0.
    pub backup_ms: u64,
    /// The time of the newest scheduled backup that was found equal to the cluster, or 0.
    pub backup_proven_ms: u64,
    /// The links to the members that the node has pinged.
    pub links: BTreeMap<NodeId, PeerLink>,
    /// The age in ms of the latest unplanned elections in which the node has taken part, by
    /// partition and term.
    pub elections: BTreeMap<(PartitionId, u64), u64>,
    /// The time from which the node's certificate should be replaced.
    pub certificate_due_ms: Option<u64>,
}

/// What a node's pings show about its link to another member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerLink {
    /// How long ago the last answered ping was sent, if any was answered. `None` too if the last
    /// probe of the link has failed, so that clients of every release refuse a stop that relies on
    /// it.
    pub answered_ago_ms: Option<u64>,
    /// Whether all pings have failed for some seconds.
    pub is_broken: bool,
    /// The round-trip time that the election timeout allows, if most recent pings took longer.
    pub slower_than_ms: Option<u64>,
    /// Whether the other member's pings still arrive, although the link to it is broken.
    pub is_one_way: bool,
    /// Whether new connections fail, although pings on an older one are answered.
    pub blocks_connections: bool,
    /// Whether large pings are lost, although small ones are answered.
    pub drops_large_packets: bool,
    /// Why one end refuses the other's credentials, if that is what fails the pings or the new
    /// connections.
    pub refusal: Option<String>,
}

impl NodeProblems {
    /// Creates the contribution of a node that knows of no links, elections or certificate.
    pub fn new(
        node: NodeId,
        problems: Vec<Problem>,
        wall_ms: u64,
        [backup_interval_ms, backup_ms]: [u64; 2],
    ) -> Self {
        Self { node, problems, wall_ms, backup_interval_ms, backup_ms, ..Self::default() }
    }
}

/// The values of [`Problem::code`].
#[allow(missing_docs, reason = "the manual explains each code")]
pub mod code {
    pub const NO_MAJORITY: &str = "no-majority";
    pub const NO_LEADER: &str = "no-leader";
    pub const UNDER_REPLICATED: &str = "under-replicated";
    pub const TOO_FEW_REPLICAS: &str = "too-few-replicas";
    pub const REPLICA_LAGS: &str = "replica-lags";
    pub const HOT_KEY: &str = "hot-key";
    pub const ZONE_RISK: &str = "zone-risk";
    pub const ZONE_UNKNOWN: &str = "zone-unknown";
    pub const CHECK_FAILED: &str = "check-failed";
    pub const REPLICA_DIVERGED: &str = "replica-diverged";
    pub const DATA_DAMAGED: &str = "data-damaged";
    pub const NODE_DOWN: &str = "node-down";
    pub const NODE_FAULT: &str = "node-fault";
    pub const REPLICA_STOPPED: &str = "replica-stopped";
    pub const LOOP_STOPPED: &str = "loop-stopped";
    pub const NODE_NOT_READY: &str = "node-not-ready";
    pub const NODE_DISTRUSTED: &str = "node-distrusted";
    pub const NODE_OPEN: &str = "node-open";
    pub const NODE_LEAVING: &str = "node-leaving";
    pub const MOVE_WAITS: &str = "move-waits";
    pub const NODE_IDS_LOW: &str = "node-ids-low";
    pub const MIXED_VERSIONS: &str = "mixed-versions";
    pub const TWO_CLUSTERS: &str = "two-clusters";
    pub const FOREIGN_NODE: &str = "foreign-node";
    pub const DISK_FULL: &str = "disk-full";
    pub const DISK_ALMOST_FULL: &str = "disk-almost-full";
    pub const CERTIFICATE_EXPIRES: &str = "certificate-expires";
    pub const BACKUP_OVERDUE: &str = "backup-overdue";
    pub const BACKUP_FAILED: &str = "backup-failed";
    pub const BACKUP_DIFFERS: &str = "backup-differs";
    pub const BACKUP_LEFTOVERS: &str = "backup-leftovers";
    pub const CLOCK_WRONG: &str = "clock-wrong";
    pub const BAD_SETTING: &str = "bad-setting";
    pub const LINK_BROKEN: &str = "link-broken";
    pub const LINK_SLOW: &str = "link-slow";
    pub const ELECTIONS_REPEATED: &str = "elections-repeated";
    pub const WRITES_STALLED: &str = "writes-stalled";
    pub const QUOTA_REACHED: &str = "quota-reached";
    pub const PORT_UNAVAILABLE: &str = "port-unavailable";

    /// Each code with its section in `docs/operate/repair.md`.
    pub const SECTIONS: &[(&str, &str)] = &[
        (NO_MAJORITY, "a-partition-has-no-leader"),
        (NO_LEADER, "a-partition-has-no-leader"),
        (UNDER_REPLICATED, "a-partition-has-too-few-replicas"),
        (TOO_FEW_REPLICAS, "a-partition-has-too-few-replicas"),
        (REPLICA_LAGS, "a-replica-lags"),
        (HOT_KEY, "calls-are-slow"),
        (ZONE_RISK, "one-zone-holds-a-majority"),
        (ZONE_UNKNOWN, "a-zone-is-unknown"),
        (CHECK_FAILED, "replicas-differ"),
        (REPLICA_DIVERGED, "a-replica-has-diverged"),
        (DATA_DAMAGED, "data-files-are-damaged"),
        (NODE_DOWN, "a-node-is-down"),
        (NODE_FAULT, "a-node-reports-a-fault"),
        (REPLICA_STOPPED, "a-node-reports-a-fault"),
        (LOOP_STOPPED, "a-node-reports-a-fault"),
        (NODE_NOT_READY, "a-node-is-not-ready"),
        (NODE_DISTRUSTED, "a-node-is-distrusted"),
        (NODE_OPEN, "a-node-is-open"),
        (NODE_LEAVING, "a-change-is-under-way"),
        (MOVE_WAITS, "a-change-is-under-way"),
        (NODE_IDS_LOW, "node-ids-run-out"),
        (MIXED_VERSIONS, "a-change-is-under-way"),
        (TWO_CLUSTERS, "there-are-two-clusters"),
        (FOREIGN_NODE, "there-are-two-clusters"),
        (DISK_FULL, "a-disk-is-full"),
        (DISK_ALMOST_FULL, "a-disk-is-almost-full"),
        (CERTIFICATE_EXPIRES, "a-certificate-expires"),
        (BACKUP_OVERDUE, "a-backup-is-overdue"),
        (BACKUP_FAILED, "a-backup-is-overdue"),
        (BACKUP_DIFFERS, "a-backup-differs-from-the-cluster"),
        (BACKUP_LEFTOVERS, "old-backups-are-left-over"),
        (CLOCK_WRONG, "a-clock-is-wrong"),
        (BAD_SETTING, "a-setting-cannot-work"),
        (LINK_BROKEN, "a-link-is-broken-or-slow"),
        (LINK_SLOW, "a-link-is-broken-or-slow"),
        (ELECTIONS_REPEATED, "elections-repeat"),
        (WRITES_STALLED, "writes-are-stalled"),
        (QUOTA_REACHED, "a-quota-is-reached"),
        (PORT_UNAVAILABLE, "a-port-refuses-all-calls"),
    ];
}
