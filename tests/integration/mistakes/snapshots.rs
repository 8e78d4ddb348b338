//! The operator takes snapshots of running machines at any moment, and later starts machines on
//! snapshots of different ages.
//!
//! A majority that is reverted forgets what was written since its snapshots. It must keep what it
//! acknowledges afterwards.

use std::time::Duration;

use kontiki::NodeId;
use kontiki::admin::{ClusterId, PartitionId, Problem, Severity};
use kontiki::testing::dice::Dice;
use kontiki::testing::{Cluster, Outcome};
use kontiki_storage::disk::Disk as _;
use tokio::time::sleep;

use super::{NOTICED_WITHIN, Operator, SECOND, Volume, builder};

/// Long enough for a write to reach every replica, and far shorter than the nodes need to learn of
/// each other's starts.
const REPLICATED_WITHIN: Duration = Duration::from_millis(300);

impl Operator {
    /// Runs a cluster with writes, restarts and snapshots, and ends with a power cut. Nothing waits
    /// until a start is known.
    pub(super) async fn after_a_history(
        cluster: Cluster,
        replicas: u32,
        dice: &mut Dice,
    ) -> Outcome<Self> {
        let mut this = Self::new(cluster, replicas).await?;
        for _ in 0..dice.between(2, 4) {
            this.write_once_healthy().await?;
            sleep(Duration::from_millis(dice.below(1500))).await;
            this.take_snapshots()?;

            let node = *dice.pick(&this.cluster.nodes());
            match dice.below(12) {
                0..=2 => {
                    this.cluster.blackout().await;
                    this.cluster.restart_all().await;
                }
                3 | 4 => this.cluster.restart(node).await?,
                // The node may hold no replica, or lead already.
                5 | 6 => {
                    drop(this.cluster.client().await?.transfer_leader(PartitionId(2), node).await)
                }
                // The start counts rise every 20 seconds.
                7 => this.supervise(31).await?,
                _ => {}
            }
        }

        this.write_once_healthy().await?;
        this.settle().await?;
        this.cluster.blackout().await;
        Ok(this)
    }

    pub(super) async fn write_once_healthy(&mut self) -> Outcome {
        while !self.is_healthy().await {
            sleep(SECOND / 4).await;
        }
        self.write().await
    }

    /// Makes every replica store that the writes so far are committed, which it does with its next
    /// entry.
    async fn settle(&mut self) -> Outcome {
        sleep(REPLICATED_WITHIN).await;
        self.settled = self.written.len();
        self.write().await?;
        sleep(REPLICATED_WITHIN).await;
        Ok(())
    }

    /// Checks both invariants for machines that were started on `volumes`, when `before` writes had
    /// been acknowledged.
    pub(super) async fn check_and_repair(
        &mut self,
        volumes: &[Volume],
        replicas: u32,
        before: usize,
    ) -> Outcome {
        let moments: Vec<_> = volumes.iter().filter_map(Volume::moment).collect();
        let Some(oldest) = moments.iter().min().filter(|_| moments.len() * 2 > replicas as usize)
        else {
            self.check_that_nothing_is_hidden().await?;
            self.repair().await?;
            return Ok(self.cluster.converged().await?);
        };

        // The writes since the oldest snapshot are gone. Only a machine that has kept them can
        // report that.
        let in_all_snapshots = self.snapshots[*oldest].written;
        let forgotten: Vec<_> = self.written.drain(in_all_snapshots..before).collect();
        if volumes.len() == replicas as usize && volumes.contains(&Volume::Own) {
            self.check_that_a_loss_is_listed(&forgotten[..self.settled - in_all_snapshots]).await?;
        }
        self.check_that_nothing_is_hidden().await?;

        // An operator who is told that there are two clusters gives up the writes of one, and may
        // have to recover the other.
        if self.has_two_clusters().await? {
            self.written.truncate(in_all_snapshots);
            self.may_recover = true;
        }
        self.repair().await?;
        if self.has_recovered { Ok(()) } else { Ok(self.cluster.converged().await?) }
    }

