//! Group commit for the node's single Raft log. Every group submits its appends, votes, truncations and purges to one
//! bounded queue. One writer drains the queue, writes all pending requests as one frame with one fsync, and then fires
//! their completions in queue order. There is no timer: the next batch accumulates while the current fsync runs.
//!
//! ```text
//!   group A ── append ─┐
//!   group B ── vote ───┼── queue (tickets in order) ── write ── fsync ── durable ticket ── completions, in order
//!   group C ── append ─┘
//! ```
//!
//! A ticket is a request's sequence number in the queue. Because there is a single FIFO queue, "durable up to ticket t"
//! means that all earlier requests of all groups are on disk.
//!
//! **Invariant:** after a failed write or fsync, nothing more is reported as durable. An fsync is never retried, because
//! the kernel may have dropped the dirty pages (Rebello et al., "Can Applications Recover from fsync Failures?", ATC 2020).
//! A write that failed only for lack of space leaves the log unchanged. In that case the log may resume once every replica
//! whose write was refused has stopped ([`LogQueue::resume`]).

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::executor::block_on;
use kontiki_storage::engine::{CallAges, CallSlot};
use kontiki_storage::log::{Log, LogReader, Preallocation, Record};
use kontiki_types::{Fault, PartitionId, limits};
use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Duration, Instant};

use crate::base::type_config::TypeConfig;
use crate::base::worker::recv_after_turn;
use crate::log::backlog::NodeBacklog;
use crate::log::cache_share::CacheTotal;
use crate::log::disk_speed::{DiskSpeed, Fsyncs};
use crate::log::exec::{Exec, try_blocking};
use crate::log::preallocation::Preallocator;

/// The maximum number of requests that wait for the writer. A full queue applies backpressure: each group blocks on one
/// append.
const REQUESTS_QUEUED_MAX: usize = 8 * 1024;

/// An fsync slower than this is logged, because to the other nodes a stalled disk looks like a missing leader.
const FSYNC_SLOW: Duration = Duration::from_secs(1);

/// The sequence number (ticket) of the last durable request, and the fault that stopped the log, if any.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    pub(crate) durable: u64,
    pub(crate) fault: Option<Fault>,
    /// Whether the log has failed permanently.
    pub(crate) has_ended: bool,
}

/// What happens when a request is durable.
pub(crate) enum Completion {
    /// Call openraft's append callback.
    Append(IOFlushed<TypeConfig>),
    /// Notify a waiting caller.
    Wait(oneshot::Sender<Result<(), Fault>>),
    /// Do nothing. The request only needs its place in the write order.
    Ignore,
    /// Resume the log after a transient fault.
    Resume(oneshot::Sender<Result<(), Fault>>),
}

/// A batch that has been written and is waiting for its fsync.
struct Turn {
    batch: Vec<Request>,
    written: Result<(), Fault>,
    since: Instant,
    under_way: CallSlot,
}

struct Request {
    ticket: u64,
    records: Vec<Record>,
    completion: Completion,
}

impl Request {
    fn size_bytes(&self) -> usize {
        self.records
            .iter()
            .map(|record| if let Record::Entry { head, body, .. } = record { head.len() + body.len() } else { 64 })
            .sum()
    }
}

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
}

/// The consumer of the log queue, which owns the log. Run it on a dedicated thread.
pub struct LogWriter {
    log: Log,
    queue: mpsc::Receiver<Request>,
    progress: watch::Sender<Progress>,
    fsyncs: Fsyncs,
    preallocation: Preallocation,
    /// Wakes the [`Preallocator`].
    spare_wanted: mpsc::Sender<()>,
    turns: Arc<CallAges>,
}

/// Creates a queue, the writer that drains it, and the task that preallocates spare segments.
pub(crate) fn log_queue(log: Log, exec: Arc<dyn Exec>) -> (LogQueue, LogWriter, Preallocator) {
    let (sender, queue) = mpsc::channel(REQUESTS_QUEUED_MAX);
    let (progress, watched) = watch::channel(Progress::default());
    let fsyncs = Fsyncs::default();
    let (next_ticket, backlog, cached) = (Arc::default(), Arc::default(), Arc::default());
    let queue_end = LogQueue { sender, next_ticket, progress: watched, disk: fsyncs.speed(), backlog, exec, cached };
    let (spare_wanted, wanted) = mpsc::channel(1);
    let preallocation = log.preallocation();
    let preallocator = Preallocator::new(preallocation.clone(), wanted);
    let writer = LogWriter { log, queue, progress, fsyncs, preallocation, spare_wanted, turns: Arc::default() };
    writer.ask_for_spare();
    (queue_end, writer, preallocator)
}

impl LogQueue {
    /// Queues a request and returns its sequence number (ticket). Waits only while the queue is full.
    pub(crate) async fn push(&self, records: Vec<Record>, completion: Completion) -> Result<u64, Fault> {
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
        let (done, result) = oneshot::channel();
        self.push(records, Completion::Wait(done)).await?;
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
        try_blocking(self.exec.as_ref(), "reading the raft log", move || reader.read(group, range, bytes_max)).await
    }

    /// Resumes the log after a transient fault. Call this only after every group that used the log has stopped. Their refused
    /// writes are missing from the log, and reporting a later request as durable would wrongly imply that those writes are
    /// durable too.
    pub(crate) async fn resume(&self) -> Result<(), Fault> {
        let (done, result) = oneshot::channel();
        self.push(Vec::new(), Completion::Resume(done)).await?;
        result.await.unwrap_or_else(|_| Err(self.stopped()))
    }

