//! Simulates a large cluster in three zones through a fixed scenario, and prints the duration and
//! the traffic of each phase.
//!
//! ```text
//!   three quarters of the nodes ── growth ── a zone loses its power ── rebuilt elsewhere ── the zone returns ── rolling restart
//! ```
//!
//! Nodes have their default timers, except for `dead_after`. Partitions are nearly empty, and
//! computing takes no simulated time, so the durations are those of the coordination alone.

mod callers;
mod goal;
mod traffic;

use std::mem::ManuallyDrop;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kontiki_server::{LogOptions, Node};
use kontiki_testing::host::{Death, Host, Pace};
use kontiki_testing::machines::{Machines, PORT};
use kontiki_testing::{clock, panics};
use kontiki_types::{NodeId, PartitionId};
use tokio::sync::oneshot;

use self::callers::Callers;
use self::goal::{Goal, ZONES};
use self::traffic::Traffic;

/// The length of a step, and so the usual round-trip time. The simulated network's cost for one
/// step is cubic in its machines.
const STEP: Duration = Duration::from_millis(10);
/// The number of steps between two looks at the cluster.
const LOOK_EVERY_STEPS: u64 = 20;
const PROGRESS_EVERY_MS: u64 = 10_000;
/// The longest wait for one goal.
const WAIT_MS_MAX: u64 = 600_000;
const DEAD_AFTER: Duration = Duration::from_secs(10);
/// How long the steady state is measured. The same time passes before, so that idle groups quiesce.
const STEADY_MS: u64 = 6000;

struct Scenario {
    seed: u64,
    partitions: usize,
    founders: usize,
    machines: Machines,
    traffic: Vec<Traffic>,
    callers: Rc<Callers>,
    phase_began_ms: u64,
}

/// Runs the scenario on this thread, with at least five nodes. Prints a table on stdout, and the
/// progress on stderr.
///
/// # Errors
/// If a call fails or reads a wrong value, a node fails, or the cluster does not recover.
pub fn run(seed: u64, nodes: usize, partitions: usize) -> Result<(), String> {
    // Dropping the cluster would only waste time.
    let mut scenario = ManuallyDrop::new(Scenario {
        seed,
        partitions,
        founders: nodes / 4 * ZONES,
        machines: Machines::with_step(seed, 1, STEP),
        traffic: Vec::new(),
        callers: Rc::default(),
        phase_began_ms: 0,
    });
    println!(
        "{nodes} nodes and {partitions} partitions. Rates are per node and second: the mean, and \
         the busiest node's.\n"
    );
    println!(
        "| phase | simulated s | messages sent | KiB sent | connections opened | slowest call, s |"
    );
    println!("|---|--:|--:|--:|--:|--:|");
    scenario.grow(nodes)?;
    scenario.lose_zone()?;
    scenario.restart_each()?;
    scenario.callers.is_stopping.set(true);
    scenario.until(|now| {
        (!now.callers.has_finished.get()).then(|| "not all keys are verified".to_owned())
    })?;
    println!(
        "\n{} calls succeeded, and each read returned the last write.\n",
        scenario.callers.calls.get()
    );
    Ok(())
}

fn address(index: usize) -> String {
    format!("node-{index}:{PORT}")
}

/// The phases.
impl Scenario {
    fn grow(&mut self, nodes: usize) -> Result<(), String> {
        (0..self.founders).for_each(|index| self.add_node(index));
        self.reach(Goal::Led)?;
        let calling = Rc::clone(&self.callers).run(
            self.seed,
            (0..ZONES).map(address).collect(),
            self.partitions,
        );
        self.machines.add_once("callers", calling);
        self.reach(Goal::Balanced)?;
        self.report(&format!("{} nodes create the cluster", self.founders));
        (self.founders..nodes).for_each(|index| self.add_node(index));
        self.reach(Goal::Balanced)?;
        self.report(&format!("{} nodes join: balanced", nodes - self.founders));
        for phase in ["idle groups quiesce", "steady state"] {
            self.until(|now| {
                (clock::now_ms() < now.phase_began_ms + STEADY_MS).then(|| phase.to_owned())
            })?;
            self.report(phase);
        }
        Ok(())
    }

    /// Cuts the power of the zone in which the placement driver runs.
    fn lose_zone(&mut self) -> Result<(), String> {
        self.reach(Goal::Led)?;
        let hosts = self.machines.hosts();
        let system = |host: &Host| host.running()?.groups()?.get(PartitionId::SYSTEM);
        let driver =
            hosts.iter().position(|host| system(host).is_some_and(|group| group.is_leader()));
        let zone = (driver.ok_or("the system partition has no leader")? % ZONES..hosts.len())
            .step_by(ZONES);
        zone.clone().for_each(|index| self.machines.kill(index, Death::PowerCut, true));
        self.reach(Goal::Led)?;
        self.report("a zone fails: all partitions have leaders");
        self.reach(Goal::Replicated)?;
        self.report(&format!("its replicas are rebuilt, with --dead-after {DEAD_AFTER:?}"));
        zone.for_each(|index| self.machines.revive(index));
        self.reach(Goal::Balanced)?;
        self.report("the zone returns: balanced");
        Ok(())
    }

