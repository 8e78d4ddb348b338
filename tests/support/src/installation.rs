//! Follows a node's snapshot installation through its log and metrics, for tests that kill the node
//! at a particular step.

use std::path::PathBuf;

use kontiki_types::PartitionId;
use tokio::time::{Duration, Instant, sleep};

use crate::processes::{self, DEADLINE, figure};
use crate::program;

/// The `--log` filter with which a node logs each step.
pub const LOG: &str = "info,openraft=error,kontiki_raft::node::snapshot_receiver=debug";
/// The messages that a node logs at the stages of installing a snapshot, in order.
const COMPLETE: &str = "all of a snapshot is here";
const DURABLE: &str = "a snapshot is durable";
const INSTALLED: &str = "a snapshot was installed";
/// The polling interval, which is very short because the final steps are brief.
const ASK_EVERY: Duration = Duration::from_millis(1);

/// A stage of a snapshot's installation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// This many bytes of snapshots have been received since the node started.
    Received(u64),
    /// The whole snapshot has been received, and is being made durable.
    Complete,
    /// The snapshot is durable, and is replacing the replica's state.
    Durable,
    /// The snapshot has been installed.
    Installed,
}

/// A node that is about to receive a snapshot of a partition.
#[derive(Debug)]
pub struct Receiver {
    http: String,
    log: PathBuf,
    /// The length of the node's log file before the node was started.
    before: usize,
    partition: String,
}

impl Receiver {
    /// Creates the receiver. Call this before the node is started.
    pub fn new(http: String, log: PathBuf, partition: PartitionId) -> Self {
        let before = if log.exists() { program::tail(&log, usize::MAX).len() } else { 0 };
        Self { http, log, before, partition: format!("partition={partition}") }
    }

    /// Counts the log lines about the partition that contain `what`, since the receiver was
    /// created.
    fn said(&self, what: &str) -> usize {
        let log = program::tail(&self.log, usize::MAX);
        let since = log.get(self.before..).unwrap_or_default();
        since.lines().filter(|line| line.contains(what) && line.contains(&self.partition)).count()
    }

    /// Returns whether the node's log output shows that it is at the stage `moment`. Check again
    /// after killing the node, because it may have advanced in between.
    pub fn is_at(&self, moment: Moment) -> bool {
        match moment {
            Moment::Received(_) => self.said(INSTALLED) == 0,
            Moment::Complete => self.said(COMPLETE) > self.said(DURABLE),
            Moment::Durable => self.said(DURABLE) > self.said(INSTALLED),
            Moment::Installed => self.said(INSTALLED) > 0,
        }
    }

    /// Returns a metric from the node's `/metrics`, or 0 if the node does not respond.
    pub async fn figure(&self, name: &str) -> u64 {
        processes::get(&self.http, "/metrics")
            .await
            .map_or(0, |(_, metrics)| figure(&metrics, name))
    }

    /// Waits until the node reaches `moment`, or until the snapshot is installed, in which case the
    /// moment was missed.
    ///
    /// # Panics
    ///
    /// If neither happens in time.
    pub async fn reaches(&self, moment: Moment) {
        let until = Instant::now() + DEADLINE;
        loop {
            let is_there = match moment {
                Moment::Received(bytes) => {
                    self.figure("kontiki_snapshot_received_bytes_total").await >= bytes
                }
                // The other stages are so brief that only the log output can be polled fast enough.
                _ => self.is_at(moment),
            };
            if is_there || self.said(INSTALLED) > 0 {
                return;
            }
            assert!(
                Instant::now() < until,
                "{moment:?} does not come:\n{}",
                program::tail(&self.log, 30)
            );
            sleep(ASK_EVERY).await;
        }
    }
}
