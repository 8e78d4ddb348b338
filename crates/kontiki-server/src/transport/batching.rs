//! Lets the responses on a connection share one system call, and with it a packet and a wake-up of
//! the client. Both the gRPC port and etcd's port serve their connections through this module. Two
//! things would otherwise cost each response its own writes:
//!
//! - Calls finish in groups, after one commit or one leadership check. But each call wakes the task
//!   of its connection, which tokio runs next. So the connection lets the other ready tasks run
//!   first.
//! - The HTTP/2 library flushes after every data frame of 256 bytes or more, even before the
//!   trailers of the same response. So its output is collected for as long as the connection is
//!   being polled.
//!
//! ```text
//!   woken ── other ready tasks run ── poll the connection: its writes go to a buffer ── one write to the socket
//! ```
//!
//! **Invariant:** no timer is involved. When the task goes to sleep, its output has been written,
//! or the socket is full.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use kontiki_client::dial::Io;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::timeout;

/// The most output that is collected for one write.
const BUFFER_BYTES_MAX: usize = 32 * 1024;
/// The largest buffer that an idle connection keeps.
const KEPT_BYTES_MAX: usize = 4 * 1024;
/// How long the last bytes of a connection may wait for room in its socket.
const LINGER: Duration = Duration::from_secs(1);

/// Serves `io` with the future that `connection` returns, until that ends or a write fails.
///
/// `expects_more` says whether further responses may be about to become ready. If not, the
/// connection waits for no other task.
pub(crate) async fn serve<F: Future<Output = ()>>(
    io: impl Io,
    expects_more: impl Fn() -> bool,
    connection: impl FnOnce(Batched) -> F,
) {
    let socket = Socket {
        io: Box::new(io),
        buffer: Vec::new(),
        sent: 0,
        is_unflushed: false,
        is_collecting: false,
    };
    let socket = Arc::new(Mutex::new(socket));
    let mut connection = pin!(connection(Batched(socket.clone())));
    loop {
        if expects_more() {
            tokio::task::yield_now().await;
        }
        match poll_fn(|cx| Poll::Ready(poll_collecting(&socket, connection.as_mut(), cx))).await {
            Poll::Pending => futures::pending!(),
            Poll::Ready(Ok(())) => break,
            Poll::Ready(Err(error)) => {
                tracing::debug!(%error, "a write to a connection failed");
                return;
            }
        }
    }
    // The connection may have been told that this output was flushed.
    let _ = timeout(LINGER, poll_fn(|cx| socket.lock().poll_send(cx))).await;
}

/// Polls a connection once, and sends its output unless it has ended.
fn poll_collecting(
    socket: &Mutex<Socket>,
    connection: Pin<&mut impl Future<Output = ()>>,
    cx: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    {
        let mut socket = socket.lock();
        socket.is_collecting = socket.poll_send(cx)?.is_ready();
    }
    if connection.poll(cx).is_ready() {
        return Poll::Ready(Ok(()));
    }
    let mut socket = socket.lock();
    if std::mem::take(&mut socket.is_collecting) {
        ready!(socket.poll_send(cx))?;
    }
    if socket.buffer.is_empty() && socket.buffer.capacity() > KEPT_BYTES_MAX {
        socket.buffer = Vec::new();
    }
    Poll::Pending
}

struct Socket {
    io: Box<dyn Io>,
    buffer: Vec<u8>,
    /// How many bytes of the buffer have been written.
    sent: usize,
    is_unflushed: bool,
    /// Whether output is collected. It is not while the socket is full: writes and flushes then
    /// wait, as they would without this module, because `Monitored` takes their success as a sign
    /// that the peer is alive.
    is_collecting: bool,
}

impl Socket {
    /// Writes and flushes the collected output. Collecting ends if the socket is full.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_unflushed {
            return Poll::Ready(Ok(()));
        }
        let was_collecting = std::mem::take(&mut self.is_collecting);
        while self.sent < self.buffer.len() {
            match ready!(Pin::new(&mut self.io).poll_write(cx, &self.buffer[self.sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.sent += written,
            }
        }
        ready!(Pin::new(&mut self.io).poll_flush(cx))?;
        self.buffer.clear();
        self.sent = 0;
        self.is_unflushed = false;
        self.is_collecting = was_collecting;
        Poll::Ready(Ok(()))
    }

    /// Appends as much as fits to the buffer, and returns how much that was.
    fn collect(&mut self, slices: &[IoSlice<'_>]) -> usize {
        let before = self.buffer.len();
        let after =
            BUFFER_BYTES_MAX.min(before + slices.iter().map(|slice| slice.len()).sum::<usize>());
        self.buffer.reserve_exact(after.next_power_of_two() - before);
        for slice in slices {
            let room = after - self.buffer.len();
            self.buffer.extend_from_slice(&slice[..room.min(slice.len())]);
        }
        after - before
    }
}

/// The byte stream of a connection that [`serve`] drives.
pub(crate) struct Batched(Arc<Mutex<Socket>>);

impl AsyncRead for Batched {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().io).poll_read(cx, buf)
    }
}

impl AsyncWrite for Batched {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut socket = self.0.lock();
        if !socket.is_collecting || socket.buffer.len() == BUFFER_BYTES_MAX {
            ready!(socket.poll_send(cx))?;
        }
        let written = match socket.is_collecting {
            true => socket.collect(slices),
            false => ready!(Pin::new(&mut socket.io).poll_write_vectored(cx, slices))?,
        };
        socket.is_unflushed = true;
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut socket = self.0.lock();
        if socket.is_collecting { Poll::Ready(Ok(())) } else { socket.poll_send(cx) }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut socket = self.0.lock();
        ready!(socket.poll_send(cx))?;
        Pin::new(&mut socket.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests;
