//! Starts a local cluster or one of its nodes, waits until they serve, and tells the user how to
//! reach them.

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

use super::control::{self, NodeState, POLL_EVERY, Request, State};
use super::layout::Layout;
use super::options::{self, Options, ServerOptions};
use super::{logs, members};
use crate::args::local::{ClusterArgs, DEFAULT_DIR, NodeArgs};
use crate::failure::Failure;
use crate::log::{note, say};
use crate::output::{Output, Stop};
use crate::text::for_shell;

/// How long nodes have to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a node that is ready has to serve etcd's API too.
const ETCD_TIMEOUT: Duration = Duration::from_secs(30);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The variable in which a wrapper script gives its own name, for the commands that messages
/// suggest.
const WRAPPER_VARIABLE: &str = "_KONTIKI_LOCAL_COMMAND";

/// Opens the cluster in `dir`, or creates it.
pub fn layout(dir: &Path, asked: &ClusterArgs) -> Result<Layout, Failure> {
    let Some(layout) = Layout::find(dir)? else {
        let layout = Layout::create(dir, asked)?;
        let has_boundaries = asked.options.iter().any(|word| word.starts_with("--boundaries"));
        let partitions = if has_boundaries {
            String::new()
        } else {
            format!(", {} partitions", layout.partitions)
        };
        say(&format!(
            "a new cluster in {}: {} nodes{partitions}",
            dir.display(),
            layout.initial_nodes
        ));
        return Ok(layout);
    };

    layout.check_shape(asked)?;
    let port = layout.grpc(1).port();
    if let Some(asked) = asked.base_port.filter(|asked| *asked != u32::from(port)) {
        say(&format!("the cluster keeps its base port {port}; wipe it to move it to {asked}"));
    }
    Ok(layout)
}

/// What the user has asked nodes to run.
pub struct Launch {
    program: Option<PathBuf>,
    options: Option<ServerOptions>,
}

impl Launch {
    /// Checks the program and the server options of `up` or `run`.
    pub fn of_cluster(asked: &ClusterArgs) -> Result<Self, Failure> {
        options::warn_of_variables();
        Self::new(asked.program.as_deref(), &asked.options)
    }

    /// Checks the program and the server options of `start` or `add`.
    pub fn of_node(asked: &NodeArgs) -> Result<Self, Failure> {
        Self::new(asked.program.as_deref(), &asked.options)
    }

    fn new(program: Option<&Path>, words: &[String]) -> Result<Self, Failure> {
        let options = ServerOptions::typed(words, program.is_none())?;
        Ok(Self { program: program.map(absolute_program).transpose()?, options })
    }
}

/// Returns the absolute path of a program that the user has named, because the supervisor may have
/// another working directory.
fn absolute_program(named: &Path) -> Result<PathBuf, Failure> {
    match std::path::absolute(named) {
        Ok(path) if path.is_file() => Ok(path),
        _ => Err(Failure::refused(format!(
            "there is no program {}; correct --program or KONTIKI_BIN",
            named.display()
        ))),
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
    let mut child =
        spawn().map_err(|error| Failure::file("starting the cluster's supervisor", &error))?;

    loop {
        let has_exited = !matches!(child.try_wait(), Ok(None));
        if control::is_supervised(layout) && control::state(layout).await.is_ok() {
            return Ok(!has_exited);
        }
        if has_exited {
            return Err(Failure::refused(
                logs::last_lines(&layout.supervisor_log(), 5)
                    .trim_start_matches("kontiki: ")
                    .trim_end(),
            ));
        }
        sleep(POLL_EVERY).await;
    }
}

/// Returns whether the node at this HTTP or etcd address is ready. It fails if nothing answers
/// there.
async fn probe(address: SocketAddr) -> io::Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    stream
        .write_all(
            format!("GET /readyz HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n")
                .as_bytes(),
        )
        .await?;

    let mut status = [0; 12];
    timeout(PROBE_TIMEOUT, stream.read_exact(&mut status)).await??;
    Ok(status.ends_with(b" 200"))
}

/// How a node's start has ended, if it has not failed.
enum Started {
    Ready,
    /// It runs, but this fault keeps it from serving.
    Hindered(String),
    /// It was decommissioned or removed.
    Excluded,
}

/// Returns why a node cannot become ready under the current faults.
fn obstacle(state: &State, own: &NodeState) -> Option<String> {
    let taking_part = state.nodes.iter().filter(|one| one.takes_part()).count();

    if own.is_paused {
        Some(format!("it is paused; `resume {}` lets it continue", own.node))
    } else if own.faults.is_isolated {
        Some("it is cut off; `heal` repairs its links".to_owned())
    } else if 2 * taking_part <= state.nodes.len() {
        Some("it needs a majority of the nodes; `status` shows which are missing".to_owned())
    } else {
        None
    }
}

