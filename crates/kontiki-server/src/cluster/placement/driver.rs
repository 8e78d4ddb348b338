//! The placement driver. The leader of the system partition polls all nodes for their status, keeps
//! the map and the node entries up to date, and executes the next steps of the plan.
//! `kontiki-placement` decides on the steps.
//!
//! ```text
//!   statuses and reports of all nodes ── register nodes ── copy newer descriptors into the map ── raise the level
//!        ── abort unfinished merges ── View ── plan ── steps
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki_client::Client;
use kontiki_client::admin::NodeStatus;
use kontiki_client::admin::PartitionStatus;
use kontiki_client::rpc::request::{ChangeCluster, TransferLeader};
use kontiki_client::rpc::{ClusterChange, Endpoint, EndpointExt as _};
use kontiki_placement::namespaces::kept_bounds;
use kontiki_placement::{Classifier, LeaderPolicy, Step, View, probation_period};
use kontiki_raft::Group;
use kontiki_types::command::Route;
use kontiki_types::partitioning::{Figures, ReplicaReport};
use kontiki_types::{
    Bytes, CallError, Error, Level, NodeId, NodeInfo, PartitionId, PartitionMap, Reject,
};
use tokio::time::Instant;

use crate::cluster::access::access_change;
use crate::cluster::members::level::Raising;
use crate::cluster::members::{changes, given_up, replication};
use crate::cluster::placement::failed_merges::FailedMerges;
use crate::cluster::placement::lull::Lull;
use crate::cluster::placement::probation;
use crate::cluster::placement::slowness::Slowness;
use crate::cluster::replicas::checks::last_copy::LastCopy;
use crate::cluster::reshape::{Repartitioner, map_update, reports};
use crate::cluster::system::survey::{
    Statuses, is_empty, led, newest_descriptors, note_nodes, of_the_right_nodes, stopped, who_has,
};
use crate::cluster::system::system_write;
use crate::cluster::system::system_write::{node_is, put_node, write_if};
use crate::state::system_partition::SystemState;
use crate::state::this_node::ThisNode;
use crate::state::{Network, OwnIdentity};

/// The interval between rounds. A step is executed only if the nodes' health is the same as in the
/// previous round, so that a node that has just come back can settle first.
const POLL_EVERY: Duration = Duration::from_millis(1000);
/// The interval between rounds while there is work to do, or while some node's entry in the map is
/// out of date. Until a node's store id is registered, a replacement disk could be mistaken for the
/// original.
const POLL_SOON: Duration = Duration::from_millis(150);
/// How many log entries a replica may lag and still be chosen as the target of a leadership
/// transfer. Under load, some entries are always in flight. At the transfer itself, the leader
/// refuses a target whose log is incomplete.
const LAG_ENTRIES_MAX: u64 = 256;
/// How many committed entries a replica may have left to apply and still be chosen as the target of
/// a leadership transfer. A follower acknowledges entries once they are in its log, so they pile up
/// behind a slow engine. As the leader, it would serve nothing until it had applied them all.
const UNAPPLIED_ENTRIES_MAX: u64 = 16;
/// The timeout of one status request or one step of the placement plan.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of a status request to a node that answers no pings, and is dead or holds no
/// replicas. Moving replicas takes many rounds, and each waits for this request.
const DEAD_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a member may be unresponsive before it is considered dead, while there is a new node.
/// It outlasts an ordinary restart, and the new node stays unready meanwhile.
const REPLACED_AFTER: Duration = Duration::from_secs(15);
/// A partition whose calls take less processor time than this, in µs per second, counts as having
/// no load.
const CALM_LOAD_US_MAX: u64 = 1000;

