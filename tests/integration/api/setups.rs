//! The clusters and clients that a case runs with. The macros declare one test for each case and
//! kind of cluster, such as `api::keys::any_bytes::over_grpc`. Every test has a new cluster, so no
//! case depends on another.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{LocalBoxFuture, try_join_all};
use kontiki_client::Client;
use kontiki_server::Node;
use kontiki_tests::ports::free_addr;
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE};
use kontiki_tests::progress;
use kontiki_types::NodeId;
use kontiki_types::namespace::QuotaChange;
use tokio::time::{Instant, sleep};

use super::case::{Case, cuts};
use super::unrouted::{Role, Unrouted};
use super::wire::Door;

/// A test case that needs one client.
pub type Check = for<'a> fn(&'a Case) -> LocalBoxFuture<'a, ()>;
/// A case that also gets a second client of the same namespace.
pub type PairCheck = for<'a> fn(&'a Case, &'a Client) -> LocalBoxFuture<'a, ()>;
/// A test case that calls one node directly, with generated gRPC code.
pub type DoorCheck = for<'a> fn(&'a Door, &'a Case) -> LocalBoxFuture<'a, ()>;

/// Declares the tests of functions that accept a [`Case`].
macro_rules! with_every_client {
    ($($name:ident),+) => {$(
        mod $name {
            use $crate::api::setups;

            const CHECK: setups::Check = |case| Box::pin(super::$name(case));

            #[tokio::test(flavor = "multi_thread")]
            async fn embedded() {
                setups::embedded(CHECK).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn embedded_in_one_of_three() {
                setups::embedded_in_one_of_three(CHECK).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn over_grpc() {
                setups::over_grpc(CHECK).await;
            }

            #[test]
            fn in_simulation() {
                setups::in_simulation(CHECK);
            }
        }
    )+};
}

/// Declares the tests of functions that need watches or leases, which [`Unrouted`] does not offer.
/// Each function accepts a [`Case`], and optionally a second client.
macro_rules! with_streaming_clients {
    ($($name:ident($case:ident $(, $other:ident)?)),+) => {$(
        mod $name {
            use $crate::api::setups;

            const CHECK: setups::PairCheck = |$case, _second| {
                $(let $other = _second;)?
                Box::pin(super::$name($case $(, $other)?))
            };

            #[tokio::test(flavor = "multi_thread")]
            async fn embedded() {
                setups::pair_embedded(CHECK).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn over_grpc() {
                setups::pair_over_grpc(CHECK).await;
            }

            #[test]
            fn in_simulation() {
                setups::pair_in_simulation(CHECK);
            }
        }
    )+};
}

/// Declares tests that call first the leader of a partition, and then a follower.
macro_rules! at_leader_and_follower {
    (|$door:ident, $case:ident| $($name:ident => $check:expr,)+) => {$(
        #[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            $crate::api::setups::at_both_doors(|$door, $case| {
                Box::pin(async move {
                    $check.await;
                    $door.serves($case).await;
                })
            })
            .await;
        }
    )+};
}

pub(super) use {at_leader_and_follower, with_every_client, with_streaming_clients};

fn boundaries(prefixes: &[&str]) -> Vec<String> {
    let mut keys: Vec<String> = prefixes.iter().flat_map(|prefix| cuts(prefix)).collect();
    keys.sort();
    keys
}

/// Prepares a test case. It prints the prefix, so that the output of a failed test shows which
/// client was in use.
async fn case(client: Client, prefix: &'static str) -> Case {
    println!("with the client of `{prefix}`");
    let case = Case { client, prefix };
    case.warm_up().await;
    case
}

/// Waits until the three nodes lead the same number of partitions, give or take one, so that the
/// cluster makes no more leadership transfers. Returns the leaders.
pub async fn settle(client: &Client) -> BTreeMap<u64, u64> {
    let partitions: Vec<u64> = client
        .refresh_map()
        .await
        .expect("the map")
        .partitions
        .iter()
        .map(|each| each.id.0)
        .collect();
    let fair = partitions.len() / 3..=partitions.len().div_ceil(3);
    let until = Instant::now() + DEADLINE;
    loop {
        let leaders = progress::all_led(client, &partitions, DEADLINE)
            .await
            .expect("every partition has a leader");
        if (1..=3)
            .all(|node| fair.contains(&leaders.values().filter(|leader| **leader == node).count()))
        {
            return leaders;
        }
        assert!(Instant::now() < until, "the leaders are not balanced: {leaders:?}");
        sleep(Duration::from_millis(25)).await;
    }
}

/// Runs a case with the client of a single node.
pub async fn embedded(check: Check) {
    let folder = tempfile::tempdir().expect("a folder");
    let node = Node::builder(folder.path())
        .boundaries(cuts("alone/"))
        .start()
        .await
        .expect("the node starts");
    check(&case(node.client(), "alone/").await).await;
    node.stop().await;
}

