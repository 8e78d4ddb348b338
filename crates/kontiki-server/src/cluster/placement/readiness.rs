//! Decides, once after each start, when the node has received its replicas and they have caught up.
//! A rolling update stops the next node at that moment, so this node must by then count towards
//! every quorum.
//!
//! ```text
//!   the cluster has reached this node ── no replica here is joining ── each replica has caught up ── no more replicas due ── ready
//! ```
//!
//! A node that has just joined also waits until the replicas of unresponsive members are replaced.
//! A scheduler may have ended such a member for good, and ends another once this node is ready.
//!
//! **Invariant:** the decision is never reversed. If lag or the death of another node made nodes
//! unready, a load balancer would drop the healthy nodes when they are needed most.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki_placement::{View, short_of_replicas, silent_replica};
use kontiki_types::replication::Replication;
use kontiki_types::{
    Descriptor, Incarnation, Level, NodeInfo, NodeState, PartitionId, PartitionMap, Read,
    ReadLevel, Role,
};
use tokio::time::{Instant, sleep};

use crate::cluster::members::floor;
use crate::cluster::members::replication::{factors, with_factors};
use crate::cluster::system::survey::{is_empty, of_the_right_nodes};
use crate::state::{Event, MapCopy, Network, OwnIdentity, Replicas, Standing, SystemPartition};

/// The bounds of the pause between two checks. The pause grows with the time since the node
/// started.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// A node that waits for replicas asks every member for its status in each check, and many nodes
/// may join at once. It therefore pauses once for every so many members.
const MEMBERS_PER_PAUSE: usize = 8;
/// A replica has caught up when it has applied every write that is older than this.
const AGE_MS_MAX: u64 = 5000;
/// How long one check waits for a replica to catch up, and for the status of the other nodes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a new node waits to be assigned a replica. Only the leader of the system partition
/// knows which moves improve the balance and which nodes are dead. If that leader assigns a replica
/// to a new node, the map shows the assignment within this time.
const ASSIGNED_WITHIN: Duration = Duration::from_secs(3);
/// How long a node is unready before it logs what it waits for.
const LOG_AFTER: Duration = Duration::from_secs(10);

/// What the readiness checks read.
pub(crate) struct Readiness {
    pub own: Arc<OwnIdentity>,
    pub map: Arc<MapCopy>,
    pub network: Arc<Network>,
    pub replicas: Arc<Replicas>,
    pub system: Arc<SystemPartition>,
}

/// The state of the readiness checks after one start of the node.
struct Progress {
    /// Whether the placement driver is allowed to move replicas.
    moves: bool,
    caught_up: BTreeSet<PartitionId>,
    /// When this node was last seen to be new, or to be receiving replicas.
    filled_at: Option<Instant>,
}

impl Readiness {
    /// Runs until the node is ready for the first time, or stops.
    pub(crate) async fn run(self, standing: Arc<Standing>, moves: bool) {
        let started = Instant::now();
        let is_new = self.own.identity().joined && self.replicas.all().is_empty();
        let mut progress =
            Progress { moves, caught_up: BTreeSet::new(), filled_at: is_new.then_some(started) };
        let mut has_logged = false;
        while let Err(missing) = self.check(&mut progress).await {
            if !has_logged && started.elapsed() > LOG_AFTER {
                tracing::info!(node = %self.own.node(), "the node is not ready yet: {missing}");
                has_logged = true;
            }
            standing.note(Event::Waits(missing));
            let others = self.map.others(self.own.node()).len();
            let pauses =
                if progress.filled_at.is_some() { 1 + others / MEMBERS_PER_PAUSE } else { 1 };
            sleep((started.elapsed() / 20).clamp(PAUSE_MIN, PAUSE_MAX) * pauses as u32).await;
        }
        standing.note(Event::CaughtUp);
        tracing::info!(
            node = %self.own.node(),
            "the node has its replicas, and they have caught up"
        );
    }

    /// Returns what the node still waits for, if anything.
    async fn check(&self, progress: &mut Progress) -> Result<(), String> {
        let map = self.map.current();
        let node = self.own.node();
        let Some(listed) = map.node(node).filter(|_| !map.partitions.is_empty()) else {
            return Err("the map does not list this node yet".to_owned());
        };
        if !self.own.level.allows(Level::OLDEST) {
            return Err(floor::why_not_reached(&map));
        }
        self.check_reached(progress, &map, listed)?;

        let own: Vec<_> = map
            .partitions
            .iter()
            .filter_map(|descriptor| Some((descriptor, descriptor.replica_on(node)?)))
            .collect();
        if let Some((joining, _)) = own.iter().find(|(_, replica)| replica.role == Role::Joining) {
            progress.filled_at = Some(Instant::now());
            return Err(format!(
                "the replica of {} is still being copied to this node",
                joining.id
            ));
        }
        let behind =
            own.iter().filter(|(descriptor, _)| !progress.caught_up.contains(&descriptor.id));
        let checked =
            join_all(behind.map(|(descriptor, _)| catch_up(&self.replicas, descriptor))).await;
        progress.caught_up.extend(checked.iter().flatten());
        checked.into_iter().try_for_each(|checked| checked.map(drop))?;

        let has_room = own.len() < map.partitions.len();
        if progress.moves && (has_room || self.own.has_just_joined()) {
            let view = self.view(&map).await?;
            if has_room {
                self.check_nothing_is_to_come(progress, &view)?;
            }
            if let Some((partition, silent)) =
                silent_replica(&view).filter(|_| self.own.has_just_joined())
            {
                return Err(format!(
                    "{silent} does not respond, and its replica of {partition} is not replaced yet"
                ));
            }
        }

        // Check that the map is unchanged, because a map that was read before the system partition
        // had caught up may lack replicas.
        let now = self.map.current();
        if now.partitions == map.partitions {
            Ok(())
        } else {
            Err("the map has just changed".to_owned())
        }
    }

