//! Options for a node's groups: Raft timers, log retention and history retention. The defaults suit
//! round trips of up to 300 ms. All nodes of a cluster must use the same timers, because leader
//! leases and elections depend on matching timeouts.

use std::time::Duration;

use kontiki_types::{Error, ErrorKind, limits};
use openraft::{Config, SnapshotPolicy};

/// A follower no longer counts as quiescent after it has missed this many heartbeats in a row.
const HEARTBEATS_MISSED_MAX: u32 = 3;

/// Raft timers, in ms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftOptions {
    /// How often a leader sends heartbeats.
    pub heartbeat_ms: u64,
    /// The minimum of the random part of an election timeout.
    pub election_min_ms: u64,
    /// The maximum of the random part of an election timeout, and also the length of the leader
    /// lease. A follower starts an election after this time plus a random time between
    /// `election_min_ms` and `election_max_ms`.
    pub election_max_ms: u64,
    /// A group quiesces after this long without writes. A quiescent group uses almost no resources.
    pub rest_after_ms: u64,
}

impl Default for RaftOptions {
    /// With the defaults, a dead leader is replaced after 0.95 to 1.25 s.
    fn default() -> Self {
        Self { heartbeat_ms: 100, election_min_ms: 350, election_max_ms: 600, rest_after_ms: 5000 }
    }
}

impl RaftOptions {
    /// Checks that the timers are consistent. If not, returns an `ErrorKind::Config` error that
    /// lists them.
    pub fn check(&self) -> Result<(), Error> {
        self.config("kontiki".to_owned()).map(drop)
    }

    /// Returns the validated openraft configuration. Two of its settings matter for safety. Leader
    /// restore is off, because a leader that resumed its own term after a crash could have a
    /// shorter log than it has acknowledged. And openraft never triggers snapshots or purges
    /// itself, because only this crate knows what is durably applied.
    pub(crate) fn config(&self, cluster_name: String) -> Result<Config, Error> {
        let config = Config {
            cluster_name,
            heartbeat_interval: self.heartbeat_ms.max(1),
            election_timeout_min: self.election_min_ms,
            election_timeout_max: self.election_max_ms,
            heartbeat_min_interval: Some(self.heartbeat_ms / 2),
            enable_pre_vote: Some(true),
            enable_leader_restore: Some(false),
            // `upkeep/heartbeat.rs` handles quorum loss instead. openraft's own handling would
            // suppress the heartbeat that wakes a quiescent group.
            quorum_loss_probe_interval: None,
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            max_payload_entries: 300,
            max_append_entries: Some(4096),
            api_channel_size: Some(4096),
            backoff: Some("100ms 200ms 400ms 800ms 1s".to_owned()),
            ..Config::default()
        };

        config.validate().map_err(|error| {
            let message = format!(
                "the Raft timers do not fit together: {error}; heartbeat_ms is {}, election_min_ms \
                 {}, election_max_ms {}",
                self.heartbeat_ms, self.election_min_ms, self.election_max_ms
            );
            Error::new(ErrorKind::Config, message)
        })
    }

    /// Returns the interval to which the heartbeat and election deadlines of a node's groups are
    /// aligned. This is a little over half the heartbeat interval, so that a heartbeat is due at
    /// every second tick.
    pub(crate) fn tick(&self) -> Duration {
        (Duration::from_millis(self.heartbeat_ms) * 13 / 25).min(self.lease() / 10)
    }

    /// Returns how often a node sends the heartbeat for its quiescent groups. One or two can be
    /// lost before a leader's lease expires.
    pub(crate) fn quiescent_heartbeat(&self) -> Duration {
        Duration::from_millis(
            self.heartbeat_ms.saturating_mul(2).min(self.election_max_ms / 3).max(1),
        )
    }

    /// Returns how long heartbeats may go unanswered. After that, a follower no longer counts as
    /// quiescent, and a leader no longer counts as confirmed by a majority.
    pub(crate) fn silent_after(&self) -> Duration {
        self.quiescent_heartbeat() * (HEARTBEATS_MISSED_MAX + 1)
    }

    /// Returns how long a node must be unresponsive before groups may quiesce without waiting for
    /// their replicas on that node.
    pub(crate) fn gone_after(&self) -> Duration {
        Duration::from_millis(self.rest_after_ms) + 2 * self.silent_after()
    }

    /// Returns how long a replica waits for the reply to a heartbeat or a vote request. After that,
    /// an election has begun anyway.
    pub(crate) fn reply_timeout(&self) -> Duration {
        self.lease() + Duration::from_millis(self.election_min_ms)
    }

    /// Returns the leader lease. A replica that received a message from its leader within this time
    /// votes for no other candidate.
    pub(crate) fn lease(&self) -> Duration {
        Duration::from_millis(self.election_max_ms)
    }
}

