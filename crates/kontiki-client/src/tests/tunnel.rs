//! Tests a client that cannot reach nodes at their addresses in the map, because of a tunnel or a
//! partial network partition.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::TryStreamExt;
use kontiki_types::{NodeId, PartitionId, ReadLevel};
use tokio::time::{Instant, sleep, timeout};

use super::fake::{Cluster, Fault, NODES, addr};
use super::options;
use super::wire::{LinkState, Pipes, TIME, connect, the_write};
use crate::endpoint::request::GetMap;
use crate::endpoint::{Contact, Endpoint as _, EndpointExt as _};
use crate::rpc::Remote;
use crate::{Client, ClientOptions, ScanOptions, WriteBatch};

const TUNNEL: &str = "localhost:7601";

/// Makes every kind of call once, with some responses lost in transit.
async fn use_all(client: &Client, cluster: &Cluster) {
    client.delete_all().await.expect("removed");
    for key in ["a", "b", "m", "z"] {
        cluster.state().faults.push_back(Fault::LoseReply);
        client.put(key, key).await.expect("written");
    }
    assert_eq!(client.get("m").await.expect("read").expect("there").value, "m");
    let rows = client.batch_get(["z", "x", "a"], ReadLevel::Linearizable).await.expect("read");
    assert_eq!(rows.iter().map(Option::is_some).collect::<Vec<_>>(), [true, false, true]);
    let keys: Vec<_> =
        client.scan(ScanOptions::all()).map_ok(|row| row.key).try_collect().await.expect("scans");
    assert_eq!(keys, ["a", "b", "m", "z"]);
    client.write(WriteBatch::new().if_absent("c").put("c", "1").delete("b")).await.expect("holds");
    let stale =
        client.get_with("a", ReadLevel::BoundedStale { age_ms_max: 1000 }).await.expect("read");
    assert!(stale.value.is_some());
    let status = client.status().await.expect("told");
    assert!(
        status
            .iter()
            .all(|(node, status)| status.as_ref().is_ok_and(|status| status.node.id == node.id)),
        "{status:?}"
    );
    client.transfer_leader(PartitionId(3), NodeId(2)).await.expect("moved");
    assert_eq!(client.delete_all().await.expect("removed"), 4);
    assert!(
        cluster.state().executed.values().all(|times| *times == 1),
        "something was applied twice"
    );
}

