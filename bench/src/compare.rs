//! `bench compare`: measures Kontiki and etcd alternately on one machine, and reports each figure
//! with its target.
//!
//! ```text
//!   round 1   Kontiki: start, write the keys, run the matrix, stop    │ etcd: the same │ Kontiki embedded: the same
//!   round 2   Kontiki ...                                             │ etcd           │ ...
//!     matrix, cell   the configurations to measure    store           a running cluster of either system
//!     kill, idle     failover time and idle cost      report, targets the results and their
//!                                                     targets
//!     counters       fsyncs and messages
//! ```
//!
//! Only one system runs at a time, and each round begins with empty disks. Ratios compare the two
//! systems within one round, at most minutes apart, because the speed of a shared machine varies
//! over time. ZooKeeper alone keeps its processes, which are idle between its turns, because a new
//! JVM would need another warm-up.

mod cell;
mod counters;
mod idle;
mod kill;
mod matrix;
mod report;
mod store;
mod targets;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use tokio::time::{Instant, timeout};

pub use cell::{Cell, Measurement, Row, Way};
pub use idle::Idle;
pub use matrix::{
    CONNECTIONS, Choices, of_manual, of_slow_disk, of_targets, once, quick, sustained,
};
pub use report::{After, Report, Wait};

use crate::disk::Device;
use crate::harness::sync_disks;
use crate::load::Load;
use crate::machine::Machine;
use crate::rounds::in_turns;
use crate::zookeeper::ZooKeeper;
use crate::{Failure, Harness, workload};
use cell::Home;
use counters::Counters;
use store::Store;

/// How many times as long as the others a sustained configuration is measured.
const SUSTAINED_WINDOWS: u32 = 8;
/// How long the end of a turn may be overdue. The turn then fails, and the run continues.
const OVERDUE_MAX: Duration = Duration::from_secs(30);
/// The partition counts with which failover is measured.
const FAILOVER_PARTITIONS: [u32; 2] = [1, 8];

/// The settings of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Another Kontiki program to compare with, if any.
    pub baseline: Option<PathBuf>,
    /// The ZooKeeper to compare with, if any.
    pub zookeeper: Option<ZooKeeper>,
    /// The path of the report in JSON.
    pub out: PathBuf,
    /// The cells (benchmark configurations) that are measured in every round.
    pub cells: Vec<Cell>,
    /// The benchmark configurations that are measured in the first round only.
    pub once: Vec<Cell>,
    /// The number of rounds.
    pub rounds: u32,
    /// The number of leaders killed per round and system. Kontiki's leader is also paused as often.
    pub kills: u32,
    /// For each idle cluster to measure, its number of user partitions. Each cluster is measured
    /// once.
    pub idle: Vec<u32>,
    /// The number of keys. `None` means 20,000, or fewer if values are large.
    pub keys: Option<u64>,
    /// The unmeasured warm-up time for each benchmark configuration.
    pub warm_up: Duration,
    /// How long each benchmark configuration is measured.
    pub window: Duration,
    /// The seed for choosing keys.
    pub seed: u64,
}

impl Plan {
    /// Returns whether the system behind an access path is available.
    pub fn has(&self, harness: &Harness<'_>, way: Way) -> bool {
        match way {
            Way::Etcd => harness.etcd.is_some(),
            Way::Baseline => self.baseline.is_some(),
            Way::Zookeeper => self.zookeeper.is_some(),
            Way::Grpc | Way::Client | Way::Embedded | Way::Floor => true,
        }
    }
}

/// Cells (benchmark configurations) that are measured on the same cluster.
struct Block {
    home: Home,
    partitions: u32,
    value_bytes: usize,
    cells: Vec<Cell>,
}

impl Block {
    /// Returns whether this cluster is also used to measure leader failover.
    fn has_failover(&self) -> bool {
        matches!(self.home, Home::Servers | Home::Baseline | Home::Etcd)
            && FAILOVER_PARTITIONS.contains(&self.partitions)
            && self.value_bytes == workload::VALUE_BYTES
    }
}