/// Waits until a node is ready, or until it is clear that it will not be.
async fn await_started(layout: &Layout, node: u8, deadline: Instant) -> Result<Started, Failure> {
    let started = tokio::select! {
        started = await_ready(layout, node, deadline) => started?,
        () = members::await_exclusion(layout, node) => Started::Excluded,
    };
    if let (Started::Ready, Some(address)) = (&started, Options::load(layout)?.etcd(node)) {
        await_etcd(layout, node, address).await;
    }
    Ok(started)
}

/// Waits until a node serves etcd's API, whose namespace it may have to create first. A failure is
/// only a warning, because the cluster must run for its cause to be removed.
async fn await_etcd(layout: &Layout, node: u8, address: SocketAddr) {
    let served = async {
        while !probe(address).await.unwrap_or(false) {
            sleep(POLL_EVERY).await;
        }
    };
    if timeout(ETCD_TIMEOUT, served).await.is_err() {
        note(&format!(
            "warning: node {node} does not serve etcd's API; {} says why",
            layout.log(node).display()
        ));
    }
}

async fn await_ready(layout: &Layout, node: u8, deadline: Instant) -> Result<Started, Failure> {
    let log = layout.log(node);
    let failed = |what: &str| {
        Failure::refused(format!(
            "node {node} {what}; its log {} ends with:\n{}",
            log.display(),
            logs::last_lines(&log, 5)
        ))
    };

    loop {
        let state = control::state(layout).await?;
        let own = state.running(node).ok_or_else(|| failed("ended before it served"))?;
        let is_ready = if own.is_paused { Ok(false) } else { probe(layout.http(node)).await };

        match (is_ready, obstacle(&state, own)) {
            (Ok(_), Some(obstacle)) => return Ok(Started::Hindered(obstacle)),
            (Ok(true), None) => return Ok(Started::Ready),
            _ if Instant::now() > deadline => {
                return Err(failed(&format!("does not serve after {READY_TIMEOUT:?}")));
            }
            _ => sleep(POLL_EVERY).await,
        }
    }
}

/// Starts nodes with new options. If that fails, the cluster keeps its earlier options, so that the
/// next start does not fail too.
async fn with_options<T>(
    layout: &Layout,
    change: impl FnOnce(&Options) -> Options,
    start: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let before = Options::load(layout)?;
    let after = change(&before);
    if after == before {
        return start.await;
    }

    let state = control::state(layout).await?;
    let is_changed = |node: u8| {
        before.of(node).words != after.of(node).words || before.etcd(node) != after.etcd(node)
    };
    if let Some(node) =
        layout.all().into_iter().find(|node| state.running(*node).is_some() && is_changed(*node))
    {
        return Err(Failure::refused(format!(
            "node {node} runs with other options; stop it first, with `stop {node}` or `down`"
        )));
    }

    after.save(layout)?;
    let started = start.await;
    if started.is_err() {
        before.save(layout)?;
    }
    started
}

/// Starts one node, unless it runs. Returns the fault that keeps it from serving, if there is one.
async fn start_and_wait(
    layout: &Layout,
    node: u8,
    program: Option<PathBuf>,
) -> Result<Option<String>, Failure> {
    if layout.is_retired(node) {
        members::readmit(layout, node).await?;
    }

    let before = control::state(layout).await?;
    if before.running(node).is_some() {
        let unused = if program.is_some() { "; to change its program, stop it first" } else { "" };
        say(&format!("node {node} runs already, and is left as it is{unused}"));
    } else {
        control::ask(layout, Request::Start(node, program)).await?;
    }

    loop {
        match await_started(layout, node, Instant::now() + READY_TIMEOUT).await? {
            Started::Ready => return Ok(None),
            Started::Hindered(obstacle) => return Ok(Some(obstacle)),
            Started::Excluded => members::readmit(layout, node).await?,
        }
    }
}

/// Starts one node, unless it runs, and says whether it serves.
pub async fn start_node(
    layout: &Layout,
    node: u8,
    launch: Launch,
    output: Output,
) -> Result<(), Stop> {
    let Launch { program, options } = launch;
    let obstacle = with_options(
        layout,
        |kept| kept.with_own(node, options),
        start_and_wait(layout, node, program),
    )
    .await?;

    let id = if obstacle.is_none() { members::id_of(layout, node).await } else { None };
    let other_id = id
        .filter(|id| id.0 != u64::from(node))
        .map_or_default(|id| format!("; the cluster calls it {id}"));
    let human = match &obstacle {
        None => format!("node {node} serves at {}{other_id}", layout.grpc(node)),
        Some(obstacle) => format!("node {node} runs, but cannot serve yet: {obstacle}"),
    };
    output.confirm(human, json!({ "node": node, "serves": obstacle.is_none() }))
}

