//! `sim run`: one seed in this process.

use std::io::Write as _;
use std::sync::Arc;

use kontiki_checker::history::write_json;
use kontiki_sim::clock;
use kontiki_sim::plan::{Cuts, Plan};
use kontiki_sim::run;
use kontiki_sim::story::Story;
use kontiki_testing::{interpose, panics};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

use crate::args;

/// The log filter for `--trace`. A trace also includes the history of client calls.
const TRACE_FILTER: &str = "info,turmoil=trace,kontiki_server=debug,kontiki_raft=debug,kontiki_client=debug,kontiki_sim=debug,openraft=info";

/// The stack size of the simulation thread, which runs the code of all machines.
const STACK_BYTES: usize = 64 * 1024 * 1024;

/// Formats the timestamps of log lines in simulated time.
struct Simulated;

impl FormatTime for Simulated {
    fn format_time(&self, w: &mut Writer<'_>) -> std::fmt::Result {
        let now = clock::now_us();
        write!(w, "{:>6}.{:03}", now / 1_000_000, now / 1000 % 1000)
    }
}

/// Runs a seed, and exits the process with code 1 if the run failed.
pub(crate) fn run(run: &args::Run) -> Result<bool, String> {
    let cuts = run.cut.cuts()?;
    if let Some(keep) = &cuts.keep {
        let all =
            Plan::draw(run.seed, &Cuts { keep: None, safety_ms: None, ..cuts.clone() }).faults;
        let known = |number: &&usize| all.iter().any(|(known, _)| known == *number);
        if let Some(unknown) = keep.iter().find(|number| !known(number)) {
            return Err(format!(
                "--keep {unknown}: there is no such fault; with these arguments the seed has {} of \
                 them, numbered from 0",
                all.len()
            ));
        }
    }

    if run.trace {
        log_to(TRACE_FILTER, std::io::stdout)?;
    } else if let Some(filter) = &run.log {
        log_to(filter, std::io::stderr)?;
    }

    let seed = run.seed;
    let seeded = !run.unseeded;
    let aloud = !run.quiet && !run.trace;
    let drawn = cuts.clone();
    let report = simulate(seeded.then_some(seed), move || {
        run::run(&Plan::draw(seed, &drawn), Arc::new(Story::new(aloud)), panics::noted)
    })?;
    if run.trace {
        write_json(std::io::stdout(), &report.history)
            .map_err(|error| format!("writing to stdout: {error}"))?;
    }

    if let Some(path) = &run.history {
        let file = std::fs::File::create(path);
        let written =
            file.and_then(|file| write_json(std::io::BufWriter::new(file), &report.history));
        written.map_err(|error| format!("{} cannot be written: {error}", path.display()))?;
    }

    println!("{report}");
    if !report.failures.is_empty() {
        println!("{}", replay(report.seed, &cuts.to_string()));
    }
    std::io::stdout().flush().map_err(|error| format!("writing to stdout: {error}"))?;

    // Exit directly, because dropping the cluster would only waste time.
    std::process::exit(i32::from(!report.failures.is_empty()));
}

/// Runs a simulation on a fresh thread, so that earlier work on this one, such as creating the hash
/// maps of the log filters, cannot affect it.
pub(crate) fn simulate<T: Send + 'static>(
    seed: Option<u64>,
    run: impl FnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    let running = std::thread::Builder::new()
        .name("simulation".to_owned())
        .stack_size(STACK_BYTES)
        .spawn(move || {
            interpose::begin(seed);
            panics::note();
            run()
        });
    let running = running
        .map_err(|error| format!("the thread of the simulation cannot be started: {error}"))?;
    running.join().map_err(|_| "the simulation itself has panicked".to_owned())
}

/// Returns the command that replays a seed.
pub(crate) fn replay(seed: u64, cuts: &str) -> String {
    let cuts =
        if cuts.is_empty() { String::new() } else { format!(" ARGS=\"{}\"", cuts.trim_start()) };
    format!("replay: make sim SEED={seed}{cuts}")
}

pub(crate) fn log_to<W: for<'a> MakeWriter<'a> + Send + Sync + 'static>(
    filter: &str,
    writer: W,
) -> Result<(), String> {
    let filter = EnvFilter::try_new(filter).map_err(|error| format!("--log {filter}: {error}"))?;
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_timer(Simulated)
        .with_ansi(false)
        .with_writer(writer);
    subscriber.try_init().map_err(|error| format!("the log cannot be set up: {error}"))
}
