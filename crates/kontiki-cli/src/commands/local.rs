//! `local`: a cluster of real processes on this machine, and the verbs that break it. It needs no
//! root, and nothing that macOS lacks.
//!
//! ```text
//!   kill, pause, isolate, ... ── control ──> supervisor ──┬── node 1 ──┐
//!                                                         ├── node 2 ──┼── relay: cuts or delays their links
//!   writer, other clients ── directly to the nodes        ├── node 3 ──┘
//!                                                         └── console
//! ```
//!
//! `run` has the supervisor in its own process, and `up` starts one in the background.

mod console;
mod control;
mod launch;
mod layout;
mod logs;
mod members;
mod node;
mod options;
mod relay;
mod supervisor;
mod writer;

use std::path::Path;
use std::time::Duration;

use futures::FutureExt as _;
use serde_json::json;
use tokio::time::sleep;

use self::control::{Lock, NodeState, Request};
use self::launch::Launch;
use self::layout::Layout;
use self::members::connect;
pub use self::node::stop_with_supervisor;
use self::relay::Faults;
pub use self::relay::dial;
use self::supervisor::Supervisor;
use super::cluster;
use crate::args::local::{ClusterArgs, LocalArgs, LocalCommand, RunArgs};
use crate::failure::Failure;
use crate::log::say;
use crate::output::{Output, Stop};
use crate::signals::Signals;

/// Runs a `local` subcommand. `timeout` applies to the calls of `status`, `add` and `retire`, and
/// to the writer's final reads.
pub async fn run(args: LocalArgs, timeout: Duration, output: Output) -> Result<(), Stop> {
    let dir = std::path::absolute(&args.dir).map_err(Failure::on_path("finding", &args.dir))?;
    let open = || Layout::open(&dir);
    let of_node = |node| open().and_then(|layout| layout.check_known(node).map(|()| layout));
    let change = async |request| change(&open()?, request, output).await;

    match args.into_command()? {
        LocalCommand::Run(asked) => run_in_foreground(&dir, asked, timeout, output).await,
        LocalCommand::Up(asked) => up(&dir, &asked, output).await,
        LocalCommand::Supervise => supervise(&open()?).await,
        LocalCommand::Down => {
            let done = stop(&open()?).await?;
            output.confirm(&done, json!({ "message": done }))
        }
        LocalCommand::Wipe => wipe(&dir, output).await,
        LocalCommand::Status => status(&open()?, timeout, output).await,
        LocalCommand::Start { node, server } => {
            let layout = of_node(node.node)?;
            let launch = Launch::of_node(&server)?;
            launch::ensure_supervisor(&layout).await?;
            launch::start_node(&layout, node.node, launch, output).await
        }
        LocalCommand::Add(server) => {
            launch::add_node(&open()?, Launch::of_node(&server)?, timeout, output).await
        }
        LocalCommand::Retire(one) => retire(&open()?, one.node, timeout, output).await,
        LocalCommand::Stop(one) => change(Request::Stop(one.node)).await,
        LocalCommand::Kill(one) => change(Request::Kill(one.node)).await,
        LocalCommand::Pause(one) => change(Request::Pause(one.node)).await,
        LocalCommand::Resume(one) => change(Request::Resume(one.node)).await,
        LocalCommand::Isolate(one) => change(Request::Isolate(one.node)).await,
        LocalCommand::Slow { node, delay } => {
            change(Request::Slow(node.node, delay.as_millis() as u64)).await
        }
        LocalCommand::Heal { node } => change(Request::Heal(node)).await,
        LocalCommand::Write { time } => write(&open()?, time, timeout, output).await,
        LocalCommand::Logs(one) => logs::follow(&of_node(one.node)?.log(one.node)).await,
    }
}

async fn run_in_foreground(
    dir: &Path,
    asked: RunArgs,
    timeout: Duration,
    output: Output,
) -> Result<(), Stop> {
    let launch = Launch::of_cluster(&asked.cluster)?;
    let layout = launch::layout(dir, &asked.cluster)?;
    let mut signals = Signals::listen();
    let mut supervisor = tokio::spawn(Supervisor::open(&layout).await?.serve());

    let session = async {
        let state = tokio::select! {
            state = launch::start_all(&layout, &asked.cluster, launch) => state?,
            _ = signals.next() => return Ok(()),
        };
        launch::welcome(&layout, &state, "Ctrl-C", output)?;

        let interrupted = signals.next().map(drop);
        if !asked.write {
            interrupted.await;
            return Ok(());
        }
        writer::run(&connect(&layout, timeout).await?, output, interrupted).await
    };
    let ended = tokio::select! {
        ended = session => ended,
        // Another command has stopped the cluster.
        _ = &mut supervisor => return Ok(()),
    };

    // A second signal now ends this process at once, and the nodes stop by themselves.
    drop(signals);
    control::ask(&layout, Request::Down).await?;
    ended
}

