//! Splits, merges and changes of settings that a user requests. All are idempotent. Transient
//! obstacles are reported as `Unavailable`, so that the user's client retries.

use std::time::Duration;

use kontiki_storage::system::partitioning::{delete_cut, put_cut, put_merges_unknown};
use kontiki_types::partitioning::{
    BoundaryReason, PartitionSettings, ReplicaReport, SettingsChange,
};
use kontiki_types::reshape::{Bound, ReshapeStep, Reshaped};
use kontiki_types::{
    Bytes, CallError, Descriptor, KeyRange, NamespaceId, NodeId, PartitionMap, Reject, key, limits,
};
use tokio::time::{Instant, sleep};

use super::{Repartitioner, appends, map_update, reports};
use crate::cluster::system::{audit, system_write};
use crate::state::system_partition::SystemState;
use crate::state::this_node::ThisNode;

/// How long a call waits for the replicas to apply the previous split or merge.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(500);
/// The interval at which the replicas are polled meanwhile.
const POLL_EVERY: Duration = Duration::from_millis(20);
/// The load threshold, in µs of CPU time per second, that decides which half a partition keeps when
/// it is split. A partition that is being appended to and has at least this load keeps the right
/// half. Any other keeps the left half.
const BUSY_US: u64 = 50_000;

/// Splits or merges at a key. It runs in its own task, so that a cancelled caller cannot leave a
/// partition sealed (frozen for a merge).
pub(crate) async fn reshape(
    this: &ThisNode,
    user: String,
    bound: Bound,
    at: Bytes,
) -> Result<Reshaped, CallError> {
    if bound == Bound::Add { limits::check_split_key(&at) } else { limits::check_key(&at) }?;
    let node = this.clone();
    let admitted = this.repartitioning.admit()?;
    let repartitioning =
        tokio::spawn(this.stopping.clone().run_until_cancelled_owned(async move {
            let _admitted = admitted;
            let system = system_write::newest(&node).await?;
            let repartitioner = Repartitioner::new(&node, &system)?;
            match bound {
                Bound::Add => repartitioner.split_at(&user, at).await,
                Bound::Remove => repartitioner.merge_at(&user, at).await,
            }
        }));
    let ended = repartitioning.await.ok().flatten();
    ended.unwrap_or_else(|| {
        Err(CallError::unavailable(format!("{} was stopped meanwhile", this.node)))
    })
}

/// Changes the split and merge settings, and returns the complete new settings.
pub(crate) async fn change_settings(
    this: &ThisNode,
    user: &str,
    change: SettingsChange,
) -> Result<PartitionSettings, CallError> {
    let system = system_write::newest(this).await?;
    let SystemState { partitioning: held, merges_unknown, .. } = this.system.read(&system).await?;
    let now = held.settings.unwrap_or_default();
    let settings = change.applied_to(now)?;
    // Only a change that does nothing but enable merging allows merges across split keys of unknown
    // origin. A change that also includes other settings may come from a script or a recovery that
    // merely repeats the former settings.
    let is_only_merge = change == SettingsChange::default().merge(true);
    let allows_unknown = is_only_merge && !merges_unknown;
    if settings != now || allows_unknown {
        let (is_known, put) = held.put_settings(&settings);
        let ops = [put].into_iter().chain(allows_unknown.then(put_merges_unknown)).collect();
        audit::write(
            this,
            &system,
            (user, &format!("set the partitioning to {settings}")),
            vec![is_known],
            ops,
        )
        .await?;
    }
    Ok(settings)
}

/// The partitions around a key.
struct Around {
    /// The partition that contains the key.
    own: Descriptor,
    /// The preceding partition, if `own` starts at the key.
    before: Option<Descriptor>,
}

impl Around {
    fn key(map: &PartitionMap, key: &[u8]) -> Result<Self, CallError> {
        let at = map.index_of(key).ok_or_else(|| {
            CallError::unavailable("the cluster is still being created; ask again")
        })?;
        let own = map.partitions[at].clone();
        let before = at
            .checked_sub(1)
            .filter(|_| own.range.start == key)
            .map(|before| map.partitions[before].clone());
        Ok(Self { own, before })
    }

    fn both(&self) -> impl Iterator<Item = &Descriptor> {
        self.before.iter().chain([&self.own])
    }
}