/// The placement driver's state while this node leads the system partition.
struct Driver {
    this: ThisNode,
    /// This node as an in-process endpoint.
    own: Arc<dyn Endpoint>,
    client: Client,
    /// How long a node may be unresponsive before it is considered dead.
    dead_after: Duration,
    /// Whether the node has a port. Without one, its secret says nothing about tokens: a restore
    /// runs under a throwaway secret.
    has_port: bool,
    /// When each node last responded. For a node that has not responded since this node became
    /// leader, the time at which it became leader.
    heard: BTreeMap<NodeId, Instant>,
    slowness: Slowness,
    classifier: Classifier,
    /// The moment from which the leader policy counts time.
    started: Instant,
    /// The leaders that operators have requested.
    requested: BTreeMap<PartitionId, NodeId>,
    has_warned_of_zone: bool,
    level: Raising,
    /// The nodes' health in the previous round.
    nodes: Option<Nodes>,
    /// The steps that the previous round planned, if they must be planned twice in a row before
    /// they run.
    wanted: Vec<Step>,
    failed_merges: FailedMerges,
    last_copy: LastCopy,
    /// Set if the previous round found an idle cluster and nothing to do.
    lull: Option<Lull>,
}

/// The nodes that are alive, dead, and slow.
type Nodes = [BTreeSet<NodeId>; 3];

/// Runs until the node stops, but acts only while this node leads the system partition. Planned
/// steps are executed only if `moves` is true.
pub(crate) async fn run(
    this: ThisNode,
    own: Arc<dyn Endpoint>,
    client: Client,
    moves: bool,
    dead_after: Duration,
    has_port: bool,
    policy: LeaderPolicy,
) {
    this.leaders.policy.lock().clone_from(&policy);
    let client = client.with_timeout(CALL_TIMEOUT);
    let mut driver = Driver {
        this,
        own,
        client,
        dead_after,
        has_port,
        heard: BTreeMap::new(),
        slowness: Slowness::default(),
        classifier: Classifier::default(),
        started: Instant::now(),
        requested: BTreeMap::new(),
        has_warned_of_zone: false,
        level: Raising::default(),
        nodes: None,
        wanted: Vec::new(),
        failed_merges: FailedMerges::default(),
        last_copy: LastCopy::default(),
        lull: None,
    };

    let mut pause = POLL_SOON;
    loop {
        driver.this.dormancy.pause(pause).await;

        let leads =
            |node| driver.this.replicas.all().iter().any(|group| group.leader() == Some(node));
        driver.slowness.observe(&driver.this.peers.sustained_round_trips_us(), leads);

        let system = driver.this.replicas.get(PartitionId::SYSTEM).filter(Group::is_leader);
        pause = match system {
            Some(_) if driver.lull.as_ref().is_some_and(|lull| lull.lasts(&driver.this)) => {
                // All members answer pings.
                driver.heard.values_mut().for_each(|heard| *heard = Instant::now());
                POLL_EVERY
            }
            Some(system) => {
                driver.lull = None;
                driver.look(&system, moves).await
            }
            None => {
                driver.this.leaders.note_view(None);
                driver.this.problems.note(probation::FINDER, None);
                driver.this.leaders.policy.lock().clone_from(&policy);
                driver.lull = None;
                driver.classifier = Default::default();
                driver.last_copy = Default::default();
                driver.heard = BTreeMap::new();
                driver.nodes = None;
                driver.wanted = Vec::new();
                POLL_SOON
            }
        };
    }
}