async fn up(dir: &Path, asked: &ClusterArgs, output: Output) -> Result<(), Stop> {
    let launch = Launch::of_cluster(asked)?;
    let layout = launch::layout(dir, asked)?;
    let is_new_supervisor = launch::ensure_supervisor(&layout).await?;

    let started = launch::start_all(&layout, asked, launch).await;
    if started.is_err() && is_new_supervisor {
        // The first error is the one to report.
        let _ = control::ask(&layout, Request::Down).await;
    }

    let how_to_stop =
        format!("{} down     (wipe also removes the data)", launch::typed_command(&layout));
    launch::welcome(&layout, &started?, &how_to_stop, output)
}

async fn supervise(layout: &Layout) -> Result<(), Stop> {
    // Leave the terminal's session, so that neither Ctrl-C nor closing the terminal stops the
    // cluster.
    nix::unistd::setsid().map_err(|error| Failure::file("leaving the terminal", &error.into()))?;
    let mut signals = Signals::listen();
    let mut supervisor = tokio::spawn(Supervisor::open(layout).await?.serve());

    tokio::select! {
        _ = &mut supervisor => {}
        _ = signals.next() => drop(control::ask(layout, Request::Down).await?),
    }
    Ok(())
}

/// Stops whatever runs, and returns a sentence that says what was done.
async fn stop(layout: &Layout) -> Result<String, Failure> {
    if control::is_supervised(layout) {
        return Ok(control::ask(layout, Request::Down).await?.0);
    }

    let _lock = Lock::take(layout).await?;
    Ok(format!("no node was running; the data stays in {}", layout.dir.display()))
}

async fn wipe(dir: &Path, output: Output) -> Result<(), Stop> {
    let confirm = |done: String| output.confirm(&done, json!({ "message": done }));
    if !dir.exists() {
        return confirm(format!("there is nothing in {}", dir.display()));
    }
    let foreign = || {
        format!(
            "{} is not a local cluster (it has no cluster.env); remove it yourself if you mean it",
            dir.display()
        )
    };
    let layout = Layout::find(dir)?.ok_or_else(|| Failure::refused(foreign()))?;

    stop(&layout).await?;
    let _lock = Lock::take(&layout).await?;

    if !layout.remove()? {
        say(&format!("{} also holds files that are not of this cluster; they stay", dir.display()));
    }
    confirm("wiped".to_owned())
}

/// Injects or repairs a fault.
async fn change(layout: &Layout, request: Request, output: Output) -> Result<(), Stop> {
    let undo = match request {
        Request::Kill(node) | Request::Stop(node) | Request::Retire(node) => {
            Some(format!("start {node}"))
        }
        Request::Pause(node) => Some(format!("resume {node}")),
        Request::Isolate(_) | Request::Slow(..) => Some("heal".to_owned()),
        _ => None,
    };

    let (done, state) = control::ask(layout, request).await?;
    let hint = undo
        .map_or_default(|verb| format!("; to undo that: {} {verb}", launch::typed_command(layout)));
    output.confirm(format!("{done}{hint}"), json!({ "message": done, "nodes": state.nodes }))
}

async fn retire(layout: &Layout, node: u8, timeout: Duration, output: Output) -> Result<(), Stop> {
    layout.check_node(node)?;
    // Without this cluster's supervisor, another cluster might answer at its ports.
    control::state(layout).await?;

    members::decommission(layout, node, timeout).await?;
    change(layout, Request::Retire(node), output).await
}

fn describe(one: &NodeState) -> String {
    let mut text = match one.pid {
        Some(pid) => format!("node {} runs as process {pid}", one.node),
        None => format!("node {} does not run", one.node),
    };
    if one.is_paused {
        text += ", and is paused";
    }
    if one.faults.is_isolated {
        text += "; it is cut off from the other nodes";
    } else if one.faults.delay_ms > 0 {
        text += &format!("; its links take {} ms in each direction", one.faults.delay_ms);
    }
    text
}

async fn status(layout: &Layout, timeout: Duration, output: Output) -> Result<(), Stop> {
    let nodes = if control::is_supervised(layout) {
        control::state(layout).await?.nodes
    } else {
        let stopped =
            |node| NodeState { node, pid: None, is_paused: false, faults: Faults::default() };
        layout.all().into_iter().map(stopped).collect()
    };
    output.print(
        nodes.iter().map(describe).collect::<Vec<_>>().join("\n"),
        json!({ "nodes": nodes }),
    )?;

    if nodes.iter().all(|one| one.pid.is_none()) {
        return Err(Failure::unavailable("no node runs").into());
    }
    let client = connect(layout, timeout).await?;
    cluster::status(&client, output).await?;

    // A node that has just been cut off still answers, and has not noticed yet.
    match nodes
        .iter()
        .find(|one| !one.takes_part() && !members::has_left(&client.map(), layout, one.node))
    {
        Some(one) => Err(Failure::unavailable(describe(one)).into()),
        None => Ok(()),
    }
}

async fn write(
    layout: &Layout,
    time: Option<Duration>,
    timeout: Duration,
    output: Output,
) -> Result<(), Stop> {
    // Without this cluster's supervisor, another cluster might answer at its ports.
    control::state(layout).await?;
    let client = connect(layout, timeout).await?;

    let mut signals = Signals::listen();
    let stop = async move {
        tokio::select! {
            () = sleep(time.unwrap_or(Duration::MAX)) => {}
            _ = signals.next() => {}
        }
    };
    writer::run(&client, output, stop).await
}
