//! Checks that busy hosts do not slow their nodes, and that a test node starts quickly.
//! `make drill NAME=busy-hosts` runs it.
#![allow(clippy::disallowed_methods, reason = "the hosts block their threads on purpose")]

use std::time::Duration;

use kontiki::Client;
use tokio::time::{Instant, sleep};

use super::hosts::{Hosts, TTL};

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Makes puts one after the other for a while, and returns the duration of each in ms.
async fn puts(client: Client, time: Duration) -> Vec<f64> {
    let until = Instant::now() + time;
    let mut took = Vec::new();
    while let Some(since) = Some(Instant::now()).filter(|now| *now < until) {
        client.put("key", "value").await.expect("written");
        took.push(since.elapsed().as_secs_f64() * 1000.0);
    }
    took
}

#[test]
#[ignore = "it needs an idle machine"]
fn puts_beside_busy_hosts() {
    let hosts = Hosts::start(3, |builder| builder);
    let leases = [0, 1]
        .map(|host| hosts.on(host, async |client| client.lease("a", TTL).await.expect("granted")));
    let put_ms = |time| median(hosts.on(2, async |client| puts(client, time).await));
    let idle = put_ms(TTL);
    let terms = hosts.terms();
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
    println!(
        "median put: {idle:.2} ms in an idle cluster, {busy:.2} ms beside two busy hosts ({:.2} \
         times)",
        busy / idle
    );
    assert!(busy <= 2.0 * idle);
    assert_eq!(hosts.terms(), terms, "there was an election");
    assert!(!doubts.iter().any(|doubt| doubt.is_finished()), "a lease may have expired");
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
