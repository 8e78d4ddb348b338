//! The driver of a run. It advances time step by step, and stops when the test ends. Between steps,
//! it runs the test's *orders*, which are closures that inspect or change machines and links.
//!
//! ```text
//!   step ── every machine runs for 1 ms, including the test's ── orders change machines and links ── step ..
//! ```

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::clock;
use crate::host::Host;
use crate::links::Trouble;
use crate::look::Seen;
use crate::machines::Machines;
use crate::panics;
use crate::story::Story;

/// All nodes of a new cluster must be ready within this time.
const START_WITHIN: Duration = Duration::from_secs(15);

/// A closure from the test that the driver runs between two steps.
pub(crate) type Order = Box<dyn FnOnce(&mut Stage) + Send>;

/// The state that the test and the driver share.
pub(crate) struct Shared {
    pub(crate) seed: u64,
    /// Whether the program has replaced libc's clocks and entropy.
    pub(crate) is_deterministic: bool,
    pub(crate) hosts: Vec<Arc<Host>>,
    /// The number of hosts that form the cluster. Any others form a staging cluster, or are spares.
    pub(crate) members: usize,
    pub(crate) story: Arc<Story>,
    pub(crate) orders: Mutex<Vec<Order>>,
}

/// The machines, and the network faults in force.
pub(crate) struct Stage {
    pub(crate) machines: Machines,
    troubles: Vec<Trouble>,
    shared: Arc<Shared>,
}

impl Stage {
    /// Makes the machines, and switches all nodes on.
    pub(crate) fn new(shared: Arc<Shared>, latency_ms_max: u64, step: Duration) -> Self {
        let mut machines = Machines::with_step(shared.seed, latency_ms_max, step);
        shared.hosts.iter().for_each(|host| machines.add_application_host(Arc::clone(host), step));
        Self { machines, troubles: Vec::new(), shared }
    }

    /// Advances the simulation until every node is ready and has reached the highest cluster level
    /// (feature version) that all nodes support. This must happen before the test starts, because
    /// the level cannot rise once the test has killed a node.
    pub(crate) fn start(&mut self) -> Result<(), String> {
        while !self.has_started() {
            self.step()?;
            let refused = self
                .shared
                .hosts
                .iter()
                .find_map(|host| host.refused().map(|why| format!("{}: {why}", host.node)));
            if let Some(why) = refused {
                return Err(format!("a node cannot start: {why}"));
            }
            if Duration::from_micros(clock::now_us()) > START_WITHIN {
                return Err(format!(
                    "not every node was ready within {START_WITHIN:?}\n{}",
                    self.situation()
                ));
            }
        }
        Ok(())
    }

    fn has_started(&self) -> bool {
        let status =
            |host: &Arc<Host>| Some(host.running()?.status()).filter(|status| status.ready);
        let switched_on =
            self.shared.hosts.iter().enumerate().filter(|(at, _)| self.machines.is_alive(*at));
        let Some(all) = switched_on.map(|(_, host)| status(host)).collect::<Option<Vec<_>>>()
        else {
            return false;
        };
        all.iter().map(|status| status.cluster_level).min()
            >= all.iter().map(|status| status.known_level).min()
    }

    /// Advances the simulation until `found` returns a value.
    pub(crate) fn until<T>(
        &mut self,
        within: Duration,
        mut found: impl FnMut() -> Option<T>,
    ) -> Result<T, String> {
        let until_us = clock::now_us() + u64::try_from(within.as_micros()).unwrap_or(u64::MAX / 2);
        loop {
            self.step()?;
            if let Some(found) = found() {
                return Ok(found);
            }
            if clock::now_us() > until_us {
                return Err(format!(
                    "it has not ended within {within:?} of simulated time\n{}",
                    self.situation()
                ));
            }
        }
    }

    /// Runs one simulation step, and then the closures that the test queued during it.
    fn step(&mut self) -> Result<(), String> {
        self.machines.step()?;
        if let Some(first) = panics::noted().into_iter().next() {
            return Err(first);
        }
        let orders = std::mem::take(&mut *self.shared.orders.lock());
        orders.into_iter().for_each(|order| order(self));
        Ok(())
    }

    /// Adds a fault.
    pub(crate) fn trouble(&mut self, trouble: Trouble) {
        self.troubles.push(trouble);
        self.machines.settle_links(&self.troubles);
    }

    /// Ends a fault, if it is in force.
    pub(crate) fn end_trouble(&mut self, trouble: Trouble) {
        if let Some(at) = self.troubles.iter().position(|known| *known == trouble) {
            self.troubles.remove(at);
            self.machines.settle_links(&self.troubles);
        }
    }

    /// Ends all faults of the network.
    pub(crate) fn heal(&mut self) {
        self.troubles.clear();
        self.machines.settle_links(&[]);
    }

    pub(crate) fn tell(&self, text: impl Into<String>) {
        self.shared.story.tell(text);
    }

    /// The state of every node and replica, as text.
    pub(crate) fn situation(&self) -> String {
        let hosts = self.shared.hosts.iter().enumerate();
        let troubles = hosts.filter_map(|(at, host)| {
            let why = if self.machines.is_alive(at) {
                self.machines.broken(at)?
            } else {
                "its process is dead".to_owned()
            };
            Some(format!("\n  {} does not work: {why}", host.node))
        });
        Seen::look(&self.machines).situation() + &troubles.collect::<String>()
    }
}