    /// Checks that the cluster has reached this node at the address that it advertises. The node's
    /// own requests prove nothing, because they use its own connections.
    fn check_reached(
        &self,
        progress: &mut Progress,
        map: &PartitionMap,
        listed: &NodeInfo,
    ) -> Result<(), String> {
        let is_founding = self.own.start.is_new && !self.own.identity().joined;
        let mut replicas = map.partitions.iter().flat_map(|descriptor| &descriptor.replicas);
        if is_founding || replicas.all(|one| one.node == listed.id || one.role == Role::Learner) {
            return Ok(());
        }

        // The instances of one release may reach only each other, so the placement driver must have
        // registered a new node too.
        let is_registered = listed.incarnation != Incarnation::UNKNOWN || !is_empty(map, listed.id);
        let addr = self.own.info().addr;
        if self.network.is_reached() && is_registered && listed.addr == addr {
            return Ok(());
        }

        // The cluster assigns replicas only to a node that it has reached.
        progress.filled_at = progress.filled_at.map(|_| Instant::now());
        Err(format!(
            "the other members have not reached this node at {addr}; if that lasts, correct the \
             address that it advertises, or let them connect to it"
        ))
    }

    /// Returns the members that respond, and the replication factors.
    async fn view(&self, map: &PartitionMap) -> Result<View, String> {
        let client = self.network.poller(REQUEST_TIMEOUT).map_err(|error| error.to_string())?;
        let statuses =
            of_the_right_nodes(map, client.status().await.map_err(|error| error.to_string())?);
        let answers = || {
            statuses
                .iter()
                .filter_map(|(_, status)| status.as_ref().ok())
                .filter(|status| status.fault.is_none())
        };
        let view = View {
            map: map.clone(),
            alive: answers().map(|status| status.node.id).collect(),
            ..View::default()
        };

        let reported = answers().map(|status| status.replicas).max().unwrap_or(0);
        let factors = factors(&self.replicas, &self.system, &self.network).await;
        let factors = factors.unwrap_or_else(|| Replication::new(reported, BTreeMap::new()));
        Ok(with_factors(view, &factors))
    }

    /// Checks that the placement driver is not about to assign a replica to this node.
    fn check_nothing_is_to_come(&self, progress: &mut Progress, view: &View) -> Result<(), String> {
        let node = self.own.node();
        if !view.alive.contains(&node) || view.alive.len() < 2 {
            return Err("no other node answers, so it is not known which replicas are meant for \
                        this one"
                .to_owned());
        }
        if let Some(partition) = short_of_replicas(view, node) {
            progress.filled_at = Some(Instant::now());
            return Err(format!("{partition} lacks a replica, which this node may be given"));
        }

        let factors = view.namespace_factors.values().map(|factor| *factor as usize);
        let active = view.map.nodes.iter().filter(|info| info.state == NodeState::Active);
        let has_spare_nodes = active.count() > factors.fold(view.factor, usize::min);
        if has_spare_nodes && progress.filled_at.is_some_and(|at| at.elapsed() < ASSIGNED_WITHIN) {
            return Err("the cluster may still move replicas to this node".to_owned());
        }
        Ok(())
    }
}

/// Waits briefly for this node's replica of a partition to catch up with its leader.
async fn catch_up(replicas: &Replicas, descriptor: &Descriptor) -> Result<PartitionId, String> {
    let partition = descriptor.id;
    let group = replicas
        .get(partition)
        .ok_or_else(|| format!("the replica of {partition} is not open: it is being created"))?;
    if group.leader().is_none() {
        return Err(format!("{partition} has no known leader"));
    }
    // The read makes the replica contact its leader. Its result is ignored: only the replica's
    // staleness afterwards matters.
    let _ = group
        .read(&ReadLevel::BoundedStale { age_ms_max: AGE_MS_MAX }, &Read::Clock, REQUEST_TIMEOUT)
        .await;
    let is_current = group.age().is_some_and(|age| age <= Duration::from_millis(AGE_MS_MAX));
    if is_current {
        Ok(partition)
    } else {
        Err(format!("the replica of {partition} is catching up with its leader"))
    }
}
