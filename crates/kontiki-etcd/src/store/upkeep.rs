//! The background tasks of the etcd front end: tracking the leader, adding this node's client URL
//! to the member list, reading events for watchers, and compacting the history if that is
//! configured.

use std::collections::VecDeque;
use std::time::Duration;

use kontiki_types::pinned::{Change, Revision};
use kontiki_types::{CallError, Denial, Denied};
use tokio::time::{Instant, sleep, timeout};

use super::Store;

/// The interval at which the leader is polled.
const POLL_EVERY: Duration = Duration::from_millis(250);
/// The polling interval while there is no leader.
const LEADERLESS_POLL_EVERY: Duration = Duration::from_millis(50);
/// How long startup waits for this node to be recorded in the member list and for a leader, so that
/// the first callers find the node in that list.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of automatic compactions per `compact_after` period. History may outlive
/// `compact_after` by the interval between two compactions.
const COMPACTIONS_PER_AGE: u32 = 10;
/// The interval between automatic compactions if only `kept_revisions` is set, as in etcd. More
/// frequent compactions would break paged lists and backups.
const COMPACT_EVERY: Duration = Duration::from_secs(300);

impl Store {
    /// Runs the background tasks, and calls `serve` when the store is ready for callers. Returns
    /// the reason why the namespace can no longer be served.
    pub(crate) async fn run_background_tasks(&self, serve: impl FnOnce()) -> Denied {
        let start = async {
            let mut announced = Box::pin(async {
                while let Err(status) = self.announce().await {
                    tracing::debug!(%status, "the etcd front end is not announced yet");
                    sleep(POLL_EVERY).await;
                }
                // The sender lives as long as the store.
                let _ = self.leader.subscribe().wait_for(Option::is_some).await.map(drop);
            });

            let is_late = timeout(ANNOUNCE_TIMEOUT, &mut announced).await.is_err();
            serve();
            if is_late {
                announced.await;
            }
        };

        let others = async {
            tokio::join!(start, self.feed(), self.compact_periodically());
            std::future::pending().await
        };
        tokio::select! {
            biased;
            denied = self.follow_leader() => denied,
            never = others => never,
        }
    }

    /// Tracks the leader. Returns when the namespace is deleted or renamed, because all nodes must
    /// serve the namespace that currently has the name.
    async fn follow_leader(&self) -> Denied {
        let name = &self.settings.namespace;
        let mut was_known = false;
        loop {
            let is_known = self.host.pinned(name) == Some(self.client.namespace_id());
            if std::mem::replace(&mut was_known, is_known) && !is_known {
                return Denied {
                    reason: Denial::NoNamespace,
                    message: format!("the namespace {name} is renamed or deleted"),
                };
            }
            let leader = match self.poll_status().await {
                Err(CallError::Denied(denied)) if denied.reason == Denial::NoNamespace => {
                    return denied;
                }
                polled => polled.unwrap_or_default(),
            };
            self.leader.send_if_modified(|known| std::mem::replace(known, leader) != leader);
            sleep(if leader.is_some() { POLL_EVERY } else { LEADERLESS_POLL_EVERY }).await;
        }
    }

    /// Periodically compacts the history that neither `compact_after` nor `kept_revisions` keeps.
    /// Every node with one of these settings does so, and a rejected compaction means that another
    /// node was first.
    async fn compact_periodically(&self) {
        let kept = self
            .host
            .tuning()
            .kept_revisions
            .map(|count| Revision::try_from(count).unwrap_or(Revision::MAX));
        let (age, every) = match (self.settings.compact_after, kept) {
            (Some(age), _) => (age, age / COMPACTIONS_PER_AGE),
            (None, Some(_)) => (Duration::ZERO, COMPACT_EVERY),
            (None, None) => return,
        };

        let mut seen = VecDeque::new();
        loop {
            let before = self.compacted();
            sleep(every).await;

            // Skip this round if another node or a client has compacted the history during the
            // interval.
            if age.is_zero() && self.compacted() > before {
                continue;
            }

            seen.push_back((Instant::now(), self.revision()));
            let old = seen.iter().take_while(|(at, _)| at.elapsed() >= age).count();
            let due = seen
                .drain(..old)
                .next_back()
                .map(|(_, revision)| revision.min(self.revision() - kept.unwrap_or(0)));
            if let Some(revision) = due.filter(|revision| *revision > self.compacted())
                && let Err(status) = self.change(Change::Compact(revision)).await
            {
                tracing::debug!(revision, %status, "the history of etcd was not compacted");
            }
        }
    }
}
