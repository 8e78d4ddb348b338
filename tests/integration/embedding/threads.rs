//! A node's own threads: they serve while the host is blocked, and end when they should.
#![allow(clippy::disallowed_types, reason = "a test checks the lock of a real data directory")]

use std::sync::{Arc, Barrier, OnceLock, mpsc};
use std::time::Duration;

use futures::FutureExt as _;
use kontiki::{Client, ErrorKind, Lease, Node, WriteBatch};
use kontiki_launcher::ports::free_addr;
use kontiki_launcher::{ensure, eventually};
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use super::hosts::{Hosts, TTL, WORKERS, runtime};

/// Blocks all workers of a runtime until the result is dropped.
fn block(host: &Runtime) -> Vec<mpsc::Sender<()>> {
    let all = Arc::new(Barrier::new(WORKERS + 1));
    let blocked = (0..WORKERS).map(|_| {
        let (release, released) = mpsc::channel();
        let all = all.clone();
        host.spawn(async move {
            all.wait();
            released.recv()
        });
        release
    });
    let blocked = blocked.collect();
    all.wait();
    blocked
}

async fn assert_renewed(client: &Client, lease: &Lease) {
    assert!(timeout(TTL * 3 / 2, lease.in_doubt()).await.is_err(), "the lease was not renewed");
    assert!(client.lease_status(lease.id()).await.expect("its status").is_some());
}

#[test]
fn the_cluster_serves_and_renews_leases_while_two_hosts_are_blocked() {
    let hosts = Hosts::start(3, |builder| builder);
    let both = |value| WriteBatch::new().put("a", value).put("z", value);
    // The second host has opened connections to the leader, on which renewals must not depend.
    let leases = [0, 1]
        .map(|host| hosts.on(host, async |client| client.lease("a", TTL).await.expect("granted")));
    hosts.on(0, async |client| client.write(both("before")).await.expect("written"));
    let _blocked = [block(&hosts.runtimes[0]), block(&hosts.runtimes[1])];

    let first = hosts.nodes[0].client();
    let mut transaction = first.write(both("begun")).boxed();
    hosts.on(0, async |_| drop((&mut transaction).now_or_never()));
    hosts.on(2, async |client| {
        client.put("b", "served").await.expect("the blocked hosts' nodes answer");
        let is_committed = || async {
            ensure(client.get("z").await.expect("read").expect("a row").value == "begun", "not yet")
        };
        eventually("the node finishes the transaction of its blocked host", is_committed).await;
        tokio::join!(assert_renewed(&client, &leases[0]), assert_renewed(&client, &leases[1]));
    });
}

#[test]
fn leases_are_renewed_through_other_nodes_after_their_own_has_stopped() {
    let hosts = Hosts::start(3, |builder| builder);
    hosts.on(2, async |client| {
        let before = client.lease("a", TTL).await.expect("granted");
        hosts.nodes[2].stop().await;
        let after = client.lease("z", TTL).await.expect("granted");
        tokio::join!(assert_renewed(&client, &before), assert_renewed(&client, &after));
    });
}

#[test]
fn a_static_node_serves_the_runtimes_of_two_tests() {
    static NODE: OnceLock<Node> = OnceLock::new();
    let folder = tempfile::tempdir().unwrap();
    let test = || Builder::new_current_thread().enable_all().build().unwrap();
    let lease = test().block_on(async {
        let node = Node::builder(folder.path()).threads(1).start().await.unwrap();
        let client = NODE.get_or_init(|| node).client();
        client.add("tests", 1).await.unwrap();
        client.lease("a", TTL).await.unwrap()
    });
    test().block_on(async {
        let node = NODE.get().unwrap();
        assert_eq!(node.client().add("tests", 1).await.unwrap(), 2);
        assert_renewed(&node.client(), &lease).await;
        node.stop().await;
        assert_eq!(node.client().add("tests", 1).await.unwrap_err().kind(), ErrorKind::Stopped);
    });
}

#[test]
fn a_dropped_node_has_closed_its_directory_before_main_returns() {
    for (is_dropped_inside, begins_to_stop) in [(true, false), (false, false), (true, true)] {
        let folder = tempfile::tempdir().unwrap();
        let host = runtime();
        let node = host.block_on(Node::builder(folder.path()).threads(1).start()).unwrap();
        host.block_on(node.client().put("a", "1")).unwrap();
        if begins_to_stop {
            node.stop().now_or_never();
        }
        drop((node, is_dropped_inside.then(|| host.enter())));
        drop(host);
        std::fs::File::open(folder.path().join("LOCK"))
            .unwrap()
            .try_lock()
            .expect("the directory is free");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_start_frees_its_port_and_directory_for_the_next() {
    let folder = tempfile::tempdir().unwrap();
    let builder = Node::builder(folder.path()).listen(free_addr()).http(free_addr());
    for wait_ms in [0, 1, 3, 10, 100] {
        let started =
            timeout(Duration::from_millis(wait_ms), builder.clone().join([free_addr()]).start())
                .await;
        assert!(started.is_err(), "there is no cluster to join: {started:?}");
    }
    builder.start().await.unwrap().stop().await;
}

#[tokio::test]
async fn an_impossible_number_of_threads_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    for count in [0, usize::MAX] {
        let error = Node::builder(folder.path()).threads(count).start().await.unwrap_err();
        assert!(
            error.kind() == ErrorKind::Config && error.message().contains("1 to 1024"),
            "{error}"
        );
    }
}

#[test]
fn the_library_says_whether_a_node_can_stop() {
    let hosts = Hosts::start(3, |builder| builder);
    hosts.on(0, async |client| {
        eventually("all have caught up", || async {
            ensure(hosts.nodes[2].can_stop().await.unwrap().is_safe(), "not yet")
        })
        .await;
        hosts.nodes[2].stop().await;
        let check = hosts.nodes[0].can_stop().await.unwrap();
        assert!(
            !check.is_safe() && check.obstacle().unwrap().contains("n3 does not answer"),
            "{check:?}"
        );
        assert_eq!(
            client.can_stop(&[kontiki::NodeId(9)]).await.unwrap_err().kind(),
            ErrorKind::Invalid
        );
    });
}
