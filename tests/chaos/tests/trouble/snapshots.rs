//! Injects faults while a node that has lost its disk catches up by Raft snapshots: a power cut at
//! every stage of a snapshot's installation, a sender that dies, and a link that breaks. Completed
//! parts of the installation are kept, and the rest is redone.

use std::path::Path;
use std::sync::Arc;

use futures::FutureExt as _;
use kontiki_chaos::cluster::Shape;
use kontiki_chaos::disk::Disk;
use kontiki_chaos::links::Rule;
use kontiki_chaos::node::Node;
use kontiki_chaos::operator::Operator;
use kontiki_client::Client;
use kontiki_launcher::{ensure, eventually};
use kontiki_tests::bulk::Bulk;
use kontiki_tests::installation::{LOG, Moment, Receiver};
use kontiki_tests::load::Load;
use kontiki_tests::program;
use kontiki_types::{PartitionMap, Role};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{WITHIN, client, shape, start};

const MIB: u64 = 1024 * 1024;
/// The node that loses its disk.
const WIPED: u64 = 3;
/// The maximum number of attempts to cut the power during one stage of the installation. The stage
/// may finish before the cut.
const ATTEMPTS_MAX: u32 = 20;
/// A disk must have room for the log, two copies of the data, and the reserved space.
const DISK_MIB: u64 = 1024;

/// Prints the end of each node's log if the test fails, because the directory is then removed.
struct Said<'a>(&'a Path);

impl Drop for Said<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in 1..=3 {
                eprintln!(
                    "node {node} said last:\n{}",
                    program::tail(&self.0.join(format!("node-{node}.log")), 60)
                );
            }
        }
    }
}

/// Starts three nodes and an operator, and waits until the cluster has registered the store id
/// (data directory id) of each node.
async fn cluster(shape: Shape) -> (Operator, Client) {
    let cluster = start(shape).expect("starts");
    let (client, patient) =
        (client(&cluster, WITHIN / 6).await, client(&cluster, 2 * WITHIN).await);
    let operator = Operator::new(Arc::new(Mutex::new(cluster)), patient);
    until("all are registered", &client, |map| map.nodes.iter().all(|node| node.store.is_some()))
        .await;
    (operator, client)
}

/// Waits until the partition map satisfies `holds`.
async fn until(what: &str, client: &Client, holds: impl Fn(&PartitionMap) -> bool) {
    let checked = || {
        client
            .refresh_map()
            .map(|map| ensure(map.as_ref().is_ok_and(|map| holds(map)), format!("{map:?}")))
    };
    eventually(what, checked).await;
}

/// Returns whether each partition has three voters, all on member nodes.
fn is_redundant(map: &PartitionMap) -> bool {
    let is_member = |node| map.node(node).is_some_and(|info| info.state.is_member());
    !map.partitions.is_empty()
        && map.partitions.iter().all(|partition| {
            partition.replicas.len() == 3
                && partition
                    .replicas
                    .iter()
                    .all(|replica| replica.role == Role::Voter && is_member(replica.node))
        })
}

/// Restarts the node with an empty disk, and returns an observer of the snapshot that it receives
/// for the partition that holds the `bulk` data.
async fn wipe(operator: &Operator, bulk: Bulk) -> Receiver {
    operator.kill(&[WIPED]).await.expect("killed");
    let mut cluster = operator.cluster().await;
    let node = cluster.node(WIPED).expect("there");
    node.disk.wipe().expect("wiped");
    let receiver = Receiver::new(node.http.clone(), node.log(), bulk.partition());
    node.start().expect("started");
    receiver
}

/// Returns the node that leads the partition with the `bulk` data, and therefore sends its
/// snapshot.
async fn sender(operator: &Operator, bulk: Bulk) -> u64 {
    let leaders = operator.cluster().await.leaders(operator.client()).await.expect("asked");
    *leaders.get(&bulk.partition().0).expect("somebody leads")
}

