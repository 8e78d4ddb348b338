//! `sim sweep`: runs many seeds, each in its own process, and by default stops at the first
//! failure.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use kontiki_sim::plan::Plan;

use crate::args;
use crate::coverage::{self, Coverage};
use crate::single::replay;

/// A run that takes longer than this is considered hung.
const RUN_WITHIN: Duration = Duration::from_secs(600);

/// A sweep of this many unaltered seeds must reach every situation that is not left to a scripted
/// test.
const REACHES_ALL_FROM: usize = 200;

/// The result of a finished run.
pub(crate) struct Ended {
    seed: u64,
    /// Whether the run passed.
    pub(crate) fine: bool,
    /// The run's standard output and standard error.
    pub(crate) output: String,
}

/// Runs the seeds. Returns `false` if any failed, or if a required situation never occurred.
pub(crate) fn run(sweep: &args::Sweep) -> Result<bool, String> {
    let overrides = sweep.cut.cuts()?;
    let cuts = overrides.to_string();
    let required = coverage::parse(sweep.reach.as_deref().unwrap_or("common,rare"))?;
    let seeds = sweep.seeds.map_or_else(
        || sweep.list.clone(),
        |count| (sweep.from..=u64::MAX).take(count as usize).collect(),
    );

    let jobs = sweep
        .jobs
        .unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from))
        .max(1);
    let begun = Instant::now();
    let mut waiting = seeds.iter().copied();
    let in_time =
        || sweep.within.is_none_or(|seconds| begun.elapsed() < Duration::from_secs(seconds));
    let (done, ended) = mpsc::channel();
    let mut running = 0;
    let mut failed = Vec::new();
    let mut count = 0_usize;
    let mut simulated_ms = 0;
    let mut coverage = Coverage::default();
    loop {
        while running < jobs && (failed.is_empty() || sweep.all) && in_time() {
            let Some(seed) = waiting.next() else { break };
            running += 1;
            let done = done.clone();
            let cuts = cuts.clone();
            std::thread::spawn(move || drop(done.send(one(seed, &cuts))));
        }

        if running == 0 {
            break;
        }

        let Ok(Ended { seed, fine, output }) = ended.recv() else { break };
        running -= 1;
        count += 1;

        let took_ms = figure(&output, " ms simulated");
        simulated_ms += took_ms;
        if fine {
            coverage.add(&Plan::draw(seed, &overrides), took_ms, &output);
        } else {
            println!("seed {seed} FAILED\n{}", output.trim_end());
            // A run that was killed or panicked could not print its own replay command.
            if !output.contains("\nreplay: ") {
                println!("{}", replay(seed, &cuts));
            }
            failed.push(seed);
        }

        if count.is_multiple_of((seeds.len() / 10).max(1)) {
            println!(
                "{count} of {} seeds, {} failed, {} s",
                seeds.len(),
                failed.len(),
                begun.elapsed().as_secs()
            );
        }
    }
    let wall_s = begun.elapsed().as_secs_f64();
    let simulated_s = simulated_ms as f64 / 1000.0;
    println!(
        "{count} seeds from {}: {simulated_s:.0} s simulated in {wall_s:.0} s by {jobs} processes: \
         {:.1} simulated s per s and process, {:.0} seeds per hour",
        seeds[0],
        simulated_s / wall_s / jobs as f64,
        count as f64 / wall_s * 3600.0
    );
    coverage.print();
    if !failed.is_empty() {
        println!("failed: {failed:?}");
        return Ok(false);
    }

    let is_required = sweep.reach.is_some() || (count >= REACHES_ALL_FROM && cuts.is_empty());
    let missed: Vec<_> =
        required.into_iter().filter(|name| is_required && !coverage.has_reached(name)).collect();
    if !missed.is_empty() {
        println!("never reached: {}", missed.join(", "));
    }
    Ok(missed.is_empty())
}

/// Runs one seed to completion in a child process.
pub(crate) fn one(seed: u64, cuts: &str) -> Ended {
    let output = start(seed, cuts, &["--quiet"]).and_then(wait);
    match output {
        Ok((fine, output)) => Ended { seed, fine, output },
        Err(error) => Ended { seed, fine: false, output: error },
    }
}

/// Starts `sim run` for a seed.
pub(crate) fn start(seed: u64, cuts: &str, more: &[&str]) -> Result<Child, String> {
    let program =
        std::env::current_exe().map_err(|error| format!("where this program is: {error}"))?;
    let seed = seed.to_string();
    let mut command = Command::new(program);
    command.args(["run", "--seed", &seed]).args(cuts.split_whitespace()).args(more);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().map_err(|error| format!("starting a run of seed {seed}: {error}"))
}

fn wait(mut child: Child) -> Result<(bool, String), String> {
    let out = child.stdout.take();
    let err = child.stderr.take();
    let read = |from: Box<dyn std::io::Read + Send>| {
        std::thread::spawn(move || {
            BufReader::new(from)
                .lines()
                .map_while(Result::ok)
                .map(|line| line + "\n")
                .collect::<String>()
        })
    };
    let readers: Vec<_> = out
        .map(|out| read(Box::new(out)))
        .into_iter()
        .chain(err.map(|err| read(Box::new(err))))
        .collect();
    let begun = Instant::now();
    let status = loop {
        match child.try_wait() {
            Ok(Some(status)) => break Some(status),
            Ok(None) if begun.elapsed() > RUN_WITHIN => {
                let _ = child.kill();
                break child.wait().ok().filter(|_| false);
            }
            Ok(None) => std::thread::sleep(Duration::from_millis(5)),
            Err(error) => return Err(format!("waiting for a run: {error}")),
        }
    };

    let output: String = readers.into_iter().filter_map(|reader| reader.join().ok()).collect();
    match status {
        Some(status) => Ok((status.success(), output)),
        None => Ok((
            false,
            format!("{output}it has not ended within {} s, and was killed", RUN_WITHIN.as_secs()),
        )),
    }
}

/// Extracts the number at the start of the line about `what` in a run's report.
fn figure(output: &str, what: &str) -> u64 {
    let line = output.lines().find(|line| line.contains(what));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}