    async fn check_that_a_loss_is_listed(&self, writes: &[(String, ClusterId)]) -> Outcome {
        for node in self.cluster.nodes() {
            let Some(problems) = self.problems(node).await else { continue };
            let is_listed = problems
                .iter()
                .any(|one| one.severity == Severity::Critical || one.code == "check-failed");
            let is_fine = is_listed || self.serves(node, writes).await? != Some(false);
            assert!(
                is_fine,
                "{node} has lost writes, and lists only {problems:?}\n{}",
                self.cluster.situation().await
            );
        }
        Ok(())
    }

    /// Follows the remedy for a diverged replica that has been removed.
    pub(super) fn delete_marks(&self, listed: &[Problem]) -> Outcome {
        for node in self.cluster.nodes() {
            let host = self.cluster.host(node)?;
            for name in host.log.list()? {
                let advice = format!("delete its file log/{name}");
                if listed
                    .iter()
                    .any(|one| one.node == Some(host.who().node) && one.remedy.ends_with(&advice))
                {
                    host.log.remove(&name)?;
                }
            }
        }
        Ok(())
    }

    /// Follows the remedy for a diverged replica that no check replaces.
    pub(super) async fn replace_diverged_node(&self, listed: &[Problem]) -> Outcome {
        let Some(problem) = listed.iter().find(|one| one.remedy.contains("if it stays stopped"))
        else {
            return Ok(());
        };
        for node in self.cluster.nodes() {
            if problem.node == Some(self.cluster.host(node)?.who().node) {
                self.cluster.wipe(node).await?;
                self.cluster.restart(node).await?;
            }
        }
        Ok(())
    }

