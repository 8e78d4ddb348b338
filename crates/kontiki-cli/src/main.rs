//! The `kontiki` binary. It runs a node, and is also a cluster's client and administration tool. It
//! is the only part of Kontiki that reads settings from files and the environment, and the only
//! part that exits the process.
//!
//! ```text
//!   argv, env ── LowArgs (typed) ── HighArgs (checked; settings file) ── commands ── stdout: results
//!                                                                             └───── stderr: one sentence, exit code
//! ```
#![allow(
    unreachable_pub,
    reason = "nothing of a program is reached from outside; `pub` marks what a module offers to \
              the others"
)]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a program, not the library: it reads files, the environment and standard input for \
              the user"
)]

mod args;
mod checkpoint;
mod commands;
mod encoding;
mod failure;
mod log;
mod output;
mod paths;
mod settings;
mod signals;
mod text;
mod values;

use std::io::Write;

use args::typed::{sentence, wants_json};
use args::{HighArgs, LowArgs, OutputFormat, Task};
use failure::{Exit, Failure};
use output::Stop;

/// A server allocates for every request and accesses scattered memory. For that load, jemalloc is
/// faster than the system allocator.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ! {
    let code = execute();
    // This error can be ignored, because commands flush their own results and report any failure.
    let _ = std::io::stdout().flush();
    signals::exit(code)
}

/// Runs the command, and returns the exit code.
fn execute() -> u8 {
    let low = match LowArgs::parse_typed(std::env::args_os()) {
        Ok(low) => low,
        Err(error) => return refused(&error),
    };
    let format = low.global.output;
    let ended = HighArgs::from_low(low).and_then(args::refuse_empty);
    let ended = ended.map_err(Stop::Failed).and_then(run);
    let signal = match &ended {
        Err(Stop::Signalled(signal)) => Some(*signal),
        Err(Stop::Failed(failure)) => failure.signal(),
        _ => None,
    };
    let code = exit_code(format, ended);
    log::finish();
    if let Some(signal) = signal.filter(|signal| signals::STOPPING.contains(signal)) {
        signals::raise_default(signal);
    }
    code
}

fn run(args: HighArgs) -> Result<(), Stop> {
    let is_lock_supervisor =
        matches!(args.task, Task::Lock(..)) && commands::lock::parent().is_some();
    signals::start(is_lock_supervisor)
        .map_err(|error| Failure::file("listening for signals", &error))?;
    let server = if let Task::Server(settings) = &args.task { Some(&**settings) } else { None };
    log::start(
        &args.log,
        args.log_format,
        matches!(args.task, Task::Server(_) | Task::Lock(..)),
        server,
    )?;
    let mut warnings = args::warnings(&args);
    // A script may parse all the standard error of a failed command as JSON, so in that format only
    // a success warns.
    if args.output == OutputFormat::Table || server.is_some() {
        warnings.drain(..).for_each(|warning| tracing::warn!("{warning}"));
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Failure::file("starting the runtime", &error))?;
    let result = runtime.block_on(commands::run(args));
    // Do not wait for blocking tasks. The only one that can remain is a read of standard input,
    // which may hang.
    runtime.shutdown_background();
    result.inspect(|()| warnings.iter().for_each(|warning| tracing::warn!("{warning}")))
}

/// Reports any failure, and returns the exit code.
fn exit_code(format: OutputFormat, ended: Result<(), Stop>) -> u8 {
    let failure = match ended {
        Ok(()) | Err(Stop::ReaderGone) => return 0,
        Err(Stop::Exited(code)) => return code,
        Err(Stop::Signalled(signal)) => return signals::exit_code(signal),
        Err(Stop::Failed(failure)) => failure,
    };
    log::say(&match format {
        OutputFormat::Json => failure.to_json(),
        OutputFormat::Table => format!("kontiki: {failure}"),
    });
    failure.code()
}

/// Prints clap's output: help and version on stdout, and errors on stderr, as JSON if that was
/// requested.
fn refused(error: &clap::Error) -> u8 {
    let typed: Vec<_> = std::env::args_os().collect();
    if error.use_stderr() && wants_json(&typed, std::env::var_os("KONTIKI_OUTPUT").as_deref()) {
        return exit_code(OutputFormat::Json, Err(Failure::usage(sentence(error)).into()));
    }
    // clap repeats a wrong argument, such as a file name from a pattern, and cannot tell its escape
    // sequences from its own colours.
    if error.use_stderr()
        && typed.iter().any(|word| word.to_string_lossy().contains(char::is_control))
    {
        log::say(error.to_string().trim_end());
        return Exit::Usage as u8;
    }
    match error.print() {
        Err(failed) if !error.use_stderr() => {
            exit_code(OutputFormat::Table, Err(Stop::of_stdout(&failed)))
        }
        _ => u8::try_from(error.exit_code()).unwrap_or(Exit::Usage as u8),
    }
}
