//! Starts a local cluster or one of its nodes, waits until they serve, and tells the user how to reach them.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use super::control::{self, POLL_EVERY, Request, State};
use super::layout::Layout;
use super::logs;
use crate::args::local::{ClusterArgs, DEFAULT_DIR};
use crate::failure::Failure;
use crate::log::say;
use crate::output::{Output, Stop};

/// How long nodes have to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The variable in which a wrapper script gives its own name, for the commands that messages suggest.
const WRAPPER_VARIABLE: &str = "_KONTIKI_LOCAL_COMMAND";

/// Opens the cluster in `dir`, or creates it.
pub fn layout(dir: &Path, asked: &ClusterArgs) -> Result<Layout, Failure> {
    let Some(layout) = Layout::find(dir)? else {
        let layout = Layout::create(dir, asked)?;
        say(&format!("a new cluster in {}: {} nodes, {} partitions", dir.display(), layout.nodes, layout.partitions));
        return Ok(layout);
    };

    layout.check_shape(asked)?;
    let port = layout.grpc(1).port();
    if let Some(asked) = asked.base_port.filter(|asked| *asked != u32::from(port)) {
        say(&format!("the cluster keeps its base port {port}; wipe it to move it to {asked}"));
    }
    Ok(layout)
}

/// Returns the absolute path of a program that the user has named, because the supervisor may have another working directory.
pub fn program(named: Option<&Path>) -> Result<Option<PathBuf>, Failure> {
    let Some(named) = named else { return Ok(None) };
    match std::path::absolute(named) {
        Ok(path) if path.is_file() => Ok(Some(path)),
        _ => Err(Failure::refused(format!("there is no program {}; correct --program or KONTIKI_BIN", named.display()))),
    }
}

/// Starts a supervisor in the background, unless one runs. Returns whether it has started one.
pub async fn ensure_supervisor(layout: &Layout) -> Result<bool, Failure> {
    if control::is_supervised(layout) {
        return Ok(false);
    }

    let spawn = || {
        let log = File::create(layout.supervisor_log())?;
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["local", "supervise", "--dir"]).arg(&layout.dir);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()
    };
    let mut child = spawn().map_err(|error| Failure::file("starting the cluster's supervisor", &error))?;

    loop {
        let has_exited = !matches!(child.try_wait(), Ok(None));
        if control::is_supervised(layout) && control::ask(layout, Request::State).await.is_ok() {
            return Ok(!has_exited);
        }
        if has_exited {
            return Err(Failure::refused(
                logs::last_lines(&layout.supervisor_log(), 5).trim_start_matches("kontiki: ").trim_end(),
            ));
        }
        sleep(POLL_EVERY).await;
    }
}

/// Returns whether the node at this HTTP address is ready. It fails if nothing answers there.
async fn probe(address: SocketAddr) -> io::Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(format!("GET /readyz HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").as_bytes()).await?;

    let mut status = [0; 12];
    timeout(PROBE_TIMEOUT, stream.read_exact(&mut status)).await??;
    Ok(status.ends_with(b" 200"))
}

/// Returns why a node cannot become ready under the current faults.
fn obstacle(state: &State, node: u8) -> Option<String> {
    let own = &state.nodes[usize::from(node) - 1];
    let taking_part = state.nodes.iter().filter(|one| one.takes_part()).count();

    if own.is_paused {
        Some(format!("it is paused; `resume {node}` lets it continue"))
    } else if own.faults.is_isolated {
        Some("it is cut off; `heal` repairs its links".to_owned())
    } else if 2 * taking_part <= state.nodes.len() {
        Some("it needs a majority of the nodes; `status` shows which are missing".to_owned())
    } else {
        None
    }
}

/// Waits until a node is ready. If it runs but faults keep it from serving, returns the reason.
async fn await_ready(layout: &Layout, node: u8, deadline: Instant) -> Result<Option<String>, Failure> {
    let log = layout.log(node);
    let failed = |what: &str| {
        Failure::refused(format!("node {node} {what}; its log {} ends with:\n{}", log.display(), logs::last_lines(&log, 5)))
    };

    loop {
        let (_, state) = control::ask(layout, Request::State).await?;
        let own = &state.nodes[usize::from(node) - 1];
        if own.pid.is_none() {
            return Err(failed("ended before it served"));
        }
        if own.is_paused {
            return Ok(obstacle(&state, node));
        }

        match (probe(layout.http(node)).await, obstacle(&state, node)) {
            (Ok(_), Some(obstacle)) => return Ok(Some(obstacle)),
            (Ok(true), None) => return Ok(None),
            _ if Instant::now() > deadline => return Err(failed(&format!("does not serve after {READY_TIMEOUT:?}"))),
            _ => sleep(POLL_EVERY).await,
        }
    }
}

