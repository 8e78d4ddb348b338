//! Three nodes in one process: cluster creation, balancing, leadership transfer, and killed and
//! wiped nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use kontiki_client::rpc::EndpointExt as _;
use kontiki_client::rpc::request::TransferLeader;
use kontiki_proto::v1;
use kontiki_proto::v1::kv_client::KvClient;
use kontiki_server::{LogRetention, Node, NodeBuilder, RaftOptions, SnapshotOptions};
use kontiki_tls::Secret;
use kontiki_types::command::Route;
use kontiki_types::read::ReadData;
use kontiki_types::{
    Bytes, ErrorKind, NamespaceId, NodeId, PartitionId, Read, ReadLevel, Token, Version, key,
};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::{
    PATIENCE, all_ready, channel, eventually, free_addrs, http_get, leading, start_when_free, stop,
    three_options,
};

pub(crate) async fn start(options: &[NodeBuilder]) -> Vec<Node> {
    let nodes =
        try_join_all(options.iter().cloned().map(NodeBuilder::start)).await.expect("all start");
    all_ready(&nodes).await;
    nodes
}

/// Starts nodes with one more setting.
pub(crate) async fn start_with(
    options: &[NodeBuilder],
    set: fn(NodeBuilder) -> NodeBuilder,
) -> Vec<Node> {
    try_join_all(options.iter().map(|options| set(options.clone()).start()))
        .await
        .expect("all start")
}

fn leader(node: &Node, partition: PartitionId) -> Option<NodeId> {
    node.status().partitions.iter().find(|status| status.id == partition)?.leader
}

