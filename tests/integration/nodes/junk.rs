//! Sends snapshot messages that no cluster member would send. The receiver reports what is wrong
//! and keeps running. The tests of kontiki-raft cover invalid chunks within a valid snapshot.

use bytes::Bytes;
use futures::stream;
use kontiki_client::Client;
use kontiki_proto::v1::{self, peer_client::PeerClient};
use kontiki_tests::bulk::VALUE_BYTES;
use kontiki_tests::processes::{Cluster, DEADLINE};
use kontiki_tests::progress::statuses;
use kontiki_types::Level;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use super::ASK_EVERY;

/// The message kind for snapshots, and the message format (see `codec` in kontiki-raft).
const SNAPSHOT: u32 = 8;
const FORMAT: u32 = 1;

/// Sends `messages` to a node as a snapshot, and returns the reason for their rejection.
async fn refusal(addr: &str, messages: Vec<v1::Envelope>) -> String {
    let node = Channel::from_shared(format!("http://{addr}")).expect("an address");
    let mut peer = PeerClient::new(node.connect().await.expect("it answers"));
    let answer = match peer.snapshot(stream::iter(messages)).await {
        Ok(answers) => answers.into_inner().message().await,
        Err(status) => Err(status),
    };
    answer.expect_err("nothing of it is right").message().to_owned()
}

/// Sends invalid messages to the second node, posing as the first.
pub(crate) async fn is_refused(cluster: &Cluster, client: &Client) {
    let from = &cluster.nodes()[0];
    let to = &cluster.nodes()[1];
    let id = statuses(client).await.expect("asked")[&to.id()].cluster;
    let map = client.refresh_map().await.expect("a map");
    let partition = map.partitions.last().expect("not empty");
    let sender = map.node(from.id().into()).expect("a member");
    let replica_on = |node: u64| partition.replica_on(node.into()).expect("three replicas").id.0;
    let good = v1::Envelope {
        cluster_id: Bytes::copy_from_slice(&id.0),
        from_node_id: from.id(),
        from_store_id: Bytes::copy_from_slice(&sender.store.expect("registered").0),
        from_incarnation: Some(v1::Incarnation {
            starts: sender.incarnation.starts,
            nonce: sender.incarnation.nonce,
        }),
        from_level: Level::NEWEST.into(),
        to_node_id: to.id(),
        partition_id: partition.id.0,
        from_replica_id: replica_on(from.id()),
        to_replica_id: replica_on(to.id()),
        kind: SNAPSHOT,
        format: FORMAT,
        ..v1::Envelope::default()
    };

    let junk = Bytes::from(vec![0xA5; VALUE_BYTES as usize]);
    let cases = [
        (v1::Envelope::default(), "cluster_id has 0 bytes, it must have 16"),
        (v1::Envelope { cluster_id: Bytes::from_static(&[9; 16]), ..good.clone() }, "cluster"),
        (v1::Envelope { from_store_id: Bytes::new(), ..good.clone() }, "is registered with store"),
        (v1::Envelope { from_incarnation: None, ..good.clone() }, "comes from start 0"),
        (v1::Envelope { to_replica_id: 77, ..good.clone() }, "replica r77"),
        (v1::Envelope { format: 99, ..good.clone() }, "99"),
        (
            v1::Envelope { payload: junk.clone(), attachments: vec![junk.clone()], ..good.clone() },
            "does not parse",
        ),
        (good, "does not parse"),
    ];

    for (message, words) in cases {
        let until = Instant::now() + DEADLINE;
        loop {
            let why = refusal(to.addr(), vec![message.clone(), message.clone()]).await;
            if why.contains(words) {
                break;
            }
            // Retry, because the node's map may be slightly stale.
            assert!(Instant::now() < until, "expected `{words}`, was told: {why}");
            sleep(ASK_EVERY).await;
        }
    }

    let (code, body) = to.http_get("/livez").await.expect("it lives");
    assert_eq!(code, 200, "{body}");
}
