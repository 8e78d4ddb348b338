//! Lets the polling loops of a lone, unused node wait for its next call. They look for changes
//! that calls and peers cause, so a dormant node runs each of them only once a minute.
//!
//! ```text
//!   Used ── a review ──> Unused ── a review that finds the node alone and quiescent ──> Dormant
//!     ^────────────────────┴──────── a call, or work that a loop has found ────────────────┘
//! ```
//!
//! **Invariant:** a loop that watches the world outside the process keeps its pace, because no call
//! announces a full, hung or deleted disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use tokio::sync::Notify;
use tokio::time::{Duration, sleep, timeout};

/// How often the loops of a dormant node poll, for the work that the mere passing of time causes.
const DORMANT_POLL_EVERY: Duration = Duration::from_secs(60);

const USED: u8 = 0;
const UNUSED: u8 = 1;
const DORMANT: u8 = 2;

/// Whether a node is dormant. Cheap to clone.
#[derive(Clone, Default)]
pub struct Dormancy(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: AtomicU8,
    woken: Notify,
}

impl Dormancy {
    /// Returns whether the node is dormant.
    pub fn is_dormant(&self) -> bool {
        self.0.state.load(Ordering::SeqCst) == DORMANT
    }

    /// Records that the node is in use, which ends its dormancy. On a busy node this only reads.
    #[inline]
    pub fn wake(&self) {
        let state = &self.0.state;
        if state.load(Ordering::SeqCst) != USED && state.swap(USED, Ordering::SeqCst) == DORMANT {
            self.0.woken.notify_waiters();
        }
    }

    /// Makes the node dormant if it `is_at_rest`, and was not used since the previous review. Wakes
    /// a dormant node that is not at rest.
    pub fn review(&self, is_at_rest: bool) {
        let before = self.0.state.load(Ordering::SeqCst);
        let next = match (before, is_at_rest) {
            (USED, _) => UNUSED,
            (UNUSED, true) => DORMANT,
            (DORMANT, false) => return self.wake(),
            _ => return,
        };
        // This fails only if a call has come in the meantime.
        let _ = self.0.state.compare_exchange(before, next, Ordering::SeqCst, Ordering::SeqCst);
    }

    /// Waits until the node is not dormant.
    pub async fn until_awake(&self) {
        let woken = self.0.woken.notified();
        if self.is_dormant() {
            woken.await;
        }
    }

    /// On a dormant node: waits until it wakes, or for a minute. Otherwise returns at once.
    pub async fn until_poll(&self) {
        if self.is_dormant() {
            let _ = timeout(DORMANT_POLL_EVERY, self.until_awake()).await;
        }
    }

    /// Waits between two polls: for `usual`, and on a dormant node for up to a minute more.
    pub async fn pause(&self, usual: Duration) {
        self.until_poll().await;
        sleep(usual).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    const USUAL: Duration = Duration::from_secs(1);

    #[test]
    fn only_a_node_that_is_unused_between_two_reviews_and_at_rest_is_dormant() {
        let dormancy = Dormancy::default();
        // Each step says whether there is a call, whether the node is at rest, and the result.
        for (is_called, is_at_rest, is_dormant) in [
            (false, true, false),
            (true, true, false),
            (false, false, false),
            (false, true, true),
            (false, true, true),
            (false, false, false),
            (false, true, false),
            (false, true, true),
            (true, true, false),
        ] {
            if is_called {
                dormancy.wake();
            }
            dormancy.review(is_at_rest);
            assert_eq!(dormancy.is_dormant(), is_dormant);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_restores_the_usual_pause_at_once() {
        let dormancy = Dormancy::default();
        dormancy.review(true);
        dormancy.review(true);
        let since = Instant::now();
        dormancy.pause(USUAL).await;
        assert_eq!(since.elapsed(), DORMANT_POLL_EVERY + USUAL);

        let since = Instant::now();
        let call = async {
            sleep(5 * USUAL).await;
            dormancy.wake();
        };
        tokio::join!(dormancy.pause(USUAL), call);
        assert_eq!(since.elapsed(), 6 * USUAL);
    }
}
