//! Simulates an operator who starts machines without their volume, with a clone of another's, or
//! with a snapshot of any age (`snapshots`), who clones a staging cluster (`staging`), and who lets
//! disks rot and fill while changing the replicas (`neglect`).
//!
//! 1. **No problem listed means that nothing is wrong.** Some seconds after all machines can talk,
//!    each node lists a problem, or serves every acknowledged write.
//! 2. **Following the remedies ends in a healthy cluster,** whose replicas are equal. Only a
//!    reverted majority that has split the members into two clusters may end in the advice to
//!    recover, which needs real directories.
//!
//! No node can detect that all volumes were lost or reverted together, so the writes that no volume
//! holds are not asked for.

mod advice;
mod neglect;
mod snapshots;
mod staging;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use kontiki::admin::{ClusterId, Problem, Severity};
use kontiki::testing::dice::Dice;
use kontiki::testing::host::Disks;
use kontiki::testing::{Builder, Cluster, Outcome};
use kontiki::{Client, NodeId};
use kontiki_tests::progress::level_risen;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
/// The value of every key.
const VALUE: &str = "acknowledged";
/// Longer than any timeout of a new member.
const LATE: u32 = 24;
/// The seconds within which a mistake must be listed.
const NOTICED_WITHIN: u32 = 8;
/// How often the operator follows the remedies before they count as a dead end.
const REMEDY_ROUNDS: u32 = 20;
/// How often the operator follows the other remedies before recovering, or giving up a diverged
/// node.
const ROUNDS_BEFORE_RECOVERY: u32 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Volume {
    Own,
    Missing,
    /// The machine's snapshot of a moment in `Operator::snapshots`.
    Snapshot(usize),
    /// A clone of another machine's snapshot of a moment, or of its current volume.
    CloneOf(NodeId, Option<usize>),
}

impl Volume {
    /// Returns the moment to which the machine is reverted, if it is.
    fn moment(&self) -> Option<usize> {
        if let Self::Snapshot(moment) = self { Some(*moment) } else { None }
    }
}

/// The volumes of all machines at one moment.
struct Snapshots {
    volumes: BTreeMap<NodeId, Disks>,
    /// The number of writes that were acknowledged by then.
    written: usize,
}

struct Operator {
    cluster: Cluster,
    /// The cluster that the operator wants to keep.
    meant: ClusterId,
    /// The oldest first.
    snapshots: Vec<Snapshots>,
    /// The right volumes of the machines that were started with others.
    unmounted: BTreeMap<NodeId, Disks>,
    /// Each acknowledged key, and the cluster that acknowledged it.
    written: Vec<(String, ClusterId)>,
    /// The number of writes that every replica has stored as committed.
    settled: usize,
    may_recover: bool,
    has_recovered: bool,
}

impl Operator {
    async fn new(cluster: Cluster, replicas: u32) -> Outcome<Self> {
        let client = cluster.client().await?.with_timeout(60 * SECOND);
        level_risen(&client, 60 * SECOND).await?;
        client.set_replicas(replicas).await?;
        let meant = cluster.status(1)?.ok_or("it runs")?.cluster;
        Ok(Self {
            cluster,
            meant,
            snapshots: Vec::new(),
            unmounted: BTreeMap::new(),
            written: Vec::new(),
            settled: 0,
            may_recover: false,
            has_recovered: false,
        })
    }

    /// Runs a cluster twice, each time until its first writes and a power cut. The snapshots are of
    /// the first run.
    async fn after_two_runs(cluster: Cluster, replicas: u32) -> Outcome<Self> {
        let mut this = Self::new(cluster, replicas).await?;
        this.write_once_healthy().await?;
        this.cluster.blackout().await;
        this.take_snapshots()?;

        this.cluster.restart_all().await;
        this.write_once_healthy().await?;
        this.cluster.blackout().await;
        Ok(this)
    }

    fn volumes(&self) -> Outcome<BTreeMap<NodeId, Disks>> {
        self.cluster
            .nodes()
            .into_iter()
            .map(|node| Ok((node, self.cluster.host(node)?.disks())))
            .collect()
    }

    fn take_snapshots(&mut self) -> Outcome {
        self.cluster.tell(format!("snapshot {} of each machine is taken", self.snapshots.len()));
        self.snapshots.push(Snapshots { volumes: self.volumes()?, written: self.written.len() });
        Ok(())
    }