impl Driver {
    /// Runs one round. Returns the pause before the next round.
    async fn look(&mut self, system: &Group, moves: bool) -> Duration {
        let nodes_before = self.nodes.take();
        let wanted_before = std::mem::take(&mut self.wanted);
        let known = self.this.map.current();
        if known.partitions.is_empty() {
            return POLL_SOON;
        }
        let Ok(poller) = self.this.network.poller(CALL_TIMEOUT) else { return POLL_EVERY };
        let heard = &self.heard;
        let pinged = self.this.peers.answered();
        let dead_after = self.dead_after;
        let is_dead = |node| {
            heard.get(&node).is_some_and(|at| at.elapsed() > dead_after)
                || nodes_before.as_ref().is_some_and(|[_, dead, _]| dead.contains(&node))
        };
        let is_silent = |node| pinged.get(&node) == Some(&false);
        let timeout = |node| {
            if is_silent(node) && (is_dead(node) || is_empty(&known, node)) {
                DEAD_TIMEOUT
            } else {
                CALL_TIMEOUT
            }
        };
        let Ok(statuses) = poller.rpc().status_within(timeout).await else { return POLL_EVERY };
        let Ok(SystemState { map, partitioning, .. }) = self.this.system.read(system).await else {
            return POLL_EVERY;
        };
        let statuses = of_the_right_nodes(&map, statuses);
        let all_known = record(&self.this.network, &self.this.own, system, &map, &statuses).await;
        access_change::register_keys(&self.this.access, system, &statuses).await;
        if self.has_port {
            access_change::bind_tokens(&self.this.access, &self.this.level, system).await;
        }
        let answering: Vec<_> = answers(&statuses).map(|status| status.node.id).collect();
        let reports = reports::gather(
            &self.this,
            answering.into_iter(),
            Some(partitioning.settings.unwrap_or_default()),
        )
        .await;
        let map_is_true = self.copy_descriptors(system, &statuses, &reports).await;
        if all_known {
            self.level.look(&self.this.system, system, &statuses).await;
        }
        // The lull begins before the map is read, so that any later change ends it.
        let lull = Lull::begin(&self.this);
        let Ok(held) = self.this.system.read(system).await else { return POLL_EVERY };
        let mut view = self.view(&held, &statuses);
        self.add_partitioning(&mut view, &held, &reports);
        self.this.leaders.note_view(Some(view.clone()));
        // Below the floor, the view only serves to decide whether a member can be removed.
        if !self.this.level.allows(Level::OLDEST) {
            return POLL_SOON;
        }
        self.lift_seals(system, &view, &reports).await;
        if !moves || !all_known || !map_is_true {
            return POLL_SOON;
        }
        if let Err(error) = given_up::begin_again(&self.this, system, &view).await {
            tracing::info!(%error, "a lost partition is not replaced yet");
        }
        view.dead.extend(self.replaced(&view, &statuses));
        self.nodes = Some([view.alive.clone(), view.dead.clone(), view.slow.clone()]);
        self.last_copy.leave_out_failed(&mut view);

        let steps = self.plan(&view).await;
        let waiting = probation::problem(&view, probation_period(self.dead_after));
        self.this.problems.note(probation::FINDER, waiting);
        if steps.is_empty() && is_calm(&view, &reports) {
            self.lull = lull;
        }
        self.act(system, &held, &view, steps, &wanted_before, self.nodes == nodes_before).await
    }

    /// Executes the planned steps if the nodes' health `is_steady`. Returns the pause before the
    /// next round.
    async fn act(
        &mut self,
        system: &Group,
        held: &SystemState,
        view: &View,
        mut steps: Vec<Step>,
        wanted_before: &[Step],
        is_steady: bool,
    ) -> Duration {
        // Steps that share a round are of one kind, and need the same precautions as the first.
        let Some(step) = steps.first().cloned() else { return POLL_EVERY };
        self.this.dormancy.wake();

        // All steps but replica changes must be planned in two consecutive rounds, because a
        // leadership transfer or a split costs an election, and removing a node is permanent.
        if !matches!(step, Step::ChangeReplicas { .. }) {
            let repeated = steps
                .iter()
                .zip(wanted_before)
                .take_while(|(now, before)| now.is_same_decision(before))
                .count();
            if repeated == 0 {
                self.wanted = steps;
                return POLL_EVERY;
            }
            steps.truncate(repeated);
        }

        // Confirm the replication factor before removing a replica, because a deposed or lagging
        // leader may not know that the factor has been raised.
        if matches!(&step, Step::ChangeReplicas { add, .. } if add.is_empty()) {
            let is_confirmed = system_write::newest(&self.this).await.is_ok();
            if !is_confirmed
                || !self
                    .this
                    .system
                    .read(system)
                    .await
                    .is_ok_and(|now| now.replication == held.replication)
            {
                return POLL_SOON;
            }
        }

        if is_steady && self.last_copy.allows(&self.this, view, &step) {
            let running: Vec<_> =
                steps.into_iter().map(|step| self.carry_out(system, view, step)).collect();
            let failed_merges = join_all(running).await;
            for (at, is_refused) in failed_merges.into_iter().flatten() {
                self.failed_merges.note(at, is_refused);
            }
        }
        POLL_SOON
    }

