//! The command line.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};
use kontiki_chaos::{nemesis, workload};

/// Injects faults into real clusters, and checks what their clients observed
#[derive(Debug, Parser)]
#[command(version)]
pub struct Args {
    /// What to do
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Start a cluster, inject faults, check the history, and write a report
    Run {
        #[command(flatten)]
        faults: FaultArgs,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Measure how long writes stall when the leader of a healthy cluster is killed, paused or cut
    /// off
    Gaps {
        /// How many times each kind of leader failure is injected
        #[arg(
            long,
            default_value_t = 20,
            value_parser = clap::value_parser!(u64).range(1..=1000),
            value_name = "N"
        )]
        times: u64,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Check the recorded history of a run again, and rewrite its report
    Judge {
        /// The run's report directory
        folder: PathBuf,
    },
    /// List the nemeses (kinds of fault) and the workloads
    Kinds,
}

/// Which faults are injected, and for how long
#[derive(Debug, clap::Args)]
pub struct FaultArgs {
    /// How long to keep injecting faults, such as 60s or 10m
    #[arg(long, default_value = "60s", value_parser = duration, value_name = "TIME")]
    pub time: Duration,
    /// The kinds of fault to inject; `all` for every kind that this machine supports, `none` for no
    /// faults
    #[arg(long, value_delimiter = ',', default_value = "all", value_name = "KIND")]
    pub nemesis: Vec<String>,
}

/// The settings of the cluster and its clients
#[derive(Debug, clap::Args)]
pub struct ClusterArgs {
    /// The workloads that the clients run
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "register,counter,exact,set,scan,session,txn,\
                         watch,lease,lock,queue,namespace,etcd,backup",
        value_name = "KIND"
    )]
    pub workload: Vec<workload::Kind>,
    /// The seed for random choices; by default, a new seed
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    /// Nodes of the cluster
    #[arg(
        long,
        default_value_t = 3,
        value_parser = clap::value_parser!(u64).range(1..=9),
        value_name = "N"
    )]
    pub nodes: u64,
    /// Partitions of the key space
    #[arg(
        long,
        default_value_t = 4,
        value_parser = clap::value_parser!(u64).range(1..=26),
        value_name = "N"
    )]
    pub partitions: u64,
    /// The number of concurrent callers, each of which makes one call at a time
    #[arg(
        long,
        default_value_t = 21,
        value_parser = clap::value_parser!(u64).range(1..=1000),
        value_name = "N"
    )]
    pub callers: u64,
    /// The number of client machines on which the callers run
    #[arg(
        long,
        default_value_t = 3,
        value_parser = clap::value_parser!(u64).range(1..=20),
        value_name = "N"
    )]
    pub client_machines: u64,
    /// The total number of calls per second, over all callers
    #[arg(
        long,
        default_value_t = 300,
        value_parser = clap::value_parser!(u64).range(1..=100_000),
        value_name = "N"
    )]
    pub rate: u64,
    /// The number of registers, counters, sets and lists in use per partition; callers switch to
    /// new ones every ten seconds
    #[arg(
        long,
        default_value_t = 3,
        value_parser = clap::value_parser!(u64).range(1..=10_000),
        value_name = "N"
    )]
    pub keys: u64,
    /// Size of each node's disk
    #[arg(
        long,
        default_value_t = 1024,
        value_parser = clap::value_parser!(u64).range(64..=100_000),
        value_name = "MIB"
    )]
    pub disk_mib: u64,
    /// Where the report goes; without it, target/chaos/seed-N
    #[arg(long, value_name = "DIR")]
    pub report: Option<PathBuf>,
    /// The `kontiki` executable; by default, the one in the same directory as `kontiki-chaos`
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// Run without Linux namespaces: each node runs on loopback behind a proxy, and has no file
    /// system of its own
    #[arg(long)]
    pub no_room: bool,
    /// Set by the harness when it runs itself again inside the sandbox
    #[arg(long, hide = true)]
    pub inside: bool,
}