    /// Gives each stopped machine a volume.
    fn mount(&mut self, choices: &[Volume]) -> Outcome {
        self.cluster.tell(format!("the machines get these volumes: {choices:?}"));
        self.unmounted = self.volumes()?;
        for (node, choice) in self.cluster.nodes().into_iter().zip(choices) {
            self.cluster.host(node)?.replace_disks(match choice {
                Volume::Own => continue,
                Volume::Missing => None,
                Volume::Snapshot(moment) => self.snapshots[*moment].volumes.get(&node),
                Volume::CloneOf(other, Some(moment)) => self.snapshots[*moment].volumes.get(other),
                Volume::CloneOf(other, None) => self.unmounted.get(other),
            });
        }
        self.unmounted.retain(|node, _| choices[node.0 as usize - 1] != Volume::Own);
        Ok(())
    }

    async fn start(&self, machines: impl IntoIterator<Item = u64>, seconds: u32) -> Outcome {
        try_join_all(machines.into_iter().map(|node| self.cluster.restart(node))).await?;
        self.supervise(seconds).await
    }

    /// Restarts the nodes that ask for it, as a supervisor does.
    async fn supervise(&self, seconds: u32) -> Outcome {
        for _ in 0..seconds {
            sleep(SECOND).await;
            for node in self.cluster.nodes() {
                let why = self
                    .cluster
                    .status(node)?
                    .and_then(|status| status.fault)
                    .or(self.cluster.host(node)?.refused());
                if why.is_some_and(|why| {
                    why.contains("start this node again") || why.contains("could not join within")
                }) {
                    self.cluster.restart(node).await?;
                }
            }
        }
        Ok(())
    }

    /// Tries to write a new key through each node.
    async fn write(&mut self) -> Outcome {
        let writes = self.cluster.nodes().into_iter().map(|node| {
            let key = format!("{node} at {:?}", self.cluster.now());
            self.cluster.on(node, |node| async move {
                node.client()
                    .with_timeout(2 * SECOND)
                    .put(key.clone(), VALUE)
                    .await
                    .map(|_| (key, node.status().cluster))
            })
        });
        let acknowledged: Vec<_> = join_all(writes).await.into_iter().flatten().flatten().collect();
        self.written.extend(acknowledged);
        Ok(())
    }

    /// Returns the problems that a node lists, or `None` if it does not get that far.
    async fn problems(&self, node: NodeId) -> Option<Vec<Problem>> {
        let listed = self
            .cluster
            .on(node, |node| async move { node.client().with_timeout(SECOND).problems().await })
            .await
            .ok()?
            .ok()?;
        // The operator's own power cuts cause elections, which neither explain a mistake nor need a
        // remedy.
        Some(
            listed
                .into_iter()
                .filter(|problem| {
                    problem.severity > Severity::Note && problem.code != "elections-repeated"
                })
                .collect(),
        )
    }

    async fn lists(&self, node: u64, code: &str) -> bool {
        self.problems(NodeId(node)).await.into_iter().flatten().any(|problem| problem.code == code)
    }

    async fn is_healthy(&self) -> bool {
        let listed =
            join_all(self.cluster.nodes().into_iter().map(|node| self.problems(node))).await;
        listed.iter().all(|problems| problems.as_ref().is_some_and(Vec::is_empty))
    }

    /// Returns whether a node serves all these writes, or `None` if it does not answer.
    async fn serves(&self, node: NodeId, writes: &[(String, ClusterId)]) -> Outcome<Option<bool>> {
        let keys: Vec<_> = writes.iter().map(|(key, _)| key.clone()).collect();
        let read = |client: Client| async move {
            try_join_all(keys.into_iter().map(|key| client.get(key))).await
        };
        let rows =
            self.cluster.on(node, |node| read(node.client().with_timeout(3 * SECOND))).await?;
        Ok(rows.ok().map(|rows| rows.iter().all(Option::is_some)))
    }

    /// The first invariant. A node that returns wrong data must list a critical problem, not merely
    /// that a peer is down.
    async fn check_that_nothing_is_hidden(&self) -> Outcome {
        let check = async |node| {
            let Some(problems) = self.problems(node).await else { return Ok(()) };
            let is_fine = match self.serves(node, &self.written).await? {
                Some(serves_all) => {
                    serves_all || problems.iter().any(|one| one.severity == Severity::Critical)
                }
                None => !problems.is_empty(),
            };
            assert!(
                is_fine,
                "{node} does not serve every write, and lists only {problems:?}\n\
                 {}",
                self.cluster.situation().await
            );
            Ok(())
        };
        try_join_all(self.cluster.nodes().into_iter().map(check)).await.map(drop)
    }