/// How much of the Raft log is kept. A group's log is trimmed when it exceeds any of these limits,
/// except for entries that a replica still needs.
///
/// With the default values, a node may exceed these limits so that a lagging replica of a large
/// partition can catch up from the log instead of a snapshot. Changing any value disables this.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogRetention {
    /// The maximum size of one group's entries in bytes. Default 128 MiB.
    pub bytes_per_group: u64,
    /// The maximum number of entries of one group. Each takes about 20 bytes of memory. Default
    /// 100,000.
    pub entries_per_group: u64,
    /// The approximate maximum age of entries in ms. Entries may become up to twice as old. Default
    /// 10 min.
    pub age_ms: u64,
    /// The maximum size of the node's log files in bytes. Above half of this size, groups that have
    /// entries in the oldest files are trimmed. Default 1 GiB.
    pub node_bytes: u64,
    /// How often the logs are checked, in ms. Default 1 s.
    pub every_ms: u64,
}

impl Default for LogRetention {
    fn default() -> Self {
        let mib = 1024 * 1024;
        Self {
            bytes_per_group: 128 * mib,
            entries_per_group: 100_000,
            age_ms: 600_000,
            node_bytes: 1024 * mib,
            every_ms: 1000,
        }
    }
}

impl LogRetention {
    /// Returns how many bytes of unapplied entries a node may have before its followers apply
    /// backpressure to their leaders. Entries cannot be trimmed before they are applied, so a small
    /// log also requires a small backlog.
    pub(crate) fn backlog_bytes_max(&self) -> u64 {
        (self.bytes_per_group / 4).min(limits::APPLY_BACKLOG_BYTES_MAX as u64)
    }

    /// Checks that no value is below its minimum. Otherwise returns an `ErrorKind::Config` error
    /// that names the setting.
    pub fn check(&self) -> Result<(), Error> {
        let least = [
            ("bytes_per_group", self.bytes_per_group, 1024),
            ("entries_per_group", self.entries_per_group, 16),
            ("age_ms", self.age_ms, 1000),
            ("node_bytes", self.node_bytes, 1024),
            ("every_ms", self.every_ms, 1),
        ];
        match least.into_iter().find(|(_, value, least)| value < least) {
            Some((name, value, least)) => {
                let message = format!("log_retention.{name} is {value}; give it {least} or more");
                Err(Error::new(ErrorKind::Config, message))
            }
            None => Ok(()),
        }
    }
}

/// How long old versions are kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryOptions {
    /// How long a version stays readable after it is overwritten, in ms. Snapshots, scans and
    /// incremental backups that began earlier rely on this. Use the same value on every node. For
    /// each partition, the leader's value applies. Default one hour.
    pub retention_ms: u64,
    /// A slice of a partition is compacted to remove old versions only if that frees at least this
    /// many bytes. Default 4 MiB.
    pub reclaim_bytes_min: u64,
}

impl Default for HistoryOptions {
    fn default() -> Self {
        Self { retention_ms: limits::RETENTION_MS, reclaim_bytes_min: 4 * 1024 * 1024 }
    }
}

impl HistoryOptions {
    /// Checks that the retention is not below its minimum. Otherwise returns an `ErrorKind::Config`
    /// error.
    pub fn check(&self) -> Result<(), Error> {
        let given = self.retention_ms;
        let least = limits::RETENTION_MS_MIN;
        if given >= least {
            return Ok(());
        }
        let message = format!(
            "retention is {given} ms; give it at least {least}: scans and backups read at one \
             version for as long"
        );
        Err(Error::new(ErrorKind::Config, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid_and_leader_restore_is_off() {
        let config = RaftOptions::default().config("c".into()).expect("valid");
        assert_eq!(config.enable_leader_restore, Some(false));
        assert_eq!(config.enable_pre_vote, Some(true));
    }

    #[test]
    fn timers_that_do_not_fit_are_refused_with_their_values() {
        let options = RaftOptions {
            heartbeat_ms: 500,
            election_min_ms: 300,
            election_max_ms: 600,
            ..RaftOptions::default()
        };
        let error = options.config("c".into()).expect_err("heartbeat above election");
        assert_eq!(error.kind(), ErrorKind::Config);
        assert!(error.to_string().contains("heartbeat_ms is 500"), "{error}");
    }

    #[test]
    fn a_log_retention_that_keeps_nothing_is_refused_by_name() {
        assert!(LogRetention::default().check().is_ok());
        let error = LogRetention { entries_per_group: 1, ..LogRetention::default() }
            .check()
            .expect_err("too few");
        assert!(error.to_string().contains("entries_per_group is 1"), "{error}");
    }

    #[test]
    fn a_retention_that_keeps_nothing_is_refused_with_its_value() {
        assert!(HistoryOptions::default().check().is_ok());
        for retention_ms in [0, 999] {
            let error = HistoryOptions { retention_ms, ..HistoryOptions::default() }
                .check()
                .expect_err("too short");
            assert!(
                error
                    .to_string()
                    .contains(&format!("retention is {retention_ms} ms; give it at least 1000")),
                "{error}"
            );
        }
    }
}
