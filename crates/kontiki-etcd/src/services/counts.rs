//! Counts the calls of etcd clients by method: their results, durations and bytes. `metrics`
//! renders the counts.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Poll, ready};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{METHODS, Messages, Method};

/// The upper bounds of the buckets of call durations in seconds, as in etcd. One more bucket has no
/// bound.
pub(super) const BOUNDS: [f64; 11] =
    [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
/// The number of gRPC's status codes.
const CODES: usize = 17;

/// The counters of one method.
#[derive(Default)]
pub(super) struct Counts {
    pub(super) started: AtomicU64,
    /// The calls that have ended, by status code.
    pub(super) handled: [AtomicU64; CODES],
    pub(super) buckets: [AtomicU64; BOUNDS.len() + 1],
    pub(super) took_us: AtomicU64,
    pub(super) received_bytes: AtomicU64,
    pub(super) sent_bytes: AtomicU64,
}

/// The counters of all methods, in the order of [`METHODS`].
pub(crate) struct Calls(pub(super) Vec<Arc<Counts>>);

impl Default for Calls {
    fn default() -> Self {
        Self(METHODS.iter().map(|_| Arc::default()).collect())
    }
}

impl Calls {
    /// Counts the start of a call.
    pub(crate) fn start(&self, method: &Method) -> Handling {
        let at = METHODS
            .iter()
            .position(|known| known.name == method.name)
            .expect("invariant: every method is in the table");
        self.0[at].started.fetch_add(1, Relaxed);
        Handling { counts: self.0[at].clone(), since: Instant::now(), is_running: true }
    }
}

/// A call that is being counted. If it is dropped before its end, it counts as cancelled.
pub(crate) struct Handling {
    counts: Arc<Counts>,
    since: Instant,
    is_running: bool,
}

impl Handling {
    /// Counts the request of a unary call, and returns it.
    pub(crate) fn received(&self, request: Bytes) -> Bytes {
        self.counts.received_bytes.fetch_add(request.len() as u64, Relaxed);
        request
    }

    /// Counts a response, and returns it.
    pub(crate) fn sent(&self, response: Bytes) -> Bytes {
        self.counts.sent_bytes.fetch_add(response.len() as u64, Relaxed);
        response
    }

    /// Runs the handler of a stream, and counts its messages. The call is counted as ended when the
    /// returned stream ends.
    pub(crate) fn stream(
        &mut self,
        requests: Messages,
        answer: impl FnOnce(Messages) -> Messages,
    ) -> Messages {
        let mut own = Self {
            counts: self.counts.clone(),
            since: self.since,
            is_running: std::mem::take(&mut self.is_running),
        };
        let counts = self.counts.clone();
        let requests = requests.inspect_ok(move |request| {
            counts.received_bytes.fetch_add(request.len() as u64, Relaxed);
        });
        let mut responses = answer(requests.boxed());
        let counted = stream::poll_fn(move |cx| {
            let next = ready!(responses.poll_next_unpin(cx))
                .map(|response| response.map(|response| own.sent(response)));
            match &next {
                Some(Ok(_)) => {}
                Some(Err(status)) => own.end(Some(status)),
                None => own.end(None),
            }
            Poll::Ready(next)
        });
        counted.boxed()
    }

    /// Counts the end of the call, unless `stream` has passed that duty to the response stream.
    pub(crate) fn end(&mut self, error: Option<&Status>) {
        self.finish(error.map_or(Code::Ok, Status::code));
    }

    fn finish(&mut self, code: Code) {
        if std::mem::take(&mut self.is_running) {
            let took = self.since.elapsed();
            let seconds = took.as_secs_f64();
            self.counts.handled[code as usize].fetch_add(1, Relaxed);
            self.counts.buckets[BOUNDS.iter().take_while(|bound| **bound < seconds).count()]
                .fetch_add(1, Relaxed);
            self.counts.took_us.fetch_add((seconds * 1e6) as u64, Relaxed);
        }
    }
}

impl Drop for Handling {
    fn drop(&mut self) {
        self.finish(Code::Cancelled);
    }
}
