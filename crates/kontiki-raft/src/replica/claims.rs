//! Keys that writers are waiting for, on a leader. New transactions give way to them: read locks that keep overlapping
//! would else starve a writer. Claims only delay proposals, so nothing depends on them but fairness.

use kontiki_types::txn::{Spans, TxnStep};
use kontiki_types::{Condition, KeyRange, Op};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Duration, timeout};

/// How long a transaction gives way: enough for the present holders to finish, and little beside the patience with its
/// own locks elsewhere.
const GIVES_WAY_MAX: Duration = Duration::from_millis(200);

/// A writer's claim, which ends when it is dropped.
#[derive(Debug)]
pub struct Claim(#[expect(dead_code, reason = "it is held, not used")] watch::Receiver<()>);

/// The claims in one partition, the oldest first.
#[derive(Default)]
pub(crate) struct Claims(Mutex<Vec<(Spans, watch::Sender<()>)>>);

impl Claims {
    pub(crate) fn add(&self, keys: Spans) -> Claim {
        let (ended, claim) = watch::channel(());
        let mut claims = self.0.lock();
        claims.retain(|(_, ended)| !ended.is_closed());
        claims.push((keys, ended));
        Claim(claim)
    }

    /// Waits for the oldest claim on the keys of a step, or on the home keys of its leases.
    pub(crate) async fn give_way(&self, step: &TxnStep) {
        let Some(part) = step.part() else { return };
        let first = {
            let mut claims = self.0.lock();
            claims.retain(|(_, ended)| !ended.is_closed());
            if claims.is_empty() {
                return;
            }
            let homes = step.lease_homes().map(|at| KeyRange::of_key(at));
            let keys = part.conditions().map(Condition::span).chain(part.ops().map(Op::span)).chain(homes).collect();
            claims.iter().find(|(claimed, _)| claimed.overlaps(&keys)).map(|(_, ended)| ended.clone())
        };
        if let Some(ended) = first {
            let _ = timeout(GIVES_WAY_MAX, ended.closed()).await;
        }
    }
}