    /// Returns the steps of a round, up to the first that would disturb a merge that an operator
    /// has requested.
    async fn plan(&self, view: &View) -> Vec<Step> {
        let mut steps = Vec::new();
        let round = self.this.leaders.policy.lock().plan_round(view);
        for step in round {
            if let Step::ChangeReplicas { partition, .. } = step
                && self.this.repartitioning.is_merge_wanted(partition)
                && view.dead.is_empty()
            {
                break;
            }
            steps.push(step);
            // Planning each step examines all partitions, and other tasks should not wait for the
            // whole round.
            tokio::task::yield_now().await;
        }
        steps
    }

    /// Copies the partitions' current descriptors into the map. Returns whether the map is now up
    /// to date.
    async fn copy_descriptors(
        &self,
        system: &Group,
        statuses: &Statuses,
        reports: &[ReplicaReport],
    ) -> bool {
        let of_leaders = newest_descriptors(answers(statuses));
        let all: Vec<_> =
            of_leaders.values().chain(reports.iter().map(|report| &report.descriptor)).collect();
        let copied = map_update::copy(&self.this.system, system, &all).await;
        copied
            .inspect_err(
                |error| tracing::info!(%error, "the map could not be brought up to date yet"),
            )
            .unwrap_or(false)
    }

    /// Adds the inputs for split and merge decisions to the view of the cluster, and updates the
    /// leader policy.
    fn add_partitioning(&mut self, view: &mut View, held: &SystemState, reports: &[ReplicaReport]) {
        view.settings = held.partitioning.settings.unwrap_or_default();

        // Older program versions did not record every split key that a user requested, so the old
        // merge rules still apply to split keys of unknown origin.
        let has_old_rules = |at: &Bytes| !held.merges_unknown && !held.reasons.contains_key(at);
        view.cuts = kept_bounds(self.this.access.policy().namespaces(), &held.partitioning.cuts);
        view.cuts.retain(|at| held.partitioning.cuts.contains(at) || has_old_rules(at));
        view.cuts.extend(self.failed_merges.given_up().cloned());
        view.unsettled = reports::unsettled(&view.map, reports);

        for (node, capacity) in
            reports.iter().filter_map(|report| Some((report.node, report.capacity?)))
        {
            self.classifier.note_capacity(node, capacity);
        }

        let figures = reports.iter().filter(|report| is_of_leader(view, report));
        let figures = figures
            .filter_map(|report| Some((report.descriptor.id, report.figures.clone()?)))
            .collect();
        view.classes = self.classifier.judge(view, &figures);
        for descriptor in &view.map.partitions {
            if let Some(class) = view.classes.get_mut(&descriptor.id) {
                class.may_be_requested = has_old_rules(&descriptor.range.start);
                class.is_merge_postponed = self.failed_merges.is_postponed(&descriptor.range.start);
            }
        }
        self.update_policy(view, reports, &figures);
    }

