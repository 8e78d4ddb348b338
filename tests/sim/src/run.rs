//! One run, from the seed to the verdict. The crate documentation describes its phases.

use std::fmt;
use std::sync::Arc;

use kontiki_checker::history::{Operation, Outcome};
use kontiki_scenarios::World as _;

use crate::budgets::{Pressure, Reached};
use crate::clock;
use crate::cluster::Cluster;
use crate::converge::{are_purged, converged, situation};
use crate::faults::Faults;
use crate::host::Death;
use crate::judge;
use crate::outage::Outage;
use crate::plan::{AFTER_HEAL_MS, Plan, SERVE_WITHIN_MS, START_WITHIN_MS};
use crate::situations::{self, Counts};
use crate::story::Story;
use crate::watch::{Seen, Watch};
use crate::workload::{Phase, Shared};

/// Every outstanding client call must finish within this time.
const STOP_WITHIN_MS: u64 = 60_000;
/// The final read of all keys must finish within this time.
const READ_WITHIN_MS: u64 = 60_000;
/// The checks during an outage must finish within this time.
const INQUIRE_WITHIN_MS: u64 = 90_000;

/// The result of a run.
#[derive(Debug)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The failures, if any.
    pub failures: Vec<String>,
    /// The operations that clients recorded.
    pub history: Vec<Operation>,
    /// The duration of the run, in simulated ms.
    pub simulated_ms: u64,
    /// The number of faults injected.
    pub faults: usize,
    /// The time from healing all faults until every partition had served a call, in ms. `None` if
    /// the run did not get that far.
    pub served_after_ms: Option<u64>,
    /// The number of times that the invariants were checked.
    pub looks: u64,
    /// How often each named situation occurred.
    pub situations: Counts,
    /// How often the resource limits were reached, in a run with `Extra::SmallBudgets`.
    pub reached: Option<Reached>,
    /// A summary of what the checkers examined.
    pub judged: Vec<String>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |of: fn(&Outcome) -> bool| {
            self.history.iter().filter(|operation| of(&operation.outcome)).count()
        };
        let ok = count(|outcome| matches!(outcome, Outcome::Ok { .. } | Outcome::Refused));
        let unknown = count(|outcome| matches!(outcome, Outcome::Unknown { .. }));
        let failed = count(|outcome| matches!(outcome, Outcome::Failed { .. }));
        let Self { simulated_ms, faults, looks, .. } = self;
        writeln!(
            f,
            "{simulated_ms} ms simulated, {faults} faults, {looks} looks at the invariants"
        )?;
        writeln!(
            f,
            "{} calls: {ok} answered, {failed} certainly without effect, {unknown} unknown",
            self.history.len()
        )?;
        let counts: Vec<_> =
            self.situations.iter().map(|(name, count)| format!("{name}={count}")).collect();
        writeln!(f, "{} {}", situations::HEADING, counts.join(" "))?;
        if let Some(after) = self.served_after_ms {
            writeln!(f, "after the heal every partition served within {after} ms")?;
        }
        if let Some(reached) = &self.reached {
            writeln!(f, "{reached}")?;
        }
        self.judged.iter().try_for_each(|judged| writeln!(f, "{judged}"))?;
        self.failures.iter().try_for_each(|failure| writeln!(f, "FAILED {failure}"))?;
        write!(f, "seed {}: {}", self.seed, if self.failures.is_empty() { "ok" } else { "FAILED" })
    }
}

/// A run in progress.
struct Run {
    cluster: Cluster,
    faults: Faults,
    watch: Watch,
    pressure: Option<Pressure>,
    shared: Arc<Shared>,
    /// The failure that ended the run early.
    broken: Option<String>,
    /// Returns the panics of tasks, which tokio would otherwise swallow.
    panics: fn() -> Vec<String>,
}

/// Runs a plan. `panics` returns the panics that have occurred in this process so far.
pub fn run(plan: &Plan, story: Arc<Story>, panics: fn() -> Vec<String>) -> Report {
    plan.to_string().lines().for_each(|line| story.tell(line));
    situations::begin(plan.thresholds());
    let shared = Shared::new(plan, story);
    let cluster = Cluster::new(plan, &shared);
    let faults = Faults::begin(plan, Vec::new());
    let pressure = plan.budgets.clone().map(Pressure::new);
    let watch = Watch::default();
    let mut run = Run { cluster, faults, watch, pressure, shared, broken: None, panics };
    let mut served_after_ms = None;
    if let Err(why) = run.phases(plan, &mut served_after_ms) {
        run.shared.story.tell(format!("FAILED {why}"));
        run.broken = Some(why);
    }
    let mut report = run.report(plan, served_after_ms);

    if let Some(outage) = plan.outage.as_ref().filter(|_| report.failures.is_empty()) {
        match run.suffer(outage) {
            Ok(outcome) => report.judged.push(outcome.to_owned()),
            Err(why) => report
                .failures
                .push(format!("{why}\n{}", situation(&run.cluster, &Seen::look(&run.cluster)))),
        }
        report.situations = situations::counts();
    }
    report
}

