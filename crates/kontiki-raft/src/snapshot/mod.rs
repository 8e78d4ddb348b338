//! Snapshot transfers, which catch up a replica that needs entries the log no longer has. The
//! leader sends a point-in-time view of its state, range by range. The receiver stages it next to
//! its own data and then switches to it atomically.
//!
//! ```text
//!   sender                                             receiver
//!   engine view ── Offer(id, vote, log position) ───>  checks: newer, same partition, current leader, enough space
//!               <────── Accept(next chunk) ──────────  resumes where the same transfer was interrupted
//!               ── Chunk 7 ── Chunk 8 ── ... ───────>  verified, staged
//!               <────── Ack 7 ── ... ────────────────  a window of a few chunks
//!               ── Finish(chunks, rows, digest) ────>  if complete: made durable; openraft: install ── engine: replace all ranges at once
//!               <────── Installing ── ... ───────────  repeated until the installation is done
//!               <────── Installed(vote) ─────────────
//! ```
//!
//! Snapshots use a separate connection, so that neither heartbeats nor entries wait behind them.
//! Each side needs memory for only one window of chunks, whatever the size of the partition. All
//! groups of a node share one rate limit and a few transfer slots.
//!
//! - `wire` defines the messages. `registry` keeps an interrupted transfer for a minute. `rate`
//!   limits the network bandwidth, and `room` the disk space.
//! - The sender is in `adapter/snapshot_sender.rs` and the receiver in `node/snapshot_receiver.rs`.
//!
//! **Invariant:** a replica is not modified until the whole snapshot has been received and
//! verified. A crash at any point leaves either the old state or the new one.

pub(crate) mod check_view;
pub(crate) mod rate;
pub(crate) mod registry;
pub(crate) mod room;
pub(crate) mod wire;

use std::sync::Arc;
use std::time::Duration;

use kontiki_types::{Error, ErrorKind, NodeId};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use self::rate::{BESIDE_WRITES, LogLook, Rate};
use crate::base::transport::Transport;

/// Limits for sending and receiving snapshots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotOptions {
    /// The maximum bytes per second that this node sends over all transfers. While clients write,
    /// the limit is a quarter of this. Default 64 MiB/s, minimum 256 KiB/s. If the default is left
    /// unchanged, the node may exceed the limit in order to send four times as fast as the log
    /// grows.
    pub bytes_per_second: u64,
    /// The maximum number of concurrent snapshot transfers in each direction. Default 2, because
    /// more would only share the same rate.
    pub concurrent: usize,
    /// The total size of the rows in one chunk, in bytes. The default and maximum is 1 MiB. A chunk
    /// always holds at least one row.
    pub chunk_bytes: usize,
    /// The disk space in bytes that is left free while a snapshot is received. Default 256 MiB.
    /// This space is reserved for the Raft log, because a log that cannot be written stops the
    /// whole node, whereas a snapshot without space is simply retried.
    pub disk_reserve_bytes: u64,
    /// A snapshot transfer is aborted if it makes no progress for this long, in ms. Default 10 s.
    pub progress_timeout_ms: u64,
    /// How long an interrupted snapshot transfer can be resumed, in ms. The sender's engine
    /// snapshot and the received chunks are kept for that long. Default 60 s.
    pub resume_within_ms: u64,
}

impl Default for SnapshotOptions {
    fn default() -> Self {
        let mib = 1024 * 1024;
        Self {
            bytes_per_second: 64 * mib,
            concurrent: 2,
            chunk_bytes: CHUNK_BYTES_MAX,
            disk_reserve_bytes: 256 * mib,
            progress_timeout_ms: 10_000,
            resume_within_ms: 60_000,
        }
    }
}

/// The maximum chunk size. A chunk, its envelope and one row of the maximum size must fit in a
/// message between nodes.
const CHUNK_BYTES_MAX: usize = 1024 * 1024;
/// The minimum send rate, even while clients write. One row of the maximum size must arrive before
/// the receiver times out.
const BYTES_PER_SECOND_MIN: u64 = 256 * 1024;
pub(crate) const PROGRESS_TIMEOUT_MS_MIN: u64 = 100;
/// The maximum number of unacknowledged chunks. It is enough to keep the connection busy while the
/// receiver writes.
pub(crate) const WINDOW_CHUNKS: usize = 4;