    fn update_policy(
        &mut self,
        view: &View,
        reports: &[ReplicaReport],
        figures: &BTreeMap<PartitionId, Figures>,
    ) {
        // A request is remembered while its leader's report is missing.
        self.requested.retain(|partition, node| view.leaders.get(partition) == Some(node));
        for report in reports.iter().filter(|report| is_of_leader(view, report)) {
            if report.is_requested_leader {
                self.requested.insert(report.descriptor.id, report.node);
            } else {
                self.requested.remove(&report.descriptor.id);
            }
        }

        let mut policy = self.this.leaders.policy.lock();
        policy.observe(
            view,
            figures,
            self.requested.keys().copied().collect(),
            self.started.elapsed(),
        );

        let unknown_zone = policy.unknown_zone(view);
        if let Some(zone) = unknown_zone.filter(|_| !self.has_warned_of_zone) {
            tracing::warn!(
                zone,
                "no member is in the leader zone, so it has no effect; compare it with the nodes' \
                 zones"
            );
        }
        self.has_warned_of_zone = unknown_zone.is_some();
    }

    /// Aborts merges that another node's placement driver, or a failed step, has left unfinished.
    async fn lift_seals(&self, system: &Group, view: &View, reports: &[ReplicaReport]) {
        for report in reports.iter().filter(|report| is_of_leader(view, report)) {
            let Some(seal) = report.seal else { continue };
            let lifted = async {
                Repartitioner::new(&self.this, system)?.lift(&report.descriptor, seal).await
            };
            if let Err(error) = lifted.await {
                tracing::info!(
                    partition = %report.descriptor.id,
                    %error,
                    "an unfinished merge is not cleaned up yet"
                );
            }
        }
    }

    fn view(&mut self, held: &SystemState, statuses: &Statuses) -> View {
        let map = PartitionMap::clone(&held.map);
        let mut view =
            replication::with_factors(View { map, ..View::default() }, &held.replication);
        let ready = answers(statuses).filter(|status| status.fault.is_none());
        let period = probation_period(self.dead_after);
        note_nodes(&mut view, ready.clone(), period);

        let led = led(ready.clone());
        view.leaders = led.iter().map(|(partition, (leader, _))| (*partition, *leader)).collect();
        for status in ready {
            for partition in status.partitions.iter().filter(|partition| partition.fault.is_none())
            {
                let is_close = |(_, leader): &(NodeId, &PartitionStatus)| {
                    partition.last_index + LAG_ENTRIES_MAX >= leader.last_index
                };
                let keeps_up =
                    partition.applied_index + UNAPPLIED_ENTRIES_MAX >= partition.committed_index;
                if keeps_up && led.get(&partition.id).is_some_and(is_close) {
                    view.caught_up.entry(partition.id).or_default().insert(status.node.id);
                }
            }
        }

        view.stopped = stopped(&view.map, answers(statuses));
        view.dead = self.dead(&view);

        let fsyncs = answers(statuses).map(|status| (status.node.id, status.fsync_us)).collect();
        let round_trips = answers(statuses)
            .map(|status| (status.node.id, status.round_trips_us.clone()))
            .collect();
        view.slow = self.slowness.judge(&fsyncs, &round_trips);
        view.slow.extend(self.slowness.no_better(&view.leaders.values().copied().collect()));
        view.slow.extend(self.this.fitness.unfit(self.this.node, &self.this.peers));
        view
    }

    /// Returns the members that have been unresponsive for too long. For a member that was already
    /// unresponsive when this node became leader, the time counts from then.
    fn dead(&mut self, view: &View) -> BTreeSet<NodeId> {
        let now = Instant::now();
        self.heard
            .retain(|node, _| view.map.node(*node).is_some_and(|info| info.state.is_member()));
        let mut dead = BTreeSet::new();
        for info in view.map.nodes.iter().filter(|info| info.state.is_member()) {
            let heard = self.heard.entry(info.id).or_insert(now);
            if view.alive.contains(&info.id) {
                *heard = now;
            } else if now.duration_since(*heard) > self.dead_after {
                dead.insert(info.id);
            }
        }
        dead
    }