impl Repartitioner<'_> {
    /// Splits at a key, unless a partition already starts there.
    pub(crate) async fn ensure_boundary(
        &self,
        at: &Bytes,
        reason: BoundaryReason,
    ) -> Result<Reshaped, CallError> {
        let (around, reports) = self.settled(at, Bound::Add).await?;
        Ok(if around.before.is_some() {
            Reshaped::new(false, around.both().cloned().collect())
        } else {
            appends::check(at, self.this.wall_ms())?;
            let parent = &around.own;
            let of_parent = reports.iter().filter(|report| report.descriptor.id == parent.id);
            let writes_at_end = of_parent
                .filter_map(|report| report.figures.as_ref())
                .any(|figures| figures.writes_at_end && figures.load_us >= BUSY_US);
            let first = self.first_leader(parent, &reports).await?;
            Reshaped::new(
                true,
                self.split(parent, (at.clone(), writes_at_end, first), reason).await?,
            )
        })
    }

    /// Splits the key range of a reserved namespace off as a pinned partition, unless it is one
    /// already. Returns `false` if no split can produce that partition, because there are already
    /// splits inside the range or at both of its ends.
    pub(crate) async fn pin(&self, keys: &KeyRange) -> Result<bool, CallError> {
        let (Around { own, .. }, _) =
            self.settled(&key::successor(&keys.start), Bound::Add).await?;
        if own.is_pinned() {
            return Ok(true);
        }
        if own.range.start != keys.start && own.range.end != keys.end {
            self.ensure_boundary(&keys.start, BoundaryReason::Namespace).await?;
        }
        let (Around { own, .. }, reports) =
            self.settled(&key::successor(&keys.start), Bound::Add).await?;
        let (at, child_is_left) = match (own.range.start == keys.start, own.range.end == keys.end) {
            _ if own.is_pinned() => return Ok(true),
            _ if !own.range.contains_range(keys) => return Ok(false),
            (true, true) => return Ok(false),
            (true, false) => (keys.end.clone(), true),
            (false, true) => (keys.start.clone(), false),
            (false, false) => {
                return Err(CallError::unavailable(
                    "a merge has undone the first split; ask again",
                ));
            }
        };
        let first = self.first_leader(&own, &reports).await?;
        self.bear(&own, (at, child_is_left, first), BoundaryReason::Namespace, ReshapeStep::Pin)
            .await
            .map(|_| true)
    }

    async fn split_at(&self, user: &str, at: Bytes) -> Result<Reshaped, CallError> {
        let reshaped = self.ensure_boundary(&at, BoundaryReason::Manual).await?;
        if self.held().await?.partitioning.cuts.contains(&at) {
            return Ok(reshaped);
        }
        // If the boundary already existed, an automatic merge across it may be in progress and
        // already past its check for user-requested split keys. Wait for that merge.
        let turn = if reshaped.changed { None } else { Some(self.turn(&[]).await?) };
        let change = format!("split at {}", self.describe(&at));
        audit::write_completed(self.this, self.system, (user, &change), vec![put_cut(&at)]).await?;
        drop(turn);
        // No automatic merge across this key can begin any more. If one has just removed the
        // boundary, split again.
        if reshaped.changed {
            Ok(reshaped)
        } else {
            self.ensure_boundary(&at, BoundaryReason::Manual).await
        }
    }

    /// Formats an internal key for the audit log.
    fn describe(&self, at: &[u8]) -> String {
        let policy = self.this.access.policy();
        let other = key::split_internal(at).filter(|(id, _)| *id != NamespaceId::DEFAULT);
        match other.and_then(|(id, user)| Some((policy.namespaces().get(id)?, user))) {
            Some((namespace, user)) => format!("`{}` in {}", key::display(user), namespace.name),
            None => format!("`{}`", key::display_internal(at)),
        }
    }

    async fn merge_at(&self, user: &str, at: Bytes) -> Result<Reshaped, CallError> {
        if self.held().await?.replication.bounds().contains(&at) {
            let why = "the namespaces on both sides have different numbers of replicas; give them \
                       the same with `kontiki replicas set N -n NAMESPACE`";
            return Err(Reject::invalid(why).into());
        }
        let (Around { own, before }, _) = self.settled(&at, Bound::Remove).await?;
        let mut reshaped = Reshaped::new(false, vec![own.clone()]);
        if let Some(left) = before {
            self.bring_together(&left, &own).await?;
            reshaped = Reshaped::new(true, vec![self.merge(&left, &own, false).await?]);
            reshaped.gone = Some(own.id);
        }
        if reshaped.changed || self.held().await?.partitioning.cuts.contains(&at) {
            let change = format!("merge at {}", self.describe(&at));
            audit::write_completed(self.this, self.system, (user, &change), vec![delete_cut(&at)])
                .await?;
        }
        Ok(reshaped)
    }

    /// Returns the partitions around a key. It first waits until the map is up to date for them
    /// and, if a split or merge is needed, until they are ready for it.
    async fn settled(
        &self,
        at: &[u8],
        bound: Bound,
    ) -> Result<(Around, Vec<ReplicaReport>), CallError> {
        let until = Instant::now() + self.this.network.allow(SETTLE_TIMEOUT, 2);
        loop {
            let mut nodes: Vec<_> =
                Around::key(&self.held().await?.map, at)?.both().flat_map(nodes_of).collect();
            nodes.sort_unstable();
            nodes.dedup();
            let reports = reports::gather(self.this, nodes.into_iter(), None).await;
            let reported = Vec::from_iter(reports.iter().map(|report| &report.descriptor));
            map_update::copy(&self.this.system, self.system, &reported).await?;

            let map = self.held().await?.map;
            let around = Around::key(&map, at)?;
            let unsettled = reports::unsettled(&map, &reports);
            let is_sealed = reports
                .iter()
                .any(|report| report.descriptor.id == around.own.id && report.seal.is_some());
            if around.before.is_some() == (bound == Bound::Add) && !is_sealed {
                return Ok((around, reports));
            }

            if bound == Bound::Remove {
                self.this
                    .repartitioning
                    .note_merge_wanted(around.both().map(|half| half.id).collect());
            }
            if let Some(moving) = around.both().find(|half| half.is_changing()) {
                return Err(CallError::unavailable(format!(
                    "{} is moving a replica; ask again in a moment",
                    moving.id
                )));
            }

            let Some(busy) = around.both().map(|half| half.id).find(|id| unsettled.contains(id))
            else {
                return Ok((around, reports));
            };
            if Instant::now() >= until {
                let why = format!(
                    "a replica of {busy} has not applied its last split or merge yet; ask again in \
                     a moment"
                );
                return Err(CallError::unavailable(why));
            }
            sleep(POLL_EVERY).await;
        }
    }

    /// Chooses the node that should lead the new partition of a split. New partitions that the
    /// placement driver has not seen yet count as led by their first voters.
    async fn first_leader(
        &self,
        parent: &Descriptor,
        reports: &[ReplicaReport],
    ) -> Result<NodeId, CallError> {
        let mut view = self.this.leaders.view().unwrap_or_default();
        view.map = PartitionMap::clone(&*self.held().await?.map);
        let ready = reports
            .iter()
            .filter(|report| report.descriptor.id == parent.id)
            .map(|report| report.node);
        view.caught_up.insert(parent.id, ready.clone().collect());
        view.alive.extend(ready);
        for descriptor in &view.map.partitions {
            if let Some(home) = nodes_of(descriptor).next() {
                view.leaders.entry(descriptor.id).or_insert(home);
            }
        }
        Ok(self.this.leaders.policy.lock().first_leader(&view, parent))
    }

    /// Starts moving the right partition to the nodes of the left one, unless it is already there.
    async fn bring_together(&self, left: &Descriptor, right: &Descriptor) -> Result<(), CallError> {
        let add: Vec<_> = nodes_of(left).filter(|node| right.replica_on(*node).is_none()).collect();
        let away = right.replicas.iter().filter(|replica| left.replica_on(replica.node).is_none());
        let remove: Vec<_> = away.map(|replica| replica.id).collect();
        if add.is_empty() && remove.is_empty() {
            return Ok(());
        }
        self.client.rpc().learn(std::slice::from_ref(right));
        let why = match self.client.change_replicas(right.id, right.epoch.conf, add, remove).await {
            Ok(()) => {
                format!("{} is moving to the nodes of {}; ask again in a moment", right.id, left.id)
            }
            Err(error) => {
                format!("{} cannot move to the nodes of {}: {}", right.id, left.id, error.message())
            }
        };
        Err(CallError::unavailable(why))
    }
}

fn nodes_of(descriptor: &Descriptor) -> impl Iterator<Item = NodeId> {
    descriptor.replicas.iter().map(|replica| replica.node)
}
