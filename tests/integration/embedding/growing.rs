//! A store from `Node::open` gets its first port, and a service holds the cluster level.
#![allow(clippy::disallowed_methods, reason = "a test deletes a file that older releases did not write")]

use std::path::Path;

use kontiki::access::{AccessChange, Mode};
use kontiki::{Client, Error, ErrorKind, Level, Node, NodeBuilder, Secret};
use kontiki_backup::{Backup, Restore};
use kontiki_launcher::{DEADLINE, ensure, eventually};

fn with_secret(dir: &Path) -> NodeBuilder {
    Node::builder(dir).secret(Secret::from_bytes([7; 32]))
}

/// Runs a node for one write, and drops it without a flush.
async fn run(builder: NodeBuilder) {
    let node = builder.start().await.expect("it starts");
    node.client().with_timeout(DEADLINE).put("user/7", "Anna").await.expect("written");
}

async fn admits_strangers(node: &Node) -> bool {
    match async { Client::connect([node.addr()]).await?.put("stranger", "was here").await }.await {
        Ok(_) => true,
        Err(error) if error.kind() == ErrorKind::Denied => false,
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_first_port_with_a_secret_is_closed_until_it_is_opened() -> Result<(), Error> {
    for is_from_a_release in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("first");
        run(Node::builder(&dir).no_network()).await;
        if is_from_a_release {
            std::fs::remove_file(dir.join("PORTS")).unwrap();
        }
        let node = with_secret(&dir).start().await?;
        assert!(!admits_strangers(&node).await);
        node.client().change_access(AccessChange::SetMode { mode: Mode::Open, force: false }).await?;
        drop(node);
        assert!(admits_strangers(&with_secret(&dir).start().await?).await, "it is closed only once");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_first_port_for_etcd_closes_the_store_and_nodes_with_the_secret_join_it() -> Result<(), Error> {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("first");
    run(Node::builder(&dir).no_network()).await;
    run(with_secret(&dir).no_network().etcd("127.0.0.1:0")).await;
    assert!(Node::open(&dir).await.unwrap_err().message().contains("closed cluster"));
    let first = with_secret(&dir).start().await?;
    let second = with_secret(&folder.path().join("second")).join([first.addr()]).start().await?;
    assert!(second.client().with_timeout(DEADLINE).get("user/7").await?.is_some());
    assert!(!admits_strangers(&second).await);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_may_have_callers_stays_open_for_them() -> Result<(), Error> {
    let folder = tempfile::tempdir().unwrap();
    let at = |name| folder.path().join(name);
    run(Node::builder(at("listened"))).await;
    // A maintenance program opens the store in between.
    let node = Node::open(at("listened")).await?;
    let has_no_address = || async { ensure(node.client().refresh_map().await.unwrap().nodes[0].addr.ends_with(":0"), "not yet") };
    eventually("the map has lost the address", has_no_address).await;
    let backup = Backup::new(&node.client(), at("backup")).run().await?;
    node.stop().await;
    Restore::new(&backup.location).into_directory(at("restored")).run().await?;
    run(Node::builder(at("etcd")).no_network().etcd("127.0.0.1:0")).await;
    for name in ["listened", "restored", "etcd"] {
        assert!(admits_strangers(&with_secret(&at(name)).start().await?).await, "{name}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_held_level_stays_and_never_leaves_a_first_port_open() -> Result<(), Error> {
    let folder = tempfile::tempdir().unwrap();
    let held = || Node::builder(folder.path()).no_network().level_max(Level::FIRST);
    run(held()).await;
    assert_eq!(held().start().await?.status().cluster_level, Level::FIRST);
    let error = with_secret(folder.path()).level_max(Level::FIRST).start().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Config && error.message().contains("must be closed"), "{error}");
    assert!(!admits_strangers(&with_secret(folder.path()).start().await?).await);
    Ok(())
}
