//! Tracks the keys that a leader's blocked writers and key expirations are waiting for. Each
//! registers a claim, and new transactions on the claimed keys wait for its release. Otherwise
//! continuously overlapping locks would starve a writer, or keep a key from expiring. Claims only
//! delay proposals, so they affect fairness but not correctness.

use std::collections::VecDeque;

use kontiki_types::txn::{Spans, TxnStep};
use kontiki_types::{Condition, KeyRange, Op};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Duration, Instant, timeout, timeout_at};

/// The longest time that a transaction waits for a blocked writer to go first. This is enough for
/// the current lock holders to finish, and short compared with the timeout of the transaction's
/// locks in other partitions.
const GIVES_WAY_MAX: Duration = Duration::from_millis(200);

/// Marks keys as awaited, so that new transactions wait before locking them. Dropping it releases
/// the claim.
#[derive(Debug)]
pub struct Claim(#[expect(dead_code, reason = "it is held, not used")] watch::Receiver<()>);

/// The claims in one partition, the oldest first.
#[derive(Default)]
pub(crate) struct Claims(Mutex<List>);

#[derive(Default)]
struct List {
    claims: VecDeque<(Spans, watch::Sender<()>)>,
    /// The number of claims that were left after the released ones were last purged.
    len_after_purge: usize,
}

impl Claims {
    pub(crate) fn add(&self, keys: Spans) -> Claim {
        let (ended, claim) = watch::channel(());
        let mut list = self.0.lock();
        if list.claims.len() > 2 * list.len_after_purge {
            list.claims.retain(|(_, ended)| !ended.is_closed());
            list.len_after_purge = list.claims.len();
        }
        list.claims.push_back((keys, ended));
        Claim(claim)
    }

    /// Waits briefly for the release of the oldest claim on any key of this transaction step.
    pub(crate) async fn give_way(&self, step: &TxnStep) {
        if let Some(ended) = self.oldest_overlapping(step) {
            let _ = timeout(GIVES_WAY_MAX, ended.closed()).await;
        }
    }

    /// Waits until no key of this transaction step is claimed, or until the deadline.
    pub(crate) async fn outwait(&self, step: &TxnStep, until: Instant) {
        while let Some(ended) = self.oldest_overlapping(step) {
            if timeout_at(until, ended.closed()).await.is_err() {
                return;
            }
        }
    }

    /// Finds the oldest claim that overlaps the keys of a transaction step, or the home keys of the
    /// leases that the step uses.
    fn oldest_overlapping(&self, step: &TxnStep) -> Option<watch::Sender<()>> {
        let part = step.part()?;
        let mut list = self.0.lock();
        let claims = &mut list.claims;
        while claims.front().is_some_and(|(_, ended)| ended.is_closed()) {
            claims.pop_front();
        }
        if claims.is_empty() {
            return None;
        }
        let homes = step.lease_homes().map(|at| KeyRange::of_key(at));
        let keys = part
            .conditions()
            .map(Condition::span)
            .chain(part.ops().map(Op::span))
            .chain(homes)
            .collect();
        claims
            .iter()
            .find(|(claimed, ended)| !ended.is_closed() && claimed.overlaps(&keys))
            .map(|(_, ended)| ended.clone())
    }
}
