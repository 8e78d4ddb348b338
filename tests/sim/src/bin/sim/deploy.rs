//! `sim deploy` and `sim found`: one seed in this process, or many seeds in child processes.

use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

use kontiki_sim::deploy::{self, Ending};
use kontiki_sim::founding;
use kontiki_sim::story::Story;
use parking_lot::Mutex;

use crate::args;
use crate::single::{log_to, simulate};

/// The last line of a run that has passed, and has ended with full health.
const HEALTHY: &str = "passed: the cluster is healthy";

#[derive(Clone, Copy)]
pub(crate) enum Scenario {
    Deploy,
    Found,
}

impl Scenario {
    fn command(self) -> &'static str {
        match self {
            Self::Deploy => "deploy",
            Self::Found => "found",
        }
    }
}

/// Runs the seed or the seeds, and returns whether all passed.
pub(crate) fn run(scenario: Scenario, deploy: &args::Deploy) -> Result<bool, String> {
    if let Some(filter) = &deploy.log {
        log_to(filter, std::io::stderr)?;
    }
    match deploy.seeds {
        Some(count) => sweep(scenario, deploy.seed, count, deploy.jobs),
        None => one(scenario, deploy.seed),
    }
}

fn one(scenario: Scenario, seed: u64) -> Result<bool, String> {
    let ended = match scenario {
        Scenario::Deploy => {
            simulate(Some(seed), move || deploy::run(seed, Arc::new(Story::new(true))))?
        }
        Scenario::Found => founding::run(seed).map(|()| Ending::Healthy),
    };
    let command = scenario.command();
    match &ended {
        Ok(Ending::Healthy) => println!("{HEALTHY}"),
        Ok(Ending::MajorityDeleted) => println!("passed, until the scheduler deleted a majority"),
        Err(why) => println!("FAILED: {why}replay: make sim ARGS=\"{command} --seed {seed}\""),
    }
    Ok(ended.is_ok())
}

fn sweep(
    scenario: Scenario,
    first: u64,
    count: usize,
    jobs: Option<usize>,
) -> Result<bool, String> {
    let program =
        std::env::current_exe().map_err(|error| format!("where this program is: {error}"))?;
    let jobs =
        jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from)).max(1);
    let begun = Instant::now();
    let waiting = Mutex::new((first..=u64::MAX).take(count));
    let next = || waiting.lock().next();
    let healthy = Mutex::new(0);
    let failed = Mutex::new(Vec::new());

    let work = || {
        while let Some(seed) = next() {
            match Command::new(&program)
                .args([scenario.command(), "--seed", &seed.to_string()])
                .output()
            {
                Ok(output) if output.status.success() => {
                    *healthy.lock() +=
                        usize::from(String::from_utf8_lossy(&output.stdout).contains(HEALTHY));
                }
                Ok(output) => {
                    let said = String::from_utf8_lossy(&output.stdout);
                    let verdict = said.rfind("FAILED").map_or("FAILED\n", |at| &said[at..]);
                    print!("seed {seed} {verdict}{}", String::from_utf8_lossy(&output.stderr));
                    failed.lock().push(seed);
                }
                Err(error) => {
                    println!("seed {seed} cannot be started: {error}");
                    failed.lock().push(seed);
                }
            }
        }
    };
    std::thread::scope(|scope| (0..jobs).for_each(|_| drop(scope.spawn(work))));

    let healthy = healthy.into_inner();
    let failed = failed.into_inner();
    let deleted = count - healthy - failed.len();
    let seconds = begun.elapsed().as_secs();
    println!(
        "{count} seeds from {first} in {seconds} s: {healthy} healthy, {deleted} with a deleted \
         majority, failed: {failed:?}"
    );
    Ok(failed.is_empty())
}