impl SnapshotOptions {
    /// Checks that each value is within its allowed range. If not, returns an `ErrorKind::Config`
    /// error that names the setting.
    pub fn check(&self) -> Result<(), Error> {
        let within = |name: &str, value: u64, least: u64, most: u64| {
            if (least..=most).contains(&value) {
                return Ok(());
            }
            let message = format!("snapshots.{name} is {value}; give it {least} to {most}");
            Err(Error::new(ErrorKind::Config, message))
        };
        within("bytes_per_second", self.bytes_per_second, BYTES_PER_SECOND_MIN, u64::MAX)?;
        within("concurrent", self.concurrent as u64, 1, 64)?;
        within("chunk_bytes", self.chunk_bytes as u64, 1, CHUNK_BYTES_MAX as u64)?;
        within(
            "progress_timeout_ms",
            self.progress_timeout_ms,
            PROGRESS_TIMEOUT_MS_MIN,
            3_600_000,
        )?;
        within("resume_within_ms", self.resume_within_ms, 0, 3_600_000)
    }

    pub(crate) fn progress_timeout(&self) -> Duration {
        Duration::from_millis(self.progress_timeout_ms)
    }

    pub(crate) fn resume_within(&self) -> Duration {
        Duration::from_millis(self.resume_within_ms)
    }

    /// Returns the effective chunk size. A chunk takes at most a quarter of a second at the
    /// configured rate, even while clients write, so that a slow transfer does not look like a
    /// broken one.
    pub(crate) fn chunk_bytes(&self) -> usize {
        let quarter = usize::try_from(self.bytes_per_second / u64::from(4 * BESIDE_WRITES))
            .unwrap_or(CHUNK_BYTES_MAX);
        self.chunk_bytes.min(quarter)
    }
}

/// Awaits one step of a snapshot transfer with a peer. Times out once no bytes have moved for the
/// duration of `progress_timeout`.
pub(crate) async fn while_progressing<T>(
    transport: &dyn Transport,
    peer: NodeId,
    progress_timeout: Duration,
    step: impl Future<Output = T>,
) -> Result<T, Elapsed> {
    let mut step = std::pin::pin!(step);
    let mut wait = progress_timeout;
    loop {
        let result = timeout(wait, &mut step).await;
        if result.is_ok() {
            return result;
        }
        wait = transport
            .last_snapshot_transfer(peer)
            .map_or(Duration::ZERO, |last| progress_timeout.saturating_sub(last.elapsed()));
        if wait.is_zero() {
            return result;
        }
    }
}

/// Statistics of snapshot transfers. The totals count from the start of the node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotStats {
    /// Transfers being sent.
    pub sending: u64,
    /// Transfers being received.
    pub receiving: u64,
    /// Snapshots sent and installed by their receivers.
    pub sent: u64,
    /// Snapshots received and installed here.
    pub installed: u64,
    /// Failed attempts in either direction. Most are resumed.
    pub failed: u64,
    /// Bytes of rows sent.
    pub sent_bytes: u64,
    /// Bytes of rows received.
    pub received_bytes: u64,
    /// Chunks sent.
    pub sent_chunks: u64,
    /// Chunks received.
    pub received_chunks: u64,
}

/// The state that all snapshot transfers of a node share.
pub(crate) struct Shared {
    pub(crate) options: SnapshotOptions,
    pub(crate) rate: Rate,
    pub(crate) sending: Arc<Semaphore>,
    pub(crate) receiving: Arc<Semaphore>,
    /// The totals. The numbers of running transfers come from the semaphores.
    pub(crate) counts: Mutex<SnapshotStats>,
}

impl Shared {
    pub(crate) fn new(options: SnapshotOptions, log: LogLook) -> Arc<Self> {
        let places = || Arc::new(Semaphore::new(options.concurrent));
        let sending = places();
        let receiving = places();
        let is_capped = options.bytes_per_second != SnapshotOptions::default().bytes_per_second;
        let rate = Rate::new(options.bytes_per_second, is_capped, log);
        Arc::new(Self { rate, sending, receiving, counts: Mutex::default(), options })
    }

    pub(crate) fn stats(&self) -> SnapshotStats {
        let busy = |places: &Semaphore| {
            self.options.concurrent.saturating_sub(places.available_permits()) as u64
        };
        SnapshotStats {
            sending: busy(&self.sending),
            receiving: busy(&self.receiving),
            ..*self.counts.lock()
        }
    }
}
