//! Builds the cluster of a test, and runs the test in it.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the seam of the kit: a run has a thread of its own, and a person can give its seed \
              in the environment"
)]

use std::cell::RefCell;
use std::error::Error;
use std::panic::AssertUnwindSafe;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use kontiki_server::{LogOptions, Node, NodeBuilder};
use kontiki_types::{Bytes, NodeId};
use parking_lot::Mutex;

use crate::clock::millis;
use crate::cluster::Cluster;
use crate::failure::{Failure, SEED_VARIABLE};
use crate::host::{Death, Host, Pace, Service};
use crate::machines::PORT;
use crate::stage::{Shared, Stage};
use crate::story::Story;
use crate::{clock, interpose, panics};

/// The result of a test: any error fails it.
pub type Outcome<T = ()> = Result<T, Box<dyn Error>>;

/// The maximum number of nodes in a cluster. More would be slow, and of no use in a test.
const NODES_MAX: u64 = 16;
/// The segment size of the raft log. Production's 64 MiB is too large for in-memory disks.
const SEGMENT_BYTES: u64 = 256 * 1024;
/// The name of the machine on which the test runs.
pub(crate) const TEST_MACHINE: &str = "test";
/// The stack size of the thread that runs a simulation, including the tasks of all its machines.
const STACK_BYTES: usize = 64 * 1024 * 1024;

/// The number of simulations that this process has run so far.
static RUNS: AtomicU64 = AtomicU64::new(0);

type Tune = Box<dyn Fn(NodeBuilder) -> NodeBuilder + Send>;
type Prepare = Box<dyn Fn(&Host) + Send>;

/// The settings of a test's cluster. Start with [`Cluster::builder`], and end with
/// [`Builder::run`].
#[must_use = "a builder does nothing until it is run"]
pub struct Builder {
    pub(crate) seed: u64,
    nodes: u64,
    pub(crate) step: Duration,
    has_staging: bool,
    spares: u64,
    partitions: u32,
    boundaries: Vec<Bytes>,
    latency_ms_max: u64,
    pace: Pace,
    pub(crate) within: Duration,
    tune: Vec<Tune>,
    service: Option<Service>,
    prepare: Vec<Prepare>,
}

impl Default for Builder {
    fn default() -> Self {
        Self {
            seed: 1,
            nodes: 3,
            step: clock::STEP,
            has_staging: false,
            spares: 0,
            partitions: 1,
            boundaries: Vec::new(),
            latency_ms_max: 2,
            pace: Pace { sync_ms_max: 2, work_ms_max: 4 },
            within: Duration::from_secs(300),
            tune: Vec::new(),
            service: None,
            prepare: Vec::new(),
        }
    }
}

impl Cluster {
    /// Starts building a cluster. The default has three nodes and one partition.
    pub fn builder() -> Builder {
        Builder::default()
    }
}

