//! `bench compare`: measures Kontiki and etcd alternately on one machine, and reports each figure with its target.
//!
//! ```text
//!   round 1   Kontiki: start, write the keys, run the matrix, stop    │ etcd: the same │ Kontiki embedded: the same
//!   round 2   Kontiki ...                                             │ etcd           │ ...
//!     matrix, cell   the configurations to measure    store           a running cluster of either system
//!     kill, idle     failover time and idle cost      report, page    the results and the targets
//! ```
//!
//! Only one system runs at a time, and each round begins with empty disks. Ratios compare the two systems within one round,
//! at most minutes apart, because the speed of a shared machine varies over time.

mod cell;
mod idle;
mod kill;
mod matrix;
mod page;
mod report;
mod store;
mod targets;

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;

pub use cell::{Cell, Measurement, Row, Way};
pub use idle::Idle;
pub use matrix::{CONNECTIONS, Choices, of_slow_disk, of_targets, once};
pub use report::{After, Report, Wait};

use crate::disk::Device;
use crate::etcd::Etcd;
use crate::load::Load;
use crate::machine::Machine;
use crate::{Failure, workload};
use cell::Home;
use store::Store;

/// The settings of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The server binary.
    pub server: PathBuf,
    /// The etcd to compare with, if any.
    pub etcd: Option<Etcd>,
    /// The directory in which the run creates a temporary subdirectory for its data. Only that subdirectory is removed at the
    /// end.
    pub directory: PathBuf,
    /// The cells (benchmark configurations) that are measured in every round.
    pub cells: Vec<Cell>,
    /// The benchmark configurations that are measured in the first round only.
    pub once: Vec<Cell>,
    /// The number of rounds.
    pub rounds: u32,
    /// The number of leaders killed per round and system.
    pub kills: u32,
    /// For each idle cluster to measure, its number of user partitions. Each cluster is measured once.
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

/// Cells (benchmark configurations) that are measured on the same cluster.
struct Block {
    home: Home,
    partitions: u32,
    value_bytes: usize,
    cells: Vec<Cell>,
}

impl Block {
    /// Returns whether this cluster is also used to measure leader failover.
    fn is_plain(&self) -> bool {
        matches!(self.home, Home::Servers | Home::Etcd) && self.partitions == 1 && self.value_bytes == workload::VALUE_BYTES
    }
}

/// Groups benchmark configurations by the cluster that they need. The groups are in measurement order, which alternates between
/// Kontiki and etcd.
fn blocks(cells: impl Iterator<Item = Cell>) -> Vec<Block> {
    let mut blocks: Vec<Block> = Vec::new();
    for cell in cells {
        let (home, partitions, value_bytes) = (cell.way.home(), cell.partitions, cell.value_bytes);
        let same = |block: &&mut Block| (block.home, block.partitions, block.value_bytes) == (home, partitions, value_bytes);
        match blocks.iter_mut().find(same) {
            Some(block) => block.cells.push(cell),
            None => blocks.push(Block { home, partitions, value_bytes, cells: vec![cell] }),
        }
    }
    blocks.sort_by_key(|block| (block.value_bytes, block.partitions, block.home));
    blocks
}

