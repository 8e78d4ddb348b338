//! Divides the duration of a call among its stages.
//!
//! A call is slow because it waits, and a future that waits returns `Pending`. [`waiting`] then
//! leaves the name of its stage in a thread-local variable, where the [`Stopwatch`] further up the
//! call stack finds it. The clock is read only when the stage changes. The CPU time between two
//! waits therefore counts towards the stage of the earlier wait.

use std::cell::Cell;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use kontiki_types::PartitionId;
use kontiki_types::report::Stage;
use kontiki_types::txn::TxnId;
use pin_project_lite::pin_project;
use tokio::time::Instant;
use tracing::Span;

thread_local! {
    /// The stage of the future that has last returned `Pending` on this thread.
    static STAGE: Cell<Stage> = const { Cell::new(Stage::Other) };
    /// If the stage is [`Stage::Commit`], the time at which the write was queued.
    static QUEUED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
    /// If the stage is [`Stage::Lock`], the holder of the lock.
    static BLOCKER: Cell<Option<Blocker>> = const { Cell::new(None) };
}

/// What is known about the holder of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Blocker {
    /// This transaction holds the lock.
    Txn(TxnId),
    /// An unidentified transaction holds the lock in this partition.
    In(PartitionId),
}

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Txn(txn) => write!(f, "held by transaction {txn}"),
            Self::In(partition) => write!(f, "held by a transaction in {partition}"),
        }
    }
}

pin_project! {
    /// Calls `mark` whenever `work` has to wait.
    struct Marked<F, M> {
        #[pin]
        work: F,
        mark: M,
    }
}

impl<F: Future, M: Fn()> Future for Marked<F, M> {
    type Output = F::Output;

    #[inline]
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let polled = this.work.poll(cx);
        if polled.is_pending() {
            (this.mark)();
        }
        polled
    }
}

/// Attributes the time that `work` spends waiting to `stage`. If stages are nested, the outermost
/// one gets the time.
#[inline]
pub fn waiting<F: Future>(stage: Stage, work: F) -> impl Future<Output = F::Output> {
    Marked { work, mark: move || STAGE.set(stage) }
}

/// Like [`waiting`], for the reply to a write that was queued for the Raft log at `queued_at`.
#[inline]
pub fn replicating<F: Future>(queued_at: Instant, reply: F) -> impl Future<Output = F::Output> {
    let mark = move || {
        STAGE.set(Stage::Commit);
        QUEUED_AT.set(Some(queued_at));
    };
    // If this thread is preempted, the reply may be ready at the first poll.
    QUEUED_AT.set(Some(queued_at));
    Marked { work: reply, mark }
}

/// Like [`waiting`], for a lock.
pub fn blocked<F: Future>(blocker: Option<Blocker>, work: F) -> impl Future<Output = F::Output> {
    let mark = move || {
        STAGE.set(Stage::Lock);
        BLOCKER.set(blocker);
    };
    Marked { work, mark }
}

/// Times the stages of one call.
pub struct Stopwatch {
    /// The stage in which the call is waiting, or `None` before its first wait. `since` is when
    /// that stage began.
    stage: Option<Stage>,
    since: Instant,
    queued_at: Option<Instant>,
    /// State that is allocated on demand. Most calls do not need it, because they have one stage
    /// and are not traced.
    rare: Option<Box<Rare>>,
}

#[derive(Default)]
struct Rare {
    finished: Vec<(Stage, Duration)>,
    blocker: Option<Blocker>,
    span: Option<Span>,
}

impl Stopwatch {
    /// Starts timing a call that began at `since`.
    #[inline]
    pub fn start(since: Instant) -> Self {
        Self { stage: None, since, queued_at: None, rare: None }
    }

    /// Makes `span` the current span whenever the call runs.
    pub fn trace(&mut self, span: Span) {
        if !span.is_disabled() {
            self.rare.get_or_insert_default().span = Some(span);
        }
    }

    /// The span of the call, if it is traced.
    #[inline]
    pub fn span(&self) -> Option<&Span> {
        self.rare.as_ref()?.span.as_ref()
    }

    /// Polls the call, and notes what it waits for.
    #[inline]
    pub fn poll<F: Future>(&mut self, work: Pin<&mut F>, cx: &mut Context<'_>) -> Poll<F::Output> {
        STAGE.set(Stage::Other);
        QUEUED_AT.set(None);
        let entered = self.span().map(Span::enter);
        let polled = work.poll(cx);
        drop(entered);
        if polled.is_pending() {
            self.enter(STAGE.get());
        } else if QUEUED_AT.get().is_some() {
            self.enter(Stage::Commit);
        }
        polled
    }

