//! One run of a chaos test, in this process.
//!
//! ```text
//!   set-up ── services start ── warm-up ── faults ── recovery ── operations end ── wait ── check
//! ```

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures::future::LocalBoxFuture;
use kontiki_client::{Client, ClientOptions};
use kontiki_server::Node;
use kontiki_types::{NodeId, PartitionId};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::OnceCell;
use tokio::time::{sleep, timeout};

use super::calendar::Calendar;
use super::fault::Fault;
use super::history::Run;
use super::injector::{Injector, Observers};
use super::nemesis::Nemesis;
use super::plan::{Plan, STEP, Trial};
use super::timeline::{Actor, Kind, Timeline, seconds};
use super::trace::{Reached, Trace};
use super::workload::{Closure, Phase, Program, Workload};
use super::{child, expiry};
use crate::builder::{Builder, Outcome};
use crate::clock;
use crate::clock::millis;
use crate::cluster::Cluster;
use crate::dice::mix;

/// The warm-up lasts until this many operations have succeeded, or until its time is over.
const WARM_UP_OPERATIONS: usize = 10;
const WARM_UP_MAX: Duration = Duration::from_secs(10);
/// The time within which services must start and operations must end without faults, beyond the
/// longest TTL.
const SETTLE_WITHIN: Duration = Duration::from_secs(60);
/// The time that late requests and watches get before the check.
const QUIET_TIME: Duration = Duration::from_millis(500);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// What the test's own machine does.
pub(super) struct Script<T, S> {
    pub(super) setup: Closure<Client, ()>,
    pub(super) check: Closure<Run<T, S>, ()>,
    pub(super) faults: Vec<Fault>,
    pub(super) rounds: u32,
    pub(super) releases: u32,
    pub(super) skips_time: bool,
    /// The time within which operations must succeed again after the faults, if they must.
    pub(super) recovers_within: Option<Duration>,
}

struct Simulation<T, S> {
    script: Script<T, S>,
    trial: Trial,
    /// The time limit of the set-up, and of the check.
    within: Duration,
    workload: Arc<Workload<T, S>>,
    observers: Observers,
    /// What is known about the run so far, without its events.
    trace: Mutex<Trace>,
    check_from_ms: Mutex<Option<u64>>,
    /// The id of the operation whose value the check is looking at, or 0.
    looks_at: Arc<AtomicU64>,
    calendar: OnceCell<Calendar>,
}

pub(super) fn run<T, S>(
    mut builder: Builder,
    program: Program<T, S>,
    script: Script<T, S>,
    trial: &Trial,
) -> Trace
where
    T: Debug + Send + 'static,
    S: Send + Sync + 'static,
{
    let observers = Observers::new(trial.seed);
    let simulation = Arc::new(Simulation {
        script,
        trial: trial.clone(),
        within: builder.within,
        workload: Arc::new(Workload::new(program, trial.seed, observers.clone())),
        observers,
        trace: Mutex::default(),
        check_from_ms: Mutex::default(),
        looks_at: Arc::default(),
        calendar: OnceCell::new(),
    });

    let embedding = Arc::clone(&simulation);
    builder.step = STEP;
    // Each phase has its own time limit.
    let builder = builder.seed(trial.seed).within(Duration::MAX).machines(move |host| {
        let simulation = Arc::clone(&embedding);
        *host.embed.lock() = Box::new(move |node| simulation.embed(node));
    });

    let directing = Arc::clone(&simulation);
    let ended = builder.check(move |cluster| async move { directing.direct(cluster).await });

    let mut trace = simulation.trace.lock().clone();
    trace.failure = ended.err().map(|failure| failure.why);
    trace.events = simulation.observers.timeline.take();
    trace.attempts = simulation.observers.jobs.lock().attempts.clone();
    trace.suspect = trace.suspect.or(*simulation.workload.panicked.lock());
    let looks_at = simulation.looks_at.load(Relaxed);
    if trace.reached == Reached::Check && looks_at > 0 {
        trace.suspect.get_or_insert(Actor::Operation(looks_at));
    }
    if let Some(from_ms) = *simulation.check_from_ms.lock() {
        trace.expired = simulation.observers.expiry.lock().first_missed(&trace.events, from_ms);
    }
    trace
}