    /// The second invariant.
    async fn repair(&mut self) -> Outcome {
        self.written.retain(|(_, cluster)| *cluster == self.meant);
        for round in 0..REMEDY_ROUNDS {
            let listed =
                join_all(self.cluster.nodes().into_iter().map(|node| self.problems(node))).await;
            let listed: Vec<_> = listed.into_iter().flatten().flatten().collect();
            if self.may_recover
                && round >= ROUNDS_BEFORE_RECOVERY
                && self.is_told_to_recover(&listed)
            {
                self.has_recovered = true;
                return Ok(());
            }

            for node in self.cluster.nodes() {
                self.follow_remedy(node, &listed).await?;
            }
            self.delete_marks(&listed)?;
            if round == ROUNDS_BEFORE_RECOVERY {
                self.replace_diverged_node(&listed).await?;
            }
            self.end_neglect(&listed).await?;
            self.supervise(4).await?;
            if self.is_healthy().await {
                return self.check_that_nothing_is_hidden().await;
            }
        }
        let listed =
            join_all(self.cluster.nodes().into_iter().map(|node| self.problems(node))).await;
        panic!("the remedies lead nowhere: {listed:?}\n{}", self.cluster.situation().await)
    }

    /// Whether a remedy, or the message of a node that cannot start, names `recover` or a recipe
    /// that runs it.
    fn is_told_to_recover(&self, listed: &[Problem]) -> bool {
        let refusals = self
            .cluster
            .nodes()
            .into_iter()
            .filter_map(|node| self.cluster.host(node).ok()?.refused());
        let mut advice = listed.iter().map(|one| one.remedy.clone()).chain(refusals);
        let signs = ["recover", "#restore-volume-snapshots", "#a-majority-is-lost"];
        listed.iter().any(|one| one.code == "no-majority")
            || advice.any(|text| signs.iter().any(|sign| text.contains(sign)))
    }

    async fn follow_remedy(&mut self, node: NodeId, listed: &[Problem]) -> Outcome {
        let status = self.cluster.status(node)?;
        let host = self.cluster.host(node)?;
        let is_member = status
            .as_ref()
            .is_some_and(|status| status.cluster == self.meant && status.fault.is_none());
        let blames = |one: &&Problem| {
            one.node == Some(host.who().node)
                && ["two-clusters", "node-distrusted"].contains(&&*one.code)
        };
        let remedy = listed.iter().find(blames).map(|problem| problem.remedy.clone());
        if is_member && remedy.is_none() {
            return Ok(());
        }

        // The remedies for a node that is down, in another cluster or on a copy all begin with its
        // current volume.
        if let Some(volume) = self.unmounted.remove(&node) {
            self.cluster.crash(node).await?;
            host.replace_disks(Some(&volume));
            return Ok(self.cluster.restart(node).await?);
        }

        let advice = status
            .and_then(|status| status.fault)
            .or(host.refused())
            .or(remedy)
            .unwrap_or_default();
        if advice.contains("empty directory") && !advice.contains("readmit") {
            self.cluster.wipe(node).await?;
            return Ok(self.cluster.restart(node).await?);
        }

        if let Err(refusal) = self.paste(&advice).await {
            // What is still refused is tried again in the next round.
            let _ = self.paste(&refusal.to_string()).await;
        }
        Ok(())
    }

    /// Runs the commands that a message names.
    async fn paste(&self, message: &str) -> Outcome {
        for command in message.split('`') {
            if let Some(addr) = command.strip_prefix("kontiki node readmit ") {
                self.cluster.client().await?.readmit(addr).await?;
            } else if let Some(id) = command.strip_prefix("kontiki node remove n") {
                self.cluster.client().await?.remove_node(NodeId(id.parse()?), false).await?;
            }
        }
        Ok(())
    }
}

fn builder(seed: u64, nodes: u64, replicas: u32) -> Builder {
    // With three partitions, one has most of its replicas on nodes that start without a map.
    let cuts = if nodes > u64::from(replicas) { vec!["n2", "n4"] } else { vec![] };
    Cluster::builder().seed(seed).nodes(nodes).boundaries(cuts).within(600 * SECOND)
}

