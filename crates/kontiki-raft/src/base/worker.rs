//! The Raft worker of a node: one tokio task that runs the tasks of all groups in a loop.
//!
//! ```text
//!   proposals, messages, fsyncs ──> one iteration: all ready tasks and the tasks that they wake, in FIFO order
//!                                     └─ at its end ──> one log frame, one message to each peer, one engine batch
//! ```
//!
//! Tokio runs the most recently woken task next. One entry would therefore go through all its steps
//! before the next group starts, and would not be batched with others. On the worker, all groups
//! take each step together, and a Raft core sees all events of an iteration in one poll.
//!
//! **Invariant:** no task on the worker blocks or uses the engine, because every group of the node
//! would have to wait.

use std::cell::RefCell;
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::task::AtomicWaker;
use futures::{FutureExt, StreamExt};
use tokio::sync::mpsc;
use tokio::task::coop::unconstrained;
use tokio::time::{Duration, Instant};

/// A worker iteration that has run this long stops polling its tasks after the current pass, so
/// that its batched output is not delayed.
const ITERATION_TIME_MAX: Duration = Duration::from_millis(2);
/// The maximum number of passes per iteration. The time limit is not enough, because a simulated
/// clock is paused during an iteration.
const ITERATION_PASSES_MAX: usize = 16;

type Task = BoxFuture<'static, ()>;
type Deferred = Vec<Box<dyn FnOnce()>>;

tokio::task_local! {
    /// The worker of the current task. It is task-local because openraft's spawn function has no
    /// parameter for it.
    static WORKER: (mpsc::WeakUnboundedSender<Task>, Ticks);
}

thread_local! {
    /// The actions to run at the end of the iteration. `None` while this thread is not running an
    /// iteration.
    static DEFERRED: RefCell<Option<Deferred>> = const { RefCell::new(None) };
}

/// A handle to the worker. The worker exits once all handles are dropped and all tasks have
/// finished. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Worker {
    /// Unbounded, like tokio's own run queue. Callers limit the number of their tasks.
    spawned: mpsc::UnboundedSender<Task>,
    ticks: Ticks,
}

/// The schedule on which the timers of all groups fire together.
#[derive(Clone, Copy)]
struct Ticks {
    first: Instant,
    every: Duration,
}

impl Worker {
    pub(crate) fn start(tick: Duration) -> Self {
        let ticks = Ticks { first: Instant::now(), every: tick };
        let (spawned, arriving) = mpsc::unbounded_channel();
        // Tokio's cooperative budget is disabled, because all of the worker's tasks would be woken
        // once some of them had used up the budget's 128 operations. A worker iteration has its own
        // limits.
        tokio::spawn(WORKER.scope((spawned.downgrade(), ticks), unconstrained(run(arriving))));
        Self { spawned, ticks }
    }

    /// Spawns a task on the worker. A panic terminates only that task.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        send(&self.spawned, task);
    }

    /// Runs `future` in the caller's task, and lets it [`spawn`] on this worker.
    pub(crate) async fn enter<T>(&self, future: impl Future<Output = T>) -> T {
        WORKER.scope((self.spawned.downgrade(), self.ticks), future).await
    }
}

/// Spawns a task on the caller's worker, or on tokio if the caller has no worker.
pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    match WORKER.try_with(|(spawned, _)| spawned.upgrade()) {
        Ok(Some(spawned)) => send(&spawned, task),
        Ok(None) | Err(_) => drop(tokio::spawn(task.boxed())),
    }
}

fn send(spawned: &mpsc::UnboundedSender<Task>, task: impl Future<Output = ()> + Send + 'static) {
    // The channel is closed only when the runtime is shutting down and dropping all tasks.
    let _ = spawned.send(AssertUnwindSafe(task).catch_unwind().map(drop).boxed());
}

/// Rounds `deadline` up to the next tick of the caller's worker, so that the timers of all groups
/// fire together.
pub(crate) fn tick_for(deadline: Instant) -> Instant {
    let Ok(Ticks { first, every }) = WORKER.try_with(|(_, ticks)| *ticks) else { return deadline };
    let after = deadline
        .saturating_duration_since(first)
        .as_nanos()
        .checked_next_multiple_of(every.as_nanos());
    after
        .and_then(|after| u64::try_from(after).ok())
        .map_or(deadline, |after| first + Duration::from_nanos(after))
}

