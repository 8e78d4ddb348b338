//! One API suite, run through every kind of client: an embedded client (of a single node, and of one of three), a client
//! over gRPC, a client in a simulated cluster, and gRPC without routes to the leader and to a follower, which must forward.
//! Further tests cover what is visible only at the gRPC level.
//!
//! ```text
//!   case ── keys, together, conditions, scans, levels, ...        the suite: functions of a client and its key prefix
//!   txn_faults                                                    transactions with dead nodes and wrong clocks, simulated
//!   reshapes, reshape_faults                                      splits and merges, in their own clusters
//!   watches, leases, watch_faults, lease_faults, watch_wire       watches and expiring keys, in their own clusters
//!   lease_seams                                                   leases with splits, merges, restarts and deletions
//!   counters                                                      atomic adds, and reading and keeping a TTL
//!   namespaces, namespace_limits                                  lifecycle, quotas and fair shares, simulated
//!   successors                                                    a name that is reassigned to another namespace
//!   unrouted                                                      a client that lets the nodes do the routing
//!   wire ── raw                                                   status codes, routes, malformed calls
//!   other_languages                                               the recipes of docs/grpc.md
//!   streams                                                       many calls over one stream
//! ```
#![allow(
    unreachable_pub,
    reason = "nothing of a program is reached from outside; `pub` marks what a module offers to the others"
)]
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a test: it opens sockets of its own to send garbage")]

mod case;
mod changes;
mod conditions;
mod counters;
mod keys;
mod lease_faults;
mod lease_seams;
mod leases;
mod levels;
mod limits;
mod namespace_limits;
mod namespaces;
mod other_languages;
mod raw;
mod reshape_faults;
mod reshapes;
mod scans;
mod sessions;
mod streams;
mod successors;
mod together;
mod transactions;
mod txn_faults;
mod unrouted;
mod watch_faults;
mod watch_wire;
mod watches;
mod wire;

use std::time::Duration;

use futures::future::try_join_all;
use kontiki_client::Client;
use kontiki_server::{Node, NodeOptions};
use kontiki_tests::ports::free_addr;
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE};
use kontiki_tests::progress;
use kontiki_types::namespace::QuotaChange;
use kontiki_types::{Bytes, ErrorKind, KeyRange, NodeId, PartitionId, PartitionMap};
use tokio::time::{Instant, sleep};

kontiki::testing::deterministic!();

use case::{Case, cuts, refused};
use unrouted::{Role, Unrouted};
use wire::Door;

/// The suite.
async fn suite(client: &Client, prefix: &'static str) {
    let case = &Case { client: client.clone(), prefix };
    client.refresh_map().await.expect("the map");

    keys::delete_range(case).await;
    keys::put_get_delete(case).await;
    keys::any_bytes(case).await;
    keys::batch_get(case).await;
    keys::versions_rise(case).await;
    together::each_its_own(case).await;

    conditions::each_kind(case).await;
    conditions::all_or_nothing(case).await;

    conditions::compare_and_set(case).await;

    scans::directions_and_pages(case).await;
    scans::limits_and_keys_only(case).await;
    scans::nothing(case).await;
    scans::resume(case).await;
    scans::one_version(case).await;
    changes::since_a_version(case).await;
    changes::on_top_of_a_snapshot(case).await;

    levels::linearizable(case).await;
    levels::at_least(case).await;
    levels::bounded_stale(case).await;
    levels::snapshot(case).await;
    levels::clocks(case).await;

    limits::keys(case).await;
    limits::values(case).await;
    limits::requests(case).await;
    limits::counts(case).await;
    limits::ranges(case).await;

    sessions::retries(case).await;
    sessions::everywhere(case).await;
    sessions::too_old(case).await;
    sessions::window(case).await;
    sessions::shared(case).await;

    Box::pin(transactions::all(case)).await;
}

fn boundaries(prefixes: &[&str]) -> Vec<String> {
    let mut keys: Vec<String> = prefixes.iter().flat_map(|prefix| cuts(prefix)).collect();
    keys.sort();
    keys
}