impl Run {
    fn phases(&mut self, plan: &Plan, served_after_ms: &mut Option<u64>) -> Result<(), String> {
        self.until(START_WITHIN_MS, "every node is ready", |run| {
            run.cluster
                .hosts()
                .iter()
                .take(plan.nodes)
                .all(|host| host.running().is_some_and(|node| node.status().ready))
        })?;
        self.shared.enter(Phase::Preparing);
        self.until(START_WITHIN_MS, "the users are there", |run| run.shared.is_prepared())?;
        self.shared.story.tell("the cluster is ready: clients begin");
        self.shared.enter(Phase::Working);
        self.faults = Faults::begin(plan, plan.faults.clone());
        self.faults.switch_on(&mut self.cluster);
        self.steps(plan.safety_ms)?;

        self.shared.story.tell("the heal: everything is repaired");
        self.faults.heal(&mut self.cluster);
        let healed_us = clock::now_us();
        self.shared.enter(Phase::Healed);
        let letters = plan.letters();
        let all_serve =
            |run: &mut Self| letters.iter().all(|letter| run.shared.served().contains_key(letter));
        let what = "every partition takes a write after the heal";
        let serving = self.until(SERVE_WITHIN_MS, what, all_serve);
        serving.map_err(|why| {
            format!("{why}; served: {:?}", self.shared.served().keys().collect::<Vec<_>>())
        })?;
        let last_us = self.shared.served().values().copied().max().unwrap_or(healed_us);
        *served_after_ms = Some(last_us.saturating_sub(healed_us) / 1000);
        self.steps(AFTER_HEAL_MS)?;

        self.shared.enter(Phase::Stopping);
        self.until(STOP_WITHIN_MS, "every client's call ends", |run| run.shared.is_idle())?;
        self.shared.enter(Phase::Reading);
        self.until(READ_WITHIN_MS, "every key is read", |run| run.shared.is_read())?;
        let deleted = self.shared.ledger().deleted.clone();
        if !deleted.is_empty() {
            self.until(
                plan.converge_within_ms(),
                "no replica holds a lease or a deadline of a deleted namespace",
                |run| {
                    run.cluster.steps().is_multiple_of(100)
                        && are_purged(&Seen::look(&run.cluster), &deleted)
                },
            )?;
        }
        self.until(
            plan.converge_within_ms(),
            "all replicas have applied the same, hold the same, and no lock is left",
            |run| {
                run.cluster.steps().is_multiple_of(100)
                    && converged(&run.cluster, &Seen::look(&run.cluster))
            },
        )
    }

    /// Injects the outage, and returns the outcome of the operator's checks. Nothing is repaired
    /// any more.
    fn suffer(&mut self, outage: &Outage) -> Result<&'static str, String> {
        (0..outage.rest_ms).try_for_each(|_| self.cluster.step())?;
        outage.inject(&mut self.cluster);
        (0..outage.idle_ms).try_for_each(|_| self.cluster.step())?;

        let running =
            |machine: &usize| Some((*machine, self.cluster.hosts()[*machine].running()?.id()));
        self.shared.inquiry.lock().candidates =
            outage.candidates.iter().filter_map(running).collect();
        self.shared.enter(Phase::Outage);
        for _ in 0..INQUIRE_WITHIN_MS {
            self.cluster.step()?;
            if let Some(failure) =
                (self.panics)().into_iter().chain(self.shared.violations()).next()
            {
                return Err(failure);
            }

            let mut inquiry = self.shared.inquiry.lock();
            if let Some(machine) = inquiry.stop.take() {
                self.cluster.kill(machine, Death::Killed, false);
            }
            if let Some(outcome) = inquiry.outcome {
                return Ok(outcome);
            }
        }
        Err(format!("not within {INQUIRE_WITHIN_MS} ms: the operator has examined the outage"))
    }

    fn step(&mut self) -> Result<(), String> {
        self.faults.step(&mut self.cluster);
        self.cluster.step()?;
        self.watch.step(&self.cluster);
        if let Some(pressure) = &mut self.pressure {
            pressure.step(&self.cluster);
        }
        if let Some(panicked) = (self.panics)().first() {
            return Err(format!("panic: {panicked}"));
        }
        // Stop at the first violation, because later events add no information.
        if let Some(first) = self
            .watch
            .violations
            .first()
            .cloned()
            .or_else(|| self.shared.violations().first().cloned())
        {
            return Err(first);
        }
        Ok(())
    }

    fn steps(&mut self, ms: u64) -> Result<(), String> {
        (0..ms).try_for_each(|_| self.step())
    }

    fn until(
        &mut self,
        within_ms: u64,
        what: &str,
        mut is_so: impl FnMut(&mut Self) -> bool,
    ) -> Result<(), String> {
        for _ in 0..within_ms {
            if is_so(self) {
                return Ok(());
            }
            self.step()?;
        }
        Err(format!(
            "not within {within_ms} ms: {what}\n{}",
            situation(&self.cluster, &Seen::look(&self.cluster))
        ))
    }

    fn report(&mut self, plan: &Plan, served_after_ms: Option<u64>) -> Report {
        let history = self.shared.history();
        let transactions = self.shared.transactions();
        let mut judgement = judge::judge(&history, &transactions);
        judgement.add_causal_order(&history, self.watch.clocks_apart_us.unwrap_or(u64::MAX));
        judgement.add_views(&transactions, &self.shared.ledger().views);
        judgement.add_extras(&self.shared.seen(), &self.shared.ledger());
        if plan.has_only_hangs() {
            judgement.add_resumption(&history);
        }

        let mut failures: Vec<String> = self.broken.take().into_iter().collect();
        failures.extend(judgement.violations);
        Report {
            seed: plan.seed,
            failures,
            history,
            simulated_ms: clock::now_ms(),
            faults: self.faults.count,
            served_after_ms,
            looks: self.watch.looks,
            situations: situations::counts(),
            reached: self.pressure.as_ref().map(Pressure::reached),
            judged: judgement.judged,
        }
    }
}
