//! The runtime that openraft runs on: the node's worker, channels made for it, and tokio's timer, but for waits that
//! are too short for that.
//!
//! openraft gathers what the log reports as written: reports that come within a microsecond become one. Tokio's timer
//! counts milliseconds and rounds up, so that this microsecond took one or two thousand, in the path of every write of
//! a busy group.
//!
//! But openraft's tick asks again for a moment that has not come yet. Where the clock stands still between two steps,
//! as in a simulation, it never would: then it is waited for after all.

mod mpsc;
mod watch;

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

/// A shorter wait returns at once.
const TOO_SHORT: Duration = Duration::from_micros(10);

/// How many waits may return at once at one moment of a clock that stands still.
const AT_ONCE_MAX: u32 = 256;

thread_local! {
    /// The last moment at which a wait returned at once, and how many did. A simulation has a thread of its own.
    static PASSED: Cell<(Option<<TokioRuntime as AsyncRuntime>::Instant>, u32)> = const { Cell::new((None, 0)) };
}

/// Whether a short wait may return at once now.
fn passes(now: <TokioRuntime as AsyncRuntime>::Instant) -> bool {
    let (last, count) = PASSED.get();
    let count = if last == Some(now) { count + 1 } else { 1 };
    PASSED.set((Some(now), count));
    count <= AT_ONCE_MAX
}

/// Keeps a waker, without a clone if it is there already.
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

/// See the head of this file.
#[derive(Debug)]
pub(crate) struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
    type JoinError = JoinError;
    type JoinHandle<T: OptionalSend + 'static> = BoxFuture<'static, Result<T, JoinError>>;
    type Sleep = Either<Ready<()>, <TokioRuntime as AsyncRuntime>::Sleep>;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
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
        // `map` drops the future first: a caller that joins a core finds all of it gone.
        worker::spawn(
            AssertUnwindSafe(future).catch_unwind().map(|ended| drop(done.send(ended.map_err(|_| JoinError::Panicked)))),
        );
        result.map(|result| result.unwrap_or(Err(JoinError::Cancelled))).boxed()
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        if duration < TOO_SHORT { Either::Left(ready(())) } else { Either::Right(TokioRuntime::sleep(duration)) }
    }

    /// openraft waits so for its ticks. They move to those of the worker, so that all groups tick in one turn.
    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        let now = Self::Instant::now();
        if deadline < now + TOO_SHORT && (deadline <= now || passes(now)) {
            Either::Left(ready(()))
        } else if deadline < now + TOO_SHORT {
            Either::Right(TokioRuntime::sleep_until(deadline))
        } else {
            Either::Right(tokio::time::sleep_until(worker::tick_for(tokio::time::Instant::now() + (deadline - now))))
        }
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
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

    /// As openraft's tick does.
    #[tokio::test(start_paused = true)]
    async fn a_moment_that_is_asked_for_again_and_again_comes() {
        let moment = <Runtime as AsyncRuntime>::Instant::now() + Duration::from_micros(1);
        while <Runtime as AsyncRuntime>::Instant::now() < moment {
            Runtime::sleep_until(moment).await;
        }
    }
}