impl FaultArgs {
    /// Returns the selected kinds of fault. `disks` says whether each node has its own file system.
    /// `all` skips the kinds that this machine does not support, but selecting such a kind by name
    /// is an error.
    pub fn nemeses(&self, disks: bool) -> Result<Vec<nemesis::Kind>, String> {
        let possible = |kind: &nemesis::Kind| disks || !kind.needs_disk();
        let mut chosen = Vec::new();
        for name in &self.nemesis {
            match name.as_str() {
                "none" if self.nemesis.len() == 1 => {}
                "none" => {
                    return Err(
                        "`none` means that nothing goes wrong; leave it out, or the others"
                            .to_owned(),
                    );
                }
                "all" => {
                    chosen.extend(nemesis::Kind::value_variants().iter().copied().filter(possible))
                }
                name => {
                    let kind = nemesis::Kind::from_str(name, true).map_err(|_| {
                        format!("there is no nemesis `{name}`: `kontiki-chaos kinds` lists them")
                    })?;
                    if !possible(&kind) {
                        return Err(format!(
                            "the nemesis `{name}` needs what this machine does not give (see above)"
                        ));
                    }
                    chosen.push(kind);
                }
            }
        }
        chosen.sort_unstable();
        chosen.dedup();
        Ok(chosen)
    }
}

/// `90s`, `10m`, `1h`, or a bare number of seconds.
fn duration(typed: &str) -> Result<Duration, String> {
    let digits = typed.trim_end_matches(|c: char| c.is_alphabetic());
    let scale = match &typed[digits.len()..] {
        "" | "s" => 1,
        "m" => 60,
        "h" => 3600,
        unit => return Err(format!("`{unit}` is no unit of time: use s, m or h")),
    };
    let number: u64 = digits.parse().map_err(|error| format!("`{digits}`: {error}"))?;
    if number == 0 {
        Err("give a time above 0".to_owned())
    } else {
        Ok(Duration::from_secs(number * scale))
    }
}

/// Prints the available nemeses and workloads.
pub fn print_kinds() {
    fn list<T: ValueEnum>(what: &str) {
        println!("{what}:");
        for value in T::value_variants().iter().filter_map(ValueEnum::to_possible_value) {
            println!(
                "  {:<12} {}",
                value.get_name(),
                value.get_help().map(ToString::to_string).unwrap_or_default()
            );
        }
    }
    list::<nemesis::Kind>("nemeses");
    list::<workload::Kind>("workloads");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(typed: &[&str]) -> FaultArgs {
        match Args::try_parse_from(["kontiki-chaos", "run"].iter().chain(typed))
            .expect("parses")
            .command
        {
            Command::Run { faults, .. } => faults,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn what_the_machine_lacks_is_left_out_of_all_and_refused_by_name() {
        let all = parsed(&[]).nemeses(true).expect("all");
        assert_eq!(all.len(), nemesis::Kind::value_variants().len());
        let few = parsed(&[]).nemeses(false).expect("some");
        assert!(few.contains(&nemesis::Kind::Partition) && !few.contains(&nemesis::Kind::PowerCut));
        assert!(
            parsed(&["--nemesis", "kill,power-cut"])
                .nemeses(false)
                .expect_err("no disks")
                .contains("power-cut")
        );
        assert!(
            parsed(&["--nemesis", "meteor"]).nemeses(true).expect_err("no such").contains("kinds")
        );
        assert!(parsed(&["--nemesis", "none"]).nemeses(true).expect("none").is_empty());
        assert!(
            parsed(&["--nemesis", "none,kill"])
                .nemeses(true)
                .expect_err("both")
                .contains("leave it out")
        );
    }

    #[test]
    fn times() {
        assert_eq!(duration("10m"), Ok(Duration::from_secs(600)));
        assert_eq!(duration("45"), Ok(Duration::from_secs(45)));
        assert!(duration("0s").is_err() && duration("3d").is_err() && duration("").is_err());
    }
}