/// Groups benchmark configurations by the cluster that they need. The groups are in measurement
/// order, which alternates between Kontiki and etcd.
fn blocks(cells: impl Iterator<Item = Cell>) -> Vec<Block> {
    let mut blocks: Vec<Block> = Vec::new();
    for cell in cells {
        let home = cell.way.home();
        let partitions = cell.partitions;
        let value_bytes = cell.value_bytes;
        let same = |block: &&mut Block| {
            (block.home, block.partitions, block.value_bytes) == (home, partitions, value_bytes)
        };
        match blocks.iter_mut().find(same) {
            Some(block) => block.cells.push(cell),
            None => blocks.push(Block { home, partitions, value_bytes, cells: vec![cell] }),
        }
    }
    blocks.sort_by_key(|block| (block.value_bytes, block.partitions, block.home));
    blocks
}

/// Runs the comparison. A failure is reported, and the run continues. The report is written after
/// each cluster, so an interrupted run keeps its results.
pub async fn run(plan: &Plan, harness: &Harness<'_>) -> Result<Report, Failure> {
    let started = Instant::now();
    let report = Report::new(plan, harness, Machine::look(&harness.directory, &harness.server)?);
    let mut run = Run { plan, harness, started, report, zookeepers: BTreeMap::new() };
    run.save()?;

    // A turn is all the configurations of one cluster. Their results go straight to the report.
    let has = |cell: &Cell| plan.has(harness, cell.way);
    let first = blocks(plan.cells.iter().chain(&plan.once).copied().filter(has));
    let later = blocks(plan.cells.iter().copied().filter(has));
    let turns: Vec<_> = (0..first.len()).collect();
    let measure = async |round, at: usize| {
        if let Some(block) = if round == 1 { first.get(at) } else { later.get(at) } {
            let measured = run.block(block, round).await;
            let what = format!("round {round}, {}", block.cells[0].answered_by());
            run.report.note_failure(&what, measured, harness.say);
        }
        run.save().map(Some)
    };
    in_turns(plan.rounds, &turns, measure).await?;
    run.zookeepers.clear();

    for &partitions in &plan.idle {
        harness.say(&format!("three idle nodes with {partitions} partitions"));
        let measured =
            idle::measure(harness, partitions).await.map(|idle| run.report.idle.push(idle));
        let what = format!("idle with {partitions} partitions");
        run.report.note_failure(&what, measured, harness.say);
        run.save()?;
    }
    Ok(run.report)
}

/// A comparison in progress.
struct Run<'a> {
    plan: &'a Plan,
    harness: &'a Harness<'a>,
    started: Instant,
    report: Report,
    /// The ZooKeeper clusters that are warmed up, by the size of their values.
    zookeepers: BTreeMap<usize, Store>,
}