/// Runs `action` at the end of the worker iteration, or immediately if the caller is not running on
/// a worker.
pub(crate) fn defer(action: impl FnOnce() + 'static) {
    if DEFERRED.try_with(|deferred| deferred.borrow().is_some()).unwrap_or(false) {
        DEFERRED
            .with_borrow_mut(|deferred| deferred.get_or_insert_default().push(Box::new(action)));
    } else {
        action();
    }
}

/// Receives from a queue that the worker's tasks fill. The receiver is woken only at the end of the
/// iteration, so it finds all items of that iteration.
pub(crate) async fn recv_after_iteration<T>(queue: &mut mpsc::Receiver<T>) -> Option<T> {
    struct AfterIteration(Waker);

    impl Wake for AfterIteration {
        fn wake(self: Arc<Self>) {
            defer(move || self.0.wake_by_ref());
        }
    }

    poll_fn(|context| {
        queue.poll_recv(&mut Context::from_waker(
            &Arc::new(AfterIteration(context.waker().clone())).into(),
        ))
    })
    .await
}

/// Records that a task is ready, and wakes the worker if it is between iterations.
#[derive(Default)]
struct Ready {
    is_set: AtomicBool,
    worker: AtomicWaker,
}

impl Wake for Ready {
    fn wake(self: Arc<Self>) {
        self.is_set.store(true, Ordering::SeqCst);
        self.worker.wake();
    }
}

/// One worker iteration on this thread. Dropping it runs the deferred actions.
struct Iteration {
    begun: Instant,
}

impl Iteration {
    fn begin() -> Self {
        DEFERRED.set(Some(Vec::new()));
        Self { begun: Instant::now() }
    }
}

impl Drop for Iteration {
    fn drop(&mut self) {
        DEFERRED.take().into_iter().flatten().for_each(|action| action());
    }
}

async fn run(mut arriving: mpsc::UnboundedReceiver<Task>) {
    let mut tasks = FuturesUnordered::new();
    let ready = Arc::new(Ready::default());
    let waker = Waker::from(ready.clone());
    poll_fn(|worker| {
        let iteration = Iteration::begin();
        let mut context = Context::from_waker(&waker);
        drop(ready.worker.take());
        for _ in 0..ITERATION_PASSES_MAX {
            ready.is_set.store(false, Ordering::SeqCst);
            while let Poll::Ready(Some(task)) = arriving.poll_recv(&mut context) {
                tasks.push(task);
            }
            while tasks.poll_next_unpin(&mut context) == Poll::Ready(Some(())) {}
            if !ready.is_set.load(Ordering::SeqCst)
                || iteration.begun.elapsed() > ITERATION_TIME_MAX
            {
                break;
            }
        }

        drop(iteration);
        ready.worker.register(worker.waker());
        if ready.is_set.load(Ordering::SeqCst) {
            ready.worker.wake();
        }
        if tasks.is_empty() && arriving.is_closed() && arriving.is_empty() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn deadlines_move_to_the_next_tick() {
        let worker = Worker::start(Duration::from_millis(50));
        let now = Instant::now();
        let moved = worker.enter(async {
            [1, 50, 51].map(|ms| (tick_for(now + Duration::from_millis(ms)) - now).as_millis())
        });
        assert_eq!(moved.await, [50, 50, 100]);
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_deferred_follows_all_tasks_of_the_iteration() {
        let worker = Worker::start(Duration::ZERO);
        let (tell, mut told) = mpsc::channel(8);
        for _ in 0..2 {
            let at_end = tell.clone();
            let child = tell.clone();
            worker.spawn(async move {
                defer(move || at_end.try_send("end").unwrap());
                spawn(async move { child.try_send("child").unwrap() });
            });
        }
        for expected in ["child", "child", "end", "end"] {
            assert_eq!(recv_after_iteration(&mut told).await, Some(expected));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_that_panics_or_is_always_ready_holds_up_no_other() {
        let worker = Worker::start(Duration::ZERO);
        let (tell, told) = oneshot::channel();
        worker.spawn(async { panic!("as the test wants") });
        worker.spawn(poll_fn(|context| {
            context.waker().wake_by_ref();
            Poll::Pending
        }));
        worker.spawn(async { defer(|| tell.send(()).unwrap()) });
        told.await.expect("the iteration ends");
    }
}
