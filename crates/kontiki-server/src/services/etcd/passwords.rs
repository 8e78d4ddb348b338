//! A node's state for the etcd clients that log in with a password: the queue for hashing, and when
//! each token was last used.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki_tls::{login, sha256};
use kontiki_types::logins::Logins;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The number of runtime threads per password that may be hashed concurrently.
const THREADS_PER_HASH: usize = 2;
/// The number of queues over which the callers' hosts are spread.
const HOST_QUEUES: usize = 64;
/// Expired tokens are dropped once the number of stored tokens exceeds this number plus twice the
/// last count of live tokens.
const EXPIRED_KEPT: usize = 64;

/// Limits how many passwords are hashed at once. That also limits the rate of guesses, and the
/// processor time that unauthenticated callers can use.
pub(super) struct HashQueue {
    turns: Arc<Semaphore>,
    /// A caller first waits in its host's queue, so that a host with many attempts delays other
    /// hosts by only one round.
    by_host: Vec<Semaphore>,
}

impl HashQueue {
    pub(super) fn new() -> Self {
        let threads = Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers());
        Self::with_turns((threads / THREADS_PER_HASH).max(1))
    }

    fn with_turns(at_once: usize) -> Self {
        Self {
            turns: Arc::new(Semaphore::new(at_once)),
            by_host: (0..HOST_QUEUES).map(|_| Semaphore::new(at_once)).collect(),
        }
    }

    /// Waits for a permit to hash one password. The caller sets the timeout.
    pub(super) async fn turn(&self, host: &str) -> Option<OwnedSemaphorePermit> {
        let own = &self.by_host[usize::from(sha256(host.as_bytes())[0]) % HOST_QUEUES];
        let _first_of_its_host = own.acquire().await.ok()?;
        self.turns.clone().acquire_owned().await.ok()
    }
}

/// Returns a token's user and the time of issue, if the signature is valid and the user's password
/// has not changed since.
pub(super) fn signed_for(logins: &Logins, token: &str) -> Option<(String, u64)> {
    let stamp_of = |user: &str| {
        logins.accounts.get(user).filter(|_| logins.enabled).map(|account| account.stamp)
    };
    login::verify(logins.token_key(), token, stamp_of)
}

/// Verifies tokens. As in etcd, a token expires at a node once it has not been used there for its
/// TTL.
pub(super) struct Tokens {
    ttl_ms: u64,
    used: Mutex<Used>,
}

#[derive(Default)]
struct Used {
    /// When each token with a valid signature was last accepted.
    at_ms: BTreeMap<String, u64>,
    /// The number of tokens that were left when the expired ones were last dropped.
    live: usize,
}

impl Tokens {
    pub(super) fn new(ttl: Duration) -> Self {
        Self { ttl_ms: ttl.as_millis().try_into().unwrap_or(u64::MAX), used: Mutex::default() }
    }

    /// Returns how long a connection may rely on the verification of a token, unless the access
    /// rules change.
    pub(super) fn trusted_for(&self) -> Duration {
        Duration::from_millis((self.ttl_ms / 8).min(1000))
    }

    /// Returns the user of a valid token, and restarts the token's TTL.
    pub(super) fn user_of(&self, logins: &Logins, token: &str, now_ms: u64) -> Option<String> {
        let (user, issued_ms) = signed_for(logins, token)?;
        let mut used = self.used.lock();
        let is_live = |at_ms: u64| now_ms.saturating_sub(at_ms) <= self.ttl_ms;
        if !is_live(used.at_ms.get(token).copied().unwrap_or(issued_ms).max(issued_ms)) {
            return None;
        }
        used.at_ms.insert(token.to_owned(), now_ms);
        if used.at_ms.len() > 2 * used.live + EXPIRED_KEPT {
            used.at_ms.retain(|_, at_ms| is_live(*at_ms));
            used.live = used.at_ms.len();
        }
        Some(user)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use kontiki_types::logins::Account;

    use super::*;

    #[test]
    fn a_token_lasts_while_it_is_used_and_expired_ones_are_forgotten() {
        let tokens = Tokens::new(Duration::from_millis(100));
        let mut logins = Logins::default();
        logins.accounts.insert("ann".to_owned(), Account::default());
        let token_at = |issued_ms| login::sign(&[0; 32], "ann", 0, issued_ms);
        assert_eq!(
            tokens.user_of(&logins, &token_at(0), 0),
            None,
            "the key is not secret while authentication is disabled"
        );
        logins.enabled = true;
        let accepted = [100, 200, 301, 302]
            .map(|now_ms| tokens.user_of(&logins, &token_at(0), now_ms).is_some());
        assert_eq!(accepted, [true, true, false, false]);
        for now_ms in (1..1000).map(|at| at * 1000) {
            assert_eq!(tokens.user_of(&logins, &token_at(now_ms), now_ms).as_deref(), Some("ann"));
        }
        assert!(tokens.used.lock().at_ms.len() <= 2 + EXPIRED_KEPT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_host_with_many_attempts_delays_another_by_one_and_the_rest_keep_waiting() {
        let queue = HashQueue::with_turns(1);
        let queue_of = |host: &str| usize::from(sha256(host.as_bytes())[0]) % HOST_QUEUES;
        let quiet =
            ["b", "c", "d"].into_iter().find(|host| queue_of(host) != queue_of("a")).unwrap();
        let running = queue.turn("a").await;
        let mut waiting: Vec<_> =
            ["a", "a", "a", quiet].into_iter().map(|host| Box::pin(queue.turn(host))).collect();
        assert!(waiting.iter_mut().all(|turn| turn.now_or_never().is_none()));
        drop(running);
        assert!(waiting.remove(0).await.is_some());
        let kept = waiting.pop().unwrap().await;
        assert!(kept.is_some());
        assert!(tokio::time::timeout(Duration::from_secs(3600), &mut waiting[0]).await.is_err());
        drop(kept);
        assert!(waiting.remove(0).await.is_some());
    }
}
