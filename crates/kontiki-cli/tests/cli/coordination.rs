//! `watch`, `put --ttl`, `lock` and `lease`, as a script uses them.

use std::os::unix::process::ExitStatusExt as _;
use std::process::Stdio;

use kontiki_launcher::{ensure, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout};
use tokio::time::timeout;

use crate::{DEADLINE, Server};

/// A long-running command.
struct Running {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Running {
    fn start(server: &Server, args: &[&str]) -> Self {
        let mut child = server.command(args).stdin(Stdio::piped()).spawn().expect("it starts");
        Self { lines: BufReader::new(child.stdout.take().expect("piped")).lines(), child }
    }

    async fn line(&mut self) -> String {
        timeout(DEADLINE, self.lines.next_line())
            .await
            .expect("in time")
            .expect("text")
            .expect("one more line")
    }

    /// Returns the words of the next line, without the leading version.
    async fn event(&mut self) -> String {
        self.line().await.split_whitespace().skip(1).collect::<Vec<_>>().join(" ")
    }

    async fn object(&mut self) -> Value {
        serde_json::from_str(&self.line().await).expect("JSON")
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id().expect("it runs") as i32), signal)
            .expect("own children can be signalled");
    }

    /// Waits until no process holds the command's standard error open. Returns the exit code, as a
    /// shell reports it, and the standard error.
    async fn end(&mut self) -> (Option<i32>, String) {
        let mut err = self.child.stderr.take().expect("piped");
        let mut said = String::new();
        timeout(DEADLINE, err.read_to_string(&mut said))
            .await
            .expect("all its processes end")
            .expect("text");
        let status = self.child.wait().await.expect("its own child");
        (status.code().or(status.signal().map(|signal| 128 + signal)), said)
    }
}

/// Waits until there are `count` leases, and returns them.
pub(crate) async fn leases(server: &Server, count: usize) -> Vec<Value> {
    let counted = || async {
        let listed: Value =
            serde_json::from_str(&server.ok(&["lease", "list", "-o", "json"]).await).expect("JSON");
        let leases = listed["leases"].as_array().expect("a list").clone();
        ensure(leases.len() == count, listed).map(|()| leases)
    };
    eventually(&format!("there are {count} leases"), counted).await
}

#[tokio::test]
async fn a_watch_prints_rows_and_writes_and_goes_on_behind_its_mark() {
    let server = Server::start(&[], &[], Stdio::null()).await;
    server.ok(&["put", "svc/1", "one\nline"]).await;
    let mut watch = Running::start(&server, &["watch", "--prefix", "svc/", "--rows"]);
    assert_eq!(watch.event().await, r"put svc/1 one\x0aline");
    server.ok(&["put", "other", "v"]).await;
    server.ok(&["delete", "svc/1"]).await;
    assert_eq!(watch.event().await, "deleted svc/1");
    assert!(server.ok(&["put", "--ttl", "500ms", "svc/2", "two"]).await.ends_with(", for 500ms\n"));
    assert_eq!([watch.event().await, watch.event().await], ["put svc/2 two", "expired svc/2"]);
    watch.signal(Signal::SIGINT);
    let (code, said) = watch.end().await;
    let (_, mark) = said.trim().split_once("to resume, add --after ").expect("advice");
    assert_eq!(code, Some(130));

    let put: Value =
        serde_json::from_str(&server.ok(&["put", "svc/3", "three", "-o", "json"]).await)
            .expect("JSON");
    let mut watch = Running::start(
        &server,
        &["watch", "--prefix", "svc/", "--after", mark, "--keys-only", "-o", "json"],
    );
    assert_eq!(watch.object().await, json!({ "type": "mark", "mark": mark, "age_ms": null }));
    assert_eq!(
        watch.object().await,
        json!({ "type": "put", "key": "svc/3", "version": put["version"] })
    );
    assert_eq!(watch.object().await["type"], "mark");

    let stranger = Server::start(&[], &[], Stdio::null()).await;
    let (code, _, said) = stranger.run(&["watch", "--prefix", "svc/", "--after", mark]).await;
    assert!(code == Some(2) && said.contains("start over with --rows"), "{code:?}: {said}");
}

