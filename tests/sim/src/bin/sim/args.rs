//! The command line.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::builder::RangedU64ValueParser;
use clap::{Parser, Subcommand};
use kontiki_sim::faults::Kind;
use kontiki_sim::plan::{Cuts, Extra};

/// How many nodes a cluster may have.
pub(crate) const NODES: std::ops::RangeInclusive<u64> = 2..=9;

fn number(range: std::ops::RangeInclusive<u64>) -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(range)
}

/// Simulates whole clusters from seeds.
#[derive(Parser)]
#[command(version)]
pub(crate) struct Args {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Runs one seed and prints its event log. Fails if any check fails.
    Run(Run),
    /// Runs many seeds in parallel processes, and stops at the first failure.
    Sweep(Sweep),
    /// Runs each seed twice and compares the complete traces.
    Meta(Meta),
    /// Makes a failing run smaller while it still fails in the same way.
    Shrink(Shrink),
    /// Measures a large cluster while it grows, loses a zone, and restarts node by node.
    Large(Large),
    /// Lets a scheduler roll out good and bad releases. Prints the event log of one seed, or the
    /// failures of many.
    Deploy(Deploy),
    /// Takes a founder away while a cluster is being created.
    Found(Deploy),
    /// Lists the kinds of fault.
    Kinds,
}

#[derive(clap::Args)]
pub(crate) struct Run {
    /// The seed.
    #[arg(long)]
    pub(crate) seed: u64,
    #[command(flatten)]
    pub(crate) cut: Cut,
    /// Print only the statistics and the verdict, without the event log.
    #[arg(long)]
    pub(crate) quiet: bool,
    /// Write the log lines that match this filter, such as `kontiki=debug,openraft=info`, to stderr
    /// with simulated times.
    #[arg(long, value_name = "FILTER")]
    pub(crate) log: Option<String>,
    /// Write the complete trace to stdout: every packet, every log line, every call of the history.
    #[arg(long)]
    pub(crate) trace: bool,
    /// Write the history to this file, as JSON lines (docs/internals/formats/history.md).
    #[arg(long, value_name = "FILE")]
    pub(crate) history: Option<PathBuf>,
    /// Use the operating system's entropy, to show that `sim meta` detects nondeterminism.
    #[arg(long, hide = true)]
    pub(crate) unseeded: bool,
}

/// Overrides of the plan that the seed determines.
#[derive(clap::Args, Default)]
pub(crate) struct Cut {
    /// Override the number of nodes, 2 to 9. One is not allowed, because a lone node that loses its
    /// disk creates a new cluster.
    #[arg(long, value_parser = number(NODES))]
    nodes: Option<usize>,
    /// Override the number of partitions, up to 26.
    #[arg(long, value_parser = number(1..=26))]
    partitions: Option<usize>,
    /// Override the number of clients, up to 100.
    #[arg(long, value_parser = number(1..=100))]
    clients: Option<usize>,
    /// Override the duration of the fault phase, in simulated ms. A shorter phase omits the seed's
    /// later faults, and a longer one adds no faults.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=600_000))]
    ms: Option<u64>,
    /// Inject only the faults with these numbers in the event log, such as `0,3,4`, or `none`.
    #[arg(long, value_name = "NUMBERS")]
    keep: Option<String>,
    /// Use these kinds of fault instead of those that the seed selects (see `sim kinds`).
    #[arg(long, value_name = "KINDS")]
    only: Option<String>,
    /// Exclude these kinds of fault.
    #[arg(long, value_name = "KINDS")]
    without: Option<String>,
    /// Run these optional workloads instead of those that the seed selects: `watchers`, `ends`,
    /// `recipes`, `namespaces`, `etcd`, `backups`, `deletes`, `flushes`, `small-budgets`,
    /// `small-thresholds`, or `none`. The usual clients always run.
    #[arg(long, value_name = "NAMES")]
    extras: Option<String>,
}

impl Cut {
    pub(crate) fn cuts(&self) -> Result<Cuts, String> {
        let keep = self.keep.as_deref().map(|text| match text {
            "none" => Ok(BTreeSet::new()),
            text => {
                let wrong =
                    |_| format!("--keep {text}: give numbers of faults, such as 0,3,4, or none");
                text.split(',').map(|number| number.parse().map_err(wrong)).collect()
            }
        });
        Ok(Cuts {
            nodes: self.nodes,
            partitions: self.partitions,
            clients: self.clients,
            safety_ms: self.ms,
            keep: keep.transpose()?,
            only: self.only.as_deref().map(kinds).transpose()?,
            without: self.without.as_deref().map(kinds).transpose()?.unwrap_or_default(),
            extras: self.extras.as_deref().map(extras).transpose()?,
        })
    }
}

