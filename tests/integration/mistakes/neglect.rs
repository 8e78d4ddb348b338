//! The operator lets blocks rot and disks fill, and meanwhile replaces a disk, restarts nodes and
//! changes the number of replicas. Each partition keeps one sound copy and a majority of sound
//! logs.

use std::collections::BTreeSet;

use futures::TryStreamExt as _;
use kontiki::admin::{Problem, ReplicaCheck};
use kontiki::testing::dice::Dice;
use kontiki::testing::{Builder, Cluster, Outcome};
use kontiki::{NodeId, ScanOptions};
use tokio::time::sleep;

use super::{NOTICED_WITHIN, Operator, SECOND, VALUE};

const VOLUME_BYTES: u64 = 64 << 30;

fn builder(seed: u64, nodes: u64) -> Builder {
    let builder =
        Cluster::builder().seed(seed).nodes(nodes).boundaries(["n2"]).within(600 * SECOND);
    builder.machines(|host| host.root.report_volume(VOLUME_BYTES, VOLUME_BYTES))
}

impl Operator {
    fn rot(&self, node: NodeId) -> Outcome<usize> {
        let rows = self.cluster.host(node)?.engine().rot(VALUE.as_bytes());
        self.cluster.tell(format!("{rows} rows rot on {node}"));
        Ok(rows)
    }

    /// Reads all keys from the disks. The scan may fail, but must not leave out a key.
    async fn scan(&self) -> Outcome {
        let Ok(client) = self.cluster.client().await else { return Ok(()) };
        let Ok(rows) = client
            .with_timeout(3 * SECOND)
            .scan(ScanOptions::default())
            .try_collect::<Vec<_>>()
            .await
        else {
            return Ok(());
        };
        assert!(
            self.written
                .iter()
                .all(|(key, _)| rows.iter().any(|row| row.key == *key && row.value == VALUE)),
            "{rows:?}"
        );
        Ok(())
    }

    /// Runs `kontiki check`, and returns whether every partition passes.
    pub(super) async fn check(&self) -> Outcome<bool> {
        Self::passes(self.cluster.client().await?.with_timeout(3 * SECOND).check_replicas()).await
    }

    /// Runs `kontiki check --discard-diverged`.
    pub(super) async fn discard_diverged(&self) -> Outcome<bool> {
        Self::passes(
            self.cluster
                .client()
                .await?
                .with_timeout(3 * SECOND)
                .check_replicas()
                .discard_diverged(),
        )
        .await
    }

    async fn passes(mut check: ReplicaCheck) -> Outcome<bool> {
        let mut passes = true;
        while let Some(span) = check.next().await? {
            passes &= span.finding.is_none();
        }
        Ok(passes)
    }

    /// Follows the remedies that concern no volume.
    pub(super) async fn end_neglect(&self, listed: &[Problem]) -> Outcome {
        for node in self.cluster.nodes() {
            let host = self.cluster.host(node)?;
            if listed.iter().any(|one| {
                one.node == Some(host.who().node) && one.remedy.contains("enlarge the disk")
            }) {
                host.root.report_volume(VOLUME_BYTES, VOLUME_BYTES);
            }
        }
        if listed.iter().any(|one| one.remedy.contains("`kontiki replicas set 3`")) {
            // A change that is refused during the repair is repeated in the next round.
            let _ = self.cluster.client().await?.set_replicas(3).await;
        }
        // A check that fails during the repair is repeated in the next round.
        if listed.iter().any(|one| one.remedy.contains("`kontiki check --discard-diverged`")) {
            let _ = self.discard_diverged().await;
        } else if listed.iter().any(|one| one.remedy.contains("`kontiki check")) {
            let _ = self.check().await;
        }
        Ok(())
    }

    /// Repairs what is listed, and then what only the weekly check would have found.
    async fn repair_and_check(&mut self) -> Outcome {
        self.repair().await?;
        while !self.check().await.unwrap_or(false) {
            self.repair().await?;
        }
        let before = self.written.len();
        self.write().await?;
        assert!(self.written.len() > before, "a healthy cluster accepts no write");
        self.scan().await
    }
}

pub(super) fn neglect_and_repair(seed: u64) {
    let mut dice = Dice::of(seed, "neglect");
    let nodes = *dice.pick(&[3, 3, 5]);
    builder(seed, nodes).run(move |cluster| async move {
        let client = cluster.client().await?.with_timeout(3 * SECOND);
        let mut operator = Operator::new(cluster, 3).await?;
        operator.write_once_healthy().await?;

        let mut harmed = BTreeSet::new();
        let mut may_have_one_copy = false;
        for _ in 0..dice.between(2, 6) {
            let cluster = &operator.cluster;
            let node = NodeId(dice.between(1, nodes));
            match dice.below(8) {
                0 if harmed.is_empty() && !may_have_one_copy => {
                    harmed.insert(node);
                    cluster.wipe(node).await?;
                    cluster.restart(node).await?;
                }
                0..=3 if harmed.len() < 2 && !may_have_one_copy => {
                    harmed.insert(node);
                    operator.rot(node)?;
                }
                4 | 5 => {
                    cluster.tell(format!("the disk of {node} fills up"));
                    cluster.host(node)?.root.report_volume(1 << 20, VOLUME_BYTES);
                }
                6 => cluster.restart(node).await?,
                _ => {
                    let replicas = *dice.pick(&[1, 3, nodes as u32]);
                    may_have_one_copy |= replicas == 1;
                    let result = client.set_replicas(replicas).await;
                    cluster.tell(format!("the replicas are set to {replicas}: {result:?}"));
                }
            }

            if dice.chance(2, 3) {
                operator.scan().await?;
                operator.write().await?;
            }
            operator.supervise(dice.below(3) as u32).await?;
        }

        operator.supervise(NOTICED_WITHIN).await?;
        operator.check_that_nothing_is_hidden().await?;
        operator.repair_and_check().await
    });
}

#[test]
fn rot_and_full_disks_are_listed_and_their_remedies_work() {
    // In 30021 the damaged node is left with the only replica of another partition. In 30174 the
    // planner offers two damaged nodes each other's partitions.
    (0..2).chain([30021, 30174]).for_each(neglect_and_repair);
}

#[test]
fn two_damaged_nodes_that_each_have_given_up_a_replica_do_not_wait_for_each_other() {
    builder(1, 3).configure(|node| node.balance(false)).run(|cluster| async move {
        let client = cluster.client().await?;
        let mut operator = Operator::new(cluster, 3).await?;
        operator.write_once_healthy().await?;

        let damaged = [NodeId(2), NodeId(3)];
        for (one, node) in client.refresh_map().await?.partitions[1..].iter().zip(damaged) {
            client
                .change_replicas(
                    one.id,
                    one.epoch.conf,
                    vec![],
                    vec![one.replica_on(node).ok_or("it has one")?.id],
                )
                .await?;
        }

        while client.refresh_map().await?.partitions[1..].iter().any(|one| one.replicas.len() > 2) {
            sleep(SECOND).await;
        }

        for node in damaged {
            assert!(operator.rot(node)? > 0);
        }
        assert!(!operator.check().await?);

        operator.supervise(1).await?;
        assert!(operator.lists(1, "data-damaged").await);

        while operator.lists(1, "data-damaged").await {
            sleep(SECOND).await;
        }

        let rows: Vec<_> = client.scan(ScanOptions::default()).try_collect().await?;
        assert_eq!(rows.len(), operator.written.len());
        Ok(())
    });
}
