//! Counts what a node sends. The count is taken at the sockets, so that no kind of request can be
//! left out.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kontiki_client::Dial;
use kontiki_client::dial::Io;
use kontiki_server::env::{Accepted, Env, Listen, Listener};
use kontiki_testing::{SimulatedDial, SimulatedListen};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

#[derive(Default)]
pub(super) struct Sent {
    /// Writes to a socket. Requests that share a write count as one message.
    pub(super) messages: u64,
    pub(super) bytes: u64,
    /// Attempts to connect.
    pub(super) connections: u64,
}

/// The counters of one machine, which outlast its restarts.
#[derive(Clone, Default)]
pub(super) struct Traffic(Arc<Mutex<Sent>>);

impl Traffic {
    pub(super) fn count_in(&self, env: Env) -> Env {
        Env { dial: Arc::new(self.clone()), listen: Arc::new(self.clone()), ..env }
    }

    /// Returns what was sent since the last call.
    pub(super) fn take(&self) -> Sent {
        std::mem::take(&mut *self.0.lock())
    }
}

impl Dial for Traffic {
    fn process_label(&self) -> String {
        "simulated".to_owned()
    }

    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        self.0.lock().connections += 1;
        let traffic = self.clone();
        async move {
            Ok(Box::new(Counted { inner: SimulatedDial.dial(addr).await?, traffic }) as Box<dyn Io>)
        }
        .boxed()
    }
}

impl Listen for Traffic {
    fn listen(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        let traffic = self.clone();
        async move {
            Ok(Box::new(Counted { inner: SimulatedListen.listen(addr).await?, traffic })
                as Box<dyn Listener>)
        }
        .boxed()
    }

    fn is_shared(&self) -> bool {
        SimulatedListen.is_shared()
    }
}

struct Counted<T> {
    inner: T,
    traffic: Traffic,
}

impl Listener for Counted<Box<dyn Listener>> {
    fn local_addr(&self) -> io::Result<String> {
        self.inner.local_addr()
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        async move {
            let Accepted { io, peer } = self.inner.accept().await?;
            Ok(Accepted {
                io: Box::new(Counted { inner: io, traffic: self.traffic.clone() }),
                peer,
            })
        }
        .boxed()
    }
}

impl AsyncRead for Counted<Box<dyn Io>> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Counted<Box<dyn Io>> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.inner).poll_write(cx, bytes))?;
        let mut sent = self.traffic.0.lock();
        sent.messages += 1;
        sent.bytes += written as u64;
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
