//! One RocksDB flush hangs on a disk that otherwise works. The test puts a named pipe at the path
//! of the table file that the flush will write, and opening a pipe blocks until there is a reader.
#![allow(clippy::disallowed_types, reason = "the test makes the pipes with mkfifo")]

use std::time::Duration;

use kontiki_tests::processes::{Cluster, Cuts, DEADLINE};
use tokio::time::{sleep, timeout};

#[tokio::test(flavor = "multi_thread")]
async fn a_flush_that_hangs_beside_working_probes_makes_the_node_unready() {
    let mut cluster = Cluster::start(1, Cuts::Even(1)).await;
    let client = cluster.client().await;
    let node = cluster.node(1);
    let table = |number: u32| node.data().join(format!("data/{number:06}.sst"));
    // mkfifo skips the tables that exist, among them those that the node is writing just now.
    let mut mkfifo = tokio::process::Command::new("mkfifo");
    mkfifo.args((1..100).map(table)).output().await.expect("it runs");
    assert!(table(99).exists());

    let write = async {
        for number in 0..u32::MAX {
            // Writes fail once the engine stalls them.
            let _ = client.put(format!("key/{number}"), vec![7; 1_000_000]).await;
        }
    };
    let unready = async {
        loop {
            match node.http_get("/readyz").await.expect("the node answers") {
                (_, why) if why.contains("a flush") => return,
                _ => sleep(Duration::from_millis(100)).await,
            }
        }
    };
    tokio::select! {
        () = write => unreachable!("it does not end"),
        found = timeout(DEADLINE, unready) => found.expect("the node reports the flush"),
    }
    node.kill().await;
}
