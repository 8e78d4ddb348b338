//! Orders the two-phase commits that this node coordinates over a slow network.
//!
//! A commit takes three round trips, but one that runs into a lock takes about twelve. So a commit first waits for the earlier ones
//! that will lock the same keys. That may take longer than one attempt of its caller, so a retry keeps the place of the first attempt.
//!
//! **Invariant:** the queue only delays commits and repeats their results. Locks and sessions alone make them correct.

use std::sync::{Arc, Weak};

use kontiki_types::txn::{Branch, Spans, TxnId};
use kontiki_types::{CallError, PartitionId, WriteReply};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

pub(crate) type CommitResult = Result<(Branch, WriteReply), CallError>;

/// How far a coordinator has come. Callers attribute their time to the corresponding stage in the call's report.
#[derive(Clone)]
pub(crate) enum Phase {
    Preparing,
    /// Another transaction is in the way in this partition, and no later attempt has all votes yet.
    Blocked(PartitionId),
    Deciding,
    Answered(CommitResult),
}

/// The commits in order of arrival.
#[derive(Default)]
pub(crate) struct CommitQueue(Mutex<Vec<Weak<QueuedCommit>>>);

/// A place in the queue, which lasts until it is dropped.
pub(crate) struct QueuedCommit {
    /// The id of the first attempt.
    pub(crate) id: TxnId,
    /// The participants that the caller expects. A result is valid only for a caller that expects the same.
    pub(crate) expected: Vec<PartitionId>,
    /// The keys that the commit will lock for writing.
    pub(crate) keys: Spans,
    pub(crate) phase: watch::Receiver<Phase>,
    /// The caller has given up unless it retries before this time.
    pub(crate) awaited_until: Mutex<Instant>,
}

/// The result of entering the queue.
pub(crate) enum Entered {
    New(Arc<QueuedCommit>),
    /// The request is a retry, and this is the phase of its coordinator.
    Retry(watch::Receiver<Phase>),
}

impl QueuedCommit {
    pub(crate) fn awaited_until(&self) -> Instant {
        *self.awaited_until.lock()
    }

    pub(crate) fn is_awaited(&self) -> bool {
        Instant::now() < self.awaited_until()
    }

    fn is_answered(&self) -> bool {
        matches!(*self.phase.borrow(), Phase::Answered(_))
    }

    fn has_failed(&self) -> bool {
        matches!(*self.phase.borrow(), Phase::Answered(Err(_)))
    }
}

impl CommitQueue {
    pub(crate) fn enter(&self, commit: QueuedCommit) -> Entered {
        let mut queue = self.0.lock();
        queue.retain(|queued| queued.strong_count() > 0);

        let is_same = |queued: &Arc<QueuedCommit>| queued.id == commit.id && queued.expected == commit.expected;
        if let Some(first) = queue.iter().filter_map(Weak::upgrade).filter(is_same).find(|queued| !queued.has_failed()) {
            let awaited_until = first.awaited_until().max(commit.awaited_until());
            *first.awaited_until.lock() = awaited_until;
            return Entered::Retry(first.phase.clone());
        }

        let commit = Arc::new(commit);
        queue.push(Arc::downgrade(&commit));
        Entered::New(commit)
    }

    /// Returns the phase of the nearest commit that is ahead of this one, unanswered, and needs some of the same keys.
    pub(crate) fn blocker_of(&self, commit: &Arc<QueuedCommit>) -> Option<watch::Receiver<Phase>> {
        let queue = self.0.lock();
        let from_own = queue.iter().rev().skip_while(|queued| queued.as_ptr() != Arc::as_ptr(commit));
        let mut ahead = from_own.skip(1).filter_map(Weak::upgrade);
        ahead.find(|queued| !queued.is_answered() && queued.keys.overlaps(&commit.keys)).map(|queued| queued.phase.clone())
    }

    /// Waits until no commit blocks this one, or until its caller has given up.
    pub(crate) async fn wait_for_turn(&self, commit: &Arc<QueuedCommit>) {
        while commit.is_awaited()
            && let Some(mut blocker) = self.blocker_of(commit)
        {
            let answered = blocker.wait_for(|phase| matches!(phase, Phase::Answered(_)));
            let _ = timeout_at(commit.awaited_until(), answered).await;
        }
    }
}
