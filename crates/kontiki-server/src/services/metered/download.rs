//! Counts the body of one large response against the memory budget until the connection has taken
//! it.
//!
//! HTTP libraries buffer whatever they are given, and the node cannot free that memory. So a large
//! response is handed over as copies of small pieces, and the rest stays here, where it can be
//! dropped if the caller stops reading.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use http::HeaderMap;
use http_body::{Body as HttpBody, Frame, SizeHint};
use kontiki_proto::error;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use crate::state::buffers::{Account, Hold, Pool, Transfer};

/// The size of the pieces that are handed to the connection. A response whose frames are no larger
/// is not counted.
const PIECE_BYTES: usize = 64 * 1024;

type Polled = Poll<Option<Result<Frame<Bytes>, Status>>>;

/// What happens to a large response that does not fit into the memory budget.
pub(crate) enum WhenFull {
    /// Replace it with the gRPC status for `Overloaded`, unless part of it has been sent. Only for
    /// reads.
    Refuse,
    /// Send it anyway, using the memory that was reserved for it, if any.
    Send(Option<Hold>),
}

/// The part of a large response that has not been handed over; `None` once it has been aborted.
pub(crate) struct Download(Mutex<Option<Unsent>>);

struct Unsent {
    /// The rest of the current frame.
    data: Bytes,
    /// The frames after the current one.
    body: Body,
    /// The memory reservation. It stays as large as the largest frame so far, so that an admitted
    /// scan keeps its memory.
    hold: Hold,
    /// When the connection last took data. `None` while the connection is waiting for the node.
    waiting_since: Option<Instant>,
}

impl Download {
    /// Wraps a body so that it is counted in `pool` from its first large frame on.
    pub(crate) fn count(
        body: Body,
        pool: Arc<Pool>,
        account: Account,
        when_full: WhenFull,
    ) -> Body {
        Body::new(Counted { body, pool, account, when_full, download: None })
    }

    fn poll_piece(&self, cx: &mut Context<'_>) -> Polled {
        let mut unsent = self.0.lock();
        let Some(unsent) = &mut *unsent else {
            return Poll::Ready(Some(Err(Status::resource_exhausted(
                "the response was dropped: its caller stopped reading",
            ))));
        };
        if unsent.data.is_empty() {
            unsent.data = Bytes::new();
            unsent.waiting_since = None;
            match ready!(Pin::new(&mut unsent.body).poll_frame(cx)) {
                Some(Ok(frame)) if frame.is_data() => {
                    unsent.data = frame.into_data().unwrap_or_default()
                }
                end => return Poll::Ready(end),
            }
            unsent.hold.grow_to(unsent.data.len());
        }
        let piece = Bytes::copy_from_slice(&unsent.data[..unsent.data.len().min(PIECE_BYTES)]);
        unsent.data.advance(piece.len());
        unsent.waiting_since = Some(Instant::now());
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }
}

impl Transfer for Download {
    fn abort_if_stalled(&self, stall_timeout: Duration) {
        if let Some(mut unsent) = self.0.try_lock() {
            unsent.take_if(|unsent| {
                unsent.waiting_since.is_some_and(|since| since.elapsed() >= stall_timeout)
            });
        }
    }
}

struct Counted {
    /// The body, which is moved into `download` at the first large frame.
    body: Body,
    pool: Arc<Pool>,
    account: Account,
    when_full: WhenFull,
    download: Option<Arc<Download>>,
}

impl HttpBody for Counted {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        let this = &mut *self;
        if let Some(download) = &this.download {
            return download.poll_piece(cx);
        }

        let frame = ready!(Pin::new(&mut this.body).poll_frame(cx));
        let when_full = std::mem::replace(&mut this.when_full, WhenFull::Send(None));
        let data = match frame {
            Some(Ok(frame)) if frame.data_ref().is_some_and(|data| data.len() > PIECE_BYTES) => {
                frame.into_data().unwrap_or_default()
            }
            small => return Poll::Ready(small),
        };

        let body = std::mem::replace(&mut this.body, Body::empty());
        let mut hold = match when_full {
            WhenFull::Send(reserved) => reserved.unwrap_or_else(|| this.pool.hold(this.account)),
            WhenFull::Refuse => {
                let mut hold = this.pool.hold(this.account);
                if let Err(full) = hold.try_grow_to(data.len()) {
                    let mut trailers = HeaderMap::new();
                    let added = error::to_status(&full.into()).add_header(&mut trailers);
                    return Poll::Ready(Some(added.map(|()| Frame::trailers(trailers))));
                }
                hold
            }
        };
        hold.grow_to(data.len());

        let download = Arc::new(Download(Mutex::new(None)));
        hold.belongs_to(Arc::<Download>::downgrade(&download));
        *download.0.lock() = Some(Unsent { data, body, hold, waiting_since: None });
        this.download.insert(download).poll_piece(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.download.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.download.is_none() { self.body.size_hint() } else { SizeHint::default() }
    }
}
