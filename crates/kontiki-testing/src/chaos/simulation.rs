//! One run of a chaos test, in this process.
//!
//! ```text
//!   set-up ── services start ── warm-up ── faults ── operations end ── clocks are corrected ── check
//! ```

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::LocalBoxFuture;
use kontiki_client::{Client, ClientOptions};
use kontiki_server::Node;
use kontiki_types::PartitionId;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use super::child;
use super::endpoint::Injector;
use super::fault::Fault;
use super::history::Run;
use super::nemesis::Nemesis;
use super::plan::{Plan, STEP, Trial};
use super::timeline::{Kind, Timeline, Trace};
use super::traps::Traps;
use super::workload::{Closure, Phase, Program, Workload};
use crate::builder::{Builder, Outcome};
use crate::clock;
use crate::cluster::Cluster;
use crate::dice::mix;

/// The warm-up lasts until this many operations have succeeded, or until its time is over.
const WARM_UP_OPERATIONS: usize = 10;
const WARM_UP_MAX: Duration = Duration::from_secs(10);
/// The time within which services must start and operations must end without faults, beyond the longest TTL.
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
}

struct Simulation<T, S> {
    script: Script<T, S>,
    trial: Trial,
    /// The time limit of the set-up, and of the check.
    within: Duration,
    workload: Arc<Workload<T, S>>,
    traps: Arc<Mutex<Traps>>,
    timeline: Arc<Timeline>,
}

pub(super) fn run<T, S>(mut builder: Builder, program: Program<T, S>, script: Script<T, S>, trial: &Trial) -> Trace
where
    T: Debug + Send + 'static,
    S: Send + Sync + 'static,
{
    let timeline = Arc::<Timeline>::default();
    let simulation = Arc::new(Simulation {
        script,
        trial: trial.clone(),
        within: builder.within,
        workload: Arc::new(Workload::new(program, trial.seed, Arc::clone(&timeline))),
        traps: Arc::default(),
        timeline: Arc::clone(&timeline),
    });

    let embedding = Arc::clone(&simulation);
    builder.step = STEP;
    // Each phase has its own time limit.
    let builder = builder.seed(trial.seed).within(Duration::MAX).machines(move |host| {
        let simulation = Arc::clone(&embedding);
        *host.embed.lock() = Box::new(move |node| simulation.embed(node));
    });

    let ended = builder.check(move |cluster| async move { simulation.direct(cluster).await });
    Trace { events: timeline.take(), failure: ended.err().map(|failure| failure.why) }
}

impl<T: Debug + 'static, S: 'static> Simulation<T, S> {
    /// Gives a node that has just started a client with faults, and starts the workload beside it.
    fn embed(&self, mut node: Node) -> Arc<Node> {
        let injector = Injector::new(node.id(), Arc::clone(&self.traps), Arc::clone(&self.timeline));
        let seed = mix(self.trial.seed, &format!("client of {} at {}", node.id(), clock::now_ms()));
        let options = ClientOptions { seed: Some(seed), ..ClientOptions::default() };
        node.set_client(node.client().intercepted(Arc::new(injector), &options));

        let node = Arc::new(node);
        let task = Box::pin(Arc::clone(&self.workload).run(Arc::clone(&node)));
        tokio::task::spawn_local(InRuntime { task, runtime: Handle::current() });
        node
    }

    async fn direct(&self, cluster: Cluster) -> Outcome {
        if cfg!(target_os = "linux") && !cluster.shared.is_deterministic {
            return Err("a chaos test needs the line `kontiki::testing::deterministic!();` once in its test program".into());
        }
        tokio::spawn(observe(cluster.clone(), Arc::clone(&self.timeline)));
        self.limited("set-up", (self.script.setup)(connect(&cluster).await?)).await?;

        self.workload.phase.send_replace(Phase::Operations);
        self.await_services(&cluster, SETTLE_WITHIN).await?;
        until(WARM_UP_MAX, || self.workload.successes() >= WARM_UP_OPERATIONS).await;

        self.inject_faults(&cluster).await;
        self.settle(&cluster).await?;
        if self.workload.successes() == 0 {
            return Err("no operation has succeeded, so this run shows nothing; the timeline has their errors".into());
        }

        let client = connect(&cluster).await?;
        let records = std::mem::take(&mut *self.workload.records.lock());
        self.timeline.add(None, Kind::Phase, "everything has healed, and the check begins");
        self.limited("check", (self.script.check)(Run { cluster, client, records, services: self.workload.services() })).await
    }

    async fn inject_faults(&self, cluster: &Cluster) {
        let profile = self.traps.lock().profile.clone();
        let plan = Plan::draw(&self.trial, self.script.rounds, &self.script.faults, &profile);
        let nemesis = Arc::new(Mutex::new(Nemesis::new(plan, profile, Arc::clone(&self.traps), Arc::clone(&self.timeline))));
        loop {
            let nemesis = Arc::clone(&nemesis);
            if cluster.order(move |stage| nemesis.lock().step(stage)).await {
                break;
            }
        }
        self.traps.lock().disarm_all();
    }

    async fn settle(&self, cluster: &Cluster) -> Outcome {
        self.workload.phase.send_replace(Phase::Ending);
        let within = SETTLE_WITHIN + Duration::from_millis(self.traps.lock().profile.ttl_ms);
        if !until(within, || self.workload.is_idle()).await {
            return Err(format!("an operation hangs: it has not returned {within:?} after the last fault").into());
        }

        cluster.shared.hosts.iter().for_each(|host| host.wall.correct());
        cluster.ready().await?;
        self.await_services(cluster, within).await?;
        sleep(QUIET_TIME).await;
        Ok(())
    }

    async fn await_services(&self, cluster: &Cluster, within: Duration) -> Outcome {
        if until(within, || self.workload.services().len() == cluster.nodes().len()).await {
            return Ok(());
        }
        Err(format!("the service has not started on every node within {within:?}; `service` must spawn its loops and return")
            .into())
    }

    async fn limited(&self, name: &str, phase: LocalBoxFuture<'static, Outcome>) -> Outcome {
        let within = self.within;
        timeout(within, phase).await.map_err(|_| format!("the {name} has not ended within {within:?} of simulated time"))?
    }
}

async fn connect(cluster: &Cluster) -> Outcome<Client> {
    let secret = cluster.shared.hosts[0].options().security.secret.clone();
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

/// Records each new leader of a partition with user data, and tells the watchdog that time advances.
async fn observe(cluster: Cluster, timeline: Arc<Timeline>) {
    let mut terms = BTreeMap::new();
    loop {
        child::note_progress();
        for host in &cluster.shared.hosts {
            let Some(groups) = host.running().and_then(|node| node.groups()) else { continue };
            for status in groups.all().iter().map(|group| group.status()) {
                if status.leads && status.partition != PartitionId::SYSTEM && terms.get(&status.partition) < Some(&status.term) {
                    terms.insert(status.partition, status.term);
                    timeline.add(Some(host.node), Kind::Leader, &format!("leads {} in term {}", status.partition, status.term));
                }
            }
        }
        sleep(LOOK_EVERY).await;
    }
}

/// A local task that is dropped in its runtime's context, as other tasks are. A destructor that spawns would otherwise panic when
/// its process dies.
struct InRuntime {
    task: LocalBoxFuture<'static, ()>,
    runtime: Handle,
}

impl Future for InRuntime {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.task.as_mut().poll(context)
    }
}

impl Drop for InRuntime {
    fn drop(&mut self) {
        let _entered = self.runtime.enter();
        self.task = Box::pin(async {});
    }
}
