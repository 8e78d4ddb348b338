//! Tests addresses that are given as URLs, or that mistakenly have the port of another kind of
//! server.

use std::io::Write as _;
use std::net::TcpListener;
use std::process::Stdio;

use crate::{Server, command, free_addr, run};

#[tokio::test]
async fn endpoints_may_be_urls() {
    let server = Server::start(&[], &[], Stdio::null()).await;
    let addr = &server.addr;
    for endpoint in [format!("http://{addr}"), format!("http://{addr}/"), format!("{addr}/")] {
        server.ok(&["--endpoints", &endpoint, "put", "a", "1"]).await;
    }
}

#[tokio::test]
async fn a_wrong_server_is_named_without_waiting_for_the_timeout() {
    let http = free_addr();
    let etcd = free_addr();
    let server = Server::start(&["--http", &http, "--etcd", &etcd], &[], Stdio::null()).await;
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let other = listener.local_addr().expect("it is bound").to_string();
    std::thread::spawn(move || {
        // Keep the connections open: closing one with unread bytes could discard the SSH banner
        // before the client reads it.
        let mut connections = Vec::new();
        for mut connection in listener.incoming().flatten() {
            let _ = connection.write_all(b"SSH-2.0-Example\r\n");
            connections.push(connection);
        }
    });
    for (wrong, answer) in
        [(&http, "Unimplemented"), (&etcd, "Unimplemented"), (&other, "`SSH-2.0-Example`")]
    {
        let folder = tempfile::tempdir().expect("a folder");
        let sentence = format!("no Kontiki node serves gRPC at {wrong}");
        let data = folder.path().to_string_lossy();
        let listen = free_addr();
        let get = command(&["--endpoints", wrong, "--timeout", "10m", "get", "a"]);
        for mut command in
            [get, command(&["server", "--data", &data, "--listen", &listen, "--join", wrong])]
        {
            let (code, _, said) = run(&mut command).await;
            assert!(
                code == Some(2) && said.contains(&sentence) && said.contains(answer),
                "{code:?}: {said}"
            );
        }
        server.ok(&["--endpoints", &format!("{wrong},{}", server.addr), "put", "a", "1"]).await;
    }

    // The first endpoint is down but may still come up, so the client keeps waiting until its
    // timeout.
    let endpoints = format!("{},{http}", free_addr());
    let (code, _, said) =
        run(&mut command(&["--endpoints", &endpoints, "--timeout", "3s", "get", "a"])).await;
    assert!(
        code == Some(3) && said.contains(&format!("no Kontiki node serves gRPC at {http}")),
        "{code:?}: {said}"
    );
}

#[tokio::test]
async fn a_node_that_waits_for_its_first_members_is_not_reported_as_missing() {
    let folder = tempfile::tempdir().expect("a folder");
    let [first, own, third] = [(); 3].map(|()| free_addr());
    let data = folder.path().to_string_lossy();
    let members = format!("1={first},2={own},3={third}");
    let mut server = command(&[
        "server",
        "--data",
        &data,
        "--node-id",
        "2",
        "--listen",
        &own,
        "--members",
        &members,
    ]);
    let _server = server.stderr(Stdio::null()).spawn().expect("it can be started");
    let endpoints = format!("{own},{third}");
    let until = tokio::time::Instant::now() + crate::DEADLINE;
    loop {
        let (code, _, said) =
            run(&mut command(&["--endpoints", &endpoints, "--timeout", "1s", "get", "a"])).await;
        assert!(code == Some(3) && tokio::time::Instant::now() < until, "{code:?}: {said}");
        if said.contains("still being created") && !said.contains("no node answers") {
            return;
        }
    }
}
