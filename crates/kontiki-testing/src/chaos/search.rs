//! Tries the seeds of a chaos test, shrinks the first failure, and replays one on request.
#![allow(
    clippy::disallowed_methods,
    reason = "the seam of chaos tests: seeds come from the environment and run in parallel, \
              shrinking takes real time, and a failure's page is saved"
)]

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::child::{self, Assignment};
use super::finding::Finding;
use super::page;
use super::plan::Trial;
use super::report::{Report, counted};
use super::shrinking::{Budget, Shrunk};
use super::summary::Summary;
use super::trace::Trace;
use super::verdict::{Judge, Remark, Verdict};
use crate::clock::millis;
use crate::failure::SEED_VARIABLE;

const SEEDS_VARIABLE: &str = "KONTIKI_CHAOS_SEEDS";
const REPLAY_VARIABLE: &str = "KONTIKI_CHAOS_REPLAY";
/// The maximum number of one test's runs at a time.
const PARALLEL_MAX: usize = 8;
/// The number of passing seeds that are repeated to see whether their service recovers.
const PROBES_MAX: usize = 3;

thread_local! {
    /// The results of the chaos tests that this thread's test function has run so far.
    static EARLIER: RefCell<Vec<Result<Summary, Report>>> = const { RefCell::new(Vec::new()) };
}

/// How to search.
pub(super) struct Options {
    pub(super) first_seed: u64,
    pub(super) seeds: u64,
    pub(super) catch_up: Duration,
    /// The real time after which shrinking begins no further trial.
    pub(super) shrink_for: Duration,
    /// Whether a failure is printed as soon as it is found.
    pub(super) prints: bool,
}

/// Runs a chaos test. `simulate` runs one trial in this process, and is called only in a child or
/// for a replay.
pub(super) fn run(
    options: Options,
    simulate: Box<dyn FnOnce(&Trial) -> Trace>,
) -> Result<Summary, Report> {
    let earlier = EARLIER.with_borrow(Vec::clone);
    let result = match child::assignment() {
        Some(assignment) => match assignment.earlier.get(earlier.len()) {
            Some(result) => result.clone(),
            None => child::serve(|| simulate(&assignment.trial)),
        },
        None => {
            let search = Search::new(earlier, options)?;
            match search.trial_to_replay()? {
                Some(trial) => search.conclude_replay(Verdict::of(trial.clone(), simulate(&trial))),
                None => search.sweep(),
            }
        }
    };
    EARLIER.with_borrow_mut(|earlier| earlier.push(result.clone()));
    result
}

struct Search {
    /// The name of the test function, or `None` outside a test harness.
    test: Option<String>,
    earlier: Vec<Result<Summary, Report>>,
    options: Options,
}

impl Search {
    fn new(earlier: Vec<Result<Summary, Report>>, options: Options) -> Result<Self, Report> {
        let thread = std::thread::current();
        let name = thread
            .name()
            .ok_or_else(|| Report::plain("call `verify` on the thread of the test function"))?;
        Ok(Self { test: (name != "main").then(|| name.to_owned()), earlier, options })
    }

    fn name(&self) -> &str {
        self.test.as_deref().unwrap_or("main")
    }

    fn trial_to_replay(&self) -> Result<Option<Trial>, Report> {
        let parse = |text: &str| {
            let (trial, position) = text.split_once('@').unwrap_or((text, "0"));
            Trial::parse(trial).zip(position.parse::<usize>().ok())
        };
        let Some((trial, position)) = variable(REPLAY_VARIABLE, "copy it from a report", parse)?
        else {
            return Ok(None);
        };
        if seed_override()?.is_some_and(|seed| seed != trial.seed) {
            return Err(Report::plain(&format!(
                "{SEED_VARIABLE} and {REPLAY_VARIABLE} name different seeds; unset one"
            )));
        }
        Ok((position == self.earlier.len()).then_some(trial))
    }