impl Run<'_> {
    fn save(&mut self) -> Result<(), Failure> {
        self.report.finish(self.started.elapsed());
        self.report.write_json(&self.plan.out)
    }

    /// Measures all configurations of one cluster.
    async fn block(&mut self, block: &Block, round: u32) -> Result<(), Failure> {
        let mut store = self.store(block).await?;
        if let Some(ms) = store.first_put_ms {
            self.report.waits.push(Wait {
                way: block.cells[0].way,
                partitions: block.partitions,
                after: After::Start,
                ms,
            });
        }
        sync_disks().await?;

        for cell in &block.cells {
            let what = format!(
                "round {round} of {}: {}, {}",
                self.plan.rounds,
                cell.answered_by(),
                cell.question()
            );
            let window = self.plan.window * if cell.is_sustained { SUSTAINED_WINDOWS } else { 1 };
            let measured = self.turn(&mut store, cell, round, window).await.map(|measurement| {
                self.harness.say(&format!("{what}: {}", measurement.line()));
                self.report.add(*cell, measurement);
            });
            self.report.note_failure(&what, measured, self.harness.say);
        }

        let result = if block.has_failover() {
            self.kills(&mut store, &block.cells[0]).await
        } else {
            Ok(())
        };
        if block.home == Home::Zookeeper {
            self.zookeepers.insert(block.value_bytes, store);
        } else {
            store.cluster.stop().await;
        }
        result
    }

    /// Returns a cluster that is ready to be measured.
    async fn store(&mut self, block: &Block) -> Result<Store, Failure> {
        let Some(zookeeper) =
            self.plan.zookeeper.as_ref().filter(|_| block.home == Home::Zookeeper)
        else {
            return Store::start(self.plan, self.harness, block).await;
        };
        if let Some(store) = self.zookeepers.remove(&block.value_bytes) {
            return Ok(store);
        }

        // Many callers make the code hot quickly, and a single one takes other branches.
        let mut store = Store::start(self.plan, self.harness, block).await?;
        let steps = [64, 1, 64, 64, 1];
        for clients in steps {
            let cell = Cell { clients, rate: None, ..block.cells[0] };
            let measurement =
                self.turn(&mut store, &cell, 0, zookeeper.warm_up / steps.len() as u32).await?;
            self.harness.say(&format!(
                "warm-up of ZooKeeper, {}: {}",
                cell.question(),
                measurement.line()
            ));
        }
        Ok(store)
    }

    async fn turn(
        &self,
        store: &mut Store,
        cell: &Cell,
        round: u32,
        window: Duration,
    ) -> Result<Measurement, Failure> {
        let connections = timeout(OVERDUE_MAX, store.connect(cell))
            .await
            .map_err(Failure::doing("connecting"))??;
        let device = Device::under(&self.harness.directory);
        let load = Load {
            connections: &connections,
            keyspace: &store.keyspace,
            operation: cell.operation,
            distribution: cell.distribution,
            callers: cell.clients,
            rate: cell.rate.map(f64::from),
            warm_up: self.plan.warm_up,
            window,
            servers: &store.cluster.pids(),
            device: device.as_ref(),
            seed: self.plan.seed.wrapping_add(u64::from(round)),
        };

        // The counters are read while no call is in flight, so they match the number of completed
        // calls.
        let before = Counters::read(&store.cluster).await;
        let tally = timeout(load.warm_up + window + OVERDUE_MAX, load.run()).await;
        let tally = tally.map_err(Failure::doing("waiting for the last calls"))??;
        let counted = Counters::read(&store.cluster).await.since(before);
        Ok(Measurement::new(round, &tally, counted, store.leading_nodes().await))
    }

    async fn kills(&mut self, store: &mut Store, cell: &Cell) -> Result<(), Failure> {
        for _ in 0..self.plan.kills {
            let ms = kill::kill_leader(&mut store.cluster).await?;
            self.harness.say(&format!(
                "{}: no writes for {ms:.0} ms after SIGKILL of a leader",
                cell.answered_by()
            ));
            self.report.waits.push(Wait {
                way: cell.way,
                partitions: cell.partitions,
                after: After::Kill,
                ms,
            });
        }

        if cell.way.home() == Home::Etcd || cell.partitions > 1 {
            return Ok(());
        }
        for _ in 0..self.plan.kills {
            let ms = kill::pause_leader(&mut store.cluster).await?;
            self.harness.say(&format!(
                "{}: a put waited {ms:.0} ms after SIGSTOP of a leader",
                cell.answered_by()
            ));
            self.report.waits.push(Wait {
                way: cell.way,
                partitions: cell.partitions,
                after: After::Silence,
                ms,
            });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operation::Operation;

    #[test]
    fn each_cluster_is_started_once_in_a_round_and_theirs_lies_between_ours() {
        let blocks = blocks(
            of_targets()
                .into_iter()
                .filter(|cell| !matches!(cell.way, Way::Baseline | Way::Zookeeper)),
        );
        let homes: Vec<Home> = blocks.iter().map(|block| block.home).collect();
        assert_eq!(homes[..4], [Home::Floor, Home::Servers, Home::Etcd, Home::Embedded]);
        let others: Vec<_> =
            blocks[4..].iter().map(|block| (block.home, block.partitions)).collect();
        assert_eq!(
            others,
            [(Home::Servers, 8), (Home::Servers, 64), (Home::Etcd, 1), (Home::Servers, 8)]
        );
        let puts = blocks[2].cells.iter().filter(|cell| cell.operation == Operation::Put);
        assert_eq!(puts.count(), 5);
    }
}