#[tokio::test(flavor = "multi_thread")]
async fn any_node_takes_any_call_and_knows_the_others() {
    let root = tempfile::tempdir().expect("a folder");
    let nodes = start(&three_options(root.path())).await;
    for (at, node) in nodes.iter().enumerate() {
        for number in 0..20_u8 {
            let key = [number * 12, at as u8 + 1];
            node.client().put(key, vec![number]).await.expect("put");
        }
    }
    for node in &nodes {
        let rows =
            node.client().batch_get((0..20_u8).map(|n| [n * 12, 2]), ReadLevel::Linearizable).await;
        assert!(rows.expect("read").iter().all(Option::is_some));
    }
    // A plain gRPC caller without a map calls a node that does not lead the partition.
    let outsider = nodes
        .iter()
        .find(|node| leader(node, PartitionId(2)) != Some(node.id()))
        .expect("a follower");
    let mut kv = KvClient::new(channel(outsider.addr()).await);
    let put = v1::PutRequest {
        key: "\u{1}wire".into(),
        value: "v".into(),
        request_id: None,
        route: None,
        ..Default::default()
    };
    let done = kv.put(put).await.expect("forwarded").into_inner();
    let header = done.header.expect("a header");
    assert_eq!(
        (header.node_id, header.partition_id, header.clock),
        (outsider.id().0, 2, done.version)
    );
    let level = v1::read_level::Level::AtLeast(header.token.expect("a token"));
    let get = v1::GetRequest {
        key: "\u{1}wire".into(),
        level: Some(v1::ReadLevel { level: Some(level) }),
        route: None,
        ..Default::default()
    };
    let row = kv.get(get).await.expect("read").into_inner().row.expect("there");
    assert_eq!(row.value, "v");

    eventually("every node has registered its store", async || {
        let statuses = nodes[0].client().status().await.expect("asked");
        statuses.len() == 3
            && statuses.iter().all(|(info, status)| status.is_ok() && info.store.is_some())
    })
    .await;
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leaders_go_to_the_preferred_zone() {
    let root = tempfile::tempdir().expect("a folder");
    let mut options = three_options(root.path());
    options[2] = options[2].clone().zone("near");
    let nodes = start_with(&options, |node| node.leader_zone("near")).await;
    eventually("n3 leads all user partitions", async || {
        (2..=5).all(|id| leader(&nodes[2], PartitionId(id)) == Some(NodeId(3)))
    })
    .await;
    stop(nodes).await;

    let error = Node::builder(root.path().join("other"))
        .leader_zone("z".repeat(129))
        .start()
        .await
        .expect_err("too long");
    assert!(
        error.to_string().contains("leader_zone has 129 bytes; give it at most 128"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn leaders_spread_and_go_where_they_are_sent() {
    let root = tempfile::tempdir().expect("a folder");
    let options: Vec<_> = three_options(root.path());
    let nodes = start_with(&options, |node| node.spread_leaders(true)).await;
    leading("no node leads more than two of five", &nodes, |led| {
        led.iter().all(|count| *count <= 2)
    })
    .await;
    stop(nodes).await;

    // Disable the balancer, so that nothing moves by itself.
    let options: Vec<_> = options.into_iter().map(|options| options.balance(false)).collect();
    let nodes = start(&options).await;
    let client = nodes[0].client();
    let partition = PartitionId(3);
    for to in [NodeId(1), NodeId(2), NodeId(3), NodeId(1)] {
        lead_from(&nodes, partition, to).await;
        client.put(vec![0x50], format!("under {to}")).await.expect("writes go on");
    }
    let error = client.transfer_leader(partition, NodeId(9)).await.expect_err("no such node");
    assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    let here = nodes.iter().find(|node| node.id() != NodeId(1)).expect("a follower");
    eventually("who does not lead says who does", async || {
        lead_from(&nodes, partition, NodeId(1)).await;
        let refused =
            here.endpoint().send(TransferLeader { partition, to: here.id() }, PATIENCE).await;
        refused.is_err_and(|error| error.to_string().contains("ask n1"))
    })
    .await;
    stop(nodes).await;
}

/// Transfers a partition's leadership and waits until all nodes know the new leader. On a busy
/// machine, a late heartbeat can trigger an election that moves the leadership again, and no
/// balancer would move it back.
async fn lead_from(nodes: &[Node], partition: PartitionId, to: NodeId) {
    let client = nodes[0].client().with_timeout(PATIENCE);
    client.transfer_leader(partition, to).await.expect("handed over");
    eventually("all know", async || {
        let known: BTreeSet<_> = nodes.iter().map(|node| leader(node, partition)).collect();
        if known.iter().flatten().any(|leader| *leader != to) {
            client.transfer_leader(partition, to).await.expect("handed over");
        }
        known == [Some(to)].into()
    })
    .await;
}

/// Reads a key from the node's own replica, once that has reached `version`.
async fn read_here(
    node: &Node,
    partition: PartitionId,
    user: &[u8],
    version: Version,
) -> Option<Bytes> {
    let epoch =
        node.client().refresh_map().await.expect("a map").get(partition).expect("known").epoch;
    let mut token = Token::default();
    token.observe(partition, version);
    let read = Read::Get { keys: vec![key::internal(NamespaceId::DEFAULT, user)] };
    let reply = node
        .endpoint()
        .read(Route { partition, epoch }, ReadLevel::AtLeast(token), read, PATIENCE)
        .await
        .expect("read");
    let ReadData::Values(rows) = reply.data else { panic!("not values") };
    rows.into_iter().next().flatten().map(|row| row.value)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_leader_is_replaced_and_catches_up_when_it_is_back() {
    let root = tempfile::tempdir().expect("a folder");
    let options = three_options(root.path());
    let mut nodes = start(&options).await;
    let map = nodes[0].client().refresh_map().await.expect("a map");
    let partition = map.lookup(&key::internal(NamespaceId::DEFAULT, b"key")).expect("tiled").id;
    for round in 1..=3_u8 {
        eventually("it has a leader", async || leader(&nodes[0], partition).is_some()).await;
        let led_by = leader(&nodes[0], partition).expect("just seen");
        let at = nodes.iter().position(|node| node.id() == led_by).expect("one of them");
        drop(nodes.remove(at));
        let client = nodes[0].client().with_timeout(PATIENCE);
        let last = client.put("key", vec![round]).await.expect("the others go on");
        let back = start_when_free(&options[led_by.0 as usize - 1]).await;
        back.ready(PATIENCE).await.expect("ready again");
        assert_eq!(read_here(&back, partition, b"key", last).await, Some(vec![round].into()));
        nodes.push(back);
    }
    stop(nodes).await;
}

/// When a node dies, its connections and its port close, which the other nodes detect immediately.
#[tokio::test(flavor = "multi_thread")]
async fn nobody_waits_until_a_dead_leader_is_missed() {
    let root = tempfile::tempdir().expect("a folder");
    let patient =
        RaftOptions { election_min_ms: 10_000, election_max_ms: 15_000, ..RaftOptions::default() };
    let options = three_options(root.path()).into_iter();
    let options: Vec<_> =
        options.map(|options| options.raft(patient.clone()).balance(false)).collect();
    let mut nodes = start(&options).await;
    let led = leader(&nodes[0], PartitionId(3)).expect("ready");
    let at = nodes.iter().position(|node| node.id() == led).expect("one of them");
    let dies = nodes.remove(at);
    let died = Instant::now();
    drop(dies);
    nodes[0].client().put(vec![0x50], "after").await.expect("somebody leads");
    assert!(
        died.elapsed() < Duration::from_millis(patient.election_max_ms),
        "it was missed after {:?}",
        died.elapsed()
    );
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_whole_cluster_that_was_killed_remembers_everything() {
    let root = tempfile::tempdir().expect("a folder");
    let options = three_options(root.path());
    let nodes = start(&options).await;
    let client = nodes[1].client();
    let keys: Vec<Vec<u8>> = (0..40_u8).map(|number| vec![number * 6, 7]).collect();
    try_join_all(keys.iter().map(|key| client.put(key.clone(), "kept")))
        .await
        .expect("acknowledged");
    drop(client);
    drop(nodes);
    let nodes = join_all(options.iter().map(start_when_free)).await;
    let client = nodes[2].client().with_timeout(PATIENCE);
    let rows = client.batch_get(keys, ReadLevel::Linearizable).await.expect("read");
    assert!(rows.iter().all(Option::is_some), "an acknowledged write is missing");
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_node_is_a_new_one_and_what_comes_back_as_the_old_one_is_kept_out() {
    let root = tempfile::tempdir().expect("a folder");
    let options = three_options(root.path());
    let mut nodes = start(&options).await;
    eventually("the stores are registered everywhere", async || {
        nodes.iter().all(|node| {
            node.client().map().nodes.iter().all(|info| info.store.is_some())
                && !node.client().map().nodes.is_empty()
        }) || {
            try_join_all(nodes.iter().map(|node| async { node.client().refresh_map().await }))
                .await
                .expect("asked");
            false
        }
    })
    .await;

    let wiped = nodes.pop().expect("node 3");
    wiped.stop().await;
    let kept = root.path().join("kept");
    std::fs::rename(&options[2].options().data_dir, &kept).expect("taken away");
    let new = options[2].clone().start().await.expect("it joins as a new node");
    assert_eq!(new.id(), NodeId(4));

    eventually("the old number is given up", async || {
        let map = nodes[0].client().refresh_map().await.expect("a map");
        map.node(NodeId(3)).is_some_and(|info| !info.state.is_member())
    })
    .await;

    // The old directory turns up again, and is started alongside its replacement.
    let listen = free_addrs(1).remove(0);
    let old = options[2]
        .clone()
        .data_dir(kept)
        .listen(&listen)
        .advertise(listen)
        .start()
        .await
        .expect("it starts");
    eventually("it is told", async || old.fault().is_some()).await;

    let fault = old.fault().unwrap_or_default();
    assert!(fault.contains("n3 was removed") || fault.contains("n3 was decommissioned"), "{fault}");
    assert!(fault.contains("empty directory") && !old.status().ready, "{fault}");

    nodes[0].client().put("the others", "go on").await.expect("put");
    stop(nodes.into_iter().chain([new, old])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_another_secret_is_named_as_the_obstacle() {
    let root = tempfile::tempdir().expect("a folder");
    let options = three_options(root.path());
    let with_own_secret =
        |at: usize| options[at].clone().secret(Secret::generate().expect("a secret")).start();
    let (first, second) =
        tokio::try_join!(with_own_secret(0), with_own_secret(1)).expect("each alone is fine");
    let says = async |words: &str| {
        let error = first.ready(Duration::ZERO).await.expect_err("there is no cluster");
        error.message().contains(words)
    };

    let denial = format!("{} runs with other credentials", second.addr());
    eventually("the member is named", async || says(&denial).await).await;

    second.stop().await;
    eventually("the member is missed", async || says("with the same members and name").await).await;
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_were_given_different_clusters_do_not_mix() {
    let root = tempfile::tempdir().expect("a folder");
    let mut options = three_options(root.path());
    options[1] = options[1].clone().cluster_name("other");
    options[2] = options[2].clone().cluster_name("third");
    let nodes = try_join_all(options.iter().cloned().map(NodeBuilder::start))
        .await
        .expect("each alone is fine");
    let error = nodes[0].ready(Duration::from_secs(2)).await.expect_err("no majority");
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("the map is not known yet"), "{error}");
    let clusters: BTreeSet<_> = nodes.iter().map(|node| node.status().cluster).collect();
    assert_eq!(clusters.len(), 3);
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_was_away_for_long_is_caught_up_by_a_snapshot() {
    let root = tempfile::tempdir().expect("a folder");
    let mut options = three_options(root.path());
    for options in &mut options {
        let retention =
            LogRetention { entries_per_group: 16, every_ms: 20, ..LogRetention::default() };
        let snapshots = SnapshotOptions { chunk_bytes: 4096, ..SnapshotOptions::default() };
        *options = options
            .clone()
            .log_retention(retention)
            .with_options(|all| all.snapshots = snapshots)
            .http("127.0.0.1:0");
    }

    let mut nodes = start(&options).await;
    nodes.pop().expect("node 3").stop().await;
    let client = nodes[0].client();
    for number in 0..300_u32 {
        client.put(format!("away {number}"), vec![7; 200]).await.expect("two are enough");
    }

    // Wait until the running nodes have trimmed the log entries that the stopped node missed.
    eventually("the logs are short", async || {
        let mut short = true;
        for node in &nodes {
            let (_, text) = http_get(node.http_addr().expect("served"), "/metrics").await;
            short &= gauge(&text, "kontiki_log_entries").is_some_and(|entries| entries < 100);
        }
        short
    })
    .await;

    let back = start_when_free(&options[2]).await;
    eventually("it has what the others have", async || {
        let applied = |node: &Node| -> Vec<_> {
            node.status()
                .partitions
                .iter()
                .map(|partition| (partition.id, partition.applied_index))
                .collect()
        };
        back.status().ready && applied(&back) == applied(&nodes[0])
    })
    .await;

    // The node's metrics count the snapshot only once it has notified the sender, shortly after the
    // state is installed.
    eventually("it came by a snapshot", async || {
        let (_, text) = http_get(back.http_addr().expect("served"), "/metrics").await;
        gauge(&text, "kontiki_snapshot_installs_total").is_some_and(|installed| installed > 0)
    })
    .await;

    let stale = ReadLevel::BoundedStale { age_ms_max: 60_000 };
    let endpoint = back.endpoint();
    let map = back.client().refresh_map().await.expect("known");
    for number in [0, 150, 299_u32] {
        let key = key::internal(NamespaceId::DEFAULT, format!("away {number}").as_bytes());
        let descriptor = map.lookup(&key).expect("a partition");
        let route = Route { partition: descriptor.id, epoch: descriptor.epoch };
        let read = endpoint
            .read(route, stale.clone(), Read::Get { keys: vec![key] }, PATIENCE)
            .await
            .expect("from its own replica");
        assert!(
            matches!(&read.data, ReadData::Values(rows) if rows[0].is_some()),
            "away {number}: {read:?}"
        );
    }

    stop(nodes.into_iter().chain([back])).await;
}

fn gauge(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
}

/// A name that resolves to several nodes, like that of a load balancer or service, says nothing
/// about each node's own address.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_answers_behind_another_name_stays_where_it_is() {
    let root = tempfile::tempdir().expect("a folder");
    let node = |addr: String| Node::builder(root.path().join(&addr)).listen(addr);
    let mut options: Vec<_> = free_addrs(2).into_iter().map(node).collect();

    let behind = options[0].options().listen.clone();
    let before = free_addrs(1).remove(0);
    let balancer = TcpListener::bind(&before).await.expect("it is free");
    let (ended, mut looks) = mpsc::unbounded_channel();
    let carrying = tokio::spawn(async move {
        while let Ok((mut near, _)) = balancer.accept().await {
            let Ok(mut far) = TcpStream::connect(&behind).await else { continue };
            let ended = ended.clone();
            tokio::spawn(async move {
                let _ = copy_bidirectional(&mut near, &mut far).await;
                let _ = ended.send(());
            });
        }
    });

    options[1] = options[1].clone().join([before]);
    let nodes = start(&options).await;
    let map = async || nodes[1].client().refresh_map().await.expect("it is known");
    eventually("the map has both", async || map().await.nodes.len() == 2).await;

    // Ignore the connections by which the node joined, and any probe that started before it had the
    // map.
    while looks.try_recv().is_ok() {}
    for _ in 0..2 {
        timeout(PATIENCE, looks.recv()).await.expect("it looks there again and again");
    }

    let map = map().await;
    let found: Vec<_> = map.nodes.iter().map(|node| &node.addr).collect();
    let told: Vec<_> = options.iter().map(|options| &options.options().listen).collect();
    assert_eq!(found, told);

    carrying.abort();
    stop(nodes).await;
}