    /// Returns the unresponsive members that are not worth waiting for, because a new node may be
    /// their successor. A scheduler that replaces instances would end the next one long before
    /// `dead_after` has passed.
    fn replaced(&self, view: &View, statuses: &Statuses) -> Vec<NodeId> {
        let has_new_node = answers(statuses).any(|status| {
            let node = status.node.id;
            view.newcomers.contains(&node) && (!status.ready || view.unproven.contains(&node))
        });

        let silent =
            self.heard.iter().filter(|(_, at)| has_new_node && at.elapsed() > REPLACED_AFTER);
        silent.map(|(node, _)| *node).filter(|node| !view.alive.contains(node)).collect()
    }

    /// Executes a step. If it is a merge that fails, returns the boundary, and whether the merge
    /// was refused.
    async fn carry_out(&self, system: &Group, view: &View, step: Step) -> Option<(Bytes, bool)> {
        let map = &view.map;
        let mut failed_merge = None;
        let planned = |Route { partition, epoch }| {
            let known = map.get(partition).filter(|known| known.epoch == epoch);
            known.ok_or_else(|| {
                CallError::unavailable(format!(
                    "the map has {partition} at an epoch other than {epoch}"
                ))
            })
        };
        let done = match step.clone() {
            Step::TransferLeader { partition, from, to } if from == self.this.node => self
                .own
                .send(TransferLeader { partition, to }, self.this.network.allow(CALL_TIMEOUT, 6))
                .await
                .map_err(Error::from),
            Step::TransferLeader { partition, from, to } => self
                .client
                .with_timeout(self.this.network.allow(CALL_TIMEOUT, 7))
                .rpc()
                .place_leader(partition, from, to)
                .await
                .map_err(Error::from),
            Step::ChangeReplicas { partition, conf, add, remove } => {
                let leads_here =
                    self.this.replicas.get(partition).is_some_and(|group| group.is_leader());
                if leads_here {
                    let change = ClusterChange::Replicas { partition, conf, add, remove };
                    self.own
                        .send(ChangeCluster { change }, CALL_TIMEOUT)
                        .await
                        .map(drop)
                        .map_err(Error::from)
                } else {
                    self.client.change_replicas(partition, conf, add, remove).await
                }
            }
            Step::Split { partition, epoch, at, child_is_left, first, reason } => {
                let split = async {
                    let parent = planned(Route { partition, epoch })?;
                    Repartitioner::new(&self.this, system)?
                        .split(parent, (at, child_is_left, first), reason.explain(view, partition))
                        .await
                };
                split.await.map(drop).map_err(Error::from)
            }
            Step::Merge { left, right } => {
                let merge = async {
                    Repartitioner::new(&self.this, system)?
                        .merge(planned(left)?, planned(right)?, true)
                        .await
                };
                let merged = merge.await;
                if let (Err(error), Some(right)) = (&merged, map.get(right.partition)) {
                    let is_refused = matches!(error, CallError::Reject(Reject::Invalid { .. }));
                    failed_merge = Some((right.range.start.clone(), is_refused));
                }
                merged.map(drop).map_err(Error::from)
            }
            Step::MarkGone { node } => {
                changes::mark_gone(&self.this, system, node).await.map_err(Error::from)
            }
        };

        match done {
            Ok(()) => tracing::info!(?step, "a step of placement was carried out"),
            Err(error) => {
                tracing::info!(
                    ?step,
                    %error,
                    "a step of placement failed; the next round decides again"
                )
            }
        }
        failed_merge
    }
}

/// Returns whether all members work, and every partition has a leader, no load and no change under
/// way.
fn is_calm(view: &View, reports: &[ReplicaReport]) -> bool {
    let mut members = view.map.nodes.iter().filter(|info| info.state.is_member());
    let mut of_users = reports.iter().filter(|report| report.descriptor.id != PartitionId::SYSTEM);

    members.all(|info| view.alive.contains(&info.id))
        && view.leaders.len() == view.map.partitions.len()
        && view.unsettled.is_empty()
        && !view.map.partitions.iter().any(|one| one.is_changing() || view.is_learner_behind(one))
        && of_users.all(|report| {
            report.figures.as_ref().is_none_or(|figures| figures.calls_us < CALM_LOAD_US_MAX)
        })
}

