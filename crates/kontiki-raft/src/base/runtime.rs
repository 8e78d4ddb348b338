//! The async runtime for openraft. It consists of the node's Raft worker task, channels optimized
//! for that worker, and tokio's timer, which is skipped for very short sleeps.
//!
//! openraft coalesces the log's write completions that arrive within one microsecond. Tokio's timer
//! rounds up to milliseconds, so that sleep would take one or two milliseconds in the path of every
//! write of a busy group.
//!
//! However, a leader that was removed from its group and waits to step down sleeps repeatedly until
//! its deadline has really passed. On a paused clock, as in a simulation, the deadline would never
//! pass. So after many skipped sleeps at the same instant, tokio's timer is used after all.

mod mpsc;
pub(crate) mod watch;

use std::cell::Cell;
use std::future::{Ready, ready};
use std::panic::AssertUnwindSafe;
use std::task::Waker;

use futures::FutureExt;
use futures::future::{BoxFuture, Either};
use openraft::impls::TokioRuntime;
use openraft::{AsyncRuntime, Instant as _, OptionalSend};
use tokio::sync::oneshot;
use tokio::time::Duration;

use crate::base::worker;

/// A sleep shorter than this returns immediately.
const TOO_SHORT: Duration = Duration::from_micros(10);

/// How many sleeps may return immediately at the same instant of a paused clock.
const AT_ONCE_MAX: u32 = 256;

thread_local! {
    /// The last instant at which a sleep was skipped, and the number of sleeps skipped at that
    /// instant. It is thread-local because each simulation runs on its own thread.
    static SKIPPED: Cell<(Option<<TokioRuntime as AsyncRuntime>::Instant>, u32)> =
        const { Cell::new((None, 0)) };
}

/// Returns whether a short sleep may return immediately.
fn may_skip_sleep(now: <TokioRuntime as AsyncRuntime>::Instant) -> bool {
    let (last, count) = SKIPPED.get();
    let count = if last == Some(now) { count + 1 } else { 1 };
    SKIPPED.set((Some(now), count));
    count <= AT_ONCE_MAX
}

/// Stores a waker, and avoids cloning it if it is already stored.
fn register(place: &mut Option<Waker>, waker: &Waker) {
    match place {
        Some(known) => known.clone_from(waker),
        None => *place = Some(waker.clone()),
    }
}

/// Why a task has no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JoinError {
    #[error("the task has panicked")]
    Panicked,
    #[error("the task was dropped with its runtime")]
    Cancelled,
}

/// openraft's runtime: runs tasks on the node's worker and skips very short sleeps.
#[derive(Debug)]
pub(crate) struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
    type JoinError = JoinError;
    type JoinHandle<T: OptionalSend + 'static> = BoxFuture<'static, Result<T, JoinError>>;
    type Sleep = Either<Ready<()>, <TokioRuntime as AsyncRuntime>::Sleep>;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> =
        <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = mpsc::Queue;
    type Watch = watch::Watched;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let (done, result) = oneshot::channel();
        // `map` drops the future first, so a caller that joins a Raft core finds all its resources
        // released.
        worker::spawn(
            AssertUnwindSafe(future)
                .catch_unwind()
                .map(|ended| drop(done.send(ended.map_err(|_| JoinError::Panicked)))),
        );
        result.map(|result| result.unwrap_or(Err(JoinError::Cancelled))).boxed()
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        if duration < TOO_SHORT {
            Either::Left(ready(()))
        } else {
            Either::Right(TokioRuntime::sleep(duration))
        }
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        let now = Self::Instant::now();
        if deadline < now + TOO_SHORT && (deadline <= now || may_skip_sleep(now)) {
            Either::Left(ready(()))
        } else {
            Either::Right(TokioRuntime::sleep_until(deadline))
        }
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    /// openraft uses this to wait for its heartbeat and election deadlines. They are aligned to the
    /// worker's ticks, so that the heartbeats of all groups are sent in the same iteration.
    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        let left = deadline.saturating_duration_since(Self::Instant::now());
        if left.is_zero() {
            return TokioRuntime::timeout_at(deadline, future);
        }
        tokio::time::timeout_at(worker::tick_for(tokio::time::Instant::now() + left), future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        matches!(join_error, JoinError::Panicked)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_passes_the_suite_of_openraft() {
        openraft_rt::testing::Suite::<Runtime>::test_all();
    }

    #[tokio::test(start_paused = true)]
    async fn a_microsecond_takes_no_millisecond() {
        let begun = tokio::time::Instant::now();
        let until = |wait| <Runtime as AsyncRuntime>::Instant::now() + wait;
        for _ in 0..100 {
            Runtime::sleep_until(until(Duration::from_micros(1))).await;
            Runtime::sleep(Duration::from_micros(1)).await;
        }
        assert_eq!(begun.elapsed(), Duration::ZERO);
        Runtime::sleep_until(until(Duration::from_millis(5))).await;
        assert!(begun.elapsed() >= Duration::from_millis(5));
    }

    #[tokio::test(start_paused = true)]
    async fn deadlines_expire_at_the_ticks_of_the_worker() {
        let worker = worker::Worker::start(Duration::from_millis(50));
        let begun = tokio::time::Instant::now();
        for (wait_ms, expires_ms) in [(1, 50), (60, 150)] {
            let deadline =
                <Runtime as AsyncRuntime>::Instant::now() + Duration::from_millis(wait_ms);
            assert!(
                worker
                    .enter(async {
                        Runtime::timeout_at(deadline, std::future::pending::<()>()).await
                    })
                    .await
                    .is_err()
            );
            assert_eq!(begun.elapsed(), Duration::from_millis(expires_ms));
        }
    }

    /// Sleeps repeatedly until a deadline, as a removed leader does.
    #[tokio::test(start_paused = true)]
    async fn a_moment_that_is_asked_for_again_and_again_comes() {
        let moment = <Runtime as AsyncRuntime>::Instant::now() + Duration::from_micros(1);
        while <Runtime as AsyncRuntime>::Instant::now() < moment {
            Runtime::sleep_until(moment).await;
        }
    }
}
