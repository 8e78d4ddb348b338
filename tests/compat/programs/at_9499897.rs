//! A program as it could be written at commit 9499897. It omits the traits that this release did not change, because the previous
//! release's program implements them.

use std::io;

use futures::future::BoxFuture;
use kontiki::access::{Facts, Fingerprint};
use kontiki::env::{Accepted, Listener};
use kontiki::{Bytes, Error, Fence, Lease, Mark, Node, NodeId, ScanOptions, StoreId, Token, Version, Watch, WatchOptions};
use kontiki_recipes::{Election, Held, Lock, Queue, Registry};

use super::at_d5c9ecd::Wrapper;

full_literals! {
    kontiki::AccessChanged { unconfirmed, version }
    kontiki::AdmissionOptions { forwards_max, reads_max, scans_max, write_bytes_max }
    kontiki::Change { key, value, version }
    kontiki::ChangesPage { changes, resume, token, version }
    kontiki::ClientOptions {
        attempt_timeout, backoff_max, backoff_min, breaker_failures, breaker_open, certificates, connect_timeout,
        keep_alive_interval, keep_alive_timeout, node_names, retry_budget, secret, seed, timeout, token
    }
    kontiki::ClusterId { 0 }
    kontiki::Deletion { existed, version }
    kontiki::Delivery { complete_at, events, made_at, reached }
    kontiki::Denied { message, reason }
    kontiki::Descriptor { clock, epoch, id, next_replica, range, replicas }
    kontiki::Epoch { bounds, conf }
    kontiki::HistoryOptions { reclaim_bytes_min, retention_ms }
    kontiki::Issued { certificate, key }
    kontiki::KeyRange { end, start }
    kontiki::LeaseId { 0 }
    kontiki::Level { 0 }
    kontiki::LogOptions { frame_bytes_max, segment_bytes, spare_segments }
    kontiki::LogRetention { age_ms, bytes_per_group, entries_per_group, every_ms, node_bytes }
    kontiki::NamespaceId { 0 }
    kontiki::NodeId { 0 }
    kontiki::NodeInfo { addr, id, incarnation, state, store, zone }
    kontiki::NodeOptions {
        admission, advertise, balance, boundaries, cluster_name, data_dir, dead_after, engine, etcd, history, http_listen, join,
        level_max, listen, log, log_retention, members, network, node_id, partitions, raft, replicas, security, snapshots, zone
    }
    kontiki::NodeStatus {
        access, cluster, cluster_level, cluster_name, data_bytes, earlier_starts, fault, fsync_us, known_level, log_bytes, node,
        partitions, ready, replicas, round_trips_us, uptime_ms, version
    }
    kontiki::Page { age_ms, resume, rows, token, version }
    kontiki::PartitionId { 0 }
    kontiki::PartitionMap { level, nodes, partitions }
    kontiki::PartitionStatus {
        applied_index, clock, committed_index, descriptor, fault, id, keys_hint, last_index, leader, replica, term, voters
    }
    kontiki::Pem { authorities, certificate, key }
    kontiki::RaftOptions { election_max_ms, election_min_ms, heartbeat_ms, rest_after_ms }
    kontiki::Replica { id, node, role }
    kontiki::ReplicaId { 0 }
    kontiki::RequestId { acknowledged_below, sequence, session }
    kontiki::RocksOptions { background_jobs_max, block_cache_bytes, memtable_bytes, memtables_max, open_files_max }
    kontiki::Route { epoch, partition }
    kontiki::Row { key, value, version }
    kontiki::Seal { index, into }
    kontiki::SecurityOptions { certificates, http_open, node_names, rules_max_age, secret }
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
    kontiki::access::AccessStatus {
        certificate_expires_ms, certificate_key, distrusted, has_tls, mode, rules_age_ms, rules_version
    }
    kontiki::access::AuditRow { at_ms, change, number, user }
    kontiki::access::Fingerprint { 0 }
    kontiki::access::Keyless { connections, host, last_ms }
    kontiki::access::OnBehalf { callers, rules_version }
    kontiki::access::Proof { caller, flaw, is_encrypted, until_ms }
    kontiki::access::Refusal { count, host, last_ms, message, method, reason, user }
    kontiki::access::Refusals { calls, keyless }
    kontiki::access::Rules { head, users }
    kontiki::access::RulesHead { mode, node_keys, recent, revoked, version }
    kontiki::access::User { grants, keys }
    kontiki::access::UserKey { expires_ms, fingerprint }
    kontiki::access::Users { authority, mode, now_ms, users, version }
    kontiki::env::Accepted { io, peer }
    kontiki::env::ConnectedPeer { addr, identity }
    kontiki::env::Env { data_dirs, dial, exec, listen, seed, wall_ms }
    kontiki::env::Periods { peak, tick, window }
    kontiki::namespace::UsageQuery { fresh, only_limited }
    kontiki::offline::Decision { branch, version }
    kontiki::offline::FoundReplica { applied, clock, committed, descriptor, last, replica, voters }
    kontiki::offline::LogEnd { index, leader, term }
    kontiki::offline::Partitioning { cuts, next, settings }
    kontiki::offline::TxnId { attempt, fingerprint, sequence, session }
    kontiki::pinned::Answer { body, compacted, revision, term }
    kontiki::pinned::Block { compares, failure, success }
    kontiki::pinned::Compare { range, relation, target }
    kontiki::pinned::Delete { range, with_previous }
    kontiki::pinned::Event { pair, previous }
    kontiki::pinned::History { from, is_live, range, upto, with_previous }
    kontiki::pinned::Lease { keys, left_ms, ttl_ms }
    kontiki::pinned::Member { client_urls, id, is_learner, node, peer_urls }
    kontiki::pinned::Page { count, has_more, pairs }
    kontiki::pinned::Pair<kontiki::Bytes> { created, key, lease, modified, value, version }
    kontiki::pinned::PinnedStep { change, request }
    kontiki::pinned::Put { key, lease, value, with_previous }
    kontiki::pinned::Range { count_only, created, keys_only, limit, modified, range, revision, skips_count, sort }
    kontiki::pinned::Status { applied_index, bytes, committed_index, is_full, leader }
    kontiki::pinned::Txn { blocks }
    kontiki::pinned::TxnReply { replies, succeeded }
    kontiki::testing::SimulatedDial {}
    kontiki::testing::SimulatedListen {}
    kontiki::testing::host::Pace { sync_ms_max, work_ms_max }
    kontiki::testing::host::Who { incarnation, node, store }
    kontiki::testing::links::Trouble { from, how, to }
    kontiki::testing::look::NodeSeen {
        disk, engine, first_contents, groups, level, log, log_options, map, node, replicas_max, start, store
    }
    kontiki::testing::look::Seen { nodes }
    kontiki_client::Credentials { certificates, node, node_names, secret, token }
    kontiki_client::Join { addr, cluster_name, former, level, store, zone }
    kontiki_client::Joined { cluster, cluster_name, node, nodes }
}