/// Settings.
impl Builder {
    /// Sets the seed from which all random choices derive, such as message and disk latencies,
    /// election results and the data lost in a power cut. Default 1. The environment variable
    /// `KONTIKI_TESTING_SEED` overrides it, so that a shell script can try many seeds.
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = seed;
        self
    }

    /// The number of nodes, 1 to 16. Default 3.
    pub fn nodes(mut self, count: u64) -> Self {
        self.nodes = count;
        self
    }

    /// The number of partitions, which divide the key space evenly. Keys that start with the same
    /// letters usually end up in the same partition, so consider [`Builder::boundaries`].
    /// Default 1.
    pub fn partitions(mut self, count: u32) -> Self {
        self.partitions = count;
        self
    }

    /// Sets explicit split keys instead of a number of partitions. `n` sorted keys give `n + 1`
    /// partitions.
    pub fn boundaries(mut self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Self {
        self.boundaries =
            keys.into_iter().map(|key| Bytes::copy_from_slice(key.as_ref())).collect();
        self
    }

    /// The longest time that a message takes in a healthy network, in whole milliseconds. Default
    /// 2 ms.
    pub fn latency(mut self, at_most: Duration) -> Self {
        self.latency_ms_max = millis(at_most);
        self
    }

    /// The longest time that an fsync takes on a healthy disk, in whole milliseconds. Other disk
    /// work takes up to twice as long. Default 2 ms.
    pub fn fsync(mut self, at_most: Duration) -> Self {
        let ms = millis(at_most);
        self.pace = Pace { sync_ms_max: ms, work_ms_max: ms * 2 };
        self
    }

    /// The simulated time within which the test must end. Default 300 s.
    pub fn within(mut self, simulated: Duration) -> Self {
        self.within = simulated;
        self
    }

    /// Changes the settings of every node, such as timers and limits:
    /// `.configure(|node| node.dead_after(..))`. The segments of the Raft log start at 256 KiB, to
    /// save memory. The id, address, members and partitions are set afterwards.
    pub fn configure(mut self, tune: impl Fn(NodeBuilder) -> NodeBuilder + Send + 'static) -> Self {
        self.tune.push(Box::new(tune));
        self
    }

    /// Runs your own service in every node's process, as if the service embedded the node. The
    /// service starts whenever the process starts, and ends when the process dies. It receives the
    /// node, and `node.client()` is the embedded client. If the service ends, the node keeps
    /// running.
    ///
    /// The service runs in simulated time if it waits with `tokio::time`. It uses the simulated
    /// network if it connects through [`crate::SimulatedDial`] and listens through
    /// [`crate::SimulatedListen`]. It must not use threads.
    pub fn service<F, R>(mut self, service: F) -> Self
    where
        F: Fn(Arc<Node>) -> R + Send + Sync + 'static,
        R: Future<Output = ()> + Send + 'static,
    {
        self.service = Some(Arc::new(move |node| service(node).boxed()));
        self
    }

    /// Whether leaders are always spread over the nodes. Default true, so that a fault can hit some
    /// partitions and spare others. With false, they stay on one node until it is busy, which is
    /// the default of real nodes.
    pub fn spread_leaders(self, always: bool) -> Self {
        self.machines(move |host| host.set_spread_leaders(always))
    }

    /// Changes each simulated machine before its first start. For Kontiki's own tests.
    #[doc(hidden)]
    pub fn machines(mut self, prepare: impl Fn(&Host) + Send + 'static) -> Self {
        self.prepare.push(Box::new(prepare));
        self
    }

    /// Adds a second cluster of the same size to the network, on the machines `staging-1` and so
    /// on. Their numbers follow those of the nodes, and [`Cluster::nodes`] omits them. For
    /// Kontiki's own tests.
    #[doc(hidden)]
    pub fn with_staging(mut self) -> Self {
        self.has_staging = true;
        self
    }

    /// Adds machines that are switched off, with the last numbers. [`Host::join_through`] and
    /// [`Cluster::restart`] make one join. For Kontiki's own tests.
    #[doc(hidden)]
    pub fn with_spares(mut self, count: u64) -> Self {
        self.spares = count;
        self
    }
}

/// Running the test.
impl Builder {
    /// Starts the cluster in simulated time, waits until every node is ready, and runs the test on
    /// a separate machine in the same network. Returns the test's result. The run has its own
    /// thread, and the calling thread blocks until it ends.
    ///
    /// # Panics
    /// If the run fails, which means that the test returns an error, the test or a node panics, or
    /// the test times out. The message includes the seed, the events, and the command to repeat the
    /// run.
    #[track_caller]
    pub fn run<T, F, R>(self, test: F) -> T
    where
        T: Send + 'static,
        F: FnOnce(Cluster) -> R + Send + 'static,
        R: Future<Output = Outcome<T>> + 'static,
    {
        match self.check(test) {
            Ok(value) => value,
            Err(failure) => panic!("{failure}"),
        }
    }

    /// Like [`Builder::run`], but returns a failure as an error. Use it for tests that try many
    /// seeds or expect a failure.
    ///
    /// # Errors
    /// The failure with which `run` would panic.
    pub fn check<T, F, R>(mut self, test: F) -> Result<T, Failure>
    where
        T: Send + 'static,
        F: FnOnce(Cluster) -> R + Send + 'static,
        R: Future<Output = Outcome<T>> + 'static,
    {
        let here = std::thread::current();
        let test_name = here.name().filter(|name| *name != "main").map(str::to_owned);
        let number = RUNS.fetch_add(1, Ordering::Relaxed) + 1;
        let failed = |seed, why: String| Failure {
            seed,
            why,
            story: String::new(),
            simulated: Duration::ZERO,
            deterministic: true,
            test: test_name.clone(),
            number,
        };

        match std::env::var(SEED_VARIABLE).map(|seed| seed.trim().parse()) {
            Ok(Ok(seed)) => self.seed = seed,
            Ok(Err(_)) => {
                return Err(failed(
                    self.seed,
                    format!("{SEED_VARIABLE} is no seed; give a number below 2^64"),
                ));
            }
            Err(_) => {}
        }

        let seed = self.seed;
        let named = failed(self.seed, String::new());

        // Use a new thread, so that thread-local random state and counters are the same at the
        // start of every run.
        let thread = std::thread::Builder::new()
            .name(test_name.clone().unwrap_or_else(|| "run".to_owned()))
            .stack_size(STACK_BYTES);
        let running = thread.spawn(move || self.run_here(test, named));
        let ended = running
            .map_err(|error| {
                failed(seed, format!("the thread of the run cannot be started: {error}"))
            })?
            .join();
        ended.unwrap_or_else(|_| {
            Err(failed(seed, "the kit itself has panicked; please report that".to_owned()))
        })
    }

