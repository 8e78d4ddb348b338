//! `kontiki local`, and `scripts/local-cluster` around it: each verb has the effect that it
//! reports, and no node is left behind.

use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

use kontiki_launcher::ports::free_port;
use kontiki_launcher::{DEADLINE, ensure, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use proptest::collection::vec;
use proptest::sample::select;
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::TestRunner;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use crate::{KONTIKI, command, run};

/// The directory and the ports of a cluster. Removing the directory also ends a supervisor that a
/// failed test has left.
struct Local {
    folder: TempDir,
    base: u16,
}

impl Local {
    fn new() -> Self {
        static ALONE: std::sync::Mutex<()> = std::sync::Mutex::new(());
        let _alone = ALONE.lock().expect("nothing panics under it");
        let base = loop {
            let ports: Vec<u16> = (0..20).map(|_| free_port()).collect();
            if ports.windows(2).all(|pair| pair[1] == pair[0] + 1) {
                break ports[0];
            }
        };
        Self {
            folder: tempfile::Builder::new().prefix("a user's ").tempdir().expect("a folder"),
            base,
        }
    }

    fn dir(&self) -> PathBuf {
        self.folder.path().join("cluster")
    }

    fn aimed(&self, mut command: Command) -> Command {
        command
            .env("KONTIKI_CLUSTER_DIR", self.dir())
            .env("KONTIKI_BASE_PORT", self.base.to_string());
        command
    }

    fn command(&self, args: &[&str]) -> Command {
        self.aimed(command(&[&["local"], args].concat()))
    }

    async fn ok(&self, args: &[&str]) -> String {
        let (code, out, err) = run(&mut self.command(args)).await;
        assert_eq!(code, Some(0), "{args:?}: {out}{err}");
        out
    }

    async fn refuses(&self, args: &[&str], why: &str) {
        let (code, out, err) = run(&mut self.command(args)).await;
        assert!(
            code == Some(1) && err.contains(why) && out.is_empty(),
            "{args:?} ends with {code:?}: {out}{err}"
        );
    }

    /// Returns whether a write succeeds within the given time.
    async fn writes_within(&self, time: &str) -> bool {
        let endpoints = format!(
            "127.0.0.1:{},127.0.0.1:{},127.0.0.1:{}",
            self.base,
            self.base + 1,
            self.base + 2
        );
        run(&mut command(&["--endpoints", &endpoints, "--timeout", time, "put", "k", "v"])).await.0
            == Some(0)
    }

    fn listening_nodes(&self) -> usize {
        (0..3)
            .filter(|offset| TcpStream::connect(("127.0.0.1", self.base + offset)).is_ok())
            .count()
    }

    /// Starts the cluster in the foreground, and waits until it serves.
    async fn in_foreground(&self, args: &[&str]) -> (Child, Lines<BufReader<ChildStdout>>) {
        let mut child = self
            .command(&[&["--output", "json", "--partitions", "1"], args].concat())
            .spawn()
            .expect("started");
        let mut lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        assert_eq!(
            next(&mut lines).await["console"],
            format!("http://127.0.0.1:{}/", self.base + 9)
        );
        (child, lines)
    }

    async fn console(&self) -> String {
        let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", self.base + 9))
            .await
            .expect("the console listens");
        stream
            .write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            .await
            .expect("sent");
        let mut page = String::new();
        stream.read_to_string(&mut page).await.expect("read");
        page
    }

    async fn await_console_with(&self, node: u16) {
        eventually("the console shows the node", || async {
            let page = self.console().await;
            ensure(
                page.starts_with("HTTP/1.1 200")
                    && page.contains(&format!("127.0.0.1:{}", self.base + node - 1)),
                page,
            )
        })
        .await;
    }
}

async fn next(lines: &mut Lines<BufReader<ChildStdout>>) -> Value {
    let line = timeout(2 * DEADLINE, lines.next_line())
        .await
        .expect("in time")
        .expect("readable")
        .expect("one more line");
    serde_json::from_str(&line).expect("JSON")
}

/// Reads the writer's reports until one has acknowledged writes, or has none.
async fn await_rate(lines: &mut Lines<BufReader<ChildStdout>>, is_positive: bool) {
    let waited = async {
        while (next(lines).await["writes_per_second"].as_f64() > Some(0.0)) != is_positive {}
    };
    timeout(DEADLINE, waited).await.expect("the rate changes in time");
}

fn send(child: &Child, signal: Signal) {
    kill(Pid::from_raw(child.id().expect("it runs").cast_signed()), signal).expect("its own child");
}

#[tokio::test]
async fn each_fault_takes_a_node_out_and_the_writer_loses_nothing() {
    let local = Local::new();
    let (mut child, mut lines) = local.in_foreground(&["--write"]).await;
    await_rate(&mut lines, true).await;

    // With node 1 dead, writes need both other nodes, so each further fault shows.
    local.ok(&["kill", "1"]).await;
    assert_eq!(local.listening_nodes(), 2);
    for (fault, repair) in [("pause", "resume"), ("isolate", "heal")] {
        assert!(local.writes_within("50s").await);
        local.ok(&[fault, "2"]).await;
        assert!(!local.writes_within("1s").await, "a write succeeds after `{fault}`");
        await_rate(&mut lines, false).await;
        local.ok(&[repair, "2"]).await;
        await_rate(&mut lines, true).await;
    }
    eventually("the console shows the cluster without node 1", || async {
        let page = local.console().await;
        ensure(page.starts_with("HTTP/1.1 200"), page)
    })
    .await;

    local.ok(&["slow", "3", "--delay", "2s"]).await;
    assert!(!local.writes_within("3s").await, "a write takes less than a round trip");
    assert!(local.ok(&["heal"]).await.contains("node 1 still does not run"));
    assert!(local.ok(&["start", "1"]).await.contains("node 1 serves"));
    assert!(local.writes_within("50s").await);

    send(&child, Signal::SIGINT);
    let verdict = loop {
        let line = next(&mut lines).await;
        if line["lost"] == 0 {
            break line;
        }
    };
    assert!(
        verdict["acknowledged"].as_u64() > Some(0)
            && verdict["longest_pause_ms"].as_u64() >= Some(1000),
        "{verdict}"
    );
    assert!(
        timeout(DEADLINE, child.wait()).await.expect("in time").expect("its own child").success()
    );
    assert_eq!(local.listening_nodes(), 0);
}

#[tokio::test]
async fn the_cluster_grows_and_shrinks_and_the_writer_loses_nothing() {
    let local = Local::new();
    let (mut child, mut lines) = local.in_foreground(&["--write"]).await;
    await_rate(&mut lines, true).await;
    local.await_console_with(1).await;
    local.refuses(&["retire", "1"], "`add` starts another node").await;

    for node in ["4", "5"] {
        assert!(local.ok(&["add"]).await.contains(&format!("node {node} serves")));
    }
    local.ok(&["retire", "1"]).await;
    local.ok(&["stop", "2"]).await;
    local.ok(&["retire", "2"]).await;
    assert_eq!(local.listening_nodes(), 1);
    local.refuses(&["kill", "2"], "has left the cluster").await;
    local.await_console_with(5).await;

    send(&child, Signal::SIGINT);
    while next(&mut lines).await["lost"] != 0 {}
    assert!(
        timeout(DEADLINE, child.wait()).await.expect("in time").expect("its own child").success()
    );

    let again: Value =
        serde_json::from_str(&local.ok(&["--output", "json", "up"]).await).expect("JSON");
    assert_eq!(
        again["endpoints"],
        json!([2, 3, 4].map(|offset| format!("127.0.0.1:{}", local.base + offset)))
    );
    assert!(local.ok(&["start", "1"]).await.contains("the cluster calls it n6"));
    local.ok(&["wipe"]).await;
    assert!(!local.dir().exists());
}

#[tokio::test]
async fn the_cluster_starts_again_after_a_node_was_removed() {
    let local = Local::new();
    local.ok(&["up", "--partitions", "1"]).await;
    local.ok(&["kill", "1"]).await;
    let survivor = format!("127.0.0.1:{}", local.base + 1);
    eventually("the dead node is removed", || async {
        let (code, _, err) =
            run(&mut command(&["--endpoints", &survivor, "node", "remove", "1"])).await;
        ensure(code == Some(0), err)
    })
    .await;

    local.ok(&["down"]).await;
    local.ok(&["up"]).await;
    assert_eq!(local.listening_nodes(), 2);
    assert!(local.writes_within("50s").await);
    assert!(local.ok(&["start", "1"]).await.contains("the cluster calls it n4"));
    local.ok(&["wipe"]).await;
}

/// Runs commands, which may be refused, and asserts that the cluster then starts with its data. A
/// command that waits for a fault to be repaired is interrupted, as its user would do.
async fn assert_starts_after(nodes: u8, commands: &[String]) {
    println!("with {nodes} nodes: {commands:?}");
    let local = Local::new();
    local.ok(&["up", "--partitions=1", &format!("--nodes={nodes}")]).await;
    assert!(local.writes_within("50s").await);

    for line in commands {
        let mut command = local.command(&line.split(' ').collect::<Vec<_>>());
        let ended = timeout(Duration::from_secs(10), command.output()).await;
        println!("{line}: {ended:?}");
    }

    local.ok(&["down"]).await;
    let up: Value = serde_json::from_str(&local.ok(&["--output=json", "up"]).await).expect("JSON");
    for endpoint in up["endpoints"].as_array().expect("a list") {
        let endpoint = endpoint.as_str().expect("an address");
        let (_, out, err) = run(&mut command(&["--endpoints", endpoint, "get", "k"])).await;
        assert_eq!(out, "v\n", "{endpoint}: {err}");
    }
    local.ok(&["wipe"]).await;
}

#[tokio::test]
async fn the_cluster_starts_again_with_its_initial_nodes_under_new_ids() {
    assert_starts_after(3, &["add", "retire 2", "start 2", "retire 4"].map(String::from)).await;
}

#[tokio::test]
async fn the_cluster_starts_again_after_drawn_commands() {
    // `N` stands for a drawn node.
    let episodes = vec![
        "add, retire N",
        "add, retire N, start N",
        "retire N",
        "start N",
        "kill N",
        "stop N, add",
        "pause N",
        "isolate N, add, heal",
        "slow N",
        "down, start N",
        "down, up",
    ];
    let draws = (1..=3_u8, vec((select(episodes), 1..=4_u8), 5));
    let (nodes, drawn) = draws.new_tree(&mut TestRunner::default()).expect("drawn").current();

    let commands = drawn.iter().flat_map(|(episode, node)| {
        episode.split(", ").map(move |line| line.replace('N', &node.to_string()))
    });
    assert_starts_after(nodes, &commands.collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn the_cluster_starts_again_after_an_add_before_its_creation() {
    let local = Local::new();
    local.refuses(&["up", "--partitions=1", "--", "--memory=1"], "ended before it served").await;
    assert!(local.ok(&["start", "1"]).await.contains("needs a majority"));

    let (code, out, err) = run(&mut local.command(&["--timeout=1s", "add"])).await;
    assert_eq!(code, Some(3), "{out}{err}");
    local.ok(&["up"]).await;
    local.ok(&["wipe"]).await;
}

#[tokio::test]
async fn options_reach_the_nodes_and_are_kept_unless_they_fail() {
    let local = Local::new();
    // These are the HTTP ports of nodes that this test does not have.
    let etcd = local.base + 17;
    let serves_etcd = || TcpStream::connect(("127.0.0.1", etcd)).is_ok();
    let last_budget = || {
        let log = std::fs::read_to_string(local.dir().join("node-1.log")).expect("a log");
        log.rsplit("the memory budget is ").next().expect("a part")[..7].to_owned()
    };

    for (option, why) in
        [("--listen=127.0.0.1:1", "use --base-port"), ("--memroy=1GiB", "'--memroy'")]
    {
        let (code, _, err) = run(&mut local.command(&["up", "--", option])).await;
        assert!(code == Some(2) && err.contains(why) && !local.dir().exists(), "{option}: {err}");
    }

    let mut up = local.command(&[
        "up",
        "--nodes=1",
        "--partitions=1",
        "--etcd",
        &etcd.to_string(),
        "--",
        "--memory",
        "200MiB",
    ]);
    let (code, out, err) = run(up.env("KONTIKI_ZONE", "a")).await;
    assert!(code == Some(0) && err.contains("the nodes ignore KONTIKI_ZONE"), "{out}{err}");
    local.refuses(&["up", "--", "--memory", "300MiB"], "runs with other options").await;
    local.refuses(&["add", "--", "--memory", "1"], "ended before it served").await;
    local.refuses(&["kill", "2"], "there is no node 2").await;

    local.ok(&["down"]).await;
    local.refuses(&["up", "--", "--memory", "1"], "ended before it served").await;
    local.ok(&["up"]).await;
    assert_eq!(last_budget(), "200 MiB");
    assert!(serves_etcd());

    local.ok(&["stop", "1"]).await;
    local.ok(&["start", "1", "--", "--memory", "300MiB"]).await;
    assert_eq!(last_budget(), "300 MiB");

    local.ok(&["down"]).await;
    assert!(!local.ok(&["up", "--forget-options"]).await.contains("--memory"));
    assert!(!serves_etcd());
    local.ok(&["wipe"]).await;
}

#[tokio::test]
async fn no_node_outlives_a_killed_supervisor() {
    let local = Local::new();
    let (child, _lines) = local.in_foreground(&[]).await;
    local.ok(&["pause", "2"]).await;

    send(&child, Signal::SIGKILL);
    eventually("all nodes have stopped", || async {
        ensure(local.listening_nodes() == 0, "one listens")
    })
    .await;
    local.refuses(&["resume", "2"], "does not run").await;
    local.ok(&["wipe"]).await;
}

#[tokio::test]
async fn a_verb_that_would_do_nothing_is_refused() {
    let local = Local::new();
    local.refuses(&["kill", "1"], "there is no cluster").await;
    let taken = TcpListener::bind(("127.0.0.1", local.base + 11)).expect("a free port");
    local.refuses(&["up"], "which node 2 needs, is taken").await;
    drop(taken);

    local.ok(&["up", "--partitions", "1"]).await;
    local.refuses(&["up", "--nodes", "5"], "has 3 nodes").await;
    local.refuses(&["run"], "runs already").await;
    local.refuses(&["kill", "4"], "from 1 to 3").await;
    local.refuses(&["resume", "1"], "is not paused").await;
    assert_eq!(local.ok(&["heal"]).await, "no link was cut or slow\n");

    local.ok(&["kill", "1"]).await;
    local.refuses(&["kill", "1"], "does not run").await;
    local.refuses(&["pause", "1"], "does not run").await;
    local.ok(&["isolate", "1"]).await;
    assert!(local.ok(&["start", "1"]).await.contains("cannot serve yet: it is cut off"));

    std::fs::write(local.dir().join("notes"), "mine").expect("written");
    local.ok(&["wipe"]).await;
    assert_eq!(local.listening_nodes(), 0);
    assert_eq!(std::fs::read_dir(local.dir()).expect("it stays").count(), 1);
    local.refuses(&["wipe"], "is not a local cluster").await;
}

#[tokio::test]
async fn the_script_keeps_data_and_program_and_builds_nothing() {
    let local = Local::new();
    let script = async |args: &[&str], program: &str| {
        let mut command = local.aimed(
            kontiki_launcher::command(concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/../../scripts/local-cluster"
            ))
            .into(),
        );
        // Without cargo in PATH, a build would fail.
        command.args(args).env("KONTIKI_BIN", program).env("PATH", "/usr/bin:/bin");
        let output =
            timeout(2 * DEADLINE, command.output()).await.expect("in time").expect("started");
        (
            output.status.code(),
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
        )
    };

    let (code, said) = script(&["up", "--nodes", "1", "--partitions", "1"], KONTIKI).await;
    assert!(code == Some(0) && local.writes_within("50s").await, "{said}");
    for (verb, code, text) in [
        (&["kill", "1"][..], 0, "local-cluster start 1"),
        (&["status"], 3, "node 1 does not run"),
        (&["down"], 0, "stopped"),
        (&["down"], 0, "no node was running"),
        (&["start", "1"], 0, "node 1 serves"),
    ] {
        let said = script(verb, "").await;
        assert!(said.0 == Some(code) && said.1.contains(text), "{verb:?}: {said:?}");
    }

    let kept =
        run(&mut command(&["--endpoints", &format!("127.0.0.1:{}", local.base), "get", "k"])).await;
    assert_eq!(kept.1, "v\n", "{kept:?}");
    assert_eq!(script(&["wipe"], "").await, (Some(0), "wiped\n".to_owned()));
    assert!(!local.dir().exists() && local.listening_nodes() == 0);
}