    #[inline]
    fn enter(&mut self, stage: Stage) {
        match stage {
            Stage::Commit => self.queued_at = QUEUED_AT.get(),
            Stage::Lock => self.note_blocker(),
            _ => {}
        }
        if let Some(before) = self.stage.replace(stage).filter(|before| *before != stage) {
            self.finish(before, Instant::now());
        }
    }

    #[cold]
    fn note_blocker(&mut self) {
        let known = &mut self.rare.get_or_insert_default().blocker;
        *known = BLOCKER.get().or(*known);
    }

    fn finish(&mut self, stage: Stage, now: Instant) {
        let took = now.saturating_duration_since(std::mem::replace(&mut self.since, now));
        let finished = &mut self.rare.get_or_insert_default().finished;
        match finished.iter_mut().find(|(known, _)| *known == stage) {
            Some((_, total)) => *total += took,
            None => finished.push((stage, took)),
        }
    }

    /// Ends the call at `now`, and returns the total time of each stage.
    pub fn stop(&mut self, now: Instant) -> Vec<(Stage, Duration)> {
        let last = self.stage.take().unwrap_or(Stage::Other);
        self.finish(last, now);
        std::mem::take(&mut self.rare.get_or_insert_default().finished)
    }

    /// When the call last queued a write for the Raft log.
    pub fn queued_at(&self) -> Option<Instant> {
        self.queued_at
    }

    /// The holder of the lock for which the call last waited.
    pub fn blocker(&self) -> Option<Blocker> {
        self.rare.as_ref()?.blocker
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;

    use tokio::time::{sleep, timeout};

    use super::*;

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    async fn timed(within: Duration, work: impl Future) -> (Vec<(Stage, Duration)>, Stopwatch) {
        let mut stopwatch = Stopwatch::start(Instant::now());
        let mut work = pin!(work);
        let _ = timeout(within, poll_fn(|cx| stopwatch.poll(work.as_mut(), cx))).await;
        (stopwatch.stop(Instant::now()), stopwatch)
    }

    #[tokio::test(start_paused = true)]
    async fn each_wait_counts_for_its_outermost_stage() {
        let holder = Blocker::In(PartitionId(3));
        let work = async {
            waiting(Stage::Engine, sleep(ms(1))).await;
            blocked(Some(holder), sleep(ms(20))).await;
            sleep(ms(300)).await;
            waiting(Stage::Engine, waiting(Stage::Confirm, sleep(ms(4000)))).await;
        };
        let (stages, stopwatch) = timed(ms(60_000), work).await;
        assert_eq!(
            stages,
            [(Stage::Engine, ms(4001)), (Stage::Lock, ms(20)), (Stage::Other, ms(300))]
        );
        assert_eq!((stopwatch.blocker(), stopwatch.queued_at()), (Some(holder), None));
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_that_times_out_shows_what_it_was_waiting_for() {
        let queued_at = Instant::now();
        let (stages, stopwatch) =
            timed(ms(500), replicating(queued_at, std::future::pending::<()>())).await;
        assert_eq!(
            (stages, stopwatch.queued_at()),
            (vec![(Stage::Commit, ms(500))], Some(queued_at))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_that_is_ready_at_once_is_still_a_stage() {
        let queued_at = Instant::now();
        let (stages, stopwatch) =
            timed(ms(1), async { replicating(queued_at, async {}).await }).await;
        assert_eq!(stages, [(Stage::Commit, ms(0))]);
        assert_eq!(stopwatch.queued_at(), Some(queued_at));

        let (stages, _) = timed(ms(1), async {}).await;
        assert_eq!(stages, [(Stage::Other, ms(0))]);
    }

    #[tokio::test(start_paused = true)]
    async fn calls_in_one_task_do_not_see_each_others_stages() {
        let (one, other) = tokio::join!(
            timed(ms(99), waiting(Stage::Confirm, sleep(ms(5)))),
            timed(ms(99), sleep(ms(7)))
        );
        assert_eq!((one.0, other.0), (vec![(Stage::Confirm, ms(5))], vec![(Stage::Other, ms(7))]));
    }
}