exhaustive_matches! {
    kontiki::Branch { Else {}, Then {} }
    kontiki::CallError { Ambiguous { 0 }, Denied { 0 }, Fault { 0 }, Reject { 0 }, Retry { 0 } }
    kontiki::Hot { Cut { at, left_load_us }, Key { 0 } }
    kontiki::Lifetime { Leased { 0 }, Timed { ttl_ms } }
    kontiki::NodeState { Active {}, Gone {}, Leaving {}, Lost {} }
    kontiki::OpResult { Deleted { existed }, DeletedRange { count, resume }, Put {} }
    kontiki::ReadLevel { AtLeast { 0 }, BoundedStale { age_ms_max }, Linearizable {}, Snapshot { 0 } }
    kontiki::Reject {
        ConditionFailed { index, key, version }, CrossPartition { first, key_a, key_b, second }, Invalid { reason }, OtherCluster
        { asked, here }, SessionConflict { sequence, session }, SessionExpired { sequence, session }, StaleEpoch { descriptors,
        partition }, TooLarge { actual, limit, what }, VersionInFuture { newest, version }, VersionTooOld { oldest, version }
    }
    kontiki::Role { Joining {}, Leaving {}, Voter {} }
    kontiki::SplitLimit { At { 0 }, Auto {}, Off {} }
    kontiki::access::AccessChange {
        AddUser { key, user }, Grant { grants, user }, RemoveKey { key, user }, RemoveUser { user }, Revoke { grants, user },
        SetMode { force, mode }
    }
    kontiki::access::Caller { ActingAs { 0 }, Anonymous {}, Certified { 0 }, Key { 0 }, Node { key, store } }
    kontiki::access::Mode { Closed {}, Open {}, Rehearsing {} }
    kontiki::access::Need<'static> {
        Admin {}, Change { 0 }, Known {}, Map {}, Node {}, Observe {}, Partition { 0 }, Read { 0, 1 }, Within { 0 }, Write { 0 },
        WriteRange { 0 }, WriteWithin { 0 }
    }
    kontiki::access::Right { Admin {}, Observe {}, Read {}, Write {} }
    kontiki::pinned::Body {
        Done {}, Events { 0, 1 }, Hash { 0 }, Lease { 0 }, Leases { 0 }, Members { 0 }, Status { 0 }, Trimmed { 0 }, Txn { 0 }
    }
    kontiki::pinned::Call { Change { 0 }, Query { 0, 1 }, Renew { 0 } }
    kontiki::pinned::Change {
        Compact { 0 }, Grant { lease, ttl_ms }, Import { 0 }, RemoveMember { 0 }, Revoke { 0 }, SetMember { 0 }, Trim {}, Txn { 0
        }
    }
    kontiki::pinned::Field { Created {}, Key {}, Modified {}, Value {}, Version {} }
    kontiki::pinned::Freshness { AtLeast { 0 }, Linearizable {} }
    kontiki::pinned::Import {
        Begin { revision, source }, Copy { pairs, range, revision }, Finish {}, Follow { changes }, Leases { 0 }
    }
    kontiki::pinned::Op { Block { 0 }, Delete { 0 }, Put { 0 }, Range { 0 } }
    kontiki::pinned::OpReply { Block { 0 }, Delete { 0, 1, 2 }, Put { 0, 1 }, Range { 0, 1 } }
    kontiki::pinned::Order { Ascending {}, Descending {}, Unstated {} }
    kontiki::pinned::Query { Hash { 0 }, History { 0 }, Lease { lease, with_keys }, Leases {}, Members {}, Read { 0 }, Status {} }
    kontiki::pinned::Refusal {
        AnswerTooLarge {}, Compacted {}, DuplicateKey {}, EmptyKey {}, FutureRevision {}, Importing {}, KeyNotFound {},
        LeaseExists {}, LeaseNotFound {}, NotEmpty {}, OutOfStep {}, RequestTooLarge {}, TableFull {}, TooManyOps {}
    }
    kontiki::pinned::Relation { Equal {}, Greater {}, Less {}, NotEqual {} }
    kontiki::pinned::Target { Created { 0 }, Lease { 0 }, Modified { 0 }, Value { 0 }, Version { 0 } }
    kontiki::testing::DiskFault { Engine {}, Read {}, Sync {}, Write {} }
    kontiki::testing::Machine { Node { 0 }, Test {} }
    kontiki::testing::host::Death { Killed {}, PowerCut {} }
    kontiki::testing::links::How { Cut {}, Delayed { ms_max }, Held {}, Lossy { one_in }, OneWay {} }
    kontiki_client::ClusterChange {
        Decommission { 0 }, Join { 0 }, Remove { force, node }, Replicas { add, conf, partition, remove }
    }
    kontiki_client::Contact { Answers {}, Over {}, Silent {}, Untried {} }
}

