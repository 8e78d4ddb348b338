//! Proposes splits and the steps of merges. The leader of the system partition decides on them.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kontiki_storage::locks::Locks;
use kontiki_types::reshape::{Reshape, Split};
use kontiki_types::{CallError, Command, Descriptor, Epoch, Reject, Reply};
use tokio::time::{Duration, Instant};

use super::{Group, unexpected};
use crate::base::codec;
use crate::base::type_config::{Membership, ReplicaNode, StoredMembership, child_start_position};

/// How many entries a voter may lag behind and still be expected to apply a split promptly.
const LAG_ENTRIES_MAX: u64 = 256;
/// How long a `Seal`, which freezes a partition for a merge, waits for locks to be released. This
/// is enough for the lock holders to finish on slow disks. New transactions wait in the meantime,
/// so it is also short compared with the timeout of their locks in other partitions.
const LOCK_DRAIN_TIMEOUT: Duration = Duration::from_millis(200);

impl Group {
    /// Splits the partition and returns `Reply::Split`. Refuses while a majority lags far behind,
    /// because the new partition's keys would be unavailable until that majority has caught up.
    pub async fn split(&self, split: Split) -> Result<Reply, CallError> {
        self.propose_split(split, |split, position, membership| Reshape::Split {
            split,
            position,
            membership,
        })
        .await
    }

    /// Like [`Group::split`], but the new partition holds an etcd-compatible (pinned) namespace.
    pub async fn pin(&self, split: Split) -> Result<Reply, CallError> {
        self.propose_split(split, |split, position, membership| Reshape::Pin {
            split,
            position,
            membership,
        })
        .await
    }

    async fn propose_split(
        &self,
        mut split: Split,
        command: fn(Split, Bytes, Bytes) -> Reshape,
    ) -> Result<Reply, CallError> {
        self.shared().leads().await?;
        let parent = self.descriptor();
        let now = self.membership();
        split.halves(&parent)?;

        // A follower that has not replied yet is assumed to be at index 0. If this partition was
        // itself split off milliseconds ago, such a follower lacks almost nothing.
        let is_close = |id| {
            id == self.replica()
                || now.next.get(&id).unwrap_or(&0) + LAG_ENTRIES_MAX >= now.last_next
        };
        let close: Vec<_> = parent
            .voters()
            .filter(|replica| is_close(replica.id))
            .map(|replica| replica.node)
            .collect();
        if close.len() * 2 <= parent.voters().count() {
            return Err(CallError::unavailable(format!(
                "most replicas of {} are catching up; ask again in a moment",
                parent.id
            )));
        }
        if !close.contains(&split.first) {
            split.first = self.node();
        }

        let nodes = parent
            .replicas
            .iter()
            .map(|replica| (replica.id.0, ReplicaNode { node: replica.node.0 }));
        let voters = parent.voters().map(|replica| replica.id.0).collect();
        let founders = Membership::new(vec![voters], nodes.collect::<BTreeMap<_, _>>())
            .map_err(|error| CallError::unavailable(error.to_string()))?;
        let membership = codec::encode_stored_membership(&StoredMembership::new(
            Some(child_start_position()),
            founders,
        ));
        let command = command(split, codec::encode_log_id(&child_start_position()), membership);

        // Propose in a separate task, so that `splits_under_way` stays correct if the caller is
        // cancelled.
        let this = self.clone();
        let proposed = tokio::spawn(async move {
            this.acknowledged().splits_under_way.fetch_add(1, Ordering::AcqRel);
            let reply = this.propose_reshape(command).await;
            this.acknowledged().splits_under_way.fetch_sub(1, Ordering::AcqRel);
            reply
        });
        proposed.await.map_err(|error| CallError::ambiguous(error.to_string()))?
    }

    /// Proposes a step of a merge. The caller must ensure the preconditions that [`Reshape`]
    /// documents.
    pub async fn propose_reshape(&self, command: Reshape) -> Result<Reply, CallError> {
        self.shared().leads().await?;
        if matches!(command, Reshape::Seal { .. }) {
            Box::pin(self.seal(command)).await
        } else {
            self.reshape(command).await
        }
    }

    /// Proposes a `Seal`, which freezes the partition for a merge and is rejected while
    /// transactions hold locks. A steady stream of transactions could hold locks indefinitely, so
    /// new `Prepare`s are delayed until the existing locks are released.
    async fn seal(&self, command: Reshape) -> Result<Reply, CallError> {
        let _claim = self
            .inner
            .lock_waits
            .claim_for_expiry([self.descriptor().range.clone()].into_iter().collect());
        let until = Instant::now() + self.shared().latency.allow(LOCK_DRAIN_TIMEOUT, 3);
        let attempt = async || {
            if !self.reader().locks().is_empty() {
                // A timeout is ignored. If locks remain, the `Seal` is rejected with that reason.
                let _ = self.inner.lock_waits.wait(until, Locks::is_empty).await;
            }
            self.reshape(command.clone()).await
        };
        match attempt().await {
            // Retry once, because a `Prepare` that was already proposed when the delay began may
            // have taken its locks first.
            Err(CallError::Reject(Reject::Invalid { .. })) if Instant::now() < until => {
                attempt().await
            }
            sealed => sealed,
        }
    }

    async fn reshape(&self, command: Reshape) -> Result<Reply, CallError> {
        // The first poll queues the command that starts recording session evictions, and then the
        // split or merge.
        let ((), reply) = tokio::join!(
            biased;
            self.track_evictions(),
            self.shared().propose(Command::Reshape(Box::new(command)))
        );
        match reply {
            Ok(rejected @ Reply::Rejected(_)) => Err(unexpected(rejected)),
            Ok(reply) => Ok(reply),
            Err(error) => Err(self.shared().named(error).await),
        }
    }

    /// Fences off `epoch`: increments the partition's range epoch, unless the partition's epoch
    /// already differs from `epoch`. Returns the descriptor in effect afterwards.
    pub async fn fence(&self, epoch: Epoch) -> Result<Descriptor, CallError> {
        self.shared().leads().await?;
        let known = self.descriptor();
        if known.epoch == epoch {
            let epoch = Epoch { bounds: epoch.bounds + 1, ..epoch };
            // A rejection means that another entry came first. The check below determines the
            // outcome.
            let _ = self.set_descriptor(Descriptor { epoch, ..Descriptor::clone(&known) }).await;
        }
        let now = self.descriptor();
        if now.epoch <= epoch {
            return Err(CallError::unavailable(format!(
                "{} has not left epoch {epoch} yet",
                now.id
            )));
        }
        Ok(Descriptor::clone(&now))
    }
}
