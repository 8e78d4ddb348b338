//! One API suite, run through every kind of client: an embedded client (of a single node, and of
//! one of three), a client over gRPC, a client in a simulated cluster, and gRPC calls that name no
//! partition (no route). Those go both to the leader and to a follower, which must forward them.
//! Further tests cover what is visible only at the gRPC level.
//!
//! ```text
//!   case ── keys, together, conditions, scans, levels, ...        the suite: functions of a client and its key prefix
//!   setups                                                        turns each case into tests, each with a new cluster
//!   txn_faults                                                    transactions with dead nodes and wrong clocks, simulated
//!   reshapes, reshape_faults                                      splits and merges, in their own clusters
//!   planner                                                       automatic splits and merges with default settings, simulated
//!   watches, leases, watch_faults, lease_faults, watch_wire       watches and expiring keys, in their own clusters
//!   lease_seams                                                   leases with splits, merges, restarts and deletions
//!   counters                                                      atomic adds, and reading and keeping a TTL
//!   deletes                                                       range deletes that are too large, or have an empty bound
//!   namespaces, namespace_limits                                  lifecycle, quotas and fair shares, simulated
//!   retention                                                     how long old versions stay readable, in their own clusters
//!   successors                                                    a name that is reassigned to another namespace
//!   unrouted                                                      a client that lets the nodes do the routing
//!   wire ── raw                                                   status codes, routes, malformed calls
//!   other_languages                                               the recipes of docs/develop/grpc.md
//!   streams                                                       many calls over one stream
//! ```
#![allow(
    unreachable_pub,
    reason = "nothing of a program is reached from outside; `pub` marks what a module offers to \
              the others"
)]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test: it opens sockets of its own to send garbage"
)]

mod case;
mod changes;
mod conditions;
mod counters;
mod deletes;
mod keys;
mod lease_faults;
mod lease_seams;
mod leases;
mod levels;
mod limits;
mod namespace_limits;
mod namespaces;
mod other_languages;
mod planner;
mod raw;
mod reshape_faults;
mod reshapes;
mod retention;
mod scans;
mod sessions;
mod setups;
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

use kontiki_tests::processes::{Cluster, Cuts};
use kontiki_types::{ErrorKind, NodeId, PartitionId};

use case::{Case, cuts, refused};

#[tokio::test(flavor = "multi_thread")]
async fn leadership_moves_to_the_requested_node_and_writes_continue() {
    let cluster = Cluster::start_spread(3, Cuts::At(cuts("moved/").into())).await;
    let case = Case { client: cluster.client().await, prefix: "moved/" };
    setups::settle(&case.client).await;
    let client = &case.client;
    let partition = case.partition("a");
    for to in [1, 2, 3, 1] {
        client.transfer_leader(partition, NodeId(to)).await.expect("it is handed over");
        case.put("a", format!("written under {to}")).await;
    }
    let sentence =
        "invalid request: partition p999 is not on the map; `partitions` lists those that are";
    refused(
        client.transfer_leader(PartitionId(999), NodeId(1)).await,
        ErrorKind::Invalid,
        sentence,
    );
    refused(
        client.transfer_leader(partition, NodeId(77)).await,
        ErrorKind::Invalid,
        "invalid request: *n77*",
    );
}