/// Runs a case with the client of one of three nodes in this process.
pub async fn embedded_in_one_of_three(check: Check) {
    let folder = tempfile::tempdir().expect("a folder");
    let members: Vec<(NodeId, String)> = (1..=3).map(|id| (NodeId(id), free_addr())).collect();
    let starts = members.iter().map(|(id, addr)| {
        Node::builder(folder.path().join(id.to_string()))
            .node_id(*id)
            .listen(addr.clone())
            .members(members.clone())
            .boundaries(cuts("three/"))
            .start()
    });
    let nodes = try_join_all(starts).await.expect("the nodes start");
    check(&case(nodes[1].client(), "three/").await).await;
    for node in nodes {
        node.stop().await;
    }
}

/// Runs a test case against three processes: with a client that routes its own calls, with unrouted
/// calls to the leader and to a follower, and in a second namespace.
pub async fn over_grpc(check: Check) {
    let cluster =
        Cluster::start_spread(3, Cuts::At(boundaries(&["follower/", "leader/", "smart/"]))).await;
    let addrs = cluster.addrs();
    // One address is enough: the client finds the other nodes by itself.
    let client = Client::connect([addrs[2].clone()]).await.expect("a node answers");
    check(&case(client.clone(), "smart/").await).await;
    let leaders = settle(&client).await;
    for (role, prefix) in [(Role::Leader, "leader/"), (Role::Follower, "follower/")] {
        check(&case(Unrouted::client(&client.map(), &addrs, &leaders, role).await, prefix).await)
            .await;
    }
    check(&case(second_namespace(&client, "second/").await, "second/").await).await;
}

/// Runs a case in a simulated cluster.
pub fn in_simulation(check: Check) {
    let cluster = kontiki::testing::Cluster::builder()
        .boundaries(cuts("sim/"))
        .within(Duration::from_secs(1800));
    cluster.run(move |cluster| async move {
        check(&case(cluster.client().await?, "sim/").await).await;
        Ok(())
    });
}

/// Runs a test case with the embedded client of a single node, and a second client over gRPC.
pub async fn pair_embedded(check: PairCheck) {
    let folder = tempfile::tempdir().expect("a folder");
    let node = Node::builder(folder.path())
        .listen("127.0.0.1:0")
        .boundaries(cuts("alone/"))
        .start()
        .await
        .expect("the node starts");
    let other = Client::connect([node.addr()]).await.expect("it answers");
    check(&case(node.client().with_timeout(DEADLINE), "alone/").await, &other).await;
    node.stop().await;
}

/// Runs a case against three processes, in the default namespace and in a second one.
pub async fn pair_over_grpc(check: PairCheck) {
    let cluster = Cluster::start_spread(3, Cuts::At(cuts("smart/").into())).await;
    let client = cluster.client().await;
    let other = cluster.client().await;
    check(&case(client.with_timeout(DEADLINE), "smart/").await, &other).await;
    let second = second_namespace(&client, "second/").await.with_timeout(DEADLINE);
    check(&case(second, "second/").await, &other.namespace("second").await.expect("found")).await;
}

/// Runs a case with two clients of a simulated cluster.
pub fn pair_in_simulation(check: PairCheck) {
    kontiki::testing::Cluster::builder().boundaries(cuts("sim/")).run(move |cluster| async move {
        check(
            &case(cluster.client().await?.with_timeout(DEADLINE), "sim/").await,
            &cluster.client().await?,
        )
        .await;
        Ok(())
    });
}

/// Runs a case against the leader of a partition, and then against a follower.
pub async fn at_both_doors(check: DoorCheck) {
    let cluster =
        Cluster::start_spread(3, Cuts::At(boundaries(&["wire-follower/", "wire-leader/"]))).await;
    let client = cluster.client().await;
    for (leads, prefix) in [(true, "wire-leader/"), (false, "wire-follower/")] {
        let case = case(client.clone(), prefix).await;
        let leader = settle(&client).await[&case.partition("a").0];
        let node = if leads { leader } else { leader % 3 + 1 };
        check(&Door { node, addr: cluster.addrs()[node as usize - 1].clone(), leads }, &case).await;
    }
}

/// Creates a namespace with the split keys for a test case with this prefix, and returns its
/// client. The namespace shares partitions with two other namespaces that have similar keys.
async fn second_namespace(client: &Client, prefix: &str) -> Client {
    let second = client.create_namespace("second", QuotaChange::default()).await.expect("created");
    let third = client.create_namespace("third", QuotaChange::default()).await.expect("created");
    for bound in cuts(prefix) {
        for neighbour in [client, &third] {
            neighbour.put(format!("{bound}/neighbour"), "of another namespace").await.expect("put");
        }
        second.with_timeout(DEADLINE).split_at(bound).await.expect("split");
    }
    second
}
