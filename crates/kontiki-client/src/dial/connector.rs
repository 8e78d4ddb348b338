//! Connects to one address within a timeout, in a way that still works on a slow network.
//!
//! A slow connection attempt is indistinguishable from one that will never succeed, so the caller
//! gets an error at the timeout and can try another node. The timed-out attempt continues in the
//! background. The next attempt runs concurrently with it, and uses whichever connection is
//! established first.

use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kontiki_tls::Io;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::Dial;

/// How long a timed-out attempt continues in the background, and how long its connection remains
/// available to a later attempt.
const LATE_FOR: Duration = Duration::from_secs(10);

/// Opens the connections to one address.
pub struct Connector {
    dial: Arc<dyn Dial>,
    addr: String,
    timeout: Duration,
    late: Mutex<Option<Late>>,
}

/// A connection attempt that continues after its timeout.
struct Late {
    until: Instant,
    task: AbortOnDropHandle<Option<Box<dyn Io>>>,
}

impl Connector {
    /// Creates a connector whose attempts, including the TLS handshake of `dial`, take at most
    /// `timeout`.
    pub fn new(dial: Arc<dyn Dial>, addr: &str, timeout: Duration) -> Arc<Self> {
        Arc::new(Self { dial, addr: addr.to_owned(), timeout, late: Mutex::default() })
    }

    /// Makes one connection attempt.
    pub async fn connect(&self) -> io::Result<Box<dyn Io>> {
        let mut late = self.late.lock().take().filter(|late| Instant::now() < late.until);

        // A panic in the application's `Dial` would end the task that makes all later connections
        // to this address.
        let dial = Arc::clone(&self.dial);
        let addr = self.addr.clone();
        let caught = AssertUnwindSafe(async move { dial.dial(addr).await }.boxed()).catch_unwind();
        let mut dialling = caught
            .map(|caught| caught.unwrap_or_else(|_| Err(io::Error::other("the `Dial` panicked"))))
            .boxed();
        let earlier = async {
            let connected = (&mut late.as_mut()?.task).await;
            late = None;
            connected.ok().flatten()
        };

        tokio::select! {
            biased;
            Some(io) = earlier => return Ok(io),
            connected = &mut dialling => return connected,
            () = sleep(self.timeout) => {}
        }

        let late = late.unwrap_or_else(|| {
            let until = Instant::now() + LATE_FOR;
            let task = tokio::spawn(async move { timeout_at(until, dialling).await.ok()?.ok() });
            Late { until, task: AbortOnDropHandle::new(task) }
        });
        *self.late.lock() = Some(late);
        Err(io::Error::new(
            io::ErrorKind::TimedOut,
            format!("connecting timed out after {:?}", self.timeout),
        ))
    }
}

#[cfg(test)]
mod tests {
    use futures::future::BoxFuture;

    use super::*;

    /// Every connect takes this long.
    struct Slow(Duration);

    impl Dial for Slow {
        fn dial(&self, _: String) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
            let connecting = sleep(self.0);
            Box::pin(async move {
                connecting.await;
                Ok(Box::new(tokio::io::empty()) as Box<dyn Io>)
            })
        }
    }

    struct Panicking;

    impl Dial for Panicking {
        fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
            panic!("no route to {addr}")
        }
    }

    #[tokio::test]
    async fn a_panic_is_a_failed_attempt() {
        let error = Connector::new(Arc::new(Panicking), "far:1", Duration::from_secs(60))
            .connect()
            .await
            .err();
        assert_eq!(error.unwrap().to_string(), "the `Dial` panicked");
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_connect_fails_on_time_and_serves_a_later_attempt() {
        let connector = Connector::new(
            Arc::new(Slow(Duration::from_millis(2500))),
            "far:1",
            Duration::from_secs(1),
        );
        let since = Instant::now();
        for attempt in 1..=2 {
            assert_eq!(
                connector.connect().await.err().map(|error| error.kind()),
                Some(io::ErrorKind::TimedOut)
            );
            assert_eq!(since.elapsed(), Duration::from_secs(attempt));
        }
        assert!(connector.connect().await.is_ok());
        assert_eq!(since.elapsed(), Duration::from_millis(2500));
    }
}
