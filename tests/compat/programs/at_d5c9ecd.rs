//! A program as it could be written at commit d5c9ecd. It omits only the API that the changelog lists as a breaking change since
//! then.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::BoxFuture;
use kontiki::env::{DataDir, DataDirs, Env, Listen, Listener};
use kontiki::{
    Bytes, Client, ClientOptions, Dial, Endpoint, Error, ErrorKind, Io, Node, NodeBuilder, NodeId, NodeOptions, NodeStatus,
    PageStream, PartitionId, PartitionMap, ReadLevel, RocksOptions, ScanOptions, ScanStream, SessionId, TcpDial, Version,
    WriteBatch, WriteReply,
};
use kontiki_client::Answer;
use kontiki_storage::disk::Disk;
use kontiki_storage::engine::Engine;
use kontiki_types::command::Route;
use kontiki_types::{Fault, Read, ReadReply, Write};

full_literals! {
    kontiki::AdmissionOptions { forwards_max, reads_max, scans_max, write_bytes_max }
    kontiki::Change { key, value, version }
    kontiki::ChangesPage { changes, resume, token, version }
    kontiki::ClusterId { 0 }
    kontiki::Deletion { existed, version }
    kontiki::Descriptor { clock, epoch, id, next_replica, range, replicas }
    kontiki::Epoch { bounds, conf }
    kontiki::HistoryOptions { reclaim_bytes_min, retention_ms }
    kontiki::KeyRange { end, start }
    kontiki::LogOptions { frame_bytes_max, segment_bytes, spare_segments }
    kontiki::LogRetention { age_ms, bytes_per_group, entries_per_group, every_ms, node_bytes }
    kontiki::NamespaceId { 0 }
    kontiki::NodeId { 0 }
    kontiki::NodeInfo { addr, id, incarnation, state, store, zone }
    kontiki::Page { age_ms, resume, rows, token, version }
    kontiki::PartitionId { 0 }
    kontiki::PartitionStatus {
        applied_index, clock, committed_index, descriptor, fault, id, keys_hint, last_index, leader, replica, term, voters
    }
    kontiki::RaftOptions { election_max_ms, election_min_ms, heartbeat_ms, rest_after_ms }
    kontiki::Replica { id, node, role }
    kontiki::ReplicaId { 0 }
    kontiki::RequestId { acknowledged_below, sequence, session }
    kontiki::RocksOptions { background_jobs_max, block_cache_bytes, memtable_bytes, memtables_max, open_files_max }
    kontiki::Row { key, value, version }
    kontiki::Seen<kontiki::Bytes> { age_ms, token, value }
    kontiki::SessionId { opened, partition }
    kontiki::SnapshotOptions {
        bytes_per_second, chunk_bytes, concurrent, disk_reserve_bytes, progress_timeout_ms, resume_within_ms
    }
    kontiki::StoreId { 0 }
    kontiki::TcpDial {}
    kontiki::Token { cluster, seen }
    kontiki::Version { 0 }
    kontiki::WriteReply { results, version }
    kontiki::env::Env { data_dirs, dial, exec, listen, seed, wall_ms }
    kontiki::offline::FoundReplica { applied, clock, committed, descriptor, last, replica, voters }
    kontiki::offline::LogEnd { index, leader, term }
    kontiki::testing::SimulatedDial {}
    kontiki::testing::SimulatedListen {}
    kontiki::testing::host::Pace { sync_ms_max, work_ms_max }
    kontiki::testing::host::Who { incarnation, node, store }
    kontiki::testing::links::Trouble { from, how, to }
    kontiki::testing::look::Seen { nodes }
    kontiki_client::Joined { cluster, cluster_name, node, nodes }
}

