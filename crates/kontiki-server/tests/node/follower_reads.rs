//! Linearizable reads on followers, by each kind of caller.

use std::sync::Arc;

use futures::future::try_join_all;
use kontiki_client::dial::TcpDial;
use kontiki_client::rpc::{Endpoint as _, Remote, Variant};
use kontiki_client::{Client, ClientOptions};
use kontiki_proto::v1;
use kontiki_proto::v1::kv_client::KvClient;
use kontiki_server::{Node, NodeBuilder};
use kontiki_types::pinned::{Call, Change, Freshness, NO_LEASE, Op, PinnedStep, Put, Query, Range};
use kontiki_types::{CallError, KeyRange, NamespaceId, PartitionId, Read, ReadLevel, Retry, key};

use crate::{PATIENCE, all_ready, channel, eventually, stop, three_options};

async fn start(root: &std::path::Path) -> Vec<Node> {
    let options = three_options(root).into_iter().map(|options| options.partitions(1));
    let nodes = try_join_all(options.map(NodeBuilder::start)).await.expect("all start");
    all_ready(&nodes).await;
    nodes
}

/// The number of reads that a node's followers have served.
fn served(node: &Node) -> u64 {
    let metrics = node.metrics();
    metrics
        .lines()
        .find_map(|line| line.strip_prefix("kontiki_follower_reads_total ")?.parse().ok())
        .expect("the counter")
}

/// Repeats a write and a read on each node in rotation, until followers on two nodes have served
/// the read. A follower may redirect a read on a busy machine, and leadership may move.
async fn until_followers_serve(
    what: &str,
    nodes: &[Node],
    mut write_and_read: impl AsyncFnMut(&Node, String),
) {
    let before = nodes.iter().map(served).collect::<Vec<_>>();
    let mut number = 0;
    eventually(what, async || {
        for node in nodes {
            number += 1;
            write_and_read(node, format!("{what} {number}")).await;
        }
        nodes.iter().zip(&before).filter(|(node, before)| served(node) > **before).count() >= 2
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_serve_embedded_and_plain_callers_the_latest_write() {
    let root = tempfile::tempdir().expect("a folder");
    let nodes = start(root.path()).await;
    let writer = Client::connect([nodes[0].addr()]).await.expect("connected");
    until_followers_serve("embedded", &nodes, async |node, value| {
        writer.put("k", value.clone()).await.expect("written");
        assert_eq!(node.client().get("k").await.expect("read").expect("there").value, value);
    })
    .await;

    until_followers_serve("plain gRPC", &nodes, async |node, value| {
        writer.put("k", value.clone()).await.expect("written");
        let get = v1::GetRequest { key: "k".into(), ..Default::default() };
        let found =
            KvClient::new(channel(node.addr()).await).get(get).await.expect("read").into_inner();
        assert_eq!(found.row.expect("there").value, value);
    })
    .await;

    let pinned = writer.pin_namespace("etcd").await.expect("pinned");
    until_followers_serve("pinned", &nodes, async |node, value| {
        let put = Put {
            key: "k".into(),
            value: Some(value.clone().into()),
            lease: Some(NO_LEASE),
            with_previous: false,
        };
        let change = Change::Txn(Op::Put(put).into());
        pinned
            .rpc()
            .pinned(Call::Change(PinnedStep { request: None, change }))
            .await
            .expect("written");
        let get = Query::Read(
            Op::Range(Range { range: KeyRange::of_key(b"k"), ..Range::default() }).into(),
        );
        let reader = node.client().rpc().in_namespace(pinned.namespace_id());
        let found =
            reader.rpc().pinned(Call::Query(get, Freshness::Linearizable)).await.expect("read");
        assert_eq!(found.into_page().expect("a page").pairs[0].value, value);
    })
    .await;

    stop(nodes).await;
}

/// A client of an older version assumes that the node that answers its linearizable read is the
/// leader.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_serves_a_routed_read_only_if_the_caller_allows_it() {
    let root = tempfile::tempdir().expect("a folder");
    let nodes = start(root.path()).await;
    let writer = nodes[0].client();
    writer.put("k", "v").await.expect("written");
    let route = writer.map().get(PartitionId(2)).expect("on the map").route();
    let get = || Read::Get { keys: vec![key::internal(NamespaceId::DEFAULT, b"k")] };
    let remote = |node: &Node| {
        Remote::new(node.addr(), Arc::new(TcpDial), &ClientOptions::default()).expect("an address")
    };
    let remotes: Vec<_> = nodes.iter().map(remote).collect();
    eventually("all three serve the read, and two redirect it", async || {
        let mut served = 0;
        let mut redirected = 0;
        for remote in &remotes {
            let allowing = remote.variant(Variant::Follower).expect("supported");
            served += usize::from(
                allowing.read(route, ReadLevel::Linearizable, get(), PATIENCE).await.is_ok(),
            );
            let answer = remote.read(route, ReadLevel::Linearizable, get(), PATIENCE).await;
            redirected += usize::from(matches!(
                answer,
                Err(CallError::Retry(Retry::NotLeader { leader: Some(_), .. }))
            ));
        }
        (served, redirected) == (3, 2)
    })
    .await;
    stop(nodes).await;
}
