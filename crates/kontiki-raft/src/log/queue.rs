//! Group commit for the node's single Raft log. Every group submits its appends, votes, truncations
//! and purges to one bounded queue. One writer drains the queue, writes all pending requests as one
//! frame with one fsync, and then fires their completions in queue order. There is no timer: the
//! next batch accumulates while the current fsync runs.
//!
//! ```text
//!   group A ── append ─┐
//!   group B ── vote ───┼── queue (tickets in order) ── write ── fsync ── durable ticket ── completions, in order
//!   group C ── append ─┘
//! ```
//!
//! A ticket is a request's sequence number in the queue. Because there is a single FIFO queue,
//! "durable up to ticket t" means that all earlier requests of all groups are on disk.
//!
//! **Invariant:** after a failed write or fsync, nothing more is reported as durable. An fsync is
//! never retried, because the kernel may have dropped the dirty pages (Rebello et al., "Can
//! Applications Recover from fsync Failures?", ATC 2020). A write that failed only for lack of
//! space leaves the log unchanged. In that case the log may resume once every replica whose write
//! was refused has stopped ([`LogQueue::resume`]).

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use kontiki_storage::log::{Log, LogReader, Preallocation, Record};
use kontiki_types::{Fault, PartitionId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

use crate::log::backlog::NodeBacklog;
use crate::log::cache_share::CacheTotal;
use crate::log::disk_speed::{DiskSpeed, Fsyncs};
use crate::log::exec::{Exec, try_blocking};
use crate::log::preallocation::Preallocator;
use crate::log::writer::{Completion, LogWriter, Progress, Request};

/// The maximum number of requests that wait for the writer. A full queue applies backpressure: each
/// group blocks on one append.
const REQUESTS_QUEUED_MAX: usize = 8 * 1024;

/// Where groups queue their log requests. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LogQueue {
    sender: mpsc::Sender<Request>,
    next_ticket: Arc<Mutex<u64>>,
    progress: watch::Receiver<Progress>,
    disk: DiskSpeed,
    backlog: Arc<NodeBacklog>,
    exec: Arc<dyn Exec>,
    /// The total size of the entries that the groups of this log cache in memory.
    pub(crate) cached: Arc<CacheTotal>,
    /// The log's spare segments.
    pub(crate) preallocation: Preallocation,
}

/// Creates a queue, the writer that drains it, and the task that preallocates spare segments.
pub(crate) fn log_queue(log: Log, exec: Arc<dyn Exec>) -> (LogQueue, LogWriter, Preallocator) {
    let (sender, queue) = mpsc::channel(REQUESTS_QUEUED_MAX);
    let (progress, watched) = watch::channel(Progress::default());
    let fsyncs = Fsyncs::default();
    let next_ticket = Arc::default();
    let backlog = Arc::default();
    let cached = Arc::default();
    let preallocation = log.preallocation();
    let queue_end = LogQueue {
        sender,
        next_ticket,
        progress: watched,
        disk: fsyncs.speed(),
        backlog,
        exec,
        cached,
        preallocation: preallocation.clone(),
    };
    let (spare_wanted, wanted) = mpsc::channel(1);
    let preallocator = Preallocator::new(preallocation.clone(), wanted);
    let writer = LogWriter {
        log,
        queue,
        progress,
        fsyncs,
        preallocation,
        spare_wanted,
        cycles: Arc::default(),
    };
    writer.ask_for_spare();
    (queue_end, writer, preallocator)
}

impl LogQueue {
    /// Queues a request and returns its sequence number (ticket). Waits only while the queue is
    /// full.
    pub(crate) async fn push(
        &self,
        records: Vec<Record>,
        completion: Completion,
    ) -> Result<u64, Fault> {
        let Ok(permit) = self.sender.reserve().await else {
            return Err(self.stopped());
        };
        // Assign the ticket and enqueue under one lock, so that ticket order matches queue order.
        let mut next = self.next_ticket.lock();
        *next += 1;
        permit.send(Request { ticket: *next, records, completion });
        Ok(*next)
    }

    /// Queues a request and waits until it is durable.
    pub(crate) async fn push_and_wait(&self, records: Vec<Record>) -> Result<(), Fault> {
        self.request(records, Completion::Wait).await
    }

    /// Queues records, and waits for the result that the writer sends to their completion.
    async fn request(
        &self,
        records: Vec<Record>,
        completion: fn(oneshot::Sender<Result<(), Fault>>) -> Completion,
    ) -> Result<(), Fault> {
        let (done, result) = oneshot::channel();
        self.push(records, completion(done)).await?;
        result.await.unwrap_or_else(|_| Err(self.stopped()))
    }

    /// Reads entries back from the files.
    pub(crate) async fn read(
        &self,
        reader: &LogReader,
        group: PartitionId,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<(u64, Bytes)>, Fault> {
        let reader = reader.clone();
        try_blocking(self.exec.as_ref(), "reading the raft log", move || {
            reader.read(group, range, bytes_max)
        })
        .await
    }

    /// Resumes the log after a transient fault. Call this only after every group that used the log
    /// has stopped. Their refused writes are missing from the log, and reporting a later request as
    /// durable would wrongly imply that those writes are durable too.
    pub(crate) async fn resume(&self) -> Result<(), Fault> {
        self.request(Vec::new(), Completion::Resume).await
    }

    /// Removes the segments that hold no live entry once the requests queued so far are durable.
    pub(crate) async fn shrink(&self) -> Result<(), Fault> {
        self.request(Vec::new(), Completion::Shrink).await
    }

    /// Frees the segments that follow the oldest live entry, as far as that is worth copying their
    /// live entries.
    pub(crate) async fn relocate(&self) -> Result<(), Fault> {
        self.request(Vec::new(), Completion::Relocate).await
    }

    /// Waits until all requests up to the sequence number `ticket` are durable.
    pub(crate) async fn wait_durable(&self, ticket: u64) -> Result<(), Fault> {
        let mut progress = self.progress.clone();
        let reached = progress
            .wait_for(|progress| progress.durable >= ticket || progress.fault.is_some())
            .await;
        match reached {
            Ok(progress) if progress.durable >= ticket => Ok(()),
            Ok(progress) => Err(progress.fault.clone().unwrap_or_else(|| self.stopped())),
            Err(_) => Err(self.stopped()),
        }
    }

    /// Returns the sequence number (ticket) of the last durable request.
    pub(crate) fn durable(&self) -> u64 {
        self.progress.borrow().durable
    }

    /// Returns a function that reads the sequence number of the last durable request without
    /// keeping the queue alive.
    pub(crate) fn counter(&self) -> Arc<dyn Fn() -> u64 + Send + Sync> {
        let progress = self.progress.clone();
        Arc::new(move || progress.borrow().durable)
    }

    /// Returns the apply backlog of all groups.
    pub(crate) fn backlog(&self) -> &Arc<NodeBacklog> {
        &self.backlog
    }

    /// Returns the fsync latency of the log's disk.
    pub(crate) fn disk(&self) -> &DiskSpeed {
        &self.disk
    }

    /// Returns the fault that stopped the log, if any.
    pub(crate) fn fault(&self) -> Option<Fault> {
        self.progress.borrow().fault.clone()
    }

    /// Returns whether the log has failed permanently.
    pub(crate) fn has_ended(&self) -> bool {
        self.progress.borrow().has_ended
    }

    fn stopped(&self) -> Fault {
        self.fault().unwrap_or_else(|| {
            Fault::io("writing the raft log", io::Error::other("the log writer has stopped"))
        })
    }
}