impl<T: Debug + 'static, S: 'static> Simulation<T, S> {
    /// Gives a node that has just started a client with faults, and starts the workload beside it.
    fn embed(&self, mut node: Node) -> Arc<Node> {
        self.observers.expiry.lock().note_start(node.id());
        let instance = self.observers.instances.lock().start(node.id());
        if self.script.releases > 1 {
            self.observers.timeline.releases.lock().insert(node.id(), instance.release);
        }
        let name = format!("client of {} at {}", node.id(), clock::now_ms());
        node.set_client(self.intercepted(&node.client(), Some(node.id()), &name));

        let node = Arc::new(node);
        let task = Box::pin(Arc::clone(&self.workload).run(Arc::clone(&node), instance));
        // The local task is dropped in its runtime's context, as other tasks are. A destructor that
        // spawns would otherwise panic when its process dies.
        let runtime = Handle::current();
        let mut task = DropGuard::new(task, move |task| {
            let _entered = runtime.enter();
            drop(task);
        });
        tokio::task::spawn_local(async move { task.as_mut().await });
        node
    }

    /// Returns a client whose calls pass through an injector. Its seed derives from `name`.
    fn intercepted(&self, client: &Client, node: Option<NodeId>, name: &str) -> Client {
        let seed = Some(mix(self.trial.seed, name));
        let options = ClientOptions { seed, ..ClientOptions::default() };
        client.rpc().intercepted(Arc::new(Injector::new(node, self.observers.clone())), &options)
    }

    async fn direct(&self, cluster: Cluster) -> Outcome {
        if cfg!(target_os = "linux") && !cluster.shared.is_deterministic {
            return Err(
                "a chaos test needs the line `kontiki::testing::deterministic!();` once in its \
                 test program"
                    .into(),
            );
        }
        self.observers.enter();
        tokio::spawn(observe(cluster.clone(), Arc::clone(&self.observers.timeline)));

        tokio::select! {
            biased;
            (actor, why) = self.observers.alarm.raised() => {
                self.trace.lock().suspect = Some(actor);
                Err(why.into())
            }
            ended = self.run_phases(cluster) => ended,
        }
    }

    async fn run_phases(&self, cluster: Cluster) -> Outcome {
        self.limited("set-up", (self.script.setup)(connect(&cluster).await?)).await?;

        self.workload.phase.send_replace(Phase::Operations);
        self.await_services(&cluster, SETTLE_WITHIN).await?;
        until(WARM_UP_MAX, || self.workload.successes() >= WARM_UP_OPERATIONS).await;
        let nodes_serving = self.workload.nodes_serving_since(Duration::ZERO).max(1);

        // Faults can aim only at the jobs that have run by now.
        self.skip_time(&cluster, Calendar::skip_to_each).await;
        let skips = async {
            while self.observers.jobs.lock().queues.is_empty() {
                sleep(LOOK_EVERY).await;
            }
            self.skip_time(&cluster, Calendar::skip_in_turn).await;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = self.inject_faults(&cluster) => {}
            () = skips => {}
        }

        let recovery = self.await_recovery(&cluster, nodes_serving).await;
        if self.trial.is_probe {
            return Ok(());
        }

        self.settle(&cluster).await?;
        if self.workload.successes() == 0 {
            return Err("no operation has succeeded, so this run shows nothing; the timeline has \
                        their errors"
                .into());
        }
        self.wait_for_background_work(&cluster).await?;
        self.check(cluster).await?;
        self.trace.lock().is_unrecovered = recovery.is_err();
        recovery
    }

