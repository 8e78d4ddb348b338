//! A node with a slow disk or network keeps running but transfers its leaderships away, and regains
//! some once it recovers. The preloaded library slows the disk, and the virtual network delays
//! packets.

use std::collections::BTreeMap;

use kontiki_chaos::cluster::{Cluster, Shape};
use kontiki_chaos::links::Rule;
use kontiki_chaos::preload::Suffering;
use kontiki_chaos::room;
use kontiki_client::Client;
use kontiki_launcher::{ASK_EVERY, ensure};
use kontiki_tests::load::Load;
use nix::sched::{CloneFlags, unshare};

use super::{WITHIN, client, shape, start};

/// The delay of a sync or response. It is twice the minimum latency at which a node counts as slow.
const SLOW_MS: u64 = 40;
/// The node whose disk or network becomes slow. Every node leads a partition before the slowdown
/// begins.
const SLOW: u64 = 2;

type Leaders = BTreeMap<u64, u64>;

/// Waits until the leaders satisfy `holds`.
async fn until(what: &str, cluster: &Cluster, client: &Client, holds: impl Fn(&Leaders) -> bool) {
    let led = || async {
        let leaders = cluster.leaders(client).await?;
        ensure(leaders.len() == 4 && holds(&leaders), format!("{leaders:?}"))
    };
    if let Err(why) = kontiki_launcher::until(WITHIN, ASK_EVERY, led).await {
        // Report the latencies, because an overloaded test machine makes all nodes equally slow, so
        // that none stands out.
        let statuses = client
            .status()
            .await
            .unwrap_or_default()
            .into_iter()
            .filter_map(|(_, status)| status.ok());
        let latencies: Vec<_> = statuses
            .map(|status| (status.node.id, status.fsync_us, status.round_trips_us))
            .collect();
        panic!("{what}: {why}; fsyncs and round trips in us: {latencies:?}");
    }
}

/// Returns a cluster in which every healthy node leads something.
fn spreading(folder: &std::path::Path) -> Shape {
    let mut shape = shape(folder);
    shape.args.push("--spread-leaders=true".to_owned());
    shape
}

/// Checks that leaderships leave the node that is made slow, and return when it recovers.
async fn leaders_go_and_come_back(cluster: &mut Cluster, make: impl Fn(&mut Cluster, bool)) {
    let load = Load::of(client(cluster, WITHIN / 6).await, client(cluster, 2 * WITHIN).await).await;
    let all_lead =
        |leaders: &Leaders| (1..=3).all(|node| leaders.values().any(|leader| *leader == node));
    until("every node leads", cluster, &load.client, all_lead).await;
    let from_us = load.history().now_us();
    make(cluster, true);
    until("the slow node leads nothing", cluster, &load.client, |leaders| {
        leaders.values().all(|leader| *leader != SLOW)
    })
    .await;
    load.tell("leaders have left the slow node", from_us);
    load.serves().await;
    let from_us = load.history().now_us();
    make(cluster, false);
    until("it leads again", cluster, &load.client, |leaders| {
        leaders.values().any(|leader| *leader == SLOW)
    })
    .await;
    load.tell("it is well, and leads again", from_us);
    load.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leaders_leave_a_node_whose_disk_is_slow_and_come_back() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut cluster = start(spreading(folder.path())).expect("starts");
    leaders_go_and_come_back(&mut cluster, |cluster, slow| {
        let sync_delay_ms = if slow { SLOW_MS as i64 } else { 0 };
        cluster
            .node(SLOW)
            .expect("there")
            .suffer(Suffering { sync_delay_ms, ..Suffering::default() })
            .expect("told");
    })
    .await;
}

#[test]
fn leaders_leave_a_node_behind_a_slow_line_and_come_back() {
    let folder = tempfile::tempdir().expect("a folder");
    // Move this thread, and everything that it starts, into its own network namespace.
    let own = unshare(CloneFlags::CLONE_NEWNET).map_err(|error| error.to_string());
    let started = own
        .and_then(|()| room::run("ip", &["link", "set", "lo", "up"]))
        .and_then(|()| start(Shape { on_wire: true, ..spreading(folder.path()) }));
    let mut cluster = match started {
        Ok(cluster) => cluster,
        Err(why) => {
            return kontiki_tests::skip::skip(format!(
                "it needs a wire between network namespaces: {why}"
            ));
        }
    };
    // Use only this thread, because another thread would be in a different network namespace.
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(leaders_go_and_come_back(&mut cluster, |cluster, slow| {
        let rule = Rule { delay_ms: if slow { SLOW_MS } else { 0 }, ..Rule::default() };
        let links = &cluster.links;
        for other in (1..=3).filter(|node| *node != SLOW) {
            links.set(cluster.address_of(SLOW), cluster.address_of(other), rule);
            links.set(cluster.address_of(other), cluster.address_of(SLOW), rule);
        }
    }));
}
