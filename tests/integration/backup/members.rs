//! Tests recovery from the loss of all disks. A backup is restored on one member, and all members
//! start with their original options.

use std::fs;

use kontiki_client::Client;
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE, Server};
use kontiki_tests::program;
use kontiki_types::{NodeState, PartitionMap, Role};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::{Instant, sleep};

use super::{ASK_EVERY, STORAGE, text};

/// Prepares three stopped members. Those in `restored` have a restored data directory.
async fn lost(restored: &[u64]) -> Cluster {
    let old = Cluster::start(1, Cuts::Even(2)).await;
    let mut cluster = Cluster::prepare(3, Cuts::Even(2));
    old.client().await.with_timeout(DEADLINE).put("key", "restored").await.expect("put");
    let backup = text(&old.folder().join("backup"));
    program::run_at(&old.addrs(), &["backup", "--to", &backup]).await.expect_ok();
    for id in restored {
        program::run(["restore", "--from", &backup, "--data", &text(cluster.node(*id).data())])
            .await
            .expect_ok();
    }
    cluster
}

/// Waits until each partition has three voters on active nodes, and checks that every address
/// serves the key. Returns the ids of the nodes at these addresses.
async fn serves_redundantly(cluster: &mut Cluster) -> Vec<u64> {
    cluster.all_ready().await;
    for addr in cluster.addrs() {
        let client = Client::connect([&addr]).await.expect("it answers").with_timeout(DEADLINE);
        assert_eq!(
            client.get("key").await.expect("get").expect("no empty cluster serves").value,
            "restored"
        );
    }
    let client = cluster.client().await;
    let until = Instant::now() + DEADLINE;
    let is_redundant = |map: &PartitionMap| {
        let is_active = |node| map.node(node).is_some_and(|node| node.state == NodeState::Active);
        let mut replicas = map.partitions.iter().map(|partition| &partition.replicas);
        replicas.all(|all| {
            all.len() == 3 && all.iter().all(|one| one.role == Role::Voter && is_active(one.node))
        })
    };
    while !client.refresh_map().await.is_ok_and(|map| is_redundant(&map)) {
        assert!(Instant::now() < until, "no three replicas of each partition: {:?}", client.map());
        sleep(ASK_EVERY).await;
    }
    let map = client.map();
    let number = |addr: &String| {
        map.nodes
            .iter()
            .find(|node| node.addr == *addr && node.state.is_member())
            .expect("a member")
            .id
            .0
    };
    cluster.addrs().iter().map(number).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_wait_to_create_a_cluster_join_the_restored_one() {
    let mut cluster = lost(&[2]).await;
    // A member that is alone waits indefinitely without creating a cluster.
    cluster.node(1).start();
    cluster.node(1).says_often("the node has started", 1).await;
    cluster.node(2).start();
    cluster.node(3).start();
    assert_eq!(serves_redundantly(&mut cluster).await, [2, 1, 3]);
    let log = cluster.node(2).log_text();
    assert!(!log.contains("the other members use the former address"), "it had none: {log}");

    // The nodes' original command-line options still work for a restart. They also work for a node
    // that has lost its disk and whose configured id now belongs to another node.
    cluster.kill_all().await;
    cluster.start_all();
    assert_eq!(serves_redundantly(&mut cluster).await, [2, 1, 3]);
    cluster.node(1).kill().await;
    fs::remove_dir_all(cluster.node(1).data()).expect("removed");
    cluster.node(1).start();
    assert_eq!(serves_redundantly(&mut cluster).await, [4, 1, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_restored_member_is_refused_until_it_is_emptied() {
    let mut cluster = lost(&[1, 3]).await;
    cluster.node(1).start();
    cluster.node(1).ready().await.expect("it serves alone");
    let (code, said) = cluster.node(3).refuses().await;
    assert!(code == Some(STORAGE) && said.contains("give an empty directory"), "{code:?}: {said}");
    fs::remove_dir_all(cluster.node(3).data()).expect("removed");
    cluster.node(3).start();
    cluster.node(3).ready().await.expect("it joins");
    cluster.node(2).start();
    assert_eq!(serves_redundantly(&mut cluster).await, [1, 2, 3], "whichever joins first");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_cluster_is_created_beside_a_restored_node_that_was_started_without_its_members() {
    let mut cluster = lost(&[2]).await;
    let data = text(cluster.node(2).data());
    let addr = cluster.node(2).addr().to_owned();
    let mut alone = Server::alone(cluster.folder());
    alone.set("--data", &data);
    alone.set("--listen", &addr);
    alone.start();
    alone.ready().await.expect("it serves");
    cluster.node(1).start();
    cluster.node(1).ready().await.expect("it joins");
    alone.stop().await;
    cluster.node(2).start();
    cluster.node(3).start();
    assert_eq!(serves_redundantly(&mut cluster).await, [2, 1, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_restored_member_may_start_last_and_late() {
    let mut cluster = lost(&[2]).await;
    cluster.node(1).start();
    cluster.node(3).start();
    for id in [1, 3] {
        cluster
            .node(id)
            .says_often("a cluster is created only once all its members answer", 1)
            .await;
    }
    cluster.node(2).start();
    assert_eq!(serves_redundantly(&mut cluster).await, [2, 1, 3]);
}

async fn empty_and_start(cluster: &mut Cluster, ids: [u64; 2]) {
    for id in ids {
        fs::remove_dir_all(cluster.node(id).data()).expect("removed");
        cluster.node(id).start();
    }
    assert_eq!(serves_redundantly(cluster).await, [2, 1, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_of_a_restored_directory_do_not_serve_beside_it() {
    let mut cluster = lost(&[2]).await;
    for id in [1, 3] {
        let folders = [2, id].map(|id| text(cluster.node(id).data()));
        assert!(
            kontiki_launcher::command("cp")
                .arg("-aT")
                .args(folders)
                .status()
                .expect("cp runs")
                .success()
        );
    }
    cluster.node(2).start();
    cluster.node(2).ready().await.expect("it serves alone");
    let (code, said) = cluster.node(1).refuses().await;
    assert!(
        code == Some(STORAGE) && said.contains("runs on a copy of this data directory"),
        "{code:?}: {said}"
    );
    // The other copy finds the original only after its start.
    let original = Pid::from_raw(cluster.node(2).pid().expect("it runs") as i32);
    kill(original, Signal::SIGSTOP).expect("it is our child");
    cluster.node(3).start();
    cluster.node(3).says_often("the node has started", 1).await;
    kill(original, Signal::SIGCONT).expect("it is our child");
    assert_eq!(cluster.node(3).ended().await.code(), Some(STORAGE));
    empty_and_start(&mut cluster, [1, 3]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_member_does_not_serve_beside_a_new_cluster() {
    let mut cluster = lost(&[2]).await;
    let data = cluster.node(2).data().to_owned();
    let aside = data.with_extension("restored");
    fs::rename(&data, &aside).expect("moved");
    cluster.start_all();
    cluster.all_ready().await;

    cluster.node(2).kill().await;
    fs::remove_dir_all(&data).and_then(|()| fs::rename(&aside, &data)).expect("moved back");
    let (code, said) = cluster.node(2).refuses().await;
    assert!(
        code == Some(STORAGE) && said.contains("to keep the restored data, stop the other members"),
        "{code:?}: {said}"
    );

    cluster.kill_together(&[1, 3]).await;
    cluster.node(2).start();
    empty_and_start(&mut cluster, [1, 3]).await;
}