    /// Returns the calendar, if the service has queues.
    async fn calendar(&self, cluster: &Cluster) -> Option<&Calendar> {
        if self.observers.jobs.lock().queues.is_empty() {
            return None;
        }
        let connecting = async || {
            let client = connect(cluster).await.map_err(drop)?;
            Ok::<_, ()>(Calendar { client, observers: self.observers.clone() })
        };
        self.calendar.get_or_try_init(connecting).await.ok()
    }

    async fn skip_time(&self, cluster: &Cluster, skip: impl AsyncFnOnce(&Calendar)) {
        if self.script.skips_time
            && let Some(calendar) = self.calendar(cluster).await
        {
            skip(calendar).await;
        }
    }

    async fn inject_faults(&self, cluster: &Cluster) {
        let mut profile = self.observers.traps.lock().profile.clone();
        (profile.instances, profile.releases) = (cluster.nodes().len(), self.script.releases);
        let plan = Plan::draw(&self.trial, self.script.rounds, &self.script.faults, &profile);
        let nemesis = Arc::new(Mutex::new(Nemesis::new(plan, profile, self.observers.clone())));
        loop {
            let nemesis = Arc::clone(&nemesis);
            if cluster.order(move |stage| nemesis.lock().step(stage)).await {
                break;
            }
        }

        let mut traps = self.observers.traps.lock();
        traps.disarm_all();
        let is_relevant =
            |fault: &Fault| self.trial.kept.is_none() && traps.profile.is_concerned_by(*fault);
        self.trace.lock().relevant =
            self.script.faults.iter().copied().filter(is_relevant).collect();
    }

    /// Lets operations go on until they succeed on as many nodes as before the faults. If the test
    /// does not ask for that, only records a suspicion: more operations would change what its check
    /// sees.
    async fn await_recovery(&self, cluster: &Cluster, nodes_before: usize) -> Outcome {
        let Some(within) = self
            .script
            .recovers_within
            .or_else(|| self.trial.is_probe.then(|| self.settle_within()))
        else {
            if cluster.nodes().len() - self.workload.nodes_refusing() < nodes_before {
                self.trace.lock().refusal = self.workload.last_error();
            }
            return Ok(());
        };

        correct_clocks(cluster);
        let healed = cluster.now();
        if until(within, || self.workload.nodes_serving_since(healed) >= nodes_before).await {
            return Ok(());
        }

        let nodes = self.workload.nodes_serving_since(healed);
        let has_failed = self
            .workload
            .records
            .lock()
            .iter()
            .any(|record| record.error().is_some() && record.ended() >= Some(healed));
        let error = self.workload.last_error().filter(|_| has_failed);
        self.trace.lock().refusal = error.clone();
        Err(format!(
            "the service never recovered: within {within:?} after the faults had healed, \
             operations succeeded on {nodes} of {nodes_before} nodes\n\
             {}",
            error.map_or_else(
                || "the others have not returned in time".to_owned(),
                |error| format!("its last error: {error}")
            )
        )
        .into())
    }

    fn settle_within(&self) -> Duration {
        SETTLE_WITHIN + Duration::from_millis(self.observers.traps.lock().profile.ttl_ms)
    }

    async fn settle(&self, cluster: &Cluster) -> Outcome {
        self.workload.phase.send_replace(Phase::Ending);
        let within = self.settle_within();
        let oldest = || self.observers.traps.lock().operations.keys().next().copied();
        if !until(within, || oldest().is_none()).await {
            self.trace.lock().suspect = oldest().map(Actor::Operation);
            return Err(format!(
                "an operation hangs: it has not returned {within:?} after the last fault"
            )
            .into());
        }

        correct_clocks(cluster);
        cluster.ready().await?;
        self.await_services(cluster, within).await?;
        self.trace.lock().settled_ms = clock::now_ms();
        Ok(())
    }

