//! Counts the body of one request against the memory budget while it arrives.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use http_body::{Body as HttpBody, Frame};
use kontiki_types::CallError;
use kontiki_types::limits::MESSAGE_BYTES_MAX;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use super::PREFIX_BYTES;
use crate::state::buffers::{Account, Hold, Pool, Transfer};

/// The memory reserved for one request. It is released when both this value and the counted body
/// have been dropped.
pub(crate) struct Upload {
    pool: Arc<Pool>,
    account: Account,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    hold: Option<Hold>,
    /// When the request started waiting for more bytes, and the waiting task.
    waiting: Option<(Instant, Waker)>,
    is_aborted: bool,
}

impl Upload {
    pub(crate) fn new(pool: Arc<Pool>, account: Account) -> Arc<Self> {
        Arc::new(Self { pool, account, state: Mutex::default() })
    }

    /// Wraps a body so that it is counted against the memory budget. If it does not fit, it ends
    /// with the `status` for `Overloaded`.
    pub(crate) fn count(
        self: &Arc<Self>,
        body: Body,
        is_grpc: bool,
        status: fn(CallError) -> Status,
    ) -> Body {
        let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        Body::new(Counted {
            body,
            upload: self.clone(),
            is_grpc,
            status,
            announced,
            received: 0,
            is_refused: false,
        })
    }

    /// Records progress, and grows the reservation to at least `bytes`. Fails if there is no room,
    /// or if the request has been aborted.
    pub(crate) fn charge(self: &Arc<Self>, bytes: usize) -> Result<(), CallError> {
        let mut state = self.state.lock();
        state.waiting = None;
        if state.is_aborted {
            return Err(self.pool.full().into());
        }
        if let Some(hold) = &mut state.hold {
            return Ok(hold.try_grow_to(bytes)?);
        }
        state.hold = self.pool.admit(self.account, bytes)?.map(|mut hold| {
            hold.belongs_to(Arc::<Self>::downgrade(self));
            hold
        });
        Ok(())
    }

    /// Records that the request is waiting for more bytes from its caller. Fails if it has been
    /// aborted.
    pub(super) fn wait(&self, waker: &Waker) -> Result<(), CallError> {
        let mut state = self.state.lock();
        if state.hold.is_some() {
            let since = state.waiting.take().map_or_else(Instant::now, |(since, _)| since);
            state.waiting = Some((since, waker.clone()));
        }
        if state.is_aborted { Err(self.pool.full().into()) } else { Ok(()) }
    }

    /// Takes the reservation of a request that has arrived completely.
    pub(super) fn take_hold(&self) -> Option<Hold> {
        self.state.lock().hold.take()
    }
}

impl Transfer for Upload {
    fn abort_if_stalled(&self, stall_timeout: Duration) {
        let Some(mut state) = self.state.try_lock() else { return };
        if let Some((_, waker)) =
            state.waiting.take_if(|(since, _)| since.elapsed() >= stall_timeout)
        {
            state.hold = None;
            state.is_aborted = true;
            waker.wake();
        }
    }
}

struct Counted {
    body: Body,
    upload: Arc<Upload>,
    is_grpc: bool,
    status: fn(CallError) -> Status,
    /// The length that the caller announced, or 0 if it announced none.
    announced: usize,
    received: usize,
    is_refused: bool,
}

impl Counted {
    /// Reserves memory for the next bytes. Returns `false` if the pool has no room.
    fn receive(&mut self, data: &[u8]) -> bool {
        if self.is_grpc
            && self.received == 0
            && let Some(mut length) = data.get(1..PREFIX_BYTES)
        {
            self.announced = PREFIX_BYTES + length.get_u32() as usize;
        }
        self.received += data.len();
        // Ignore an announced length above the limit. The decoder refuses that message with an
        // error that, unlike `Overloaded`, tells the caller not to retry.
        let announced =
            if self.announced > PREFIX_BYTES + MESSAGE_BYTES_MAX { 0 } else { self.announced };
        self.upload.charge(announced.max(self.received)).is_ok()
    }

    fn overloaded(&self) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(Some(Err((self.status)(self.upload.pool.full().into()))))
    }
}

impl HttpBody for Counted {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        if !this.is_refused {
            match Pin::new(&mut this.body).poll_frame(cx) {
                Poll::Pending if this.upload.wait(cx.waker()).is_ok() => return Poll::Pending,
                Poll::Pending => return this.overloaded(),
                Poll::Ready(Some(Ok(frame))) if frame.is_data() => {
                    let is_first = this.received == 0;
                    if this.receive(frame.data_ref().map_or(&[], |data| data)) {
                        return Poll::Ready(Some(Ok(frame)));
                    }
                    // The decoder holds the earlier bytes until it gets the error, so return the
                    // error immediately.
                    if !is_first {
                        return this.overloaded();
                    }
                    this.is_refused = true;
                }
                end => {
                    this.upload.state.lock().waiting = None;
                    return end;
                }
            }
        }

        // Read and discard the rest of the body. HTTP/1 closes a connection that has an unread
        // body, and HTTP/2 closes a connection that receives data for many reset streams. Either
        // would fail the caller's other calls.
        while this.received <= PREFIX_BYTES + MESSAGE_BYTES_MAX
            && let Some(Ok(frame)) = ready!(Pin::new(&mut this.body).poll_frame(cx))
        {
            this.received += frame.data_ref().map_or(0, Bytes::len);
        }
        this.overloaded()
    }
}