/// Starts machines on the wrong volumes, while one voter of the system partition keeps its own.
/// Returns whether the remedies led to a recovery.
fn err_and_repair(seed: u64) -> bool {
    let mut dice = Dice::of(seed, "mistakes");
    let (nodes, replicas) = *dice.pick(&[(3, 3), (3, 3), (5, 3), (5, 5)]);
    builder(seed, nodes, replicas).run(move |cluster| async move {
        let client = cluster.client().await?;
        let mut history = Dice::of(seed, "history");
        let mut operator = Operator::after_a_history(cluster, replicas, &mut history).await?;
        let kept = dice.pick(&client.map().partitions[0].replicas).node;
        let choices = [
            Volume::Own,
            Volume::Own,
            Volume::Missing,
            Volume::Missing,
            Volume::Missing,
            Volume::Snapshot(0),
            Volume::CloneOf(kept, None),
        ];

        let volumes =
            (1..=nodes).map(|node| if node == kept.0 { Volume::Own } else { *dice.pick(&choices) });
        let moments = operator.snapshots.len() as u64;
        let of_any_age = |volume| match volume {
            Volume::Snapshot(_) => Volume::Snapshot(history.below(moments) as usize),
            Volume::CloneOf(other, _) if history.chance(2, 3) => {
                Volume::CloneOf(other, Some(history.below(moments) as usize))
            }
            other => other,
        };
        let volumes: Vec<_> = volumes.map(of_any_age).collect();
        operator.mount(&volumes)?;

        // A mistake does most harm while the machines that could reveal it are off.
        let lateness = |node: &u64| if volumes[*node as usize - 1] == Volume::Own { 3 } else { 1 };
        let (late, early): (Vec<_>, Vec<_>) =
            (1..=nodes).partition(|node| dice.chance(lateness(node), 5));
        operator.start(early, LATE).await?;

        let before = operator.written.len();
        if dice.chance(1, 2) {
            operator.write().await?;
        }
        operator.start(late, NOTICED_WITHIN).await?;
        operator.check_and_repair(&volumes, replicas, before).await?;
        Ok(operator.has_recovered)
    })
}

#[test]
fn mistakes_with_volumes_are_listed_and_their_remedies_work() {
    // In 1040 an older copy acknowledges entries before it is found out, and in 1077 and 1097 a
    // majority is reverted. In 30356 empty members pass the existing cluster's id on to the first
    // voter. In 1798980601203 an older copy's map lists a replica that its node has deleted.
    for seed in (0..2).chain([1040, 1077, 1097, 30356, 1_798_980_601_203]) {
        err_and_repair(seed);
    }
}

#[test]
#[ignore = "takes minutes: make drill NAME=mistakes"]
#[allow(
    clippy::disallowed_methods,
    reason = "the drill chooses the seeds, and uses all processors"
)]
fn new_seeds_hide_no_mistake() {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let first = number("FIRST_SEED").unwrap_or(0);
    let seeds = first..first + number("SEEDS").unwrap_or(500);
    let run = |seed: u64| match seed % 6 {
        0 => {
            neglect::neglect_and_repair(seed);
            false
        }
        1 => {
            staging::clone_and_empty(seed);
            false
        }
        2 | 3 => err_and_repair(seed),
        _ => snapshots::restore_and_repair(seed),
    };

    let fails = |seed: &u64| {
        let outcome = std::panic::catch_unwind(|| run(*seed));
        match outcome {
            Ok(true) => println!("seed {seed} ends in a recovery"),
            Ok(false) => println!("seed {seed} ends healthy"),
            Err(_) => println!("seed {seed} fails; repeat it with FIRST_SEED={seed} SEEDS=1"),
        }
        outcome.is_err()
    };

    let next = AtomicU64::new(first);
    let work = || -> Vec<u64> {
        let taken = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        taken.take_while(|seed| seeds.contains(seed)).filter(fails).collect()
    };
    let failed: Vec<_> = std::thread::scope(|scope| {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let workers: Vec<_> = (0..processors).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("it catches panics")).collect()
    });
    assert!(failed.is_empty(), "these seeds have failed: {failed:?}");
}