    async fn wait_for_background_work(&self, cluster: &Cluster) -> Outcome {
        let wait_ms = self.trial.wait_ms;
        let quiet = sleep(QUIET_TIME + Duration::from_millis(wait_ms));
        if wait_ms > 0 {
            self.observers.timeline.add(
                None,
                Kind::Phase,
                &format!("operations have ended, and background work gets {}", seconds(wait_ms)),
            );
            let from_ms = clock::now_ms() + millis(QUIET_TIME);
            expiry::observe(&self.observers.expiry, &connect(cluster).await?, from_ms).await?;

            // The last jobs that come due need time to run.
            let skips = self.skip_time(cluster, Calendar::catch_up);
            let _ = timeout(Duration::from_millis(wait_ms / 4 * 3), skips).await;
        }
        quiet.await;
        Ok(())
    }

    async fn check(&self, cluster: Cluster) -> Outcome {
        let connected = connect(&cluster).await?;
        let client = self.intercepted(&connected, None, "client of the check");
        client.refresh_map().await?;
        if let Some(calendar) = self.calendar(&cluster).await {
            let unfinished = calendar.unfinished().await;
            self.trace.lock().unfinished = unfinished;
        }

        let records = std::mem::take(&mut *self.workload.records.lock());
        self.observers.timeline.add(
            None,
            Kind::Phase,
            "everything has healed, and the check begins",
        );
        *self.check_from_ms.lock() = Some(clock::now_ms());
        self.trace.lock().reached = Reached::Check;

        let clients = cluster.clients_connected();
        let (services, looks_at) = (self.workload.services(), Arc::clone(&self.looks_at));
        let run = Run { cluster: cluster.clone(), client, records, services, looks_at };
        self.limited("check", (self.script.check)(run)).await?;
        self.observers.expiry.lock().is_check_unobserved = cluster.clients_connected() > clients;
        self.trace.lock().reached = Reached::End;
        Ok(())
    }

    async fn await_services(&self, cluster: &Cluster, within: Duration) -> Outcome {
        if until(within, || self.workload.services().len() == cluster.nodes().len()).await {
            return Ok(());
        }
        Err(format!(
            "the service has not started on every node within {within:?}; `service` must spawn its \
             loops and return"
        )
        .into())
    }

    async fn limited(&self, name: &str, phase: LocalBoxFuture<'static, Outcome>) -> Outcome {
        let within = self.within;
        timeout(within, phase)
            .await
            .map_err(|_| format!("the {name} has not ended within {within:?} of simulated time"))?
    }
}

fn correct_clocks(cluster: &Cluster) {
    cluster.shared.hosts.iter().for_each(|host| host.wall.correct());
}

async fn connect(cluster: &Cluster) -> Outcome<Client> {
    let secret = cluster.shared.hosts[0].builder().options().security.secret.clone();
    Ok(cluster.client_with(ClientOptions { secret, ..ClientOptions::default() }).await?)
}

/// Waits for a condition, and returns whether it came true in time.
async fn until(within: Duration, holds: impl Fn() -> bool) -> bool {
    let waiting = async {
        while !holds() {
            sleep(LOOK_EVERY).await;
        }
    };
    timeout(within, waiting).await.is_ok()
}

/// Records each new leader of a partition with user data, and tells the watchdog that time
/// advances.
async fn observe(cluster: Cluster, timeline: Arc<Timeline>) {
    let mut terms = BTreeMap::new();
    loop {
        child::note_progress();
        for host in &cluster.shared.hosts {
            let Some(groups) = host.running().and_then(|node| node.groups()) else { continue };
            for status in groups.all().iter().map(|group| group.status()) {
                if status.leads
                    && status.partition != PartitionId::SYSTEM
                    && terms.get(&status.partition) < Some(&status.term)
                {
                    terms.insert(status.partition, status.term);
                    timeline.add(
                        Some(host.node),
                        Kind::Leader,
                        &format!("leads {} in term {}", status.partition, status.term),
                    );
                }
            }
        }
        sleep(LOOK_EVERY).await;
    }
}
