//! `Node::open`, on a real disk. The test of a growing store needs a process of its own, because it
//! counts the listening sockets of the whole process.
#![cfg(target_os = "linux")]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the test starts itself, and reads its sockets from /proc"
)]

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use kontiki::{Client, ErrorKind, Node, copied};
use kontiki_launcher::{ensure, eventually};

const PATIENCE: Duration = Duration::from_secs(120);

/// Counts the TCP sockets on which this process listens.
fn listening() -> io::Result<usize> {
    const LISTEN: &str = "0A";
    let own: BTreeSet<_> = fs::read_dir("/proc/self/fd")?
        .filter_map(|entry| fs::read_link(entry.ok()?.path()).ok())
        .collect();
    let table = fs::read_to_string("/proc/self/net/tcp")?
        + &fs::read_to_string("/proc/self/net/tcp6").unwrap_or_default();
    let sockets = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let listeners = sockets
        .filter(|socket| socket[3] == LISTEN)
        .map(|socket| PathBuf::from(format!("socket:[{}]", socket[9])));
    Ok(own.intersection(&listeners.collect()).count())
}

/// Counts the threads of this process that belong to the runtimes of nodes.
fn node_threads() -> usize {
    let names = fs::read_dir("/proc/self/task")
        .into_iter()
        .flatten()
        .flatten()
        .map(|task| fs::read_to_string(task.path().join("comm")));
    names.flatten().filter(|name| ["kontiki-node", "kontiki-owner"].contains(&name.trim())).count()
}

#[test]
fn a_node_without_a_port_serves_and_grows_into_a_cluster() -> io::Result<()> {
    let args = ["--ignored", "--exact", "embedding::node::in_its_own_process"];
    let output = std::process::Command::new(std::env::current_exe()?).args(args).output()?;
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && said.contains(" 1 passed;"),
        "{said}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "the test above starts it"]
async fn in_its_own_process() -> Result<(), Box<dyn std::error::Error>> {
    let scratch = tempfile::tempdir()?;
    let dir = scratch.path().join("first");
    let name = String::from("anna");
    let node = Node::open(&dir).await?;
    node.client().with_timeout(PATIENCE).put(&name, copied(7_u64.to_be_bytes())).await?;
    assert_eq!(listening()?, 0);
    assert_eq!(
        Node::open(&dir).await.unwrap_err().kind(),
        ErrorKind::Storage,
        "the directory is locked"
    );
    assert!(node.metrics().contains("# TYPE kontiki_txn_commits_total counter"));
    assert!(node_threads() > 2);
    node.stop().await;
    eventually("its threads end", || async { ensure(node_threads() == 0, node_threads()) }).await;
    assert!(node.metrics().contains("kontiki_"), "a late scrape is harmless");

    let node = Node::builder(&dir).memory(256 << 20).start().await?;
    assert_eq!(listening()?, 0, "a builder opens no port by itself");
    node.stop().await;

    let first = Node::builder(&dir).listen("127.0.0.1:0").start().await?;
    assert_eq!(listening()?, 1);
    let join = |name| {
        Node::builder(scratch.path().join(name)).listen("127.0.0.1:0").join([first.addr()]).start()
    };
    let others = [join("second").await?, join("third").await?];
    for other in &others {
        other.ready(PATIENCE).await?;
        let rows = other.client().with_timeout(PATIENCE).get_many([name.as_str(), "bo"]).await?;
        let values: Vec<_> = rows.into_iter().map(|row| row.map(|row| row.value)).collect();
        assert_eq!(values, [Some(copied(7_u64.to_be_bytes())), None]);
    }
    first.stop().await;
    let error = Node::open(&dir).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Config, "{error}");
    for other in others {
        other.stop().await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_directory_of_a_listening_node_opens_without_a_port_and_listens_again()
-> Result<(), Box<dyn std::error::Error>> {
    let scratch = tempfile::tempdir()?;
    let listen = || Node::builder(scratch.path()).node_id(4_u64).listen("127.0.0.1:0").start();
    let node = listen().await?;
    node.client().with_timeout(PATIENCE).put("starts", "1").await?;
    node.stop().await;

    // `spawn` requires the future to be `Send`.
    let node = tokio::spawn(Node::open(scratch.path().to_owned())).await??;
    assert_eq!(node.id(), kontiki::NodeId(4));
    assert!(node.addr().ends_with(":0"), "{}", node.addr());
    assert_eq!(node.client().with_timeout(PATIENCE).add("starts", 1).await?, 2);
    node.stop().await;

    let node = listen().await?;
    node.ready(PATIENCE).await?;
    assert_eq!(
        Client::connect([node.addr()]).await?.with_timeout(PATIENCE).add("starts", 1).await?,
        3
    );
    node.stop().await;
    Ok(())
}
