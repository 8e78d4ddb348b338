//! Tests of whole nodes in this process, on loopback: alone, in clusters of three, stopped, killed,
//! removed, and on failing disks.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test that plays operator: it opens sockets and wipes directories"
)]

mod addresses;
mod alone;
mod answers;
mod backlogs;
mod copies;
mod damage;
mod deleted_keys;
mod disks;
mod emptied;
mod explanations;
mod follower_reads;
mod forgets;
mod gate;
mod hosts;
mod measures;
mod members;
mod memory;
mod metrics;
mod monitoring;
mod moved_map;
mod panics;
mod paused;
mod queue;
mod quotas;
mod removal;
mod seeds;
mod short_runs;
mod slow;
mod split_keys;
mod streams;
mod three;
mod tunnel;

use std::net::TcpListener;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use futures::future::join_all;
use kontiki_client::admin::NodeStatus;
use kontiki_client::rpc::EndpointExt as _;
use kontiki_client::rpc::request::GetMap;
use kontiki_server::{Node, NodeBuilder};
use kontiki_types::{Error, NodeId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

/// A timeout that is longer than any operation takes, even on a busy machine.
const PATIENCE: Duration = Duration::from_secs(30);

/// Returns free addresses. Their ports are below the kernel's ephemeral range, so that a restarted
/// node finds its port still free.
fn free_addrs(count: usize) -> Vec<String> {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let begin = (std::process::id() % 200) as u16 * 10;
    let addrs = std::iter::repeat_with(|| {
        let port = 30_000 + (begin + NEXT.fetch_add(1, Ordering::Relaxed)) % 2_000;
        // Keep the UDP port of the same number bound, so that tests in other processes do not take
        // the TCP port while the node is down.
        std::mem::forget(std::net::UdpSocket::bind(("127.0.0.1", port)).ok()?);
        TcpListener::bind(("127.0.0.1", port)).is_ok().then(|| format!("127.0.0.1:{port}"))
    });
    addrs.take(2_000).flatten().take(count).collect()
}

/// A connection for gRPC.
async fn channel(addr: &str) -> Channel {
    let endpoint =
        tonic::transport::Endpoint::from_shared(format!("http://{addr}")).expect("an address");
    endpoint.connect().await.expect("connected")
}

/// Starts a node as soon as its directory and port are free. A dropped node releases them
/// asynchronously.
async fn start_when_free(options: &NodeBuilder) -> Node {
    let until = Instant::now() + PATIENCE;
    loop {
        match options.clone().start().await {
            Ok(node) => return node,
            Err(error) if Instant::now() > until => panic!("not free in time: {error}"),
            Err(_) => sleep(Duration::from_millis(20)).await,
        }
    }
}

/// Starts nodes, and waits until they are ready and each one's map has this start of all of them.
async fn start_registered(options: &[NodeBuilder]) -> Vec<Node> {
    let nodes = join_all(options.iter().map(start_when_free)).await;
    for node in &nodes {
        node.ready(PATIENCE).await.expect("ready");
        eventually("all starts are registered", async || {
            let map = node.endpoint().send(GetMap, PATIENCE).await.expect("a map");
            let nonce = |id| map.node(id).map(|listed| listed.incarnation.nonce);
            nodes
                .iter()
                .all(|other| nonce(other.id()) == Some(other.status().node.incarnation.nonce))
        })
        .await;
    }
    nodes
}

/// Waits until all nodes are ready.
async fn all_ready(nodes: &[Node]) {
    for node in nodes {
        node.ready(PATIENCE).await.expect("ready");
    }
}

/// Stops nodes, all at the same time.
async fn stop(nodes: impl IntoIterator<Item = Node>) {
    let stopping = nodes.into_iter().map(|node| async move { node.stop().await });
    join_all(stopping).await;
}

/// Waits until a condition holds.
async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let until = Instant::now() + PATIENCE;
    while !holds().await {
        assert!(Instant::now() < until, "not in time: {what}");
        sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until all five partitions have a leader and the number of leaderships that each node
/// reports satisfies `holds`. On timeout, it reports the figures that leader placement uses.
async fn leading(what: &str, nodes: &[Node], holds: impl Fn(&[usize]) -> bool) {
    let until = Instant::now() + PATIENCE;
    loop {
        let statuses: Vec<_> = nodes.iter().map(Node::status).collect();
        let leads = |status: &NodeStatus| {
            status.partitions.iter().filter(|known| known.leader == Some(status.node.id)).count()
        };
        let led: Vec<_> = statuses.iter().map(leads).collect();
        if led.iter().sum::<usize>() == 5 && holds(&led) {
            return;
        }
        let told: Vec<_> =
            statuses.iter().map(|status| (status.fsync_us, &status.round_trips_us)).collect();
        assert!(
            Instant::now() < until,
            "not in time: {what}: they lead {led:?}, their fsyncs and round trips take {told:?} us"
        );
        sleep(Duration::from_millis(20)).await;
    }
}

/// Makes one HTTP/1.1 request, and returns the head of the response and everything after it.
async fn http_ask(addr: &str, path: &str, accept: &str) -> (String, String) {
    let mut stream = TcpStream::connect(addr).await.expect("it listens");
    let request = format!(
        "GET {path} HTTP/1.1\r\n\
         Host: {addr}\r\n\
         {accept}Connection: close\r\n\
         \r\n"
    );
    stream.write_all(request.as_bytes()).await.expect("sent");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.expect("answered");
    let (head, body) = answer.split_once("\r\n\r\n").expect("a head and a body");
    (head.to_owned(), body.to_owned())
}

/// Makes a request without an `Accept` header, and returns the status code and the body.
async fn http_get(addr: &str, path: &str) -> (u16, String) {
    let (head, body) = http_ask(addr, path, "").await;
    let code = head.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status code");
    (code, body)
}

fn error_of(started: Result<Node, Error>) -> Error {
    started.map(|node| panic!("{node:?} started")).expect_err("refused")
}

/// Options of three members, each with its directory below `root`.
fn three_options(root: &std::path::Path) -> Vec<NodeBuilder> {
    let addrs = free_addrs(3);
    let members: Vec<_> = (1..).map(NodeId).zip(addrs).collect();
    let options = |(id, addr): &(NodeId, String)| {
        Node::builder(root.join(id.to_string()))
            .node_id(*id)
            .listen(addr.clone())
            .members(members.clone())
            .partitions(4)
    };
    members.iter().map(options).collect()
}
