//! A connection that the node can close: when it stops, when a certificate expires, or when its
//! cluster starts requiring authentication.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kontiki_client::dial::Io;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;
use tonic::transport::server::Connected;

use crate::state::origin::{Link, Origin};

/// A byte stream that closes when a given future completes.
pub(crate) struct Connection {
    io: Box<dyn Io>,
    pub link: Arc<Link>,
    abort: BoxFuture<'static, ()>,
    is_aborted: bool,
    /// The connection's slot in its port's connection limit, released when the connection ends.
    _place: Option<OwnedSemaphorePermit>,
}

impl Connection {
    /// Wraps `io` so that it closes when `abort` completes.
    pub(super) fn new(
        io: Box<dyn Io>,
        link: Arc<Link>,
        abort: impl Future<Output = ()> + Send + 'static,
        place: Option<OwnedSemaphorePermit>,
    ) -> Self {
        Self { io, link, abort: abort.boxed(), is_aborted: false, _place: place }
    }

    fn counted(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let (Poll::Ready(Ok(bytes)), Some(traffic)) = (&written, self.link.traffic.get()) {
            traffic.note_sent(*bytes);
        }
        written
    }

    fn poll_abort(&mut self, cx: &mut Context<'_>) -> bool {
        self.is_aborted = self.is_aborted || self.abort.as_mut().poll(cx).is_ready();
        self.is_aborted
    }
}

impl Connected for Connection {
    type ConnectInfo = Origin;

    fn connect_info(&self) -> Origin {
        Origin::over(self.link.clone())
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Report end of file, as if the peer had closed the connection. A read is always pending
        // here, so the reader is woken when `abort` completes.
        if self.poll_abort(cx) {
            return Poll::Ready(Ok(()));
        }
        let before = buf.filled().len();
        let read = Pin::new(&mut self.io).poll_read(cx, buf);
        if let (Poll::Ready(_), Some(traffic)) = (&read, self.link.traffic.get()) {
            traffic.note_received(buf.filled().len() - before);
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.is_aborted {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let written = Pin::new(&mut self.io).poll_write(cx, buf);
        self.counted(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.is_aborted {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let written = Pin::new(&mut self.io).poll_write_vectored(cx, bufs);
        self.counted(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_aborted {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
