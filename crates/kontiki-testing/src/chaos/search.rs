//! Tries the seeds of a chaos test, shrinks the first failure, and replays one on request.
#![allow(
    clippy::disallowed_methods,
    reason = "the seam of chaos tests: seeds come from the environment and run in parallel, and a failure's page is saved"
)]

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use parking_lot::Mutex;

use super::child::{self, Assignment};
use super::fault::Fault;
use super::page;
use super::plan::Trial;
use super::report::{Finding, Report, Summary, counted};
use super::shrinking::Shrunk;
use super::timeline::Trace;
use crate::failure::SEED_VARIABLE;

const SEEDS_VARIABLE: &str = "KONTIKI_CHAOS_SEEDS";
const REPLAY_VARIABLE: &str = "KONTIKI_CHAOS_REPLAY";
/// The maximum number of one test's runs at a time.
const PARALLEL_MAX: usize = 8;

thread_local! {
    /// The results of the chaos tests that this thread's test function has run so far.
    static EARLIER: RefCell<Vec<Result<Summary, Report>>> = const { RefCell::new(Vec::new()) };
}

/// Runs a chaos test. `simulate` runs one trial in this process, and is called only in a child or for a replay.
pub(super) fn run(
    first_seed: u64,
    seeds: u64,
    allowed: Vec<Fault>,
    simulate: Box<dyn FnOnce(&Trial) -> Trace>,
) -> Result<Summary, Report> {
    let earlier = EARLIER.with_borrow(Vec::clone);
    let result = match child::assignment() {
        Some(assignment) => match assignment.earlier.get(earlier.len()) {
            Some(result) => result.clone(),
            None => child::serve(|| simulate(&assignment.trial)),
        },
        None => {
            let search = Search::new(earlier, allowed)?;
            match search.trial_to_replay()? {
                Some(trial) => search.conclude_replay(&trial, simulate(&trial)),
                None => search.sweep(first_seed, seeds),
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
    allowed: Vec<Fault>,
}

impl Search {
    fn new(earlier: Vec<Result<Summary, Report>>, allowed: Vec<Fault>) -> Result<Self, Report> {
        let thread = std::thread::current();
        let name = thread.name().ok_or_else(|| Report::plain("call `verify` on the thread of the test function"))?;
        Ok(Self { test: (name != "main").then(|| name.to_owned()), earlier, allowed })
    }

    fn name(&self) -> &str {
        self.test.as_deref().unwrap_or("main")
    }

    fn trial_to_replay(&self) -> Result<Option<Trial>, Report> {
        let parse = |text: &str| {
            let (trial, position) = text.split_once('@').unwrap_or((text, "0"));
            Trial::parse(trial).zip(position.parse::<usize>().ok())
        };
        let Some((trial, position)) = variable(REPLAY_VARIABLE, "copy it from a report", parse)? else { return Ok(None) };
        if seed_override()?.is_some_and(|seed| seed != trial.seed) {
            return Err(Report::plain(&format!("{SEED_VARIABLE} and {REPLAY_VARIABLE} name different seeds; unset one")));
        }
        Ok((position == self.earlier.len()).then_some(trial))
    }

    fn conclude_replay(&self, trial: &Trial, trace: Trace) -> Result<Summary, Report> {
        if trace.failure.is_some() {
            return Err(self.report(trial, trace, "replayed"));
        }
        let mut summary = Summary::new(self.name(), &[]);
        summary.add(&trace);
        Ok(summary)
    }

    fn sweep(&self, first_seed: u64, seeds: u64) -> Result<Summary, Report> {
        let count = variable(SEEDS_VARIABLE, "give a number of at least 1", |text| text.parse().ok().filter(|count| *count > 0))?;
        let (first_seed, count) = seed_override()?.map_or((first_seed, count.unwrap_or(seeds)), |seed| (seed, 1));

        let left = Mutex::new((0..count).map(|offset| first_seed.wrapping_add(offset)));
        let summary = Mutex::new(Summary::new(self.name(), &self.allowed));
        let failures = Mutex::new(BTreeMap::new());
        let try_next = || {
            let seed = failures.lock().is_empty().then(|| left.lock().next())??;
            match self.attempt(&Trial::whole(seed)) {
                Ok(trace) if trace.failure.is_none() => summary.lock().add(&trace),
                failed => drop(failures.lock().insert(seed, failed)),
            }
            Some(())
        };

        // Most mistakes show in the first seed, so it runs alone.
        try_next();
        std::thread::scope(|scope| {
            for _ in 0..std::thread::available_parallelism().map_or(1, usize::from).min(PARALLEL_MAX) {
                scope.spawn(|| while try_next().is_some() {});
            }
        });

        match failures.into_inner().pop_first() {
            Some((seed, failed)) => Err(self.shrink(Trial::whole(seed), failed?)),
            None => Ok(summary.into_inner()),
        }
    }

    fn attempt(&self, trial: &Trial) -> Result<Trace, Report> {
        let assignment = Assignment { earlier: self.earlier.clone(), trial: trial.clone() };
        child::run(self.test.as_deref(), &assignment).map_err(|error| {
            Report::plain(&format!("seed {} has no result: {error}\n\nreplay: {}", trial.seed, self.command(trial)))
        })
    }

    fn shrink(&self, trial: Trial, trace: Trace) -> Report {
        let original = trace.faults().count();
        let Shrunk { trial, trace, runs } = Shrunk::of(trial, trace, &|trial| self.attempt(trial).ok());
        let origin = if runs == 0 {
            "nothing to shrink".to_owned()
        } else {
            format!("shrunk from {original} in {}", counted(runs, "run"))
        };
        self.report(&trial, trace, &origin)
    }

    fn report(&self, trial: &Trial, trace: Trace, origin: &str) -> Report {
        let faults = counted(trace.faults().count() as u64, "fault");
        let headline = format!("seed {} fails with {faults} ({origin})", trial.seed);
        let finding = Finding { test: self.name().to_owned(), headline, command: self.command(trial), trace };
        Report::new(&finding, self.save(trial, &page::render(&finding)))
    }

    /// Returns the shell command that replays a trial.
    fn command(&self, trial: &Trial) -> String {
        let position = if self.earlier.is_empty() { String::new() } else { format!("@{}", self.earlier.len()) };
        let arguments = || std::env::args_os().map(|argument| quoted(&argument.to_string_lossy()));
        let program = match &self.test {
            Some(test) => {
                let may_be_ignored = arguments().any(|argument| argument == "--ignored" || argument == "--include-ignored");
                format!("cargo test -- --exact {}{}", quoted(test), if may_be_ignored { " --include-ignored" } else { "" })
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
        let position = if self.earlier.is_empty() { String::new() } else { format!("-{}", self.earlier.len()) };
        let path = folder.join(format!("{name}{position}-seed-{}.html", trial.seed));
        std::fs::write(&path, page)?;
        Ok(path)
    }
}

/// Returns the folder such as `target/debug`, or else this program's own. Cargo puts the former on a test's library path, whereas
/// the place of the test itself differs between its versions and settings.
fn output_folder() -> io::Result<PathBuf> {
    let mut own = std::env::current_exe()?;
    own.pop();

    let variable = if cfg!(target_os = "macos") { "DYLD_FALLBACK_LIBRARY_PATH" } else { "LD_LIBRARY_PATH" };
    let library_path = std::env::var_os(variable).unwrap_or_default();
    let found = std::env::split_paths(&library_path)
        .chain(own.ancestors().map(PathBuf::from))
        .find(|folder| folder.join(".cargo-lock").exists());
    Ok(found.unwrap_or(own))
}

fn seed_override() -> Result<Option<u64>, Report> {
    variable(SEED_VARIABLE, "give a number below 2^64", |text| text.parse().ok())
}

fn variable<T>(name: &str, remedy: &str, parse: impl Fn(&str) -> Option<T>) -> Result<Option<T>, Report> {
    let Some(value) = std::env::var_os(name) else { return Ok(None) };
    let value = value.to_string_lossy();
    parse(value.trim()).map(Some).ok_or_else(|| Report::plain(&format!("{name} cannot be `{value}`; {remedy}")))
}

/// Quotes a word for a POSIX shell, if it needs that.
fn quoted(word: &str) -> String {
    let is_plain = !word.is_empty() && word.chars().all(|char| char.is_alphanumeric() || "_-:./=".contains(char));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}