    /// Whether the nodes disagree about who is a member: one rejects itself, or lists a second
    /// cluster.
    async fn has_two_clusters(&self) -> Outcome<bool> {
        for node in self.cluster.nodes() {
            let is_rejected =
                self.cluster.status(node)?.is_none_or(|status| status.fault.is_some());
            if is_rejected || self.lists(node.0, "two-clusters").await {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Restores all machines, or all but one. The volumes that they had are gone. Returns whether the
/// remedies led to a recovery.
pub(super) fn restore_and_repair(seed: u64) -> bool {
    let mut dice = Dice::of(seed, "restores");
    let (nodes, replicas) = *dice.pick(&[(3, 3), (3, 3), (5, 3), (5, 5)]);
    builder(seed, nodes, replicas).run(move |cluster| async move {
        let mut operator = Operator::after_a_history(cluster, replicas, &mut dice).await?;
        let kept = dice.between(1, 3 * nodes);
        let moments = operator.snapshots.len() as u64;
        let volume = |node| {
            if node == kept { Volume::Own } else { Volume::Snapshot(dice.below(moments) as usize) }
        };
        let volumes: Vec<_> = (1..=nodes).map(volume).collect();
        operator.mount(&volumes)?;
        operator.unmounted.clear();

        let (late, early): (Vec<_>, Vec<_>) = (1..=nodes).partition(|_| dice.chance(1, 3));
        let before = operator.written.len();
        operator.start(early, dice.between(2, 10) as u32).await?;
        operator.write().await?;
        if dice.chance(1, 4) {
            sleep(REPLICATED_WITHIN).await;
            operator.cluster.blackout().await;
            operator.cluster.restart_all().await;
        }
        operator.start(late, NOTICED_WITHIN).await?;

        operator.check_and_repair(&volumes, replicas, before).await?;
        Ok(operator.has_recovered)
    })
}

#[test]
fn restored_snapshots_of_any_age_are_listed_and_their_remedies_work() {
    // In 880084 the two histories give one epoch to different replicas of the system partition.
    for seed in [0, 1, 880_084] {
        restore_and_repair(seed);
    }
}

/// Leaves n1 and n2 on older snapshots than n3, which has seen `transfers` more terms. Only n1 and
/// n2 run, and they have written.
async fn with_a_fork(cluster: Cluster, transfers: u64) -> Outcome<Operator> {
    let mut operator = Operator::new(cluster, 3).await?;
    operator.write_once_healthy().await?;
    operator.take_snapshots()?;
    let common = operator.written.len();

    let client = operator.cluster.client().await?;
    for _ in 0..transfers {
        let leader = operator.cluster.leader_of("k").await?;
        client.transfer_leader(PartitionId(2), operator.cluster.others(leader)[0]).await?;
    }
    for _ in 0..5 {
        operator.write().await?;
    }
    operator.settle().await?;
    operator.cluster.blackout().await;

    operator.mount(&[Volume::Snapshot(0), Volume::Snapshot(0), Volume::Own])?;
    operator.unmounted.clear();
    operator.written.truncate(common);
    operator.start([1, 2], 0).await?;
    while operator.written.len() == common {
        sleep(SECOND / 4).await;
        operator.write().await?;
    }
    operator.settle().await?;
    Ok(operator)
}

fn has_diverged(cluster: &Cluster, node: u64) -> Outcome<bool> {
    let groups = cluster.host(node)?.running().and_then(|node| node.groups());
    Ok(groups
        .and_then(|groups| groups.get(PartitionId(2)))
        .is_some_and(|group| group.has_diverged()))
}

#[test]
fn a_diverged_replica_stays_stopped_until_a_check_is_told_to_discard_it() {
    builder(1, 3, 3).run(|cluster| async move {
        let mut operator = with_a_fork(cluster, 0).await?;
        operator.start([3], NOTICED_WITHIN).await?;
        assert!(has_diverged(&operator.cluster, 3)? && operator.lists(1, "replica-diverged").await);
        assert_eq!(
            operator.serves(NodeId(3), &operator.written).await?,
            Some(true),
            "its client asks the majority"
        );

        // No leader tells it again, and it gives no vote to the only other node.
        operator.cluster.blackout().await;
        operator.start([2, 3], 5).await?;
        assert!(has_diverged(&operator.cluster, 3)?);
        assert_eq!(operator.serves(NodeId(2), &operator.written).await?, None);

        operator.start([1], NOTICED_WITHIN).await?;
        assert!(has_diverged(&operator.cluster, 3)?, "the check after a restart has replaced it");
        assert!(!operator.check().await?);
        operator.supervise(4).await?;
        assert!(has_diverged(&operator.cluster, 3)?, "a plain check has replaced it");

        operator.discard_diverged().await?;
        while has_diverged(&operator.cluster, 3)? {
            sleep(SECOND / 4).await;
        }
        operator.repair().await?;
        operator.cluster.converged().await?;
        assert!(
            operator.cluster.host(3)?.log.list()?.iter().all(|name| !name.contains("diverged"))
        );
        Ok(())
    });
}

/// A lower replication factor, a decommission and the repair of a dead node all remove a replica in
/// this way.
#[test]
fn a_diverged_replica_that_is_removed_stays_until_its_mark_is_deleted() {
    builder(1, 3, 3).run(|cluster| async move {
        let mut operator = with_a_fork(cluster, 0).await?;
        operator.start([3], NOTICED_WITHIN).await?;
        let client = operator.cluster.client().await?;
        let descriptor =
            async || -> Outcome<_> { Ok(client.refresh_map().await?.partitions[1].clone()) };

        let before = descriptor().await?;
        let diverged = before.replica_on(NodeId(3)).ok_or("it has one")?.id;
        client.change_replicas(before.id, before.epoch.conf, vec![], vec![diverged]).await?;
        operator.supervise(4).await?;
        operator.start([3], 4).await?;
        assert!(has_diverged(&operator.cluster, 3)? && operator.lists(1, "replica-diverged").await);
        assert_eq!(descriptor().await?.replicas.len(), 2, "a new replica could not join");

        operator.repair().await?;
        assert!(descriptor().await?.replica_on(NodeId(3)).is_some_and(|new| new.id != diverged));
        Ok(operator.cluster.converged().await?)
    });
}

#[test]
fn a_diverged_replica_that_wins_an_election_stops_no_other() {
    builder(2, 3, 3).run(|cluster| async move {
        let mut operator = with_a_fork(cluster, 4).await?;
        operator.cluster.blackout().await;
        operator.start([2, 3], NOTICED_WITHIN).await?;
        assert!(
            !has_diverged(&operator.cluster, 2)? && !has_diverged(&operator.cluster, 3)?,
            "no majority has decided"
        );
        assert!(
            operator.lists(2, "replica-diverged").await,
            "{:?}",
            operator.problems(NodeId(2)).await
        );

        operator.start([1], NOTICED_WITHIN).await?;
        assert!(has_diverged(&operator.cluster, 3)?, "{}", operator.cluster.situation().await);
        operator.repair().await?;
        Ok(operator.cluster.converged().await?)
    });
}