/// Adds a node to a running cluster, and says whether it serves. A node that does not start is not
/// kept.
pub async fn add_node(
    layout: &Layout,
    launch: Launch,
    timeout: Duration,
    output: Output,
) -> Result<(), Stop> {
    control::state(layout).await?;
    // With another node, the initial ones would try to join a cluster instead of creating it.
    members::connect(layout, timeout).await?.refresh_map().await?;
    let node = layout.add()?;

    let started = start_node(layout, node, launch, output).await;
    if started.is_err()
        && control::state(layout).await.is_ok_and(|state| state.running(node).is_none())
    {
        layout.undo_add(node)?;
    }
    started
}

/// Starts the nodes that do not run, and waits until all serve. Retires those that were
/// decommissioned or removed.
pub async fn start_all(
    layout: &Layout,
    asked: &ClusterArgs,
    launch: Launch,
) -> Result<State, Failure> {
    let Launch { program, options } = launch;
    let start = async {
        let before = control::state(layout).await?;
        for one in before.nodes.iter().filter(|one| one.pid.is_none()) {
            control::ask(layout, Request::Start(one.node, program.clone())).await?;
        }

        let deadline = Instant::now() + READY_TIMEOUT;
        for node in layout.all() {
            match await_started(layout, node, deadline).await? {
                Started::Ready => {}
                Started::Hindered(obstacle) => {
                    return Err(Failure::refused(format!("node {node} cannot serve: {obstacle}")));
                }
                Started::Excluded => {
                    control::ask(layout, Request::Retire(node)).await?;
                    say(&format!(
                        "node {node} was decommissioned or removed, so it is left out; \
                         `start {node}` lets it return"
                    ));
                }
            }
        }
        control::state(layout).await
    };
    with_options(layout, |kept| kept.with_asked(asked, options), start).await
}

/// This program, as the user has typed it.
fn typed_program() -> String {
    for_shell(&std::env::args_os().next().unwrap_or_else(|| "kontiki".into()).to_string_lossy())
}

/// Returns the command line up to the verb, as the user must type it to reach this cluster.
pub fn typed_command(layout: &Layout) -> String {
    std::env::var(WRAPPER_VARIABLE).unwrap_or_else(|_| {
        let is_default =
            std::path::absolute(DEFAULT_DIR).is_ok_and(|default| default == layout.dir);
        let dir = if is_default {
            String::new()
        } else {
            format!(" --dir {}", for_shell(&layout.dir.to_string_lossy()))
        };
        format!("{} local{dir}", typed_program())
    })
}

/// Prints the cluster's addresses, and what to try. `how_to_stop` ends the list.
pub fn welcome(
    layout: &Layout,
    state: &State,
    how_to_stop: &str,
    output: Output,
) -> Result<(), Stop> {
    let endpoints = layout.endpoints().join(",");
    let console = format!("http://{}/", state.console);
    let program = typed_program();
    let command = typed_command(layout);
    let last = layout.all().pop().unwrap_or(1);
    let options = Options::load(layout)?;
    let etcd: Vec<_> = layout
        .all()
        .into_iter()
        .filter_map(|node| options.etcd(node))
        .map(|address| address.to_string())
        .collect();

    let mut lines = vec!["the cluster serves".to_owned(), String::new()];
    lines.push(format!("  endpoints  export KONTIKI_ENDPOINTS={endpoints}"));
    if !etcd.is_empty() {
        lines.push(format!("  etcd       export ETCDCTL_ENDPOINTS={}", etcd.join(",")));
    }
    lines.push(format!("  console    {console}"));
    for node in layout.all() {
        let log = layout.log(node);
        lines.push(format!(
            "  node {node}     gRPC {}   http://{}/metrics   log {}",
            layout.grpc(node),
            layout.http(node),
            log.display()
        ));
        let words = &options.of(node).words;
        if !words.is_empty() {
            lines.push(format!("             options {}", words.join(" ")));
        }
    }

    lines.push(String::new());
    lines.push(format!(
        "  try        (after that export) {program} put greeting hello && {program} get greeting"
    ));
    lines.push(format!("  load       {command} write"));
    lines.push(format!(
        "  break      {command} kill {last}     (also stop, start, pause, resume, isolate, slow \
         and heal)"
    ));
    lines.push(format!("  grow       {command} add        (retire shrinks it)"));
    lines.push(format!("  stop       {how_to_stop}"));
    lines.push(String::new());
    if env!("PROGRAM_VERSION_LINE").contains("unoptimised") {
        lines.push(
            "This program is unoptimised, and several times slower than an installed one."
                .to_owned(),
        );
    }

    output.confirm(
        lines.join("\n"),
        json!({
            "endpoints": layout.endpoints(),
            "etcd": etcd,
            "console": console,
            "nodes": state.nodes,
        }),
    )
}