implements!(Send + Sync + 'static: Election, Held, Lease, Lock, Mark, Queue, Registry, Token, WatchOptions);
implements!(Send + Unpin + 'static: Watch);

impl Listener for Wrapper<Box<dyn Listener>> {
    fn local_addr(&self) -> io::Result<String> {
        self.0.local_addr()
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        self.0.accept()
    }
}

impl Fence for Wrapper<(Bytes, Version)> {
    fn fence(&self) -> (Bytes, Version) {
        self.0.clone()
    }
}

impl Facts for Wrapper<u64> {
    fn now_ms(&self) -> u64 {
        self.0
    }

    fn former_member(&self, _: StoreId) -> Option<NodeId> {
        None
    }

    fn is_own(&self, _: Fingerprint) -> bool {
        false
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_watches_a_transaction_under_a_lock() -> Result<(), Error> {
    let dir = tempfile::tempdir().expect("a folder");
    let node = Node::builder(dir.path()).start().await?;

    // The calls can be spawned: their futures are `Send`.
    let client = node.client();
    let calls = tokio::spawn(async move {
        let mut watch = client.watch(WatchOptions::prefix("count/"));
        watch.next().await.expect("the first update comes at once")?;

        let held = Lock::new(&client, "counting").acquire().await?;
        client.put("user/7", "Anna").await?;
        client
            .transact(async |tx| {
                let users = tx.scan(ScanOptions::prefix("user/")).await?;
                tx.put("count/users", users.len().to_string());
                Ok::<_, Error>(())
            })
            .await?;
        held.release().await?;

        loop {
            if let Some(event) = watch.next().await.expect("the watch goes on")?.events.pop() {
                assert_eq!(event.value, Some(Bytes::from("1")));
                return Ok::<_, Error>(());
            }
        }
    });
    calls.await.expect("no panic")?;
    node.stop().await;
    Ok(())
}
