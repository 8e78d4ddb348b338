//! Lets the calls that have waited for one connection attempt share its timeout.
//!
//! After a failed attempt, a tonic channel fails only its first waiting call, and connects again
//! for the next. If the peer's machine is gone, the nth relayed call would wait for n timeouts,
//! although the partitions have elected new leaders meanwhile.

use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long the channel gets to fail its waiting calls.
const SHARED_FOR: Duration = Duration::from_millis(20);

/// The time and the message of a channel's latest connection timeout.
#[derive(Default)]
pub(super) struct SharedTimeout(Mutex<Option<(Instant, String)>>);

impl SharedTimeout {
    /// Makes the attempt, unless another has just timed out.
    pub(super) async fn connect<T>(
        &self,
        attempt: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let latest = self.0.lock().clone();
        if let Some((_, message)) = latest.filter(|(at, _)| at.elapsed() < SHARED_FOR) {
            return Err(io::Error::new(io::ErrorKind::TimedOut, message));
        }

        attempt.await.inspect_err(|error| {
            if error.kind() == io::ErrorKind::TimedOut {
                *self.0.lock() = Some((Instant::now(), error.to_string()));
            }
        })
    }
}
