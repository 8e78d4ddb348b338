//! The queue's side of the benchmark: backlogs, and workers that run empty jobs.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kontiki::{Client, Error, WriteBatch};
use kontiki_recipes::{Job, JobError, Queue};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::Outcome;

/// A backlog has this many jobs for each second of a turn.
pub(super) const BACKLOG_PER_SECOND: u64 = 40_000;
const ORDER_KEYS: u64 = 10_000;
const BODY: [u8; 100] = [b'x'; 100];
const BATCH_JOBS: u64 = 500;
/// The jobs that are completed before the measurement are pushed and run in portions of this size,
/// with this many slots.
const PORTION_JOBS: u64 = 50_000;
const PORTION_SLOTS: u32 = 192;
const PORTION_WITHIN: Duration = Duration::from_secs(120);
const GRACE: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// One queue, with a handle for each instance.
pub(super) struct Jobs {
    client: Client,
    queues: Vec<Queue>,
    pushed: AtomicU64,
    started: Arc<AtomicU64>,
}

impl Jobs {
    pub(super) fn new(clients: &[Client]) -> Self {
        let queues = clients.iter().map(|client| Queue::new(client, "jobs")).collect();
        Self {
            client: clients[0].clone(),
            queues,
            pushed: AtomicU64::new(0),
            started: Arc::default(),
        }
    }

    fn next_order_key(&self) -> String {
        (self.pushed.fetch_add(1, Relaxed) % ORDER_KEYS).to_string()
    }

    fn backlog(&self) -> u64 {
        self.pushed.load(Relaxed).saturating_sub(self.started.load(Relaxed))
    }

    pub(super) async fn push(&self, instance: usize) -> Result<(), Error> {
        self.queues[instance].push(self.next_order_key(), BODY).await.map(drop)
    }

    /// Pushes jobs until at least this many wait.
    pub(super) async fn fill(&self, backlog: u64) -> Result<(), Error> {
        while self.backlog() < backlog {
            let mut batch = WriteBatch::new();
            for _ in 0..BATCH_JOBS {
                batch = batch.and(self.queues[0].pushing(self.next_order_key(), BODY)?);
            }
            self.client.write(batch).await?;
        }
        Ok(())
    }

    /// Pushes and runs at least this many jobs.
    pub(super) async fn complete(&self, jobs: u64) -> Outcome<()> {
        while self.started.load(Relaxed) < jobs {
            self.fill(PORTION_JOBS.min(jobs)).await?;
            self.run(PORTION_SLOTS, PORTION_WITHIN).await?;
        }
        Ok(())
    }

    /// Runs jobs until the window or the backlog ends, and returns their number per second.
    pub(super) async fn run(&self, slots: u32, window: Duration) -> Outcome<f64> {
        let before = self.started.load(Relaxed);
        let began = Instant::now();
        let (running, stop) = watch::channel(());
        let mut workers = JoinSet::new();
        for (at, queue) in self.queues.iter().enumerate() {
            let own_slots = (at..slots as usize).step_by(self.queues.len()).count();
            workers.spawn(work(queue.clone(), own_slots, Arc::clone(&self.started), stop.clone()));
        }

        while began.elapsed() < window && self.backlog() > 0 {
            sleep(LOOK_EVERY).await;
        }
        let rate = (self.started.load(Relaxed) - before) as f64 / began.elapsed().as_secs_f64();

        drop(running);
        workers.join_all().await.into_iter().collect::<Result<(), _>>()?;
        Ok(rate)
    }
}

/// Works until the sender of `stop` is dropped.
async fn work(
    queue: Queue,
    slots: usize,
    started: Arc<AtomicU64>,
    mut stop: watch::Receiver<()>,
) -> Result<(), Error> {
    let stopped = async move {
        let _ = stop.changed().await;
    };
    let run = move |_: Job| {
        started.fetch_add(1, Relaxed);
        std::future::ready(Ok::<_, JobError>(WriteBatch::new()))
    };
    queue.work_until(stopped, GRACE, slots, run).await
}