fn extras(text: &str) -> Result<BTreeSet<Extra>, String> {
    let wrong = |name| {
        format!("there is no extra `{name}`; there are {}", Extra::ALL.map(Extra::name).join(", "))
    };
    let parse =
        |name| Extra::ALL.into_iter().find(|extra| extra.name() == name).ok_or_else(|| wrong(name));
    text.split(',').filter(|name| !name.is_empty() && *name != "none").map(parse).collect()
}

fn kinds(text: &str) -> Result<BTreeSet<Kind>, String> {
    let known = || Kind::all().map(|kind| kind.name()).collect::<Vec<_>>().join(", ");
    let parse = |name| {
        Kind::parse(name)
            .ok_or_else(|| format!("there is no kind of fault `{name}`; there are {}", known()))
    };
    text.split(',').filter(|name| !name.is_empty() && *name != "none").map(parse).collect()
}

#[derive(clap::Args)]
pub(crate) struct Sweep {
    /// The number of seeds to run.
    #[arg(
        long,
        required_unless_present = "list",
        value_parser = clap::value_parser!(u64).range(1..=1_000_000)
    )]
    pub(crate) seeds: Option<u64>,
    /// Run exactly these seeds, such as `7,12,40`.
    #[arg(
        long,
        value_name = "SEEDS",
        value_delimiter = ',',
        conflicts_with_all = ["seeds", "from"]
    )]
    pub(crate) list: Vec<u64>,
    /// Fail unless these situations occur: names or classes from tests/sim/situations.txt, or
    /// `none`. Default: `common,rare` if at least 200 seeds have run without overrides.
    #[arg(long, value_name = "SITUATIONS")]
    pub(crate) reach: Option<String>,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    pub(crate) from: u64,
    /// The number of parallel processes. Default: one for each core.
    #[arg(long)]
    pub(crate) jobs: Option<usize>,
    /// Begin no more seeds after this many seconds.
    #[arg(long, value_name = "SECONDS")]
    pub(crate) within: Option<u64>,
    /// Continue after a failure, and list all seeds that fail.
    #[arg(long)]
    pub(crate) all: bool,
    #[command(flatten)]
    pub(crate) cut: Cut,
}

#[derive(clap::Args)]
pub(crate) struct Meta {
    /// The number of seeds to run.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    pub(crate) from: u64,
    /// Use the operating system's entropy, which must make the comparison fail.
    #[arg(long)]
    pub(crate) unseeded: bool,
}

#[derive(clap::Args)]
pub(crate) struct Shrink {
    /// The seed.
    #[arg(long)]
    pub(crate) seed: u64,
    #[command(flatten)]
    pub(crate) cut: Cut,
}

#[derive(clap::Args)]
pub(crate) struct Large {
    /// The number of nodes after the growth, 5 to 64.
    #[arg(long, default_value_t = 64, value_parser = number(5..=64))]
    pub(crate) nodes: usize,
    /// The number of partitions, up to 1,000. Default: 1,000 for 64 nodes, and in proportion for
    /// fewer.
    #[arg(long, value_parser = number(1..=1000))]
    pub(crate) partitions: Option<usize>,
    /// The seed.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Write the log lines that match this filter to stderr, with simulated times.
    #[arg(long, value_name = "FILTER")]
    pub(crate) log: Option<String>,
}

#[derive(clap::Args)]
pub(crate) struct Deploy {
    /// The seed, or the first of several.
    #[arg(long, visible_alias = "from", default_value_t = 1)]
    pub(crate) seed: u64,
    /// The number of seeds to run, in parallel processes.
    #[arg(long, value_parser = number(1..=1_000_000))]
    pub(crate) seeds: Option<usize>,
    /// The number of parallel processes. Default: one for each core.
    #[arg(long, requires = "seeds")]
    pub(crate) jobs: Option<usize>,
    /// Write the log lines that match this filter to stderr, with simulated times.
    #[arg(long, value_name = "FILTER", conflicts_with = "seeds")]
    pub(crate) log: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Overrides must parse as they are printed, because a sweep passes them to each run as
    /// arguments, and a failed run prints them in its replay command.
    #[test]
    fn cuts_are_read_as_they_are_written() {
        for typed in [
            "",
            " --nodes 3 --ms 4000 --keep 0,3 --only kill,wipe --without join --extras \
             watchers,ends",
            " --keep none --only none --extras none",
        ] {
            let parsed = Args::try_parse_from(
                ["sim", "run", "--seed", "7"].into_iter().chain(typed.split_whitespace()),
            );
            let Command::Run(run) = parsed.unwrap_or_else(|error| panic!("{error}")).command else {
                panic!("not a run")
            };
            assert_eq!(run.cut.cuts().expect("good").to_string(), typed);
        }
    }
}