fn as_bytes(keys: Vec<String>) -> Vec<Bytes> {
    keys.into_iter().map(Bytes::from).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn embedded_in_a_node_alone() {
    let folder = tempfile::tempdir().expect("a folder");
    let options = NodeOptions {
        data_dir: folder.path().join("node"),
        boundaries: as_bytes(boundaries(&["alone/"])),
        ..NodeOptions::default()
    };
    let node = Node::start(options).await.expect("the node starts");
    suite(&node.client(), "alone/").await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn embedded_in_one_of_three_nodes() {
    let folder = tempfile::tempdir().expect("a folder");
    let members: Vec<(NodeId, String)> = (1..=3).map(|id| (NodeId(id), free_addr())).collect();
    let starts = members.iter().map(|(id, addr)| {
        Node::start(NodeOptions {
            data_dir: folder.path().join(id.to_string()),
            node_id: *id,
            listen: addr.clone(),
            members: members.clone(),
            boundaries: as_bytes(boundaries(&["three/"])),
            ..NodeOptions::default()
        })
    });
    let nodes = try_join_all(starts).await.expect("the nodes start");
    suite(&nodes[1].client(), "three/").await;
    for node in nodes {
        node.stop().await;
    }
}

#[test]
fn in_simulation() {
    let cluster = kontiki::testing::Cluster::builder().boundaries(boundaries(&["sim/"])).within(Duration::from_secs(1800));
    cluster.run(|cluster| async move {
        suite(&cluster.client().await?, "sim/").await;
        Ok(())
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn over_grpc() {
    let prefixes = ["follower/", "leader/", "smart/", "wire-follower/", "wire-leader/"];
    let mut cluster = Cluster::start(3, Cuts::At(boundaries(&prefixes))).await;
    let addrs = cluster.addrs();
    // One address is enough: the client finds the other nodes by itself.
    let client = Client::connect([addrs[2].clone()]).await.expect("a node answers");
    suite(&client, "smart/").await;
    let mut streams = 0;
    for id in 1..=3 {
        let (_, metrics) = cluster.node(id).http_get("/metrics").await.expect("it tells");
        streams += usize::from(metrics.contains("method=\"Kv/Stream\""));
    }
    assert!(streams > 0, "many callers at once have shared no stream");

    let map = client.refresh_map().await.expect("the map");
    let partitions: Vec<u64> = map.partitions.iter().map(|partition| partition.id.0).collect();
    let leaders = progress::all_led(&client, &partitions, DEADLINE).await.expect("every partition is led");
    for (role, prefix) in [(Role::Leader, "leader/"), (Role::Follower, "follower/")] {
        let unrouted = Unrouted::client(&map, &addrs, &leaders, role).await;
        suite(&unrouted, prefix).await;
    }

    for (leads, prefix) in [(true, "wire-leader/"), (false, "wire-follower/")] {
        let case = Case { client: client.clone(), prefix };
        let leaders = progress::all_led(&client, &partitions, DEADLINE).await.expect("every partition is led");
        let leader = leaders[&case.partition("a/wire").0];
        let node = if leads { leader } else { leader % 3 + 1 };
        let door = Door { node, addr: addrs[node as usize - 1].clone(), leads };
        door.check(&case).await;
        streams::check(&door, &case).await;
    }
    transfers(&client, &partitions).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn splits_and_merges_embedded() {
    let folder = tempfile::tempdir().expect("a folder");
    let node = Node::builder(folder.path()).start().await.expect("the node starts");
    reshapes::all(&node.client(), async || Client::connect([node.addr()]).await.expect("it answers")).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn splits_and_merges_over_grpc() {
    let cluster = Cluster::start(3, Cuts::Even(1)).await;
    reshapes::all(&cluster.client().await, async || cluster.client().await).await;
    reshapes::over_plain_grpc(&cluster.addrs()).await;
}

#[test]
fn splits_and_merges_in_simulation() {
    kontiki::testing::Cluster::builder().run(|cluster| async move {
        reshapes::all(&cluster.client().await?, async || cluster.client().await.expect("a client")).await;
        Ok(())
    });
}

/// Returns a client of a new namespace that is split for cases with these prefixes, and lies between two namespaces with
/// similar keys.
async fn second_namespace(client: &Client, prefixes: &[&str]) -> Client {
    let second = client.create_namespace("second", QuotaChange::default()).await.expect("created");
    let third = client.create_namespace("third", QuotaChange::default()).await.expect("created");
    for bound in boundaries(prefixes) {
        for neighbour in [client, &third] {
            neighbour.put(format!("{bound}/neighbour"), "of another namespace").await.expect("put");
        }
        second.with_timeout(DEADLINE).split_at(bound).await.expect("split");
    }
    // Wait until the cluster has split it off from both neighbours, because some cases count partitions.
    let (own, until) = (KeyRange::namespace(second.namespace_id()), Instant::now() + DEADLINE);
    let is_cut =
        |map: &PartitionMap| [&own.start, &own.end].map(|at| map.lookup(at).is_some_and(|found| found.range.start == at));
    while is_cut(&client.refresh_map().await.expect("the map")) != [true; 2] {
        assert!(Instant::now() < until, "it still shares partitions: {:?}", client.map());
        sleep(Duration::from_millis(50)).await;
    }
    second
}

#[tokio::test(flavor = "multi_thread")]
async fn in_a_second_namespace_over_grpc() {
    let cluster = Cluster::start(3, Cuts::Even(1)).await;
    let (client, other) = (cluster.client().await, cluster.client().await);
    let second = second_namespace(&client, &["l/", "suite/", "w/"]).await;
    suite(&second, "suite/").await;
    let (watched, leased, other) =
        (case(second.clone(), "w/"), case(second, "l/"), other.namespace("second").await.expect("found"));
    tokio::join!(watches::all(&watched, &other), leases::all(&leased, &other));
    namespaces::over_plain_grpc(&client, &cluster.addrs()).await;
}

fn case(client: Client, prefix: &'static str) -> Case {
    Case { client: client.with_timeout(DEADLINE), prefix }
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_and_leases_embedded() {
    let folder = tempfile::tempdir().expect("a folder");
    let node = Node::builder(folder.path()).boundaries(boundaries(&["l/", "w/"])).start().await.expect("the node starts");
    let (other, watched, leased) =
        (Client::connect([node.addr()]).await.expect("it answers"), case(node.client(), "w/"), case(node.client(), "l/"));
    tokio::join!(watches::all(&watched, &other), leases::all(&leased, &other));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_and_leases_over_grpc() {
    let cluster = Cluster::start(3, Cuts::At(boundaries(&["l/", "plain/", "w/"]))).await;
    let (client, other, addrs) = (cluster.client().await, cluster.client().await, cluster.addrs());
    let [watched, leased, plain] = ["w/", "l/", "plain/"].map(|prefix| case(client.clone(), prefix));
    tokio::join!(watches::all(&watched, &other), leases::all(&leased, &other), watch_wire::all(&plain, &addrs[1]));
}

#[test]
fn watches_in_simulation() {
    kontiki::testing::Cluster::builder().boundaries(boundaries(&["sim/"])).run(|cluster| async move {
        watches::all(&case(cluster.client().await?, "sim/"), &cluster.client().await?).await;
        Ok(())
    });
}

#[test]
fn leases_in_simulation() {
    kontiki::testing::Cluster::builder().boundaries(boundaries(&["sim/"])).run(|cluster| async move {
        leases::all(&case(cluster.client().await?, "sim/"), &cluster.client().await?).await;
        Ok(())
    });
}

/// Leadership of a partition moves to the requested node, and writes continue.
async fn transfers(client: &Client, partitions: &[u64]) {
    let partition = PartitionId(partitions[1]);
    for to in [1, 2, 3, 1] {
        client.transfer_leader(partition, NodeId(to)).await.expect("it is handed over");
        client.put("follower/", format!("written under {to}")).await.expect("writes go on");
    }
    let sentence = "invalid request: partition p999 is not on the map; `partitions` lists those that are";
    refused(client.transfer_leader(PartitionId(999), NodeId(1)).await, ErrorKind::Invalid, sentence);
    refused(client.transfer_leader(partition, NodeId(77)).await, ErrorKind::Invalid, "invalid request: *n77*");
}