    fn conclude_replay(&self, verdict: Verdict) -> Result<Summary, Report> {
        if verdict.trace.failure.is_some() {
            return Err(self.report(verdict, "replayed"));
        }
        let mut summary = Summary::new(self.name());
        summary.add(&verdict);
        Ok(summary)
    }

    fn sweep(&self) -> Result<Summary, Report> {
        let Options { first_seed, seeds, catch_up, .. } = self.options;
        let count = variable(SEEDS_VARIABLE, "give a number of at least 1", |text| {
            text.parse().ok().filter(|count| *count > 0)
        })?;
        let (first_seed, count) =
            seed_override()?.map_or((first_seed, count.unwrap_or(seeds)), |seed| (seed, 1));
        let judge = Judge { run: &|trial| self.attempt(trial), catch_up_ms: millis(catch_up) };

        let left = Mutex::new((0..count).map(|offset| first_seed.wrapping_add(offset)));
        let summary = Mutex::new(Summary::new(self.name()));
        let refusing = Mutex::new(BTreeSet::new());
        let failures = Mutex::new(BTreeMap::new());
        let try_next = || {
            let seed = failures.lock().is_empty().then(|| left.lock().next())??;
            match judge.judge(&Trial::whole(seed)) {
                Ok(verdict) if verdict.trace.failure.is_none() => {
                    refusing.lock().extend(verdict.is_recovery_unknown().then_some(seed));
                    summary.lock().add(&verdict);
                }
                failed => {
                    failed.iter().for_each(|verdict| self.announce(verdict));
                    failures.lock().insert(seed, failed);
                }
            }
            Some(())
        };

        // Most mistakes show in the first seed, so it runs alone.
        try_next();
        std::thread::scope(|scope| {
            for _ in
                0..std::thread::available_parallelism().map_or(1, usize::from).min(PARALLEL_MAX)
            {
                scope.spawn(|| while try_next().is_some() {});
            }
        });
        if let Some((_, failed)) = failures.into_inner().pop_first() {
            return Err(self.shrink(failed?, &judge));
        }

        let mut summary = summary.into_inner();
        let probe = |seed| Some((seed, judge.probe_recovery(&Trial::whole(seed))?));
        if let Some((seed, remark)) =
            refusing.into_inner().into_iter().take(PROBES_MAX).find_map(probe)
        {
            summary.remark(seed, &remark);
        }
        Ok(summary)
    }

    /// Prints a failure at once, because shrinking takes a while and may be interrupted.
    fn announce(&self, verdict: &Verdict) {
        if self.options.prints {
            let why = verdict.trace.failure.as_deref().unwrap_or_default();
            let command = self.command(&verdict.trial);
            let Self { options: Options { shrink_for, .. }, .. } = self;
            print(&format!(
                "{}: seed {} fails\n\
                 {why}\nreplay: {command}\n\
                 shrinking it for up to {shrink_for:?}",
                self.name(),
                verdict.trial.seed
            ));
        }
    }

    fn attempt(&self, trial: &Trial) -> Result<Trace, Report> {
        let assignment = Assignment { earlier: self.earlier.clone(), trial: trial.clone() };
        child::run(self.test.as_deref(), &assignment).map_err(|error| {
            Report::plain(&format!(
                "seed {} has no result: {error}\n\nreplay: {}",
                trial.seed,
                self.command(trial)
            ))
        })
    }

    fn shrink(&self, verdict: Verdict, judge: &Judge<'_>) -> Report {
        let original = verdict.trace.faults().count();
        let began = Instant::now();
        let budget = Budget {
            attempt: &|trial| judge.judge(trial).ok(),
            has_time: &|| began.elapsed() < self.options.shrink_for,
        };
        let Shrunk { mut verdict, runs, is_cut_short } = Shrunk::of(verdict, &budget);
        verdict.divergence = verdict.divergence.take().or_else(|| judge.divergence(&verdict));

        let progress = format!("shrunk from {original} in {}", counted(runs, "run"));
        let mut origin = match (is_cut_short, runs) {
            (true, _) => {
                format!("{progress}; `shrink_for` allows more than {:?}", self.options.shrink_for)
            }
            (false, 0) => "nothing to shrink".to_owned(),
            (false, _) => progress,
        };
        if let Some(Remark::Persists(wait_ms)) = verdict.remark {
            origin += &format!(
                "; a wait of {:?} before the check does not help",
                Duration::from_millis(wait_ms)
            );
        }
        self.report(verdict, &origin)
    }

