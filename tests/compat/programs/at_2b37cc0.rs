//! A program as it could be written at commit 2b37cc0. It uses what this release added. The release added no exhaustive
//! struct or enum, so the programs of the earlier releases cover those.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki::access::Fingerprint;
use kontiki::testing::{Cluster, Hang};
use kontiki::{
    Bytes, Endpoint, Error, EtcdOptions, Level, Mark, NamespaceChange, NamespaceId, Node, NodeId, NodeStatus, PartitionId,
    PartitionMap, QuotaChange, ReadLevel, Route, SessionId, Version, WatchOptions, WriteReply, limits,
};
use kontiki_client::Answer;
use kontiki_types::{Read, ReadReply, Write};
use tokio::time::{Instant, sleep};

implements!(Copy + Ord + Send + Sync + 'static: Hang);

const _: [Hang; 3] = [Hang::Read, Hang::Sync, Hang::Write];
const _: fn(String) -> NamespaceChange = |name| NamespaceChange::PinOnce { name };
const _: fn(EtcdOptions) -> EtcdOptions = EtcdOptions::tls_only;
const _: fn(Mark, NamespaceId) -> Mark = Mark::of_namespace;
const _: fn(usize) -> Duration = limits::replication_allowance;
const _: u64 = limits::CLIENT_SILENCE_MS_MAX;
const _: [usize; 9] = [
    limits::APPLIES_MAX,
    limits::CHAIN_SIGNATURES_MAX,
    limits::DISK_READS_MAX,
    limits::FORMER_PINNED_NAMES_MAX,
    limits::FULL_JOB_GROWTH_BYTES_MAX,
    limits::FULL_LEASED_VALUE_BYTES_MAX,
    limits::NAME_CONSTRAINT_CHECKS_MAX,
    limits::SESSION_WATERMARKS_MAX,
    limits::SLOW_LINK_BYTES_PER_SECOND,
];

#[expect(dead_code, reason = "it is only compiled, because a simulated cluster needs a deterministic test program")]
async fn hang_a_disk(cluster: &Cluster) -> Result<(), Error> {
    cluster.hang_disk(NodeId(1), Hang::Sync).await
}

/// Implements the required methods and those that this release added, by passing the calls on.
struct Forwarder(Arc<dyn Endpoint>);

impl Endpoint for Forwarder {
    fn write(&self, route: Route, write: Write<Bytes>, timeout: Duration) -> Answer<WriteReply> {
        self.0.write(route, write, timeout)
    }

    fn open_session(&self, route: Route, timeout: Duration) -> Answer<SessionId> {
        self.0.open_session(route, timeout)
    }

    fn read(&self, route: Route, level: ReadLevel, read: Read, timeout: Duration) -> Answer<ReadReply> {
        self.0.read(route, level, read, timeout)
    }

    fn advance_clock(&self, route: Route, to: Version, timeout: Duration) -> Answer<Version> {
        self.0.advance_clock(route, to, timeout)
    }

    fn map(&self, timeout: Duration) -> Answer<PartitionMap> {
        self.0.map(timeout)
    }

    fn status(&self, timeout: Duration) -> Answer<NodeStatus> {
        self.0.status(timeout)
    }

    fn transfer_leader(&self, partition: PartitionId, to: NodeId, timeout: Duration) -> Answer<()> {
        self.0.transfer_leader(partition, to, timeout)
    }

    fn extensible_until(&self, deadline: Instant) -> Option<Arc<dyn Endpoint>> {
        self.0.extensible_until(deadline)
    }

    fn last_transfer(&self) -> Option<Instant> {
        self.0.last_transfer()
    }

    fn revoked_node_keys(&self, timeout: Duration) -> Answer<BTreeMap<Fingerprint, NodeId>> {
        self.0.revoked_node_keys(timeout)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_replaces_a_namespace_and_lists_revoked_keys() -> Result<(), Error> {
    const PATIENCE: Duration = Duration::from_secs(60);
    let dir = tempfile::tempdir().expect("a folder");
    let node = Node::builder(dir.path()).start().await?;
    node.ready(PATIENCE).await?;

    // The calls can be spawned: their futures are `Send`.
    let client = node.client().with_timeout(PATIENCE);
    let calls = tokio::spawn(async move {
        let deadline = Instant::now() + PATIENCE;
        while client.refresh_map().await?.level < Level::HARDENING {
            assert!(Instant::now() < deadline, "the cluster level does not rise");
            sleep(Duration::from_millis(20)).await;
        }
        let orders = client.create_namespace("orders", QuotaChange::default()).await?;
        orders.put("order/1", "old").await?;
        let mark = orders.watch(WatchOptions::all()).next().await.expect("the first update comes at once")?.mark;
        client.create_namespace("copy", QuotaChange::default()).await?.put("order/1", "new").await?;

        client.change_namespace(NamespaceChange::Replace { name: "orders".to_owned(), with: "copy".to_owned() }).await?;
        let orders = client.namespace("orders").await?;
        assert_eq!(orders.get("order/1").await?.expect("the successor has the key").value, "new");
        let resumed = orders.watch(WatchOptions::all().after(mark)).next().await;
        assert!(matches!(resumed, Some(Err(_))), "the successor accepts a resume token of its predecessor");
        client.revoked_node_keys().await
    });
    assert_eq!(calls.await.expect("no panic")?, BTreeMap::new());

    node.revoke_node_keys(&BTreeMap::new()).await?;
    assert_eq!(Forwarder(node.endpoint()).revoked_node_keys(PATIENCE).await.expect("listed"), BTreeMap::new());
    node.stop().await;
    Ok(())
}