    /// Runs the whole simulation on the current thread, which was spawned for it.
    fn run_here<T, F, R>(self, test: F, mut failure: Failure) -> Result<T, Failure>
    where
        T: Send + 'static,
        F: FnOnce(Cluster) -> R + 'static,
        R: Future<Output = Outcome<T>> + 'static,
    {
        failure.deterministic = interpose::begin(Some(self.seed));
        panics::note();

        let story = Arc::new(Story::new(false));
        let ended = self.stage(&story, failure.deterministic).and_then(|(mut stage, shared)| {
            stage.start()?;
            let ended = Rc::new(RefCell::new(None));
            let put = Rc::clone(&ended);
            let within = self.within;
            let cluster = Cluster::new(shared);
            stage.machines.add_once(TEST_MACHINE, async move {
                let tested =
                    AssertUnwindSafe(async move { test(cluster).await }).catch_unwind().await;
                // The panic and its message have already been recorded.
                let tested = tested.unwrap_or_else(|_| Err("the test has panicked".into()));
                *put.borrow_mut() = Some(tested.map_err(|error| with_sources(error.as_ref())));
                Ok(())
            });
            stage.until(within, || ended.borrow_mut().take())?
        });

        ended.map_err(|why| {
            failure.why = why;
            failure.story = story.text();
            failure.simulated = Duration::from_micros(clock::now_us());
            failure
        })
    }

    fn stage(
        &self,
        story: &Arc<Story>,
        is_deterministic: bool,
    ) -> Result<(Stage, Arc<Shared>), String> {
        if !(1..=NODES_MAX).contains(&self.nodes) {
            return Err(format!("a cluster of {} nodes; give 1 to {NODES_MAX}", self.nodes));
        }
        let machines = if self.has_staging { 2 * self.nodes } else { self.nodes };
        let hosts = (1..=machines + self.spares)
            .map(|machine| self.host(machine, machine > machines, story))
            .collect();
        let members = self.nodes as usize;
        let shared = Arc::new(Shared {
            seed: self.seed,
            is_deterministic,
            hosts,
            members,
            story: Arc::clone(story),
            orders: Mutex::default(),
        });

        let mut stage = Stage::new(Arc::clone(&shared), self.latency_ms_max, self.step);
        for spare in machines as usize..shared.hosts.len() {
            stage.machines.kill(spare, Death::Killed, false);
        }
        Ok((stage, shared))
    }

    fn host(&self, machine: u64, is_spare: bool, story: &Arc<Story>) -> Arc<Host> {
        let (prefix, number) = if machine > self.nodes && !is_spare {
            ("staging", machine - self.nodes)
        } else {
            ("node", machine)
        };
        let name = |number| format!("{prefix}-{number}");
        let log = LogOptions { segment_bytes: SEGMENT_BYTES, ..LogOptions::default() };
        let node = Node::builder(format!("/{}", name(number))).log(log);
        let node = self.tune.iter().fold(node, |node, tune| tune(node));
        let mut node = node
            .node_id(number)
            .listen(format!("0.0.0.0:{PORT}"))
            .members((1..=self.nodes).map(|number| (number, format!("{}:{PORT}", name(number)))))
            .partitions(self.partitions)
            .boundaries(&self.boundaries);
        if is_spare {
            node = node.advertise(format!("{}:{PORT}", name(number)));
        }

        let mut host = Host::new(self.seed, name(number), node, self.pace, Arc::clone(story));
        if let Some(host) = Arc::get_mut(&mut host) {
            host.node = NodeId(machine);
        }

        self.prepare.iter().for_each(|prepare| prepare(&host));
        if let Some(service) = &self.service {
            host.serve(Arc::clone(service));
        }
        host
    }
}

/// An error with its sources, as text.
pub(crate) fn with_sources(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(behind) = source {
        // Many errors already include their source's message, so append it only if it is missing.
        let said = behind.to_string();
        if !text.contains(&said) {
            text = format!("{text}: {said}");
        }
        source = behind.source();
    }
    text
}
