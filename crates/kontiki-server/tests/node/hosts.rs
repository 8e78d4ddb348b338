//! Tests what a host program may do to a node: stop it while clients are in use, drop and restart
//! it, or shut down the runtime of the node or its clients.

use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use kontiki_client::{Client, WatchOptions};
use kontiki_server::{Node, NodeBuilder};
use kontiki_types::ErrorKind;
use tokio::runtime::Runtime;
use tokio::time::{Instant, timeout};

use crate::{
    PATIENCE, all_ready, free_addrs, start_registered, start_when_free, stop, three_options,
};

/// The time limit for results that should be immediate, even on a busy machine.
const AT_ONCE: Duration = Duration::from_secs(1);

fn alone(root: &Path) -> NodeBuilder {
    Node::builder(root.join("node")).listen("127.0.0.1:0")
}

/// Returns a runtime like the one that each `#[tokio::test]` gets.
fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_of_a_stopped_node_is_told_at_once() {
    let root = tempfile::tempdir().expect("a folder");
    let node = alone(root.path()).start().await.expect("starts");
    let client = node.client();
    client.put("a", "1").await.expect("written");

    // Calls continue throughout. Each succeeds or reports that the node was stopped, and a write
    // may be ambiguous.
    let calling = tokio::spawn({
        let client = client.clone();
        async move {
            loop {
                let since = Instant::now();
                let ended =
                    client.put("b", "1").await.map(drop).or_else(|error| match error.kind() {
                        ErrorKind::Ambiguous => Ok(()),
                        _ => Err(error),
                    });
                if let Err(error) = ended {
                    return (error, since.elapsed());
                }
            }
        }
    });

    node.stop().await;
    let (error, took) = timeout(PATIENCE, calling).await.expect("it ends").expect("no panic");
    assert!(error.kind() == ErrorKind::Stopped && took < AT_ONCE, "after {took:?}: {error}");

    let since = Instant::now();
    for error in [client.get("a").await.map(drop), client.put("a", "2").await.map(drop)] {
        let error = error.expect_err("it is stopped");
        assert!(
            error.kind() == ErrorKind::Stopped && error.to_string().contains("was stopped"),
            "{error}"
        );
    }
    assert!(since.elapsed() < AT_ONCE, "{:?}", since.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_of_a_node_that_is_stopped_before_it_serves_is_told_at_once() {
    let root = tempfile::tempdir().expect("a folder");
    // The other members never start.
    let node = three_options(root.path()).remove(0).start().await.expect("starts");
    let client = node.client();
    let waiting = tokio::spawn(async move { client.put("a", "1").await });
    assert!(node.ready(Duration::from_millis(100)).await.is_err());
    node.stop().await;
    let error = timeout(AT_ONCE, waiting)
        .await
        .expect("at once")
        .expect("no panic")
        .expect_err("it never served");
    assert_eq!(error.kind(), ErrorKind::Stopped, "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_of_one_stopped_node_of_three_goes_on_with_the_others() {
    let root = tempfile::tempdir().expect("a folder");
    let mut nodes = Vec::new();
    for options in three_options(root.path()) {
        nodes.push(options.start().await.expect("starts"));
    }

    all_ready(&nodes).await;

    let stopped = nodes.remove(0);
    let client = stopped.client();
    client.put("a", "1").await.expect("written");

    let writing = tokio::spawn({
        let client = client.clone();
        async move {
            for count in 0..200 {
                client.put("a", count.to_string()).await?;
            }
            Ok::<_, kontiki_types::Error>(())
        }
    });

    stopped.stop().await;
    writing.await.expect("no panic").expect("no call fails");
    assert_eq!(client.get("a").await.expect("read").expect("there").value, "199");

    stop(nodes).await;
    let since = Instant::now();
    assert_eq!(client.get("a").await.expect_err("no node serves").kind(), ErrorKind::Stopped);
    assert!(since.elapsed() < 3 * AT_ONCE, "{:?}", since.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_can_be_started_right_after_it_was_dropped() {
    let root = tempfile::tempdir().expect("a folder");
    let options = alone(root.path()).listen(free_addrs(1).remove(0));
    for round in 0..5 {
        let node =
            options.clone().start().await.unwrap_or_else(|error| panic!("round {round}: {error}"));
        node.client().put("a", round.to_string()).await.expect("written");
        match round % 2 {
            0 => drop(node),
            // A caller that gives up waiting does not hold up the stop.
            _ => drop(timeout(Duration::from_millis(1), node.stop()).await),
        }
    }
}

#[test]
fn a_client_outlives_the_runtime_that_it_was_made_in() {
    let root = tempfile::tempdir().expect("a folder");
    let server = Runtime::new().expect("a runtime");
    let node = server.block_on(alone(root.path()).start()).expect("starts");
    let first = runtime();
    let client = first.block_on(Client::connect([node.addr()])).expect("connects");
    first.block_on(client.put("a", "0")).expect("written");
    drop(first);
    for round in 1..4 {
        let since = Instant::now();
        runtime()
            .block_on(client.put("a", round.to_string()))
            .unwrap_or_else(|error| panic!("round {round}: {error}"));
        assert!(since.elapsed() < AT_ONCE, "{:?}", since.elapsed());
    }
    let found = server.block_on(client.get("a")).expect("read").expect("there");
    assert_eq!(found.value, "3");
    server.block_on(node.stop());
}

#[test]
fn a_client_outlives_the_runtime_of_its_node() {
    let root = tempfile::tempdir().expect("a folder");
    let server = Runtime::new().expect("a runtime");
    let node = server.block_on(alone(root.path()).start()).expect("starts");
    let client = node.client();
    server.block_on(client.put("a", "0")).expect("written");
    drop(server);
    let later = runtime();
    let since = Instant::now();
    let error = later.block_on(client.put("a", "1")).expect_err("nothing runs any more");
    assert_eq!(error.kind(), ErrorKind::Stopped, "{error}");
    later.block_on(node.stop());
    assert!(since.elapsed() < 2 * AT_ONCE, "{:?}", since.elapsed());
    drop(node);
    // Work outside the runtime still finishes by itself, so the directory is released, though not
    // immediately.
    let node = later.block_on(start_when_free(&alone(root.path())));
    later.block_on(node.stop());
}

#[test]
fn a_client_does_not_depend_on_a_runtime_that_has_used_it() {
    const TTL: Duration = Duration::from_secs(2);
    let root = tempfile::tempdir().expect("a folder");
    let main = Runtime::new().expect("a runtime");
    let nodes = main.block_on(start_registered(&three_options(root.path())));
    let remote = main.block_on(Client::connect([nodes[0].addr()])).expect("connects");

    // The helper is the first to need each connection, stream and background task. At least two of
    // the nodes are followers.
    let helper = runtime();
    let clients: Vec<_> = nodes.iter().map(Node::client).chain([remote]).collect();
    let first_use = async |client: &Client| {
        for _ in 0..5 {
            client.put("a", "1").await.expect("written");
        }
        let mut watch = client.watch(WatchOptions::key("a").rows_first());
        watch.next().await.expect("open").expect("the rows");
        (watch, client.lease("a", TTL).await.expect("granted"))
    };
    let kept = helper.block_on(join_all(clients.iter().map(first_use)));

    let later_use = async |client: &Client| {
        client.put("a", "2").await.expect("written");
        let mut watch = client.watch(WatchOptions::key("a").rows_first());
        timeout(PATIENCE, watch.next()).await.expect("in time").expect("open").expect("the rows");
        let lease = client.lease("a", TTL).await.expect("granted");
        assert!(
            timeout(2 * TTL, lease.ended()).await.is_err() && !lease.is_in_doubt(),
            "it is renewed"
        );
    };
    main.block_on(join_all(clients.iter().map(later_use)));

    drop(kept);
    main.block_on(stop(nodes));
}

#[test]
fn a_lease_outlives_the_runtime_that_its_client_was_made_in() {
    const TTL: Duration = Duration::from_secs(2);
    let root = tempfile::tempdir().expect("a folder");
    let server = Runtime::new().expect("a runtime");
    let node = server.block_on(alone(root.path()).start()).expect("starts");
    let first = Runtime::new().expect("a runtime");
    let client = first.block_on(Client::connect([node.addr()])).expect("connects");
    let lease = server.block_on(client.lease("a", TTL)).expect("granted");

    drop(first);
    server.block_on(async {
        assert!(
            timeout(2 * TTL, lease.ended()).await.is_err() && !lease.is_in_doubt(),
            "it is renewed"
        );
        node.stop().await;
    });
}