#[test]
fn a_majority_of_empty_members_creates_no_cluster() {
    Cluster::builder().seed(2).run(|cluster| async move {
        let mut operator = Operator::after_two_runs(cluster, 3).await?;
        operator.mount(&[Volume::Missing, Volume::Missing, Volume::Own])?;
        operator.start([1, 2], LATE).await?;
        assert_eq!(operator.cluster.status(1)?.ok_or("it runs")?.partitions.len(), 0);

        operator.start([3], NOTICED_WITHIN).await?;
        operator.check_that_nothing_is_hidden().await?;
        operator.repair().await
    });
}

#[test]
fn a_cluster_that_was_created_without_any_volume_is_listed_once_one_is_mounted() {
    Cluster::builder().seed(2).run(|cluster| async move {
        let mut operator = Operator::after_two_runs(cluster, 3).await?;
        operator.mount(&[Volume::Missing; 3])?;
        operator.start(1..=3, NOTICED_WITHIN).await?;
        operator.write().await?;

        operator.cluster.crash(3).await?;
        operator.cluster.host(3)?.replace_disks(operator.unmounted.remove(&NodeId(3)).as_ref());
        operator.start([3], NOTICED_WITHIN).await?;
        for node in 1..=3 {
            assert!(operator.lists(node, "two-clusters").await, "n{node}");
        }
        operator.repair().await
    });
}

#[test]
fn a_reverted_majority_whose_start_counts_have_overtaken_is_not_followed() {
    Cluster::builder().seed(6).nodes(4).configure(|node| node.balance(false)).run(
        |cluster| async move {
            let mut operator = Operator::after_two_runs(cluster, 3).await?;
            operator.mount(&[
                Volume::Snapshot(0),
                Volume::Snapshot(0),
                Volume::Own,
                Volume::Own,
            ])?;
            operator.start([1, 2], 40).await?;
            // The fourth node starts without a map.
            operator.start([3, 4], NOTICED_WITHIN).await?;
            assert!(
                operator.lists(1, "two-clusters").await,
                "{:?}",
                operator.problems(NodeId(1)).await
            );
            operator.repair().await
        },
    );
}

#[test]
fn a_volume_that_is_mounted_after_its_machine_has_joined_without_it_is_readmitted() {
    Cluster::builder().seed(3).run(|cluster| async move {
        let mut operator = Operator::after_two_runs(cluster, 3).await?;
        operator.mount(&[Volume::Own, Volume::Own, Volume::Missing])?;
        operator.start(1..=3, LATE).await?;
        assert_eq!(operator.cluster.status(3)?.ok_or("it runs")?.node.id, NodeId(4));
        operator.cluster.crash(3).await?;
        operator.repair().await
    });
}

#[test]
fn a_wrong_clock_is_listed_and_reaches_the_metrics() {
    Cluster::builder().seed(4).run(|cluster| async move {
        let client = cluster.client().await?;
        level_risen(&client, 60 * SECOND).await?;
        let metrics = || cluster.on(1, |node| async move { node.metrics() });
        assert_eq!(client.problems().await?, []);
        assert!(!metrics().await?.contains("kontiki_problems{"));
        cluster.jump_clock(2, 60_000).await?;
        let listed: Vec<_> = client
            .problems()
            .await?
            .into_iter()
            .map(|problem| (problem.code, problem.node))
            .collect();
        assert_eq!(listed, [("clock-wrong".to_owned(), Some(NodeId(2)))]);
        sleep(11 * SECOND).await;
        assert!(
            metrics()
                .await?
                .contains(r#"kontiki_problems{code="clock-wrong",severity="warning"} 1"#)
        );
        Ok(())
    });
}

#[test]
fn a_schedule_without_a_recent_backup_is_listed() {
    Cluster::builder().seed(5).nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let set =
            |newest| cluster.on(1, move |node| async move { node.backup_gauges()(SECOND, newest) });
        for _ in 0..2 {
            let is_overdue = async || {
                client
                    .problems()
                    .await
                    .map(|all| all.iter().any(|one| one.code == "backup-overdue"))
            };
            let now =
                std::time::UNIX_EPOCH + Duration::from_millis(client.put("k", "v").await?.ms());
            set(is_overdue().await?.then_some(now)).await?;
            assert!(!is_overdue().await?);
            sleep(20 * SECOND).await;
            assert!(is_overdue().await?);
        }
        Ok(())
    });
}
