//! Orders the two-phase commits of this node that compete for the same keys.
//!
//! A commit takes three round trips, but one that runs into a lock takes about twelve, and leaves
//! an abort in the log. So a commit first waits for the earlier ones that will lock the same keys.
//! On a slow network every commit enters the queue, and a retry keeps the place of its caller's
//! first attempt. Otherwise a commit enters only after a conflict, or if others already queue for
//! its keys.
//!
//! **Invariant:** the queue only delays commits and repeats their results. Locks and sessions alone
//! make them correct.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_types::txn::{Branch, TxnId};
use kontiki_types::{Bytes, CallError, PartitionId, WriteReply};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

pub(crate) type CommitResult = Result<(Branch, WriteReply), CallError>;

/// How far a coordinator has come. Callers attribute their time to the corresponding stage in the
/// call's report.
#[derive(Clone)]
pub(crate) enum Phase {
    Preparing,
    /// Another transaction is in the way in this partition, and no later attempt has all votes yet.
    Blocked(PartitionId),
    Deciding,
    Answered(CommitResult),
}

/// The queued commits, numbered in order of arrival.
#[derive(Default)]
pub(crate) struct CommitQueue(Arc<Mutex<Index>>);

#[derive(Default)]
struct Index {
    last_number: u64,
    /// The latest commit of each request.
    by_id: BTreeMap<TxnId, Arc<QueuedCommit>>,
    by_key: BTreeMap<(Bytes, u64), Arc<QueuedCommit>>,
}

/// What the queue knows of a commit.
pub(crate) struct QueuedCommit {
    /// The id of the first attempt.
    pub(crate) id: TxnId,
    /// The participants that the caller expects. A result is valid only for a caller that expects
    /// the same.
    pub(crate) expected: Vec<PartitionId>,
    /// The keys for which the commit queues. The start of a range stands for the range.
    pub(crate) keys: Vec<Bytes>,
    pub(crate) phase: watch::Receiver<Phase>,
    /// The caller has given up unless it retries before this time.
    pub(crate) awaited_until: Mutex<Instant>,
}

/// A place in the queue, which lasts until it is dropped.
pub(crate) struct QueuePosition {
    index: Arc<Mutex<Index>>,
    number: u64,
    commit: Arc<QueuedCommit>,
}

pub(crate) enum Entered {
    New(QueuePosition),
    /// The request is a retry, and this is the phase of its coordinator.
    Retry(watch::Receiver<Phase>),
}

impl QueuedCommit {
    fn is_answered(&self) -> bool {
        matches!(*self.phase.borrow(), Phase::Answered(_))
    }

    fn has_failed(&self) -> bool {
        matches!(*self.phase.borrow(), Phase::Answered(Err(_)))
    }
}

impl Index {
    /// Returns the phase of an unanswered commit that needs one of the keys, and is the nearest
    /// before `number` for that key.
    fn blocker(&self, keys: &[Bytes], number: u64) -> Option<watch::Receiver<Phase>> {
        let mut ahead = keys
            .iter()
            .flat_map(|key| self.by_key.range((key.clone(), 0)..(key.clone(), number)).rev());
        ahead.find(|(_, queued)| !queued.is_answered()).map(|(_, queued)| queued.phase.clone())
    }
}

impl CommitQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().by_key.is_empty()
    }

    /// Returns whether an unanswered commit queues for one of the keys.
    pub(crate) fn has_any(&self, keys: &[Bytes]) -> bool {
        self.0.lock().blocker(keys, u64::MAX).is_some()
    }

    pub(crate) fn enter(&self, commit: QueuedCommit) -> Entered {
        let mut index = self.0.lock();
        if let Some(first) = index
            .by_id
            .get(&commit.id)
            .filter(|first| first.expected == commit.expected && !first.has_failed())
        {
            let mut awaited_until = first.awaited_until.lock();
            *awaited_until = commit.awaited_until.into_inner().max(*awaited_until);
            return Entered::Retry(first.phase.clone());
        }

        index.last_number += 1;
        let number = index.last_number;
        let commit = Arc::new(commit);
        index.by_id.insert(commit.id, commit.clone());
        index.by_key.extend(commit.keys.iter().map(|key| ((key.clone(), number), commit.clone())));
        Entered::New(QueuePosition { index: self.0.clone(), number, commit })
    }
}

impl QueuePosition {
    fn awaited_until(&self) -> Instant {
        *self.commit.awaited_until.lock()
    }

    pub(crate) fn is_awaited(&self) -> bool {
        Instant::now() < self.awaited_until()
    }

    fn blocker(&self) -> Option<watch::Receiver<Phase>> {
        self.index.lock().blocker(&self.commit.keys, self.number)
    }

    /// Returns whether an unanswered commit is ahead of this one, and needs some of the same keys.
    pub(crate) fn is_blocked(&self) -> bool {
        self.blocker().is_some()
    }

    /// Waits until no commit blocks this one, or until its caller has given up.
    pub(crate) async fn wait_for_turn(&self) {
        while self.is_awaited()
            && let Some(mut blocker) = self.blocker()
        {
            let answered = blocker.wait_for(|phase| matches!(phase, Phase::Answered(_)));
            // Without a sender, the node is stopping, and the blocker will never be answered.
            if timeout_at(self.awaited_until(), answered)
                .await
                .is_ok_and(|answered| answered.is_err())
            {
                return;
            }
        }
    }
}

impl Drop for QueuePosition {
    fn drop(&mut self) {
        let mut index = self.index.lock();
        for key in &self.commit.keys {
            index.by_key.remove(&(key.clone(), self.number));
        }
        if index.by_id.get(&self.commit.id).is_some_and(|latest| Arc::ptr_eq(latest, &self.commit))
        {
            index.by_id.remove(&self.commit.id);
        }
    }
}