#[tokio::test(start_paused = true)]
async fn a_tunnel_to_one_node_is_enough() {
    for (line, at_most) in [(LinkState::Refused, 1), (LinkState::Silent, 3), (LinkState::Lost, 3)] {
        let cluster = Cluster::new(&["m"]);
        cluster.lead(2, Some(2));
        cluster.lead(3, Some(3));
        let pipes = Pipes::new(&cluster);
        *pipes.line.lock() = line;
        pipes.lines.lock().insert(TUNNEL.into(), LinkState::Works);
        pipes.tunnels.lock().insert(TUNNEL.into(), NodeId(1));
        let client = Client::connect_by(pipes.dial(), [TUNNEL], options()).await.expect("connects");
        let since = Instant::now();
        use_all(&client, &cluster).await;
        assert!(since.elapsed() < Duration::from_secs(at_most), "{line:?}: {:?}", since.elapsed());
        assert!(pipes.passed_on.load(Ordering::SeqCst) > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_is_cut_from_the_leader_calls_it_through_another_node() {
    for line in [LinkState::Refused, LinkState::Lost] {
        let cluster = Cluster::new(&["m"]);
        let pipes = Pipes::new(&cluster);
        let client = connect(&pipes).await;
        client.put("k", "0").await.expect("written");
        assert_eq!(pipes.passed_on.load(Ordering::SeqCst), 0, "the way to the leader is free");
        pipes.lines.lock().insert(addr(NodeId(1)), line);
        pipes.break_all();
        use_all(&client, &cluster).await;
        let passed_on = pipes.passed_on.load(Ordering::SeqCst);
        assert!(passed_on > 0, "{line:?}");

        pipes.lines.lock().clear();
        let direct = async {
            let mut before = passed_on;
            loop {
                client.put("k", "1").await.expect("written");
                let now = pipes.passed_on.load(Ordering::SeqCst);
                if now == before {
                    return;
                }
                before = now;
                sleep(Duration::from_millis(100)).await;
            }
        };
        timeout(Duration::from_secs(5), direct).await.expect("the direct way is taken again");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_leads_nothing_is_asked_directly_again_after_its_return() {
    let pipes = Pipes::new(&Cluster::new(&["m"]));
    let client = connect(&pipes).await;
    let is_status_passed_on = async || {
        let before = pipes.passed_on.load(Ordering::SeqCst);
        client.status().await.expect("told");
        pipes.passed_on.load(Ordering::SeqCst) > before
    };

    pipes.lines.lock().insert(addr(NodeId(2)), LinkState::Refused);
    pipes.break_all();
    client.put("k", "0").await.expect("written");
    assert!(is_status_passed_on().await);

    pipes.lines.lock().clear();
    let direct = async {
        while is_status_passed_on().await {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(Duration::from_secs(5), direct).await.expect("the direct way is taken again");
}

#[tokio::test(start_paused = true)]
async fn where_the_advertised_addresses_work_nothing_is_passed_on() {
    let cluster = Cluster::new(&["m"]);
    cluster.lead(2, Some(2));
    let pipes = Pipes::new(&cluster);
    let client = connect(&pipes).await;
    use_all(&client, &cluster).await;
    assert_eq!(pipes.passed_on.load(Ordering::SeqCst), 0);
    assert!(
        pipes.dialed.load(Ordering::SeqCst) <= NODES.len() as u32,
        "one connection for each node"
    );

    // A client that connects through an address that is not in the map uses that address only until
    // it knows that the map's addresses work.
    pipes.tunnels.lock().insert(TUNNEL.into(), NodeId(1));
    let client =
        Client::connect_by(pipes.dial(), [TUNNEL], ClientOptions { seed: Some(9), ..options() })
            .await
            .expect("connects");
    client.put("k", "0").await.expect("written");
    sleep(Duration::from_secs(1)).await;
    let before = pipes.passed_on.load(Ordering::SeqCst);
    use_all(&client, &cluster).await;
    assert_eq!(pipes.passed_on.load(Ordering::SeqCst), before);
}

/// Returns a client that was given the addresses of all nodes. From now on, its connections to the
/// node that leads every partition are accepted but never answered.
async fn cut_by_silence(cluster: &Cluster) -> (Arc<Pipes>, Client) {
    let pipes = Pipes::new(cluster);
    let client = connect(&pipes).await;
    client.put("k", "0").await.expect("written");
    pipes.lines.lock().insert(addr(NodeId(1)), LinkState::Silent);
    pipes.break_all();
    (pipes, client)
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_accepts_connections_and_never_answers_costs_one_attempt() {
    let (pipes, client) = cut_by_silence(&Cluster::new(&["m"])).await;
    let since = Instant::now();
    client.put("k", "1").await.expect("written through another node");
    let took = since.elapsed();
    assert!(took < options().attempt_timeout + Duration::from_millis(500), "{took:?}");
    assert!(pipes.passed_on.load(Ordering::SeqCst) > 0);
    let since = Instant::now();
    client.put("z", "1").await.expect("written through another node");
    assert!(
        since.elapsed() < Duration::from_millis(100),
        "the next call knows the way: {:?}",
        since.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn calls_shorter_than_an_attempt_notice_a_silent_leader_together() {
    let (_pipes, client) = cut_by_silence(&Cluster::new(&[])).await;
    let short = client.with_timeout(Duration::from_millis(300));
    short.put("k", "1").await.expect_err("nothing is known yet");
    // The connection times out in the meantime, while no call is using it.
    sleep(Duration::from_secs(5)).await;
    short.put("k", "2").await.expect_err("the second call finds out");
    short.put("k", "3").await.expect("written through another node");
}

#[tokio::test(start_paused = true)]
async fn a_slow_answer_is_no_silence() {
    let cluster = Cluster::new(&[]);
    let pipes = Pipes::new(&cluster);
    let remote = Remote::new(&addr(NodeId(1)), pipes.dial(), &options()).expect("an address");
    remote.send(GetMap, TIME).await.expect("connected");
    let (route, write) = the_write();
    cluster.state().faults.push_back(Fault::Hang);
    remote.commit(route, write.into(), Vec::new(), TIME).await.expect_err("no answer in time");
    assert_eq!(remote.contact(), Contact::Answers, "its connection is alive");
}

#[tokio::test(start_paused = true)]
async fn redirects_to_a_leader_whose_address_is_silent_refresh_the_map() {
    let cluster = Cluster::new(&[]);
    cluster.lead(2, Some(2));
    let pipes = Pipes::new(&cluster);
    let mut old_map = cluster.map();
    for node in &mut old_map.nodes {
        node.addr = format!("old-{}", node.addr);
        pipes.lines.lock().insert(node.addr.clone(), LinkState::Refused);
    }
    cluster.state().old_maps.insert(NodeId(1), old_map);

    // The breakers of the old addresses open, and from then on only the client's own node is asked.
    let options = ClientOptions { breaker_open: Duration::from_secs(3600), ..options() };
    let client = crate::rpc::embedded_client(
        NodeId(1),
        Arc::new(cluster.node(NodeId(1))),
        pipes.dial(),
        options,
    );
    client.put("key", "value").await.expect_err("no address of the leader is known");

    cluster.state().old_maps.clear();
    client.put("key", "value").await.expect("written");
}
