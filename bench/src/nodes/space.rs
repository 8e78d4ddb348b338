//! Checks that the disk has room for a run, before anything is written.

use std::path::Path;

use nix::sys::statvfs::statvfs;

use super::{Experiment, Plan};
use crate::Failure;

/// The bytes that a node needs in addition to its rows: the Raft log, memtables being flushed, and files of incoming snapshots.
const BESIDE_ROWS: u64 = 1_200_000_000;

/// Returns an experiment's peak disk usage in bytes.
fn need(experiment: Experiment, plan: &Plan) -> u64 {
    match experiment {
        // Space for three replicas, for the files of the plain copy or of the incoming snapshot, and for compaction output.
        Experiment::CatchUp => 9 * plan.bytes / 2 + 3 * BESIDE_ROWS.min(2 * plan.bytes + BESIDE_ROWS / 4),
        // Space for one replica of twice `plan.bytes`, and for compaction output.
        Experiment::Restart => 3 * plan.bytes + BESIDE_ROWS,
        // Space for the data written within the retention period (at most all the data), and for compaction output.
        Experiment::Overwrite => 3 * (BESIDE_ROWS + 2 * 1024 * plan.overwrites),
        Experiment::Grow | Experiment::HandOver => 2 * BESIDE_ROWS,
    }
}

/// Checks the free space. An error says how much is needed, how much is free, and what to do.
pub(super) fn check(directory: &Path, plan: &Plan) -> Result<(), Failure> {
    let free = free(directory)?;
    let largest = plan.experiments.iter().map(|experiment| (need(*experiment, plan), *experiment)).max();
    match largest {
        Some((need, experiment)) if need > free => Err(Failure::new(format!(
            "{} needs {:.1} GB in {}, which has {:.1} GB free; free some, name another directory with --dir, or measure less with \
             --gigabytes (now {:.2}) or --only",
            experiment.name(),
            need as f64 / 1e9,
            directory.display(),
            free as f64 / 1e9,
            plan.bytes as f64 / 1e9,
        ))),
        _ => Ok(()),
    }
}

fn free(directory: &Path) -> Result<u64, Failure> {
    let about = statvfs(directory).map_err(Failure::doing(format!("asking for the free space of {}", directory.display())))?;
    #[allow(clippy::useless_conversion, reason = "the count has 32 bits on macOS")]
    let blocks = u64::from(about.blocks_available());
    Ok(blocks.saturating_mul(about.fragment_size()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(bytes: u64) -> Plan {
        Plan {
            server: "kontiki".into(),
            directory: ".".into(),
            experiments: Experiment::ALL.to_vec(),
            bytes,
            rounds: 1,
            partitions: 1,
            overwrites: 1,
            seed: 1,
        }
    }

    #[test]
    fn too_little_room_is_said_with_what_to_do() {
        let directory = tempfile::tempdir().expect("a directory");
        let error = check(directory.path(), &plan(1 << 50)).expect_err("a petabyte");
        let said = error.to_string();
        assert!(said.contains("catch-up needs") && said.contains("free") && said.contains("--gigabytes"), "{said}");
    }

    #[test]
    fn the_full_run_needs_less_than_thirty_gigabytes() {
        let most = Experiment::ALL.iter().map(|experiment| need(*experiment, &plan(5_000_000_000))).max();
        assert!(most.is_some_and(|most| most < 30_000_000_000), "{most:?}");
    }
}
