//! The sample of a sole voter and its learner, which cluster level 19 introduces. The voter was
//! down once while a key had a TTL, and both nodes were killed before they had flushed.

use std::time::Duration;

use kontiki::{Ttl, WriteBatch};
use kontiki_tests::ports::free_addr;
use kontiki_tests::processes::{Cluster, DEADLINE, Server};
use kontiki_types::NodeId;
use serde::{Deserialize, Serialize};

use super::open::{Moved, start};
use super::{released, sample};

const ARCHIVE: &str = "two.tar.gz";
const DESCRIPTION: &str = "two.json";
const DAY_MS: u64 = 24 * 3600 * 1000;

#[derive(Serialize, Deserialize)]
struct Description {
    addrs: Vec<String>,
    made_ms: u64,
}

fn days(count: u64) -> Duration {
    Duration::from_millis(count * DAY_MS)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_keeps_its_learner_and_counts_the_time_since_it_was_killed() {
    for folder in sample::folders_with(ARCHIVE) {
        let scratch = tempfile::tempdir().expect("a folder");
        sample::unpack(&folder.join(ARCHIVE), scratch.path());
        let description = std::fs::read(scratch.path().join(DESCRIPTION)).expect("readable");
        let Description { addrs, made_ms } = serde_json::from_slice(&description).expect("valid");

        let moved = Moved(addrs.iter().map(|addr| (addr.clone(), free_addr())).collect());
        let mut nodes = Vec::new();
        for (id, addr) in (1..).zip(&addrs) {
            let data = scratch.path().join(format!("node-{id}"));
            let listen = moved.0[addr].clone();
            nodes.push(start(data, id, listen, &moved, made_ms + 100 * DAY_MS).await);
        }

        let client = nodes[1].client().with_timeout(DEADLINE);
        assert_eq!(client.get("plain").await.expect("read").expect("kept").value, "v");
        assert_eq!(client.get("brief").await.expect("read"), None);
        let ttl = client.ttl("long").await.expect("read");
        let Some(Ttl::Remaining(left)) = ttl else { panic!("{ttl:?}") };
        assert!(days(199) < left && left < days(201), "{left:?}");

        for descriptor in &client.refresh_map().await.expect("a map").partitions {
            assert_eq!(descriptor.learner().map(|learner| learner.node), Some(NodeId(2)));
        }
        for node in nodes {
            node.stop().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes test data with an older program: docs/internals/formats/README.md"]
async fn keep() {
    let as_released = |mut server: Server| {
        server.run_by(&released());
        server
    };
    let mut cluster = Cluster::of(|folder| vec![as_released(Server::alone(folder))]);
    cluster.start_all();
    cluster.all_ready().await;
    cluster.add(as_released(Server::joining(cluster.folder(), 2, &cluster.addrs()))).await;
    cluster.all_ready().await;

    let client = cluster.client().await.with_timeout(DEADLINE);
    client.write(WriteBatch::new().put_for(days(300), "long", "v")).await.expect("written");
    cluster.node(1).kill().await;
    cluster.node(1).start();
    client.write(WriteBatch::new().put_for(days(50), "brief", "v")).await.expect("written");
    client.put("plain", "v").await.expect("written");
    cluster.kill_all().await;

    let description = Description { addrs: cluster.addrs(), made_ms: sample::now_ms() };
    let text = serde_json::to_vec(&description).expect("plain data");
    std::fs::write(cluster.folder().join(DESCRIPTION), text).expect("written");
    let names = ["node-1", "node-2", DESCRIPTION];
    sample::pack(&sample::new_folder().join(ARCHIVE), cluster.folder(), &names);
}
