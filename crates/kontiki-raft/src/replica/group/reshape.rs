//! Proposes splits and the steps of merges. The leader of the system partition decides on them.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use kontiki_storage::locks::Locks;
use kontiki_types::reshape::{Reshape, Split};
use kontiki_types::{CallError, Command, Descriptor, Epoch, Reject, Reply};
use tokio::time::{Duration, Instant};

use super::{Group, unexpected};
use crate::base::codec;
use crate::base::type_config::{Membership, ReplicaNode, StoredMembership, birth_position};

/// How many entries a voter may lag behind and still be expected to create the child promptly.
const LAG_ENTRIES_MAX: u64 = 256;
/// How long a seal waits for locks. This is enough for their holders to finish on slow disks, and short compared with the
/// timeout of the locks that the waiting transactions hold in other partitions.
const LOCKS_DRAIN_WITHIN: Duration = Duration::from_millis(200);

impl Group {
    /// Splits the partition and returns `Reply::Split`. Refuses while a majority lags far behind, because the child's keys
    /// would be unavailable until that majority has caught up.
    pub async fn split(&self, split: Split) -> Result<Reply, CallError> {
        self.bear(split, |split, position, membership| Reshape::Split { split, position, membership }).await
    }

    /// Like [`Group::split`], but the child holds a pinned namespace.
    pub async fn pin(&self, split: Split) -> Result<Reply, CallError> {
        self.bear(split, |split, position, membership| Reshape::Pin { split, position, membership }).await
    }

    async fn bear(&self, mut split: Split, command: fn(Split, Bytes, Bytes) -> Reshape) -> Result<Reply, CallError> {
        self.leads().await?;
        let (parent, now) = (self.descriptor(), self.membership());
        split.halves(&parent)?;
        // If this partition was itself split off milliseconds ago, a follower may not have replied yet although it lacks
        // almost nothing.
        let is_close = |id| id == self.replica() || now.next.get(&id).unwrap_or(&0) + LAG_ENTRIES_MAX >= now.last_next;
        let close: Vec<_> = parent.replicas.iter().filter(|replica| is_close(replica.id)).map(|replica| replica.node).collect();
        if close.len() * 2 <= parent.replicas.len() {
            return Err(CallError::unavailable(format!("most replicas of {} are catching up; ask again in a moment", parent.id)));
        }
        if !close.contains(&split.first) {
            split.first = self.node();
        }
        let nodes = parent.replicas.iter().map(|replica| (replica.id.0, ReplicaNode { node: replica.node.0 }));
        let founders = Membership::from(nodes.collect::<std::collections::BTreeMap<_, _>>());
        let membership = codec::encode_stored_membership(&StoredMembership::new(Some(birth_position()), founders));
        let command = command(split, codec::encode_log_id(&birth_position()), membership);
        // A separate task keeps the counter correct if the caller is cancelled.
        let this = self.clone();
        let proposed = tokio::spawn(async move {
            this.acknowledged().splits_under_way.fetch_add(1, Ordering::AcqRel);
            let reply = this.propose_reshape(command).await;
            this.acknowledged().splits_under_way.fetch_sub(1, Ordering::AcqRel);
            reply
        });
        proposed.await.map_err(|error| CallError::ambiguous(error.to_string()))?
    }

    /// Proposes a step of a merge. The caller must ensure the preconditions that [`Reshape`] documents.
    pub async fn propose_reshape(&self, command: Reshape) -> Result<Reply, CallError> {
        self.leads().await?;
        if matches!(command, Reshape::Seal { .. }) { Box::pin(self.seal(command)).await } else { self.reshape(command).await }
    }

    /// Proposes a seal, which is rejected while transactions hold locks. Their locks may overlap in time without end, so new
    /// `Prepare`s are held back until the locks have drained.
    async fn seal(&self, command: Reshape) -> Result<Reply, CallError> {
        let _claim = self.inner.expiry_claims.add([self.descriptor().range.clone()].into_iter().collect());
        let until = Instant::now() + LOCKS_DRAIN_WITHIN;
        let attempt = async || {
            if !self.inner.reader.locks().is_empty() {
                // If locks remain, the rejection of the seal says so.
                let _ = self.await_locks(until, Locks::is_empty).await;
            }
            self.reshape(command.clone()).await
        };
        match attempt().await {
            // A `Prepare` that was proposed before the claim may have come first.
            Err(CallError::Reject(Reject::Invalid { .. })) if Instant::now() < until => attempt().await,
            sealed => sealed,
        }
    }

    async fn reshape(&self, command: Reshape) -> Result<Reply, CallError> {
        // The first poll queues both commands, in this order.
        let ((), reply) = tokio::join!(biased; self.track_evictions(), self.propose(Command::Reshape(Box::new(command))));
        match reply {
            Ok(rejected @ Reply::Rejected(_)) => Err(unexpected(rejected)),
            Ok(reply) => Ok(reply),
            Err(error) => Err(self.named(error).await),
        }
    }

    /// Moves the partition past `epoch` by incrementing its range epoch, unless its epoch has already changed. Returns the
    /// descriptor in effect afterwards.
    pub async fn fence(&self, epoch: Epoch) -> Result<Descriptor, CallError> {
        self.leads().await?;
        let known = self.descriptor();
        if known.epoch == epoch {
            let epoch = Epoch { bounds: epoch.bounds + 1, ..epoch };
            // A rejection means that another entry came first. The check below determines the outcome.
            let _ = self.set_descriptor(Descriptor { epoch, ..Descriptor::clone(&known) }).await;
        }
        let now = self.descriptor();
        if now.epoch <= epoch {
            return Err(CallError::unavailable(format!("{} has not left epoch {epoch} yet", now.id)));
        }
        Ok(Descriptor::clone(&now))
    }
}
