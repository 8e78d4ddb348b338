//! Measures what a node's own threads gain beside busy hosts, and what they cost on idle ones. `make drill NAME=hosts` runs it.
#![allow(clippy::disallowed_methods, reason = "the hosts block their threads on purpose")]

use std::time::Duration;

use futures::future::try_join_all;
use kontiki::{Client, NodeBuilder};
use tokio::time::{Instant, sleep};

use super::hosts::{Hosts, TTL};

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Makes calls one after the other for a while, and returns the duration of each in ms.
async fn calls(client: Client, key: String, puts: bool, time: Duration) -> Vec<f64> {
    let (until, mut took) = (Instant::now() + time, Vec::new());
    while let Some(since) = Some(Instant::now()).filter(|now| *now < until) {
        if puts {
            client.put(key.clone(), "value").await.expect("written");
        } else {
            client.get(key.clone()).await.expect("read").expect("a row");
        }
        took.push(since.elapsed().as_secs_f64() * 1000.0);
    }
    took
}

#[test]
#[ignore = "it needs an idle machine"]
fn puts_beside_busy_hosts() {
    let hosts = Hosts::start(3, |builder| builder);
    let leases = [0, 1].map(|host| hosts.on(host, async |client| client.lease("a", TTL).await.expect("granted")));
    let put_ms = |time| median(hosts.on(2, async |client| calls(client, "key".to_owned(), true, time).await));
    let (idle, terms) = (put_ms(TTL), hosts.terms());
    let doubts = leases.map(|lease| hosts.runtimes[2].spawn(async move { lease.in_doubt().await }));
    for handler in 0..16 {
        hosts.runtimes[handler % 2].spawn(async {
            loop {
                std::thread::sleep(Duration::from_millis(250));
                sleep(Duration::from_millis(1)).await;
            }
        });
    }
    let busy = put_ms(3 * TTL);
    println!("median put: {idle:.2} ms in an idle cluster, {busy:.2} ms beside two busy hosts ({:.2} times)", busy / idle);
    assert!(busy <= 2.0 * idle);
    assert_eq!(hosts.terms(), terms, "there was an election");
    assert!(!doubts.iter().any(|doubt| doubt.is_finished()), "a lease may have expired");
}

#[test]
#[ignore = "it needs an optimised build and an idle machine"]
fn own_threads_against_a_shared_runtime() {
    const ROUND: Duration = Duration::from_millis(400);
    let mut lowest = f64::MAX;
    for nodes in [1, 3] {
        let setups = [Hosts::start(nodes, |builder| builder), Hosts::start(nodes, NodeBuilder::share_runtime)];
        for (puts, callers) in [(true, 1), (true, 64), (false, 1), (false, 64)] {
            let rate = |hosts: &Hosts| {
                hosts.on(0, async |client| {
                    let since = Instant::now();
                    let tasks = (0..callers).map(|at| tokio::spawn(calls(client.clone(), format!("key/{at}"), puts, ROUND)));
                    let count: usize = try_join_all(tasks).await.expect("no panic").iter().map(Vec::len).sum();
                    count as f64 / since.elapsed().as_secs_f64()
                })
            };
            // The setups take turns, so that a change in the machine's speed affects both.
            let (own, shared) = (0..5).map(|_| (rate(&setups[0]), rate(&setups[1]))).unzip();
            let (own, shared, call) = (median(own), median(shared), if puts { "puts" } else { "gets" });
            println!(
                "nodes: {nodes}, callers: {callers}, {call}/s: {own:.0} on own threads, {shared:.0} shared ({:.2})",
                own / shared
            );
            lowest = lowest.min(own / shared);
        }
    }
    assert!(lowest >= 0.9, "own threads reach only {lowest:.2} of a shared runtime's rate");
}

#[tokio::test]
#[ignore = "it needs an idle machine"]
async fn the_start_of_a_test_node() {
    let mut took = Vec::new();
    for _ in 0..9 {
        let since = Instant::now();
        let node = kontiki::testing::node().await;
        node.client().put("key", "value").await.expect("written");
        took.push(since.elapsed().as_secs_f64() * 1000.0);
        node.stop().await;
    }
    println!("start of a test node and its first put: {took:.0?} ms");
    assert!(median(took) <= 100.0);
}