/// Runs the comparison. If a cluster fails, the failure is reported and the run continues with the next one.
pub async fn run(plan: &Plan, progress: &dyn Fn(&str)) -> Result<Report, Failure> {
    let started = Instant::now();
    let directory = tempfile::Builder::new().prefix("kontiki-bench-").tempdir_in(&plan.directory);
    let directory = directory.map_err(Failure::doing(format!("making a directory in {}", plan.directory.display())))?;
    let mut report = Report::new(plan, Machine::look(directory.path(), &plan.server)?);
    for round in 1..=plan.rounds {
        let once = plan.once.iter().filter(|_| round == 1);
        let asked = plan.cells.iter().chain(once).filter(|cell| cell.way != Way::Etcd || plan.etcd.is_some());
        for block in blocks(asked.copied()) {
            let measured = measure(plan, &block, (round, directory.path()), &mut report, progress).await;
            report.note_failure(&format!("round {round}, {}", block.cells[0].answered_by()), measured, progress);
        }
    }
    for partitions in &plan.idle {
        progress(&format!("three idle nodes with {partitions} partitions"));
        let directory = tempfile::tempdir_in(directory.path()).map_err(Failure::doing("making a directory for a cluster"))?;
        let measured = idle::measure(plan, *partitions, directory.path()).await.map(|idle| report.idle.push(idle));
        report.note_failure(&format!("idle with {partitions} partitions"), measured, progress);
    }
    report.finish(started.elapsed());
    Ok(report)
}

async fn measure(
    plan: &Plan,
    block: &Block,
    (round, directory): (u32, &Path),
    report: &mut Report,
    progress: &dyn Fn(&str),
) -> Result<(), Failure> {
    // The directory is removed with all its files when this function returns.
    let directory = tempfile::tempdir_in(directory).map_err(Failure::doing("making a directory for a cluster"))?;
    let mut store = Store::start(plan, block, directory.path()).await?;
    let device = Device::under(directory.path());
    if let Some(ms) = store.first_put_ms {
        report.waits.push(Wait { way: block.cells[0].way, after: After::Start, ms });
    }
    // Sync now, or the kernel would write back the loaded keys during the first measurements.
    tokio::task::spawn_blocking(nix::unistd::sync).await.map_err(Failure::doing("waiting for the disk"))?;
    let measured = async {
        for cell in &block.cells {
            let measurement = one(plan, (&mut store, device.as_ref()), cell, round).await?;
            progress(&format!(
                "round {round} of {}: {}, {}: {}",
                plan.rounds,
                cell.answered_by(),
                cell.question(),
                measurement.line()
            ));
            report.add(*cell, measurement);
        }
        for _ in 0..if block.is_plain() { plan.kills } else { 0 } {
            let ms = store.kill_leader().await?;
            progress(&format!(
                "round {round} of {}: {}: no writes for {ms:.0} ms after SIGKILL of the leader",
                plan.rounds,
                block.cells[0].way.name()
            ));
            report.waits.push(Wait { way: block.cells[0].way, after: After::Kill, ms });
        }
        Ok(())
    };
    let result = measured.await;
    store.stop().await;
    result
}

async fn one(
    plan: &Plan,
    (store, device): (&mut Store, Option<&Device>),
    cell: &Cell,
    round: u32,
) -> Result<Measurement, Failure> {
    let connections = store.connect(cell).await?;
    let load = Load {
        connections: &connections,
        keyspace: &store.keyspace,
        operation: cell.operation,
        distribution: cell.distribution,
        callers: cell.clients,
        rate: cell.rate.map(f64::from),
        warm_up: plan.warm_up,
        window: plan.window,
        servers: &store.pids(),
        device,
        seed: plan.seed.wrapping_add(u64::from(round)),
    };
    Ok(Measurement::new(round, &load.run().await?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operation::Operation;

    #[test]
    fn each_cluster_is_started_once_in_a_round_and_theirs_lies_between_ours() {
        let blocks = blocks(of_targets().into_iter());
        let homes: Vec<Home> = blocks.iter().map(|block| block.home).collect();
        assert_eq!(homes[..4], [Home::Floor, Home::Servers, Home::Etcd, Home::Embedded]);
        let others: Vec<_> = blocks[4..].iter().map(|block| (block.home, block.partitions)).collect();
        assert_eq!(others, [(Home::Servers, 8), (Home::Servers, 64), (Home::Etcd, 1), (Home::Servers, 8)]);
        let puts = blocks[2].cells.iter().filter(|cell| cell.operation == Operation::Put);
        assert_eq!(puts.count(), 4);
    }
}
