//! Writes and reads of a pinned namespace: an etcd-compatible namespace in a single partition.

use kontiki_types::pinned::{Answer, Body, Freshness, PinnedStep, Query};
use kontiki_types::txn::{Step, StepReply};
use kontiki_types::{CallError, Reply, Version};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Duration;

use super::{Group, unexpected};
use crate::log::read_queue::ReadKind;
use crate::replica::bypass::Bypass;

/// How long an up-to-date watcher waits for the next revision. It then gets a reply with the
/// current term and polls again.
const NEXT_REVISION_TIMEOUT: Duration = Duration::from_secs(1);
/// etcd's status reports no leader if this replica's staleness exceeds this limit. A replica that
/// has a leader refreshes its staleness every second.
const HAS_LEADER_STALENESS_MAX: Duration = Duration::from_millis(2500);

impl Group {
    /// Replicates and applies one change to an etcd-compatible namespace. Works only on the leader.
    /// The caller must check the limits.
    pub async fn change_pinned(&self, step: PinnedStep) -> Result<Answer, CallError> {
        self.change_pinned_within(step, None).await
    }

    /// Like [`Group::change_pinned`], but refuses the change with `Overloaded` if it waits longer
    /// than `queue_timeout` to be proposed.
    pub async fn change_pinned_within(
        &self,
        step: PinnedStep,
        queue_timeout: Option<Duration>,
    ) -> Result<Answer, CallError> {
        self.shared().leads().await?;
        match self
            .propose_step(
                Step::Pinned(Box::new(step)),
                Version::ZERO,
                Duration::ZERO,
                queue_timeout,
            )
            .await?
        {
            StepReply::Pinned(answer) => Ok(Answer { term: self.term(), ..*answer }),
            other => Err(unexpected(Reply::Steps(vec![other]))),
        }
    }

    /// Answers a query on an etcd-compatible namespace. Waits at most `wait` for the required
    /// freshness. `is_small` says that the result has at most one key-value pair and needs no range
    /// scan.
    pub async fn query_pinned(
        &self,
        query: Query,
        (freshness, is_small): (Freshness, bool),
        wait: Duration,
    ) -> Result<Answer, CallError> {
        let version = |revision: i64| Version(revision.max(0).cast_unsigned());
        match freshness {
            Freshness::Linearizable => self.confirm(wait).await?,
            Freshness::AtLeast(revision) => self.wait_clock(version(revision), wait).await?,
        }

        let reader = self.reader();
        let is_in_memory = match &query {
            Query::History(asked) if asked.is_live => {
                let reached =
                    self.reached(version(asked.from), NEXT_REVISION_TIMEOUT.min(wait / 2)).await;
                if !reached.ok_or_else(|| self.shared().stopped(&"it was shut down"))?
                    && self.shared().bypass.is_on()
                {
                    return Err(Bypass::refusal(self.partition()));
                }
                reader.has_recent(asked)
            }
            _ => false,
        };

        let lease_clock_ms =
            if let Query::Lease { .. } = query { self.tick_lease_clock() } else { None };
        let mut answer = match (is_in_memory || is_small)
            .then(|| reader.query_cached(&query, lease_clock_ms))
            .flatten()
        {
            Some(answer) => answer?,
            None => {
                let reader = reader.clone();
                let kind = if matches!(&query, Query::Read(txn) if txn.is_small()) {
                    ReadKind::OneKey
                } else {
                    ReadKind::Other
                };
                Box::pin(
                    self.shared().disk.read(kind, move || reader.query(&query, lease_clock_ms)),
                )
                .await??
            }
        };

        if let Ok(Body::Status(status)) = &mut answer.body {
            status.leader = self
                .leader()
                .filter(|_| self.age().is_some_and(|age| age <= HAS_LEADER_STALENESS_MAX));
            status.committed_index =
                self.status().committed_next.saturating_sub(1).max(status.applied_index);
        }
        Ok(Answer { term: self.term(), ..answer })
    }

    /// The term of this replica.
    pub fn term(&self) -> u64 {
        self.raft().server_metrics().borrow_watched().vote.leader_id.term
    }
}
