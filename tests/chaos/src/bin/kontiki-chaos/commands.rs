//! Runs the command that the arguments name.

use std::process::ExitCode;

use clap::Parser as _;
use kontiki_chaos::judge::Verdict;
use kontiki_chaos::room;

use crate::args::{self, Args, ClusterArgs, Command};
use crate::story::{self, Task};

/// Runs the command, and returns the exit code.
pub fn run() -> ExitCode {
    let args = Args::parse();
    let done = match args.command {
        Command::Run { faults, cluster } => run_in_a_room(&cluster, &Task::Break(faults)),
        Command::Gaps { times, cluster } => run_in_a_room(&cluster, &Task::Measure(times as usize)),
        Command::Judge { folder } => story::judge_again(&folder).map(code),
        Command::Kinds => {
            args::print_kinds();
            Ok(ExitCode::SUCCESS)
        }
    };
    done.unwrap_or_else(|why| {
        eprintln!("kontiki-chaos: {why}");
        ExitCode::from(2)
    })
}

fn code(verdict: Verdict) -> ExitCode {
    match verdict {
        Verdict::Pass => ExitCode::SUCCESS,
        Verdict::Undecided | Verdict::Fail => ExitCode::FAILURE,
    }
}

/// Runs the task in a sandbox of kernel namespaces (`room`) if this machine allows it, and
/// otherwise in this process.
fn run_in_a_room(cluster: &ClusterArgs, task: &Task) -> Result<ExitCode, String> {
    let mut missing = Vec::new();
    if cluster.inside {
        room::furnish()?;
    } else if cluster.no_room {
        missing.push(
            "--no-room: no namespaces, so proxies instead of a wire between the nodes, and no \
             disks of their own"
                .to_owned(),
        );
    } else {
        match room::run_inside().map_err(|error| error.to_string())? {
            Ok(status) => return Ok(ExitCode::from(status.code().unwrap_or(2) as u8)),
            Err(why) => missing.push(why),
        }
    }

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| error.to_string())?;
    runtime.block_on(async {
        tokio::select! {
            done = story::run(cluster, task, missing) => done.map(code),
            // Dropping the future and leaving the sandbox stops everything that the run started.
            _ = tokio::signal::ctrl_c() => {
                eprintln!("kontiki-chaos: interrupted; everything that was started is stopped");
                Ok(ExitCode::from(130))
            }
        }
    })
}