/// Returns the statuses of the nodes that have answered. After `of_the_right_nodes`, each is that of
/// the node that was asked.
fn answers(statuses: &Statuses) -> impl Iterator<Item = &NodeStatus> + Clone {
    statuses.iter().filter_map(|(_, status)| status.as_ref().ok())
}

/// Returns whether a report comes from the partition's leader and has the same range epoch (split
/// and merge counter) as the map.
fn is_of_leader(view: &View, ReplicaReport { node, descriptor, .. }: &ReplicaReport) -> bool {
    let known = view.map.lookup(&descriptor.range.start);
    view.leaders.get(&descriptor.id) == Some(node)
        && known.is_some_and(|known| {
            (known.id, known.epoch.bounds) == (descriptor.id, descriptor.epoch.bounds)
        })
}

/// Records in the map the store id, address, zone and incarnation that each node reports. Returns
/// whether the map was already up to date for all nodes that responded. `statuses` must come only
/// from the members that `map` lists, because a registered store id never changes, and an
/// incarnation is replaced only by a later start of the same directory. A node cannot change its
/// own membership state.
async fn record(
    network: &Network,
    own: &OwnIdentity,
    system: &Group,
    map: &PartitionMap,
    statuses: &Statuses,
) -> bool {
    let mut all_known = true;
    for status in answers(statuses) {
        let Some(seen) = map.node(status.node.id).filter(|seen| seen.state.is_member()) else {
            continue;
        };
        let now = NodeInfo { state: seen.state, ..status.node.clone() };
        if status.cluster != own.identity().cluster || *seen == now {
            continue;
        }

        // A node cannot take over another member's address, or give up its own for one that does
        // not work. It gets an error when it announces that address (`announce`).
        let is_there = |other: &NodeInfo| {
            !answers(statuses)
                .any(|status| status.node.id == other.id && status.node.addr != now.addr)
        };
        let taken = who_has(map, &now.addr, now.id).is_some_and(is_there);
        let is_refused = taken || changes::would_cut_off(network, map, seen, &now.addr).await;
        let now = if is_refused { NodeInfo { addr: seen.addr.clone(), ..now } } else { now };
        if *seen == now {
            continue;
        }

        // Every node increments its incarnation counter regularly. An entry that differs only in
        // this counter must not delay placement.
        all_known &= is_counted_on(seen, &now);

        // If the entry has changed meanwhile, the next round sees the change.
        if let Err(error) = write_if(system, vec![node_is(seen)], vec![put_node(&now)]).await {
            tracing::info!(node = %seen.id, %error, "could not be registered yet");
        }
    }
    all_known
}

/// Returns whether a node's entry is unchanged except for the counter in its incarnation.
fn is_counted_on(seen: &NodeInfo, now: &NodeInfo) -> bool {
    seen.incarnation.nonce == now.incarnation.nonce
        && NodeInfo { incarnation: now.incarnation, ..seen.clone() } == *now
}

#[cfg(test)]
mod tests {
    use kontiki_types::Incarnation;

    use super::*;
    use crate::cluster::system::survey::tests::node;

    #[test]
    fn a_start_that_is_counted_on_holds_nothing_up() {
        let seen = NodeInfo { incarnation: Incarnation { starts: 2, nonce: 7 }, ..node(3, "a:3") };
        let now =
            |starts, nonce| NodeInfo { incarnation: Incarnation { starts, nonce }, ..seen.clone() };
        assert!(is_counted_on(&seen, &now(3, 7)));
        assert!(!is_counted_on(&seen, &now(3, 8)), "another start: its disk may be another one");
        assert!(!is_counted_on(&seen, &NodeInfo { addr: "a:4".to_owned(), ..now(3, 7) }));
    }
}