    /// Waits until all requests up to the sequence number `ticket` are durable.
    pub(crate) async fn wait_durable(&self, ticket: u64) -> Result<(), Fault> {
        let mut progress = self.progress.clone();
        let reached = progress.wait_for(|progress| progress.durable >= ticket || progress.fault.is_some()).await;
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

    /// Returns a function that reads the sequence number of the last durable request without keeping the queue alive.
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
        self.fault().unwrap_or_else(|| Fault::io("writing the raft log", io::Error::other("the log writer has stopped")))
    }
}

impl LogWriter {
    /// Registers each write-and-fsync cycle in `turns` while it runs, for hang detection.
    pub(crate) fn watched_by(self, turns: Arc<CallAges>) -> Self {
        Self { turns, ..self }
    }

    /// Writes until all groups have dropped the queue. Blocks, so it needs an OS thread.
    pub fn run(mut self) {
        while let Some(first) = block_on(recv_after_turn(&mut self.queue)) {
            let turn = self.write(first);
            self.finish(turn);
        }
    }

    /// Runs the writer as a task, for an executor without threads. `fsync_takes` returns the simulated duration of each fsync. If
    /// the simulated machine crashes during that time, the batch is written but not synced.
    pub async fn run_inline(self, mut fsync_takes: impl FnMut() -> Duration + Send) {
        self.run_inline_with(move || tokio::time::sleep(fsync_takes())).await;
    }

    /// Like [`LogWriter::run_inline`], but each fsync lasts until a future completes.
    pub async fn run_inline_with<F: Future<Output = ()>>(mut self, mut fsync: impl FnMut() -> F + Send) {
        while let Some(first) = recv_after_turn(&mut self.queue).await {
            let turn = self.write(first);
            fsync().await;
            self.finish(turn);
        }
    }

    /// The first half of a write-and-fsync cycle: writes the pending requests, as many as fit into one log frame, in one write.
    fn write(&mut self, first: Request) -> Turn {
        let under_way = self.turns.begin();
        let mut bytes = first.size_bytes();
        let mut batch = vec![first];
        while bytes < limits::FRAME_BYTES_MAX {
            let Ok(request) = self.queue.try_recv() else { break };
            bytes += request.size_bytes();
            batch.push(request);
        }
        let records: Vec<Record> = batch.iter_mut().flat_map(|request| std::mem::take(&mut request.records)).collect();
        // A full disk leaves the log usable, but the refused records are missing. So keep failing, because reporting a later
        // request as durable would wrongly imply that those records are durable too.
        let earlier = self.progress.borrow().fault.clone();
        let written = match earlier {
            Some(fault) => Err(fault),
            None => self.log.write(&records),
        };
        Turn { batch, written, since: Instant::now(), under_way }
    }

    /// The second half of a write-and-fsync cycle: performs the fsync, then fires the completions in order.
    fn finish(&mut self, turn: Turn) {
        let Turn { batch, written, since, under_way } = turn;
        let durable = batch.last().map_or(0, |request| request.ticket);
        let result = written.and_then(|()| self.sync(since));
        drop(under_way);
        match &result {
            Ok(()) => self.progress.send_modify(|progress| progress.durable = durable),
            Err(fault) => self.progress.send_modify(|progress| {
                if progress.fault.is_none() {
                    tracing::error!(%fault, "the raft log failed: this node stops accepting writes");
                    progress.fault = Some(fault.clone());
                }
                progress.has_ended = !self.log.is_alive();
            }),
        }
        for request in batch {
            match request.completion {
                // Resuming here is safe: the other requests of this batch either came earlier or belong to replicas that have
                // stopped.
                Completion::Resume(done) => drop(done.send(self.resume())),
                completion => completion.fire(&result),
            }
        }
        self.ask_for_spare();
    }

    fn resume(&self) -> Result<(), Fault> {
        let fault = self.progress.borrow().fault.clone();
        match fault {
            Some(fault) if !self.log.is_alive() => Err(fault),
            None => Ok(()),
            Some(fault) => {
                tracing::warn!(%fault, "the raft log resumes after a transient fault");
                self.progress.send_modify(|progress| progress.fault = None);
                Ok(())
            }
        }
    }

    /// Syncs the log and records the time elapsed since `since`.
    fn sync(&mut self, since: Instant) -> Result<(), Fault> {
        self.log.sync()?;
        let took = since.elapsed();
        if took > FSYNC_SLOW {
            tracing::warn!(
                took_ms = took.as_millis(),
                "a slow fsync of the log held up all writes of this node: see what else uses its disk"
            );
        }
        self.fsyncs.note(took);
        Ok(())
    }

    fn ask_for_spare(&self) {
        if self.preallocation.wanted() {
            // A full channel means that a request is already pending. A closed one means that this log does not
            // preallocate.
            let _ = self.spare_wanted.try_send(());
        }
    }
}

impl Completion {
    fn fire(self, result: &Result<(), Fault>) {
        match self {
            Self::Append(flushed) => flushed.io_completed(result.clone().map_err(io::Error::from)),
            Self::Wait(done) | Self::Resume(done) => {
                let _ = done.send(result.clone());
            }
            Self::Ignore => {}
        }
    }
}
