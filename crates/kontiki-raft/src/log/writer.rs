//! The log's only writer, and the requests that it takes from the queue. `queue.rs` describes the
//! group commit and its invariant.

use std::io;
use std::sync::Arc;

use futures::executor::block_on;
use kontiki_storage::engine::{CallAges, CallSlot};
use kontiki_storage::log::{Log, Preallocation, Record};
use kontiki_types::{Fault, limits};
use openraft::storage::IOFlushed;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Duration, Instant};

use crate::base::type_config::TypeConfig;
use crate::base::worker::recv_after_iteration;
use crate::log::disk_speed::Fsyncs;

/// An fsync slower than this is logged, because to the other nodes a stalled disk looks like a
/// missing leader.
const FSYNC_SLOW: Duration = Duration::from_secs(1);

/// The sequence number (ticket) of the last durable request, and the fault that stopped the log, if
/// any.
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
    /// Remove the segments that hold no live entry.
    Shrink(oneshot::Sender<Result<(), Fault>>),
    /// Free the segments that follow the oldest live entry.
    Relocate(oneshot::Sender<Result<(), Fault>>),
}

/// A batch that has been written and is waiting for its fsync.
struct Cycle {
    batch: Vec<Request>,
    written: Result<(), Fault>,
    since: Instant,
    under_way: CallSlot,
}

pub(super) struct Request {
    pub(super) ticket: u64,
    pub(super) records: Vec<Record>,
    pub(super) completion: Completion,
}

impl Request {
    fn size_bytes(&self) -> usize {
        self.records
            .iter()
            .map(|record| {
                if let Record::Entry { head, body, .. } = record {
                    head.len() + body.len()
                } else {
                    64
                }
            })
            .sum()
    }
}

/// The consumer of the log queue, which owns the log. Run it on a dedicated thread.
pub struct LogWriter {
    pub(super) log: Log,
    pub(super) queue: mpsc::Receiver<Request>,
    pub(super) progress: watch::Sender<Progress>,
    pub(super) fsyncs: Fsyncs,
    pub(super) preallocation: Preallocation,
    /// Wakes the `Preallocator`.
    pub(super) spare_wanted: mpsc::Sender<()>,
    pub(super) cycles: Arc<CallAges>,
}

impl LogWriter {
    /// Registers each write-and-fsync cycle in `cycles` while it runs, for hang detection.
    pub(crate) fn watched_by(self, cycles: Arc<CallAges>) -> Self {
        Self { cycles, ..self }
    }

    /// Writes until all groups have dropped the queue. Blocks, so it needs an OS thread.
    pub fn run(mut self) {
        while let Some(first) = block_on(recv_after_iteration(&mut self.queue)) {
            let cycle = self.write(first);
            self.finish(cycle);
        }
    }

    /// Runs the writer as a task, for an executor without threads. Each fsync lasts until a future
    /// from `fsync` completes. If the simulated machine crashes during that time, the batch is
    /// written but not synced.
    pub async fn run_inline_with<F: Future<Output = ()>>(
        mut self,
        mut fsync: impl FnMut() -> F + Send,
    ) {
        while let Some(first) = recv_after_iteration(&mut self.queue).await {
            let cycle = self.write(first);
            fsync().await;
            self.finish(cycle);
        }
    }

    /// The first half of a write-and-fsync cycle: writes the pending requests, as many as fit into
    /// one log frame, in one write.
    fn write(&mut self, first: Request) -> Cycle {
        let under_way = self.cycles.begin();
        let mut bytes = first.size_bytes();
        let mut batch = vec![first];
        while bytes < limits::FRAME_BYTES_MAX {
            let Ok(request) = self.queue.try_recv() else { break };
            bytes += request.size_bytes();
            batch.push(request);
        }
        let records: Vec<Record> =
            batch.iter_mut().flat_map(|request| std::mem::take(&mut request.records)).collect();
        // A full disk leaves the log usable, but the refused records are missing. So keep failing,
        // because reporting a later request as durable would wrongly imply that those records are
        // durable too.
        let earlier = self.progress.borrow().fault.clone();
        let written = match earlier {
            Some(fault) => Err(fault),
            None => self.log.write(&records),
        };
        Cycle { batch, written, since: Instant::now(), under_way }
    }

    /// The second half of a write-and-fsync cycle: performs the fsync, then fires the completions
    /// in order.
    fn finish(&mut self, cycle: Cycle) {
        let Cycle { batch, written, since, under_way } = cycle;
        let durable = batch.last().map_or(0, |request| request.ticket);
        let result = written.and_then(|()| self.sync(since));
        drop(under_way);

        match &result {
            Ok(()) => self.progress.send_modify(|progress| progress.durable = durable),
            Err(fault) => self.progress.send_modify(|progress| {
                if progress.fault.is_none() {
                    tracing::error!(
                        %fault,
                        "the raft log failed: this node stops accepting writes"
                    );
                    progress.fault = Some(fault.clone());
                    self.preallocation.note_fault(fault);
                }
                progress.has_ended = !self.log.is_alive();
            }),
        }

        for request in batch {
            match request.completion {
                // Resuming here is safe: the other requests of this batch either came earlier or
                // belong to replicas that have stopped.
                Completion::Resume(done) => drop(done.send(self.resume())),
                Completion::Shrink(done) => {
                    drop(done.send(result.clone().and_then(|()| self.shrink())))
                }
                Completion::Relocate(done) => {
                    drop(done.send(result.clone().and_then(|()| self.relocate())))
                }
                completion => completion.fire(&result),
            }
        }
        self.ask_for_spare();
    }

    /// If this poisons the log, the next write reports it.
    fn shrink(&mut self) -> Result<(), Fault> {
        let _under_way = self.cycles.begin();
        self.log.shrink()
    }

    /// If this poisons the log, the next write reports it.
    fn relocate(&mut self) -> Result<(), Fault> {
        let _under_way = self.cycles.begin();
        self.log.relocate(|fault| {
            tracing::error!(
                %fault,
                "a segment of the raft log cannot be read, and is kept as it is"
            )
        })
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
                "a slow fsync of the log held up all writes of this node: see what else uses its \
                 disk"
            );
        }
        self.fsyncs.note(took);
        Ok(())
    }

    pub(super) fn ask_for_spare(&self) {
        if self.preallocation.wanted() {
            // A full channel means that a request is already pending. A closed one means that this
            // log does not preallocate.
            let _ = self.spare_wanted.try_send(());
        }
    }
}

impl Completion {
    fn fire(self, result: &Result<(), Fault>) {
        match self {
            Self::Append(flushed) => flushed.io_completed(result.clone().map_err(io::Error::from)),
            Self::Wait(done) | Self::Resume(done) | Self::Shrink(done) | Self::Relocate(done) => {
                let _ = done.send(result.clone());
            }
            Self::Ignore => {}
        }
    }
}
