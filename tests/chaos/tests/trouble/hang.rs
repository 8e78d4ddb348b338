//! Tests servers whose disk calls hang. Each server has one async runtime thread, so a single disk
//! call on that thread would make the server unresponsive.

use std::path::Path;
use std::time::Duration;

use futures::FutureExt as _;
use kontiki_chaos::preload::{self, Suffering, Told};
use kontiki_client::{Client, ScanOptions, WriteBatch};
use kontiki_launcher::{ASK_EVERY, ensure, eventually, until};
use kontiki_tests::processes::{Cluster, Cuts, Server};
use kontiki_types::NodeId;
use tokio::time::Instant;

use super::WITHIN;

/// Makes the server preload the fault injection library at its next start.
fn preloaded(server: &mut Server, folder: &Path) -> Told {
    let told = Told::create(folder.join(format!("told-{}", server.id()))).expect("written");
    server.set_env("LD_PRELOAD", &preload::install(folder).expect("written").to_string_lossy());
    server.set_env(preload::VARIABLE, &told.path().to_string_lossy());
    server.set_env("TOKIO_WORKER_THREADS", "1");
    told
}

/// Waits until an HTTP health probe fails because the disk hangs.
async fn reports_the_hang(server: &Server, probe: &str) {
    let reported = || async {
        let answer = server.http_get(probe).await;
        ensure(
            matches!(&answer, Ok((503, body)) if body.contains("the disk hangs")),
            format!("{probe} says {answer:?}"),
        )
    };
    until(WITHIN, ASK_EVERY, reported)
        .await
        .unwrap_or_else(|why| panic!("{why}\n{}", server.log_tail(20)));
}

/// Returns how many partitions a node claims to lead.
async fn led_by(client: &Client, node: NodeId) -> usize {
    let mut statuses =
        client.status().await.expect("statuses").into_iter().filter_map(|(_, status)| status.ok());
    let own = statuses.find(|status| status.node.id == node);
    own.map_or(usize::MAX, |own| {
        own.partitions.iter().filter(|partition| partition.leader == Some(node)).count()
    })
}

async fn until_it_leads(client: &Client, node: NodeId, holds: impl Fn(usize) -> bool) {
    let leads = || {
        led_by(client, node).map(|led| ensure(holds(led), format!("{node} leads {led} partitions")))
    };
    eventually("the leaderships have moved", leads).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_syncs_hang_gives_up_its_leaderships_and_returns_by_itself() {
    let mut cluster = Cluster::prepare(3, Cuts::At(vec!["b".to_owned(), "c".to_owned()]));
    cluster.each_with("--spread-leaders", "true");
    let folder = cluster.folder().to_owned();
    let told = preloaded(cluster.node(1), &folder);
    cluster.start_all();
    cluster.all_ready().await;
    let client = cluster.client().await.with_timeout(Duration::from_secs(10));
    until_it_leads(&client, NodeId(1), |led| (1..=4).contains(&led)).await;

    told.tell(&Suffering { syncs_hang: true, ..Suffering::default() }).expect("written");
    for key in ["a", "b", "c"] {
        client.put(key, "during").await.expect("another node takes the write");
    }
    reports_the_hang(cluster.node(1), "/readyz").await;
    until_it_leads(&client, NodeId(1), |led| led == 0).await;
    reports_the_hang(cluster.node(1), "/livez").await;
    assert_eq!(led_by(&client, NodeId(1)).await, 0, "no leadership was handed back");

    told.tell(&Suffering::default()).expect("written");
    cluster.all_ready().await;
    assert_eq!(cluster.node(1).http_get("/livez").await.expect("answered").0, 200);
    until_it_leads(&client, NodeId(1), |led| (1..=4).contains(&led)).await;
}

/// Starts a single server whose rows are all in table files and none in a cache.
async fn cold_server(folder: &Path) -> (Server, Told, Client) {
    let mut server = Server::alone(folder);
    let told = preloaded(&mut server, folder);
    server.start();
    server.ready().await.unwrap_or_else(|why| panic!("{why}"));
    let client = Client::connect([server.addr()]).await.expect("it answers").with_timeout(WITHIN);
    let rows = (0..200)
        .fold(WriteBatch::new(), |batch, at| batch.put(format!("row/{at:03}"), vec![7; 4096]));
    client.write(rows).await.expect("written");
    // The second restart flushes anything that the first shutdown had no time to flush.
    for _ in 0..2 {
        server.stop().await;
        server.start();
        server.ready().await.unwrap_or_else(|why| panic!("{why}"));
    }
    (server, told, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_and_applies_that_hang_hold_no_runtime_thread() {
    let folder = tempfile::tempdir().expect("a folder");
    let (mut server, told, client) = cold_server(folder.path()).await;

    told.tell(&Suffering { reads_hang: true, ..Suffering::default() }).expect("written");
    let scan = futures::StreamExt::count(client.scan(ScanOptions::prefix("row/")));
    let calls = async { tokio::join!(client.get("row/050"), client.delete("row/199"), scan) };
    let repair = async {
        reports_the_hang(&server, "/readyz").await;
        assert_eq!(server.http_get("/metrics").await.expect("answered").0, 200);
        told.tell(&Suffering::default()).expect("written");
    };
    let ((got, deleted, scanned), ()) = tokio::join!(calls, repair);
    assert_eq!(got.expect("read").expect("it is there").value.len(), 4096);
    deleted.expect("deleted");
    assert!(scanned >= 199, "{scanned} rows");
    server.ready().await.unwrap_or_else(|why| panic!("{why}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_whose_disk_hangs_can_be_stopped_and_loses_nothing() {
    let folder = tempfile::tempdir().expect("a folder");
    let (mut server, told, client) = cold_server(folder.path()).await;
    client.put("unflushed", "yes").await.expect("written");

    told.tell(&Suffering { syncs_hang: true, ..Suffering::default() }).expect("written");
    let asked = Instant::now();
    server.stop().await;
    assert!(asked.elapsed() < Duration::from_secs(25), "the stop took {:?}", asked.elapsed());

    told.tell(&Suffering::default()).expect("written");
    server.start();
    server.ready().await.unwrap_or_else(|why| panic!("{why}"));
    assert!(client.get("unflushed").await.expect("read").is_some());
}