    fn report(&self, verdict: Verdict, origin: &str) -> Report {
        let advice = verdict.advice();
        let Verdict { trial, trace, .. } = verdict;
        let faults = counted(trace.faults().count() as u64, "fault");
        let headline = format!("seed {} fails with {faults} ({origin})", trial.seed);
        let finding =
            Finding::new(self.name().to_owned(), headline, advice, self.command(&trial), trace);
        Report::new(&finding, self.save(&trial, &page::render(&finding)))
    }

    /// Returns what tells this chaos test from the earlier ones of its test function.
    fn position(&self, separator: char) -> String {
        let count = self.earlier.len();
        if count == 0 { String::new() } else { format!("{separator}{count}") }
    }

    /// Returns the shell command that replays a trial.
    fn command(&self, trial: &Trial) -> String {
        let position = self.position('@');
        let arguments = || std::env::args_os().map(|argument| quoted(&argument.to_string_lossy()));
        let program = match &self.test {
            Some(test) => {
                let may_be_ignored = arguments()
                    .any(|argument| argument == "--ignored" || argument == "--include-ignored");
                format!(
                    "cargo test -- --exact {}{}",
                    quoted(test),
                    if may_be_ignored { " --include-ignored" } else { "" }
                )
            }
            None => arguments().collect::<Vec<_>>().join(" "),
        };
        format!("{REPLAY_VARIABLE}={trial}{position} {program}")
    }

    /// Saves a page in cargo's target directory.
    fn save(&self, trial: &Trial, page: &str) -> io::Result<PathBuf> {
        let folder = output_folder()?.join("chaos-reports");
        std::fs::create_dir_all(&folder)?;

        let name = self.name().replace(|char: char| !char.is_alphanumeric() && char != '_', "-");
        let position = self.position('-');
        let path = folder.join(format!("{name}{position}-seed-{}.html", trial.seed));
        std::fs::write(&path, page)?;
        Ok(path)
    }
}

/// Returns the folder such as `target/debug`, or else this program's own. Cargo puts the former on
/// a test's library path, whereas the place of the test itself differs between its versions and
/// settings.
fn output_folder() -> io::Result<PathBuf> {
    let mut own = std::env::current_exe()?;
    own.pop();

    let variable =
        if cfg!(target_os = "macos") { "DYLD_FALLBACK_LIBRARY_PATH" } else { "LD_LIBRARY_PATH" };
    let library_path = std::env::var_os(variable).unwrap_or_default();
    let found = std::env::split_paths(&library_path)
        .chain(own.ancestors().map(PathBuf::from))
        .find(|folder| folder.join(".cargo-lock").exists());
    Ok(found.unwrap_or(own))
}

fn seed_override() -> Result<Option<u64>, Report> {
    variable(SEED_VARIABLE, "give a number below 2^64", |text| text.parse().ok())
}

fn variable<T>(
    name: &str,
    remedy: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<Option<T>, Report> {
    let Some(value) = std::env::var_os(name) else { return Ok(None) };
    let value = value.to_string_lossy();
    parse(value.trim())
        .map(Some)
        .ok_or_else(|| Report::plain(&format!("{name} cannot be `{value}`; {remedy}")))
}

/// Quotes a word for a POSIX shell, if it needs that.
fn quoted(word: &str) -> String {
    let is_plain = !word.is_empty()
        && word.chars().all(|char| char.is_alphanumeric() || "_-:./=".contains(char));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

/// Prints a line past the test harness, which holds back what `eprintln!` prints until a test has
/// failed.
pub(super) fn print(text: &str) {
    let _ = io::stderr().write_all(format!("{text}\n").as_bytes());
}
