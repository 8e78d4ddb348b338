//! Tests a process that temporarily runs out of file descriptors.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use futures::future::join_all;
use kontiki_tests::processes::Server;
use kontiki_tests::program;
use tokio::net::TcpStream;
use tokio::time::{Duration, Instant, sleep};

use super::Alone;

/// The server's limit on open files, and a number of connections that exceeds it.
const FILES: u64 = 160;
const CONNECTIONS: usize = 200;

/// Sets a running process's limit on open files, including sockets.
fn allow(server: &Server, files: u64) {
    let pid = server.pid().expect("it runs").to_string();
    let limited =
        Command::new("prlimit").args(["--pid", &pid, &format!("--nofile={files}:")]).status();
    assert!(limited.expect("prlimit runs").success());
}

fn open_files(server: &Server) -> u64 {
    let folder = format!("/proc/{}/fd", server.pid().expect("it runs"));
    std::fs::read_dir(folder).expect("own children can be looked at").count() as u64
}

/// Other code in the process, such as the host application, has used up all descriptors.
#[tokio::test(flavor = "multi_thread")]
async fn none_is_left() {
    let folder = tempfile::tempdir().expect("a folder");
    let server = Server::alone(folder.path());
    let mut alone = Alone::start(folder, server).await;
    let before = open_files(&alone.server);
    allow(&alone.server, before);
    alone.write_until_refused().await;
    allow(&alone.server, 1024);
    alone.goes_on().await;
}

/// Waits until the port is listed as a problem, or until it is not.
async fn await_listing(alone: &Alone, is_listed: bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let problems = alone.client.problems().await.expect("an open connection is served");
        if problems.iter().any(|problem| problem.code == "port-unavailable") == is_listed {
            return;
        }
        assert!(Instant::now() < deadline, "{problems:#?}");
        sleep(Duration::from_millis(100)).await;
    }
}

/// Writes a script that starts the server with low limits on open files.
fn limited(folder: &Path) -> PathBuf {
    let path = folder.join("limited");
    let kontiki = program::kontiki();
    let script = format!(
        "#!/bin/sh\nulimit -S -n 64 && ulimit -H -n {FILES} && exec '{}' \"$@\"\n",
        kontiki.display()
    );
    fs::write(&path, script).expect("written");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("it can be run");
    path
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(
    not(optimised),
    ignore = "it keeps even optimised nodes busy against real deadlines: make test-all"
)]
async fn connections_leave_some_for_the_data() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut server = Server::alone(folder.path());
    server.run_by(&limited(folder.path()));
    let mut alone = Alone::start(folder, server).await;
    let limits =
        fs::read_to_string(format!("/proc/{}/limits", alone.server.pid().expect("it runs")))
            .expect("readable");
    let open_files: Vec<&str> = limits
        .lines()
        .find(|line| line.starts_with("Max open files"))
        .expect("listed")
        .split_whitespace()
        .collect();
    assert_eq!(open_files[3..5], ["160", "160"], "the program takes what it may have");
    let leaked = join_all((0..CONNECTIONS).map(|_| TcpStream::connect(alone.server.addr()))).await;
    assert!(leaked.iter().all(Result::is_ok), "those beyond the limit wait in the kernel's queue");
    alone.server.says("new connections wait until others close", "panicked").await;
    // These writes create new log segments and table files.
    for at in 0..200 {
        alone
            .client
            .put(super::key(at), super::value(at))
            .await
            .expect("there is room for its files");
        alone.written = at + 1;
    }
    let (code, body) =
        alone.server.http_get("/livez").await.expect("probes have places of their own");
    assert_eq!(code, 200, "{body}");

    await_listing(&alone, true).await;
    drop(leaked);
    await_listing(&alone, false).await;
    alone.goes_on().await;
}