    /// Stops each node as SIGTERM would, as soon as the one before it is ready again.
    fn restart_each(&mut self) -> Result<(), String> {
        let hosts = self.machines.hosts().to_vec();
        for (index, host) in hosts.iter().enumerate() {
            let (done, mut stopped) = oneshot::channel();
            host.ask(Box::new(move |node| {
                async move {
                    node.stop().await;
                    let _ = done.send(());
                }
                .boxed()
            }));
            self.until(|_| {
                stopped.try_recv().is_err().then(|| format!("{} is stopping", host.name))
            })?;
            self.machines.kill(index, Death::Killed, false);
            self.machines.revive(index);
            self.until(|_| {
                host.running()
                    .is_none_or(|node| !node.status().ready)
                    .then(|| format!("{} is starting", host.name))
            })?;
        }
        self.report("rolling restart");
        self.reach(Goal::Balanced)?;
        self.report("after the restart: balanced");
        Ok(())
    }
}

/// What the phases share.
impl Scenario {
    fn add_node(&mut self, index: usize) {
        let name = format!("node-{index}");
        let mut options = Node::builder(format!("/{name}"))
            .listen(format!("0.0.0.0:{PORT}"))
            .advertise(address(index))
            .zone(format!("zone-{}", index % ZONES))
            .dead_after(DEAD_AFTER)
            .log(LogOptions { segment_bytes: 256 * 1024, ..LogOptions::default() });

        if index < self.founders {
            let members = (1..).map(NodeId).zip((0..self.founders).map(address));
            options = options
                .node_id(index as u64 + 1)
                .members(members)
                .boundaries((1..self.partitions).map(callers::key));
        } else {
            options = options.join((0..ZONES).map(address));
        }
        let host = Host::new(
            self.seed,
            name,
            options,
            Pace { sync_ms_max: 2, work_ms_max: 4 },
            Arc::default(),
        );

        // The default policy balances leaders only if no node holds most partitions.
        host.set_spread_leaders(self.founders < 3 * ZONES);
        let traffic = Traffic::default();
        self.traffic.push(traffic.clone());
        self.machines.add_host_with(host, move |env| traffic.count_in(env));
    }

    fn reach(&mut self, goal: Goal) -> Result<(), String> {
        self.until(|now| goal.missing(&now.machines, now.partitions + 1))
    }

    /// Advances the time until nothing is `missing`.
    fn until(&mut self, mut missing: impl FnMut(&Self) -> Option<String>) -> Result<(), String> {
        let deadline_ms = clock::now_ms() + WAIT_MS_MAX;
        while let Some(why) = missing(self) {
            if clock::now_ms() > deadline_ms {
                return Err(format!("after {} s: {why}", WAIT_MS_MAX / 1000));
            }
            if clock::now_ms().is_multiple_of(PROGRESS_EVERY_MS) {
                eprintln!("{:>6} s  {why}", clock::now_ms() / 1000);
            }
            (0..LOOK_EVERY_STEPS).try_for_each(|_| self.machines.step())?;
            let fault = |host: &Arc<Host>| {
                Some(format!(
                    "{}: {}",
                    host.name,
                    host.refused().or_else(|| host.running()?.fault())?
                ))
            };
            if let Some(failure) = panics::noted()
                .into_iter()
                .next()
                .or_else(|| self.machines.hosts().iter().find_map(fault))
            {
                return Err(failure);
            }
        }
        Ok(())
    }

    /// Prints the row of the phase that has just ended, and begins the next phase.
    fn report(&mut self, phase: &str) {
        let seconds =
            (clock::now_ms() - std::mem::replace(&mut self.phase_began_ms, clock::now_ms())) as f64
                / 1000.0;
        let all = self.traffic.iter().map(Traffic::take).enumerate();
        let sent: Vec<_> =
            all.filter(|(index, _)| self.machines.is_alive(*index)).map(|(_, sent)| sent).collect();
        let rate = |count: fn(&traffic::Sent) -> u64| {
            let rates =
                || sent.iter().map(|sent| count(sent) as f64 / seconds.max(STEP.as_secs_f64()));
            format!(
                "{:.0}; {:.0}",
                rates().sum::<f64>() / sent.len() as f64,
                rates().fold(0.0, f64::max)
            )
        };
        let rates = [
            rate(|sent| sent.messages),
            rate(|sent| sent.bytes / 1024),
            rate(|sent| sent.connections),
        ]
        .join(" | ");
        println!(
            "| {phase} | {seconds:.1} | {rates} | {:.1} |",
            self.callers.slowest.take().as_secs_f64()
        );
    }
}
