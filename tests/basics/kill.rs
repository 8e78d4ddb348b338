//! Kills three real processes with SIGKILL, each in turn and then all at once, while clients write.
//! Acknowledged writes survive, no retry is applied twice, and the cluster serves again. The stalls
//! are printed (`make test ARGS='--show kill::'`).
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test: it keeps what the clients saw in a file if a check fails"
)]

use std::time::Duration;

use kontiki_checker::history::{Operation, Outcome, write_json};
use kontiki_tests::checks::{Finals, judge};
use kontiki_tests::load::{Group, Load, finals, patient};
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE};
use kontiki_tests::progress;

/// The minimum number of acknowledged writes for a test to be meaningful.
const ENOUGH: u64 = 1000;
/// The writes to await before each of four kills. A slow machine acknowledges too few during the
/// kills and restarts alone.
const BEFORE_KILL: u64 = ENOUGH / 4;

/// One group of keys per partition: partition 2 holds the keys before `b`, 3 those from `b`, and so
/// on.
fn groups() -> Vec<Group> {
    (2..)
        .zip(["a", "b", "c", "d", "e", "f"])
        .map(|(partition, prefix)| Group { partition, prefix: format!("{prefix}/") })
        .collect()
}

fn cuts() -> Cuts {
    Cuts::At(["b", "c", "d", "e", "f"].map(str::to_owned).to_vec())
}

/// Prints how long writes stalled since `from_us`, both in the partitions that the killed node led
/// and in the others.
fn tell(what: &str, load: &Load, from_us: u64, of_node: impl Fn(u64) -> bool) {
    let mut led = Vec::new();
    let mut others = Vec::new();
    for (partition, stall) in load.history().stalls(from_us) {
        if of_node(partition) {
            led.push(stall.as_millis())
        } else {
            others.push(stall.as_millis())
        }
    }
    println!(
        "{what}: longest time without an acknowledgement, ms: partitions it led {led:?}, the \
         others {others:?}"
    );
}

fn check(operations: &[Operation], finals: &Finals, cluster: &Cluster) {
    let acknowledged =
        operations.iter().filter(|operation| operation.is_acknowledged_write()).count();
    let failed = operations
        .iter()
        .filter(|operation| matches!(operation.outcome, Outcome::Failed { .. }))
        .count();
    let unknown = operations
        .iter()
        .filter(|operation| matches!(operation.outcome, Outcome::Unknown { .. }))
        .count();
    println!("{failed} calls failed, {unknown} left open");
    assert!(
        acknowledged as u64 >= ENOUGH,
        "only {acknowledged} writes were acknowledged: this proves little"
    );
    let violations = judge(operations, finals);
    if !violations.is_empty() {
        let kept = std::env::temp_dir().join(format!("kontiki-kill-{}.jsonl", std::process::id()));
        std::fs::File::create(&kept)
            .and_then(|file| write_json(std::io::BufWriter::new(file), operations))
            .expect("the history can be kept");
        let logs: Vec<String> = cluster.nodes().iter().map(|node| node.log_tail(40)).collect();
        let shown = violations.iter().take(20).cloned().collect::<Vec<_>>().join("\n  ");
        panic!(
            "{} violations (history: {}):\n  {shown}\n{}",
            violations.len(),
            kept.display(),
            logs.join("\n---\n")
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_acknowledged_write_is_lost_and_no_retry_is_applied_twice() {
    let mut cluster = Cluster::start(3, cuts()).await;
    let client = cluster.client().await;
    let partitions: Vec<u64> = groups().iter().map(|group| group.partition).collect();
    let load = Load::on(client.clone(), patient(&cluster).await, groups()).await;
    let history = load.history();

    for id in 1..=3 {
        load.writes(BEFORE_KILL).await;
        let leaders = progress::all_led(&client, &partitions, DEADLINE)
            .await
            .expect("every partition is led");
        let from_us = history.now_us();
        cluster.node(id).kill().await;
        load.serves().await;
        tell(&format!("node {id} killed"), &load, from_us, |partition| leaders[&partition] == id);
        cluster.node(id).start();
        cluster.node(id).ready().await.unwrap_or_else(|why| panic!("{why}"));
        progress::caught_up(&client, id, DEADLINE).await.unwrap_or_else(|why| panic!("{why}"));
        println!(
            "node {id} is back and has caught up after {} ms",
            (history.now_us() - from_us) / 1000
        );
    }

    load.writes(BEFORE_KILL).await;
    let from_us = history.now_us();
    cluster.kill_all().await;
    cluster.start_all();
    cluster.all_ready().await;
    load.serves().await;
    tell("all nodes killed and started", &load, from_us, |_| true);

    let operations = load.stop().await;
    check(&operations, &finals(&client).await, &cluster);
}

/// All nodes are killed at once and the clients stop, so whatever is there after the restart was on
/// disk before.
#[tokio::test(flavor = "multi_thread")]
async fn what_was_acknowledged_survives_the_death_of_all_nodes() {
    let mut cluster = Cluster::start(3, cuts()).await;
    let hasty = patient(&cluster).await.with_timeout(Duration::from_millis(500));
    let load = Load::on(cluster.client().await, hasty, groups()).await;
    load.history().written(2 * ENOUGH, DEADLINE).await.expect("the cluster serves");
    cluster.kill_all().await;
    // The clients reach no node, so their calls time out and they stop.
    let operations = load.stop().await;
    cluster.start_all();
    cluster.all_ready().await;
    let fresh = cluster.client().await.with_timeout(DEADLINE);
    check(&operations, &finals(&fresh).await, &cluster);
}
