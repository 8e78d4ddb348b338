//! `bench watch`: measures watchers, leases and locks against etcd. The systems alternate, each on
//! a new three-node cluster, and only one runs at a time.
//!
//! ```text
//!   events, leases   the parts of the benchmark: the same code measures both systems
//!   front            the part in which the same etcd client calls both
//!   order            the part that compares ordered and unordered watches over many partitions,
//!                    without etcd
//!   audience         watchers, and the events that they have received
//!   writers          callers that put, as fast as they can or at a fixed rate
//!   store            connections (links) to a cluster of either system
//!   score            combines the rounds into figures with their targets
//! ```

mod audience;
mod events;
mod front;
mod leases;
mod order;
mod score;
mod store;
#[cfg(test)]
mod tests;
mod writers;

use std::time::Duration;

use clap::{Args, ValueEnum};

use self::score::{Sample, Side};
use crate::cluster::{Cluster, System};
use crate::etcd::HOW_TO_INSTALL;
use crate::figure::Figure;
use crate::processes::Layout;
use crate::rounds::in_turns;
use crate::{Failure, Harness, Outcome};

/// What to measure.
#[derive(Clone, Debug, Args)]
pub struct Plan {
    /// Run only these experiments [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    pub part: Vec<Part>,
    /// How many times each system is measured; leases are measured only once
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// How long each configuration is measured, after a warm-up of a quarter of this time
    #[arg(
        long,
        value_name = "MS",
        default_value_t = 2000,
        value_parser = clap::value_parser!(u64).range(100..=600_000)
    )]
    pub window: u64,
    /// Number of connections for watchers; they are measured with one watcher each, and then with
    /// ten
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(2..=250))]
    pub connections: u32,
    /// lag and order: puts a second
    #[arg(
        long,
        default_value_t = 2000,
        value_parser = clap::value_parser!(u32).range(1..=1_000_000)
    )]
    pub rate: u32,
    /// leases: how many
    #[arg(
        long,
        default_value_t = 10_000,
        value_parser = clap::value_parser!(u32).range(1..=60_000)
    )]
    pub leases: u32,
    /// leases: their TTL
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 10,
        value_parser = clap::value_parser!(u32).range(2..=600)
    )]
    pub ttl: u32,
}

impl Plan {
    fn window(&self) -> Duration {
        Duration::from_millis(self.window)
    }

    fn includes(&self, part: Part) -> bool {
        self.part.is_empty() || self.part.contains(&part)
    }
}

/// One experiment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// Events per second delivered to few and to many watchers, and the put throughput meanwhile
    Events,
    /// The time from a put to its event at a steady rate, and the servers' processor time
    Lag,
    /// The longest time without an event when the leader is killed
    Silence,
    /// Taking and releasing a lock that no other caller wants
    Lock,
    /// Letting many leases expire at once, and keeping as many alive
    Leases,
    /// Kontiki's etcd-compatible API: puts, range reads and event delay, measured with the same
    /// client as etcd
    Etcd,
    /// An ordered and an unordered watch over 64 partitions: the delay of events, the put
    /// throughput and the log entries
    Order,
}

impl Part {
    fn name(self) -> &'static str {
        match self {
            Self::Events => "events",
            Self::Lag => "lag",
            Self::Silence => "silence",
            Self::Lock => "lock",
            Self::Leases => "leases",
            Self::Etcd => "etcd",
            Self::Order => "order",
        }
    }
}

/// Runs the selected experiments. An experiment that fails yields no results and does not stop the
/// others. The returned error names the failed experiment.
pub async fn run(plan: &Plan, harness: &Harness<'_>) -> (Vec<Figure>, Result<(), Failure>) {
    if harness.etcd.is_none() {
        harness.say(HOW_TO_INSTALL);
    }

    let mut all = Vec::new();
    let mut failed = Vec::new();
    for &part in Part::value_variants().iter().filter(|part| plan.includes(**part)) {
        let rounds = if part == Part::Leases { 1 } else { plan.rounds };
        let measure = async |_, side| turn(plan, harness, part, side).await;
        match in_turns(rounds, &[Side::Kontiki, Side::Etcd], measure).await {
            Ok(samples) => {
                for figure in score::figures(part.name(), &samples) {
                    harness.say(&format!("{}; {}", figure.line(), figure.note));
                    all.push(figure);
                }
            }
            Err(failure) => {
                harness.say(&failure.to_string());
                failed.push(failure.to_string());
            }
        }
    }
    (all, if failed.is_empty() { Ok(()) } else { Err(Failure::new(failed.join("\n"))) })
}

/// Measures one part on a new cluster, unless the part does not apply to that system.
async fn turn(
    plan: &Plan,
    harness: &Harness<'_>,
    part: Part,
    side: Side,
) -> Result<Option<Vec<Sample>>, Failure> {
    let (system, name) = match (side, &harness.etcd) {
        (Side::Kontiki, _) => {
            let flags = if part == Part::Order { order::flags() } else { Vec::new() };
            let serves_etcd = part == Part::Etcd;
            let layout = Layout { flags, serves_etcd, ..Layout::of(&harness.server) };
            (System::Kontiki(layout), "Kontiki")
        }
        (Side::Etcd, Some(etcd)) if part != Part::Order => (System::Etcd(etcd), "etcd"),
        (Side::Etcd, _) => return Ok(None),
    };

    let measured = async {
        let store = &mut Cluster::start(harness, system).await?;
        match part {
            Part::Events => events::throughput(plan, store).await,
            Part::Lag => events::lag(plan, store).await,
            Part::Silence => events::silence(store).await,
            Part::Lock => leases::lock(plan, store).await,
            Part::Leases => leases::many(plan, store).await,
            Part::Etcd => front::measure(plan, store).await,
            Part::Order => order::measure(plan, store).await,
        }
    };

    let what = format!("{}, {name}", part.name());
    let samples = measured.await.map_err(Failure::doing(&what))?;
    samples.iter().for_each(|sample| harness.say(&format!("  {what}: {sample}")));
    Ok(Some(samples))
}