/// Cuts the node's power, or only kills it if its disk is a plain directory, and restarts it.
/// Returns whether the cut hit the snapshot installation at the stage `moment`.
async fn cut_power(operator: &Operator, receiver: &Receiver, moment: Moment) -> bool {
    let cut = |node: &mut Node| if node.disk.is_real() { node.disk.cut_power() } else { Ok(()) };
    operator.each(&[WIPED], cut).await.expect("cut");
    operator.kill(&[WIPED]).await.expect("killed");
    let was_there = receiver.is_at(moment);
    operator
        .each(&[WIPED], |node| node.disk.unmount().and_then(|()| node.disk.mount()))
        .await
        .expect("powered on");
    operator.start(&[WIPED]).await.expect("ready again");
    was_there
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(
    not(optimised),
    ignore = "it keeps even optimised nodes busy against real deadlines: make test-all"
)]
async fn what_fails_during_an_installation_is_repaired_by_itself() {
    let folder = tempfile::tempdir().expect("a folder");
    let _said = Said(folder.path());
    let possible = Disk::create(folder.path().join("tried"), 16).map(drop);
    if let Err(why) = &possible {
        kontiki_tests::skip::skip(format!(
            "its power cuts need file systems of their own, so the process is killed instead: {why}"
        ));
    }
    let disk_mib = possible.is_ok().then_some(DISK_MIB);
    // The snapshot transfer takes about a second, because snapshots get a quarter of
    // `--snapshot-rate` while clients write.
    let args = ["--snapshot-rate", "64MiB", "--log", LOG].map(str::to_owned).to_vec();
    let (operator, client) = cluster(Shape { disk_mib, args, ..shape(folder.path()) }).await;
    let load = Load::of(client.clone(), operator.client().clone()).await;
    let bulk = Bulk::put(&client, 16).await;
    let half = Moment::Received(bulk.bytes() / 2);
    for moment in [
        Moment::Received(1),
        half,
        Moment::Complete,
        Moment::Durable,
        Moment::Durable,
        Moment::Installed,
    ] {
        let mut attempts = 1..=ATTEMPTS_MAX;
        loop {
            let attempt =
                attempts.next().unwrap_or_else(|| panic!("it was never cut at {moment:?}"));
            let from_us = load.history().now_us();
            let receiver = wipe(&operator, bulk).await;
            receiver.reaches(moment).await;
            let was_there = cut_power(&operator, &receiver, moment).await;
            until("three replicas again", &client, is_redundant).await;
            load.recovered(&format!("power cut at {moment:?}, attempt {attempt}"), from_us);
            if was_there {
                break;
            }
        }
    }

    let from_us = load.history().now_us();
    let receiver = wipe(&operator, bulk).await;
    receiver.reaches(half).await;
    let sender = sender(&operator, bulk).await;
    operator.kill(&[sender]).await.expect("killed");
    assert!(receiver.is_at(half), "who sends died too late: this shows nothing");
    operator.start(&[sender]).await.expect("ready again");
    until("three replicas again", &client, is_redundant).await;
    load.recovered("who sends a snapshot dies", from_us);
    bulk.check_and_remove(&client).await;
    load.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(
    not(optimised),
    ignore = "it keeps even optimised nodes busy against real deadlines: make test-all"
)]
async fn a_snapshot_whose_line_breaks_goes_on_where_it_was_and_keeps_its_rate() {
    let folder = tempfile::tempdir().expect("a folder");
    let _said = Said(folder.path());

    // Snapshots get a quarter of `--snapshot-rate` while clients write.
    let args = ["--snapshot-rate", "2MiB", "--log", LOG].map(str::to_owned).to_vec();
    let (operator, client) = cluster(Shape { args, ..shape(folder.path()) }).await;
    let bulk = Bulk::put(&client, 8).await;
    let load = Load::of(client.clone(), operator.client().clone()).await;
    let begun = Instant::now();
    let from_us = load.history().now_us();
    let receiver = wipe(&operator, bulk).await;
    receiver.reaches(Moment::Received(bulk.bytes() / 2)).await;

    let sender = sender(&operator, bulk).await;
    let sends = {
        let mut cluster = operator.cluster().await;
        let from = cluster.address_of(sender);
        let to = cluster.address_of(WIPED);
        let cut = Rule { cut: true, ..Rule::default() };
        cluster.links.set(from, to, cut);
        cluster.links.set(to, from, cut);
        let node = cluster.node(sender).expect("there");
        Receiver::new(node.http.clone(), node.log(), bulk.partition())
    };
    let failed = || async {
        ensure(sends.figure("kontiki_snapshot_failures_total").await > 0, "no snapshot has failed")
    };
    eventually("the transfer is given up", failed).await;

    operator.cluster().await.links.mend();
    until("three replicas again", &client, is_redundant).await;
    let took = begun.elapsed();
    let received = receiver.figure("kontiki_snapshot_received_bytes_total").await;
    println!(
        "{} MiB came as {received} bytes in {took:?}, with a broken line in the middle",
        bulk.bytes() / MIB
    );
    assert!(received < bulk.bytes() * 5 / 4, "it began again: {received} bytes were received");
    assert!(took.as_secs() >= bulk.bytes() / (2 * MIB) - 1, "faster than 2 MiB per second");

    load.recovered("a line breaks under a snapshot", from_us);
    bulk.check_and_remove(&client).await;
    load.end().await;
}