/// Starts one node, unless it runs, and says whether it serves.
pub async fn start_node(layout: &Layout, node: u8, program: Option<PathBuf>, output: Output) -> Result<(), Stop> {
    let (_, before) = control::ask(layout, Request::State).await?;
    if before.nodes[usize::from(node) - 1].pid.is_some() {
        let unused = if program.is_some() { "; to change its program, kill it first" } else { "" };
        say(&format!("node {node} runs already, and is left as it is{unused}"));
    } else {
        control::ask(layout, Request::Start(node, program)).await?;
    }

    let obstacle = await_ready(layout, node, Instant::now() + READY_TIMEOUT).await?;
    let human = || match &obstacle {
        None => format!("node {node} serves at {}", layout.grpc(node)),
        Some(obstacle) => format!("node {node} runs, but cannot serve yet: {obstacle}"),
    };
    output.confirm(human, || json!({ "node": node, "serves": obstacle.is_none() }))
}

/// Starts the nodes that do not run, and waits until all serve.
pub async fn start_all(layout: &Layout, program: Option<&Path>) -> Result<State, Failure> {
    let (_, before) = control::ask(layout, Request::State).await?;
    for one in before.nodes.iter().filter(|one| one.pid.is_none()) {
        control::ask(layout, Request::Start(one.node, program.map(Path::to_owned))).await?;
    }

    let deadline = Instant::now() + READY_TIMEOUT;
    for node in layout.all() {
        if let Some(obstacle) = await_ready(layout, node, deadline).await? {
            return Err(Failure::refused(format!("node {node} cannot serve: {obstacle}")));
        }
    }
    Ok(control::ask(layout, Request::State).await?.1)
}

/// Quotes a path for a shell, if that is needed.
fn quoted(path: &Path) -> String {
    let text = path.to_string_lossy();
    let is_plain = text.chars().all(|letter| letter.is_alphanumeric() || "/._-+:".contains(letter));
    if is_plain { text.into_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// This program, as the user has typed it.
fn typed_program() -> String {
    quoted(Path::new(&std::env::args_os().next().unwrap_or_else(|| "kontiki".into())))
}

/// Returns the command line up to the verb, as the user must type it to reach this cluster.
pub fn typed_command(layout: &Layout) -> String {
    std::env::var(WRAPPER_VARIABLE).unwrap_or_else(|_| {
        let is_default = std::path::absolute(DEFAULT_DIR).is_ok_and(|default| default == layout.dir);
        let dir = if is_default { String::new() } else { format!(" --dir {}", quoted(&layout.dir)) };
        format!("{} local{dir}", typed_program())
    })
}

/// Prints the cluster's addresses, and what to try. `how_to_stop` ends the list.
pub fn welcome(layout: &Layout, state: &State, how_to_stop: &str, output: Output) -> Result<(), Stop> {
    let endpoints = layout.endpoints().join(",");
    let console = format!("http://{}/", state.console);
    let program = typed_program();
    let command = typed_command(layout);
    let last = layout.nodes;

    let mut lines = vec!["the cluster serves".to_owned(), String::new()];
    lines.push(format!("  endpoints  export KONTIKI_ENDPOINTS={endpoints}"));
    lines.push(format!("  console    {console}"));
    for node in layout.all() {
        let log = layout.log(node);
        lines.push(format!(
            "  node {node}     gRPC {}   http://{}/metrics   log {}",
            layout.grpc(node),
            layout.http(node),
            log.display()
        ));
    }

    lines.push(String::new());
    lines.push(format!("  try        (after that export) {program} put greeting hello && {program} get greeting"));
    lines.push(format!("  load       {command} write"));
    lines.push(format!("  break      {command} kill {last}     (also start, pause, resume, isolate, slow and heal)"));
    lines.push(format!("  stop       {how_to_stop}"));
    lines.push(String::new());
    if env!("PROGRAM_VERSION_LINE").contains("unoptimised") {
        lines.push("This program is unoptimised, and several times slower than an installed one.".to_owned());
    }

    output.confirm(|| lines.join("\n"), || json!({ "endpoints": layout.endpoints(), "console": console, "nodes": state.nodes }))
}