#[tokio::test]
async fn a_lock_runs_commands_in_turn_and_exits_as_they_do() {
    let server = Server::start(&[], &[], Stdio::null()).await;
    let script = ["lock", "job", "--", "sh", "-c", "echo $KONTIKI_LOCK_NUMBER; read go; exit 7"];
    let mut first = Running::start(&server, &script);
    let number: u64 = first.line().await.parse().expect("a number");
    for patience in [&["--no-wait"][..], &["--wait", "200ms"]] {
        let (code, out, said) =
            server.run(&[&["lock", "job"], patience, &["--", "echo", "ran"]].concat()).await;
        assert!(
            code == Some(1)
                && out.is_empty()
                && said.contains("another client holds the lock `job`"),
            "{code:?}: {said}"
        );
    }
    let mut leaving = Running::start(&server, &["lock", "job", "--ttl", "1h", "--", "true"]);
    leases(&server, 2).await;
    leaving.signal(Signal::SIGTERM);
    assert_eq!(leaving.end().await.0, Some(128 + 15));
    leases(&server, 1).await;

    let mut second = Running::start(&server, &script);
    leases(&server, 2).await;
    drop(first.child.stdin.take());
    assert_eq!(first.end().await.0, Some(7));
    assert!(second.line().await.parse::<u64>().expect("a number") > number);
    second.signal(Signal::SIGTERM);
    assert_eq!(second.end().await.0, Some(128 + 15), "the signal is passed on");

    let (code, _, said) = server.run(&["lock", "job", "--", "no-such-command"]).await;
    assert!(
        code == Some(127) && said.contains("running `no-such-command` failed"),
        "{code:?}: {said}"
    );
    assert_eq!(server.ok(&["lease", "list"]).await, "there is no lease\n");
}

#[tokio::test]
async fn a_command_whose_lease_is_ended_is_stopped_with_all_its_processes() {
    let server = Server::start(&[], &[], Stdio::null()).await;
    // The second process ignores SIGTERM, and outlives the first.
    let script = "trap 'echo told; exit' TERM; (trap '' TERM; echo holds; sleep 100) & wait";
    let mut holder =
        Running::start(&server, &["lock", "job", "--kill-after", "1s", "--", "sh", "-c", script]);
    assert_eq!(holder.line().await, "holds");
    let lease = leases(&server, 1).await.remove(0);
    let id = lease["id"].as_str().expect("text");
    assert_eq!(
        (&lease["at"], &lease["key_count"], &lease["ttl_ms"]),
        (&json!("job/.lock/"), &json!(1), &json!(11_500))
    );
    assert!(server.ok(&["lease", "show", id]).await.contains("\nKEY\njob/.lock/"));
    assert_eq!(
        server.ok(&["lease", "end", id]).await,
        format!("revoked the lease {id} at `job/.lock/`, with 1 key\n")
    );
    assert_eq!(holder.line().await, "told");
    let (code, said) = holder.end().await;
    assert!(code == Some(75) && said.contains("the lock `job` was lost"), "{code:?}: {said}");
    assert_eq!(server.run(&["lease", "end", id]).await.0, Some(1));
}

#[tokio::test]
async fn a_command_is_stopped_when_the_cluster_falls_silent() {
    let mut server = Server::start(&[], &[], Stdio::null()).await;
    let mut holder = Running::start(
        &server,
        &["lock", "job", "--ttl", "3s", "--", "sh", "-c", "echo holds; exec sleep 100"],
    );
    assert_eq!(holder.line().await, "holds");
    server.process.kill().expect("its own child");
    assert_eq!(holder.end().await.0, Some(75));
}
