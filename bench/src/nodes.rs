//! `bench nodes`: measures the cost of nodes that join, leave and restart. Each of the five experiments has its own
//! cluster, whose data is removed before the next one begins. Each figure is printed with its limit.
//!
//! ```text
//!   catch_up       a replica is wiped: bytes per second until redundancy is restored, memory, effect on writers
//!   grow           a fourth node joins and gets its share, then one of the four is decommissioned, under load
//!   hand_over      a leader gets SIGTERM, repeatedly, under load
//!   restart        restart times of a node with little data and with much data
//!   overwrite      a few keys are overwritten millions of times: the disk space that remains in use
//!     fill, writers   write load                         copy     the hardware's limit: a file copy over loopback
//!     watch           state of cluster and processes     report   the results
//! ```
//!
//! The load generator, the servers and their background work share one machine, so every figure is worse than it would be
//! with a machine for each node.

mod catch_up;
mod copy;
mod fill;
mod grow;
mod hand_over;
mod overwrite;
mod report;
mod restart;
mod space;
mod turns;
mod used;
pub(crate) mod watch;
mod writers;

use std::path::{Path, PathBuf};

use kontiki_client::{Client, ClientOptions};
use tokio::time::{Duration, Instant};

pub use report::Report;

use crate::Failure;
use crate::figure::{Figure, Limit};
use crate::machine::Machine;
use crate::processes::{self, ClusterSettings, Members, Servers};

/// An experiment of `bench nodes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Experiment {
    /// A wiped replica.
    CatchUp,
    /// A node that joins, and one that is decommissioned.
    Grow,
    /// Leaders that get SIGTERM.
    HandOver,
    /// Restarts with little and with much data.
    Restart,
    /// A few keys that are overwritten repeatedly.
    Overwrite,
}

impl Experiment {
    /// All experiments, in the order in which they run.
    pub const ALL: [Self; 5] = [Self::HandOver, Self::Overwrite, Self::Grow, Self::Restart, Self::CatchUp];

    /// Returns the experiment's name.
    pub fn name(self) -> &'static str {
        match self {
            Self::CatchUp => "catch-up",
            Self::Grow => "grow",
            Self::HandOver => "hand-over",
            Self::Restart => "restart",
            Self::Overwrite => "overwrite",
        }
    }
}

/// The settings of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The server binary.
    pub server: PathBuf,
    /// The directory in which the run creates a temporary subdirectory for its data. Only that subdirectory is removed at the
    /// end.
    pub directory: PathBuf,
    /// The experiments to run.
    pub experiments: Vec<Experiment>,
    /// The total size of the rows in the replica that `CatchUp` wipes. `Restart` uses twice as much for its large data set.
    pub bytes: u64,
    /// How many leaders `HandOver` stops, and how many restarts of each kind `Restart` measures.
    pub rounds: usize,
    /// The number of user partitions in the cluster that grows.
    pub partitions: u32,
    /// The total number of overwrites.
    pub overwrites: u64,
    /// The seed for choosing keys.
    pub seed: u64,
}

/// The number of initial members.
const NODES: u64 = 3;
/// The timeout for a writer's call, including retries. It is longer than any expected delay.
const CALL_WITHIN: Duration = Duration::from_secs(60);

/// Runs the selected experiments.
pub async fn run(plan: &Plan, progress: &dyn Fn(&str)) -> Result<Report, Failure> {
    let started = Instant::now();
    let directory = tempfile::Builder::new().prefix("kontiki-bench-").tempdir_in(&plan.directory);
    let directory = directory.map_err(Failure::doing(format!("making a directory in {}", plan.directory.display())))?;
    space::check(directory.path(), plan)?;
    let mut report = Report::new(plan, Machine::look(directory.path(), &plan.server)?);
    let mut experiments = plan.experiments.clone();
    experiments.sort_by_key(|asked| Experiment::ALL.iter().position(|known| known == asked));
    experiments.dedup();
    for experiment in experiments {
        let mut bench = Bench { plan, directory: directory.path(), progress, experiment, figures: &mut report.figures };
        match experiment {
            Experiment::CatchUp => catch_up::run(&mut bench).await,
            Experiment::Grow => grow::run(&mut bench).await,
            Experiment::HandOver => hand_over::run(&mut bench).await,
            Experiment::Restart => restart::run(&mut bench).await,
            Experiment::Overwrite => overwrite::run(&mut bench).await,
        }
        .map_err(Failure::doing(experiment.name()))?;
        empty(directory.path())?;
    }
    report.took_ms = started.elapsed().as_millis();
    Ok(report)
}

/// Removes the files that an experiment has left, so that the next one has the whole disk.
fn empty(directory: &Path) -> Result<(), Failure> {
    let doing = || Failure::doing(format!("emptying {}", directory.display()));
    for entry in std::fs::read_dir(directory).map_err(doing())? {
        let path = entry.map_err(doing())?.path();
        let removed = if path.is_dir() { std::fs::remove_dir_all(&path) } else { std::fs::remove_file(&path) };
        removed.map_err(doing())?;
    }
    Ok(())
}

/// The context of an experiment.
struct Bench<'a> {
    plan: &'a Plan,
    directory: &'a Path,
    progress: &'a dyn Fn(&str),
    experiment: Experiment,
    figures: &'a mut Vec<Figure>,
}

impl Bench<'_> {
    /// Reports progress.
    fn say(&self, what: impl AsRef<str>) {
        (self.progress)(&format!("{}: {}", self.experiment.name(), what.as_ref()));
    }

    /// Records and prints a result.
    fn note(&mut self, name: impl Into<String>, (value, unit): (f64, &'static str), limit: Limit, note: impl Into<String>) {
        let figure = Figure { experiment: self.experiment.name(), name: name.into(), value, unit, limit, note: note.into() };
        self.say(figure.line());
        self.figures.push(figure);
    }

    /// Prepares a cluster without starting it, reserving `more` addresses for nodes that join later.
    fn cluster(&self, nodes: u64, more: u64, partitions: u32) -> Result<Prepared, Failure> {
        let addrs = Members::on_loopback(2 * (nodes + more))?;
        let (grpc, http) = addrs.halves();
        let settings = ClusterSettings {
            binary: self.plan.server.clone(),
            directory: self.directory.to_owned(),
            name: format!("bench-{}", self.experiment.name()),
            members: grpc.first(usize::try_from(nodes).unwrap_or(usize::MAX)),
            partitions,
            http: Some(http),
            flags: Vec::new(),
        };
        Ok(Prepared { settings, addrs: grpc })
    }

    /// Starts all initial members, and waits until they serve.
    async fn start(&self, prepared: &Prepared) -> Result<(Servers, Client), Failure> {
        let ids: Vec<u64> = prepared.settings.members.all().iter().map(|(id, _)| *id).collect();
        self.say(format!("starting {} server processes, {} partitions", ids.len(), prepared.settings.partitions));
        let mut servers = Servers::start(prepared.settings.clone(), &ids)?;
        let client = processes::connect(&mut servers, &prepared.settings.members.addrs(), &self.options()).await?;
        processes::wait_until_served(&mut servers, &client, ids.len()).await?;
        Ok((servers, client))
    }

    fn options(&self) -> ClientOptions {
        ClientOptions { seed: Some(self.plan.seed), timeout: CALL_WITHIN, ..ClientOptions::default() }
    }
}

/// A cluster that can be started.
struct Prepared {
    settings: ClusterSettings,
    /// The addresses of the initial members and of the nodes that join later.
    addrs: Members,
}