exhaustive_matches! {
    kontiki::NodeState { Active {}, Gone {}, Leaving {}, Lost {} }
    kontiki::OpResult { Deleted { existed }, DeletedRange { count, resume }, Put {} }
    kontiki::ReadLevel { AtLeast { 0 }, BoundedStale { age_ms_max }, Linearizable {}, Snapshot { 0 } }
    kontiki::Reject {
        ConditionFailed { index, key, version }, CrossPartition { first, key_a, key_b, second }, Invalid { reason }, OtherCluster
        { asked, here }, SessionConflict { sequence, session }, SessionExpired { sequence, session }, StaleEpoch { descriptors,
        partition }, TooLarge { actual, limit, what }, VersionInFuture { newest, version }, VersionTooOld { oldest, version }
    }
    kontiki::Role { Joining {}, Leaving {}, Voter {} }
    kontiki::testing::DiskFault { Engine {}, Read {}, Sync {}, Write {} }
    kontiki::testing::Machine { Node { 0 }, Test {} }
    kontiki::testing::host::Death { Killed {}, PowerCut {} }
    kontiki::testing::links::How { Cut {}, Delayed { ms_max }, Held {}, Lossy { one_in }, OneWay {} }
    kontiki_client::ClusterChange {
        Decommission { 0 }, Join { 0 }, Remove { force, node }, Replicas { add, conf, partition, remove }
    }
}

implements!(Send + Sync + 'static: Client, ClientOptions, Env, Error, Node, NodeOptions, ScanOptions, WriteBatch);
implements!(Send + 'static: NodeBuilder);
implements!(Send + Unpin + 'static: PageStream, ScanStream);

/// Implements each trait with the required methods alone, by passing the calls on.
pub(super) struct Wrapper<T>(pub(super) T);

impl Dial for Wrapper<TcpDial> {
    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        self.0.dial(addr)
    }
}

impl Listen for Wrapper<Arc<dyn Listen>> {
    fn listen(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        self.0.listen(addr)
    }
}

impl DataDirs for Wrapper<Arc<dyn DataDirs>> {
    fn open(&self, path: &Path) -> Result<Arc<dyn DataDir>, Error> {
        Ok(Arc::new(Wrapper(self.0.open(path)?)))
    }
}

impl DataDir for Wrapper<Arc<dyn DataDir>> {
    fn path(&self) -> &Path {
        self.0.path()
    }

    fn entries(&self) -> io::Result<Vec<String>> {
        self.0.entries()
    }

    fn root(&self) -> io::Result<Arc<dyn Disk>> {
        self.0.root()
    }

    fn log(&self) -> io::Result<Arc<dyn Disk>> {
        self.0.log()
    }

    fn engine(&self, options: &RocksOptions) -> Result<Arc<dyn Engine>, Fault> {
        let engine = self.0.engine(options)?;
        engine.tidy()?;
        Ok(engine)
    }
}

impl Endpoint for Wrapper<Arc<dyn Endpoint>> {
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
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_writes_and_reads_in_an_environment_of_its_own() -> Result<(), Error> {
    let dir = tempfile::tempdir().expect("a folder");
    let Env { wall_ms, seed, dial: _, listen, data_dirs, exec } = Env::production();
    let (dial, listen, data_dirs) = (Arc::new(Wrapper(TcpDial)), Arc::new(Wrapper(listen)), Arc::new(Wrapper(data_dirs)));
    let options = Node::builder(dir.path()).options().clone();
    let node = Node::start_in(Env { wall_ms, seed, dial, listen, data_dirs, exec }, options).await?;

    // The calls can be spawned: their futures are `Send`.
    let client = node.client();
    let calls = tokio::spawn(async move {
        let first: Version = client.put("user/7", "Anna").await?;
        let rename = WriteBatch::new().if_version("user/7", first).put("user/7", "Anne");
        client.write(rename.clone()).await?;
        assert_eq!(client.write(rename).await.expect_err("the version is another").kind(), ErrorKind::ConditionFailed);
        let rows: Vec<_> = client.scan(ScanOptions::prefix("user/")).try_collect().await?;
        assert_eq!(Vec::from_iter(client.get("user/7").await?), rows);
        Ok::<_, Error>(rows)
    });
    assert_eq!(calls.await.expect("no panic")?[0].value, "Anne");
    node.stop().await;
    Ok(())
}
