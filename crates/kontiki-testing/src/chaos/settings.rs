//! The builder of a chaos test.

use std::fmt::Debug;
use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use kontiki_client::Client;
use kontiki_server::Node;

use super::fault::Fault;
use super::history::Run;
use super::report::{Report, Summary};
use super::simulation::Script;
use super::workload::{Closure, Operation, Program, boxed};
use super::{search, simulation};
use crate::builder::{Builder, Outcome};

/// The maximum number of rounds, and of callers on a node. More seeds find more than longer runs do.
const COUNT_MAX: u32 = 100;

/// A chaos test of your service: a workload that runs under drawn [faults](Fault), and a check of its results.
///
/// ```no_run
/// use kontiki_testing::Chaos;
/// use std::collections::HashSet;
///
/// kontiki_testing::deterministic!();
///
/// # fn main() {
/// Chaos::new()
///     .workload(async |op| Ok(op.client().add("tickets", 1).await?))
///     .verify(async |run| {
///         let mut seen = HashSet::new();
///         assert!(run.values().all(|ticket| seen.insert(ticket)), "a ticket was sold twice");
///         Ok(())
///     });
/// # }
/// ```
///
/// **Each run is a new process,** which executes the test function from its start. Statics and captured variables are therefore
/// fresh in each run. They survive the simulated crashes, so they can stand for an outside system. The code after
/// [`ChaosTest::verify`] does not see what the runs did to them.
#[must_use = "a chaos test needs a `workload`, and does nothing until `verify`"]
pub struct Chaos<S = ()> {
    settings: Settings,
    start: Closure<Arc<Node>, S>,
}

struct Settings {
    cluster: Builder,
    seeds: u64,
    rounds: u32,
    faults: Vec<Fault>,
    callers: u32,
    think_time: Duration,
    setup: Closure<Client, ()>,
}

impl Default for Chaos {
    fn default() -> Self {
        Self::new()
    }
}

impl Chaos {
    /// Starts building a test with three nodes, 20 seeds and all kinds of fault.
    pub fn new() -> Self {
        let settings = Settings {
            cluster: Builder::default(),
            seeds: 20,
            rounds: 1,
            faults: Fault::ALL.to_vec(),
            callers: 1,
            think_time: Duration::from_millis(1200),
            setup: boxed(async |_| Ok(())),
        };
        Self { settings, start: boxed(async |_| Ok(())) }
    }

    /// Starts your service in a node's process, whenever that process starts. `start` may spawn tasks, and returns the value that
    /// [`Operation::service`] shows. Both die with the process. If `start` fails, it is called again half a second later.
    pub fn service<S>(self, start: impl AsyncFn(Arc<Node>) -> Outcome<S> + Send + Sync + 'static) -> Chaos<S> {
        Chaos { settings: self.settings, start: boxed(start) }
    }
}

impl<S: 'static> Chaos<S> {
    /// Sets the nodes, partitions and options of the cluster. Its seed is the first one that is tried, and [`Builder::within`] limits
    /// the set-up and the check.
    pub fn cluster(mut self, cluster: Builder) -> Self {
        self.settings.cluster = cluster;
        self
    }

    /// The number of seeds to try. Default 20. The environment variable `KONTIKI_CHAOS_SEEDS` overrides it, and
    /// `KONTIKI_TESTING_SEED` selects a single seed.
    pub fn seeds(mut self, count: u64) -> Self {
        self.settings.seeds = count;
        self
    }

    /// The length of a run, 1 to 100 rounds. A round draws each kind of fault once or twice. Default 1.
    pub fn rounds(mut self, count: u32) -> Self {
        self.settings.rounds = count;
        self
    }

    /// Injects only these kinds of fault.
    pub fn only(mut self, faults: impl IntoIterator<Item = Fault>) -> Self {
        self.settings.faults = faults.into_iter().collect();
        self
    }

    /// Leaves these kinds of fault out.
    pub fn without(mut self, faults: impl IntoIterator<Item = Fault>) -> Self {
        for fault in faults {
            self.settings.faults.retain(|other| *other != fault);
        }
        self
    }

    /// The number of operations that may run at a time on each node, 1 to 100. Default 1.
    pub fn callers(mut self, count: u32) -> Self {
        self.settings.callers = count;
        self
    }

    /// The longest time that a caller waits before its next operation. Default 1.2 s.
    pub fn think_time(mut self, at_most: Duration) -> Self {
        self.settings.think_time = at_most;
        self
    }

    /// Writes the initial data of each run, without faults and before the service starts.
    pub fn setup(mut self, setup: impl AsyncFn(Client) -> Outcome + Send + Sync + 'static) -> Self {
        self.settings.setup = boxed(setup);
        self
    }

    /// Sets the operation that each node's process performs again and again, such as one request to your service.
    ///
    /// Errors are expected under faults, and are only recorded. A panic fails the test, so an operation may assert.
    pub fn workload<T>(self, operate: impl AsyncFn(Operation<S>) -> Outcome<T> + Send + Sync + 'static) -> ChaosTest<T, S> {
        ChaosTest { chaos: self, operate: boxed(operate) }
    }
}

/// A chaos test that lacks only its check. `T` is the result of an operation, and `S` is your service.
#[must_use = "a chaos test does nothing until `verify`"]
pub struct ChaosTest<T, S = ()> {
    chaos: Chaos<S>,
    operate: Closure<Operation<S>, T>,
}

impl<T: Debug + Send + 'static, S: Send + Sync + 'static> ChaosTest<T, S> {
    /// Runs all seeds, and prints which faults happened. Each run calls `check` after its faults have healed. Call this on the thread of
    /// a `#[test]` function, or of `main`.
    ///
    /// # Panics
    /// With the [`Report`] of the first seed that fails: `check` returns an error, any code panics, an operation hangs, or no
    /// operation succeeds.
    #[track_caller]
    pub fn verify(self, check: impl AsyncFn(Run<T, S>) -> Outcome + Send + Sync + 'static) -> Summary {
        match self.try_verify(check) {
            Ok(summary) => {
                // The test harness would hide what `eprintln!` prints in a test that passes.
                let _ = std::io::stderr().write_all(format!("{summary}\n").as_bytes());
                summary
            }
            Err(report) => panic!("{report}"),
        }
    }

    /// Like [`ChaosTest::verify`], but prints nothing and returns a failure as an error.
    ///
    /// # Errors
    /// The report with which `verify` would panic.
    pub fn try_verify(self, check: impl AsyncFn(Run<T, S>) -> Outcome + Send + Sync + 'static) -> Result<Summary, Report> {
        let Settings { cluster, seeds, rounds, faults, callers, think_time, setup } = self.chaos.settings;
        if seeds == 0 {
            return Err(Report::plain("a chaos test with 0 seeds; give at least 1"));
        }
        for (name, count) in [("rounds", rounds), ("callers", callers)] {
            if !(1..=COUNT_MAX).contains(&count) {
                return Err(Report::plain(&format!("a chaos test with {count} {name}; give 1 to {COUNT_MAX}")));
            }
        }

        let program = Program { start: self.chaos.start, operate: self.operate, callers, think_time };
        let script = Script { setup, check: boxed(check), faults: faults.clone(), rounds };
        search::run(cluster.seed, seeds, faults, Box::new(move |trial| simulation::run(cluster, program, script, trial)))
    }
}
