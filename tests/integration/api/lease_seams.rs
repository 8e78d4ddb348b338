//! Tests how leases interact with partition boundaries, merges, restarts and deleted namespaces, in
//! simulated clusters.

use std::time::Duration;

use futures::TryStreamExt as _;
use futures::future::join_all;
use kontiki::admin::{NamespaceChange, QuotaChange};
use kontiki::testing::{Cluster, Outcome};
use kontiki::{Client, Error, ErrorKind, LeaseId, NodeId, ScanOptions, WatchOptions, WriteBatch};
use kontiki_storage::system::partitioning::put_cut;
use kontiki_types::lease::Life;
use kontiki_types::read::ReadData;
use kontiki_types::txn::{Branch, Txn};
use kontiki_types::{
    Bytes, CallError, Condition, Epoch, Op, PartitionId, Read, Reject, Version, Write, key, limits,
};
use tokio::time::{Instant, sleep};

use super::case::refused;

const SECOND: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(60);
const HOUR_MS: u64 = 3_600_000;

/// Writes like a client in another language, which names leases by id and never renews them.
struct Plain(Client);

impl Plain {
    fn key(&self, user: &str) -> Bytes {
        key::internal(self.0.namespace_id(), user.as_bytes())
    }

    fn put(&self, user: &str) -> Op<Bytes> {
        Op::Put { key: self.key(user), value: "v".into() }
    }

    fn put_with(&self, (id, at): (u64, &str), user: &str) -> Op<Bytes> {
        Op::PutFor {
            key: self.key(user),
            value: "v".into(),
            life: Box::new(Life::Lease { lease: LeaseId(id), at: self.key(at) }),
        }
    }

    fn grant(&self, (id, at): (u64, &str), ttl_ms: u64) -> Op<Bytes> {
        Op::Grant { lease: LeaseId(id), at: self.key(at), ttl_ms }
    }

    async fn write(&self, ops: Vec<Op<Bytes>>) -> Result<Version, Error> {
        Ok(self.write_if(vec![], ops, None).await?.1)
    }

    async fn write_if(
        &self,
        conditions: Vec<Condition<Bytes>>,
        ops: Vec<Op<Bytes>>,
        otherwise: Option<Vec<Op<Bytes>>>,
    ) -> Result<(Branch, Version), Error> {
        let write = Write { epoch: Epoch::default(), request: None, conditions, ops };
        let mut txn = Txn { otherwise, ..write.into() };
        txn.forbid_paging();
        let (branch, reply) = self.0.rpc().commit_or_page(txn).await?.value;
        Ok((branch, reply.version))
    }

    async fn keys(&self) -> Outcome<String> {
        let rows: Vec<_> = self.0.scan(ScanOptions::all()).try_collect().await?;
        Ok(rows.iter().map(|row| String::from_utf8_lossy(&row.key)).collect::<Vec<_>>().join(" "))
    }

    async fn left_ms(&self, id: u64) -> Outcome<u64> {
        Ok(self.0.lease_status(LeaseId(id)).await?.ok_or("the lease has ended")?.left_ms)
    }
}

async fn plain(cluster: &Cluster) -> Outcome<Plain> {
    let client = cluster.client().await?.with_timeout(PATIENCE);
    // The first write that creates a lease waits until the cluster level is high enough for leases.
    client.lease("first", PATIENCE).await?.end().await?;
    Ok(Plain(client))
}

#[test]
fn a_lease_that_does_not_exist_refuses_the_same_writes_wherever_the_cuts_are() {
    for cuts in [&[][..], &["h"], &["p"], &["h", "p"]] {
        Cluster::builder().boundaries(cuts.iter().copied()).run(move |cluster| async move {
            let it = plain(&cluster).await?;
            for (at, key, other) in [
                ("a", "k", "z"),
                ("z", "a", "k"),
                ("k", "z", "a"),
                ("z", "z/key", "a"),
                ("a", "z", "z/2"),
            ] {
                let leased = it.put_with((5, at), key);
                let ended = format!("the lease at `{at}` has expired or was revoked; *");
                let holds = || vec![Condition::Absent { key: it.key(other) }];
                let fails = || vec![Condition::Exists { key: it.key(other) }];
                let dead = || vec![leased.clone(), it.put(other)];
                let sound = || vec![it.put("done")];

                refused(it.write(vec![leased.clone()]).await, ErrorKind::LeaseEnded, &ended);
                refused(it.write(dead()).await, ErrorKind::LeaseEnded, &ended);
                refused(
                    it.write_if(holds(), dead(), Some(sound())).await,
                    ErrorKind::LeaseEnded,
                    &ended,
                );
                refused(
                    it.write_if(fails(), sound(), Some(dead())).await,
                    ErrorKind::LeaseEnded,
                    &ended,
                );
                refused(
                    it.write_if(fails(), dead(), None).await,
                    ErrorKind::ConditionFailed,
                    "condition 0 *",
                );
                assert_eq!(it.keys().await?, "", "{cuts:?}");

                assert_eq!(it.write_if(holds(), sound(), Some(dead())).await?.0, Branch::Then);
                assert_eq!(it.write_if(fails(), dead(), Some(sound())).await?.0, Branch::Else);
                it.write(vec![leased.clone(), Op::Delete { key: it.key(key) }]).await?;
                assert_eq!(
                    (it.keys().await?.as_str(), it.0.delete("done").await?.existed),
                    ("done", true),
                    "{cuts:?}"
                );
            }

            // Limits also apply only to the branch that is taken.
            let too_many =
                (0..10).map(|at| it.put_with((6, "z"), &format!("z/more/{at}"))).collect();
            let fill =
                (1..limits::LEASE_KEYS_MAX).map(|at| it.put_with((6, "z"), &format!("z/{at}")));
            it.write(fill.chain([it.grant((6, "z"), HOUR_MS)]).collect()).await?;
            assert_eq!(
                it.write_if(vec![], vec![it.put("a")], Some(too_many)).await?.0,
                Branch::Then
            );

            // A lease in the branch that is not taken causes no error, even if the client knows
            // that the lease has been revoked.
            let lease = it.0.lease("z", PATIENCE).await?;
            lease.end().await?;
            let written = it.0.write_or_else(
                WriteBatch::new().put("a", "v"),
                WriteBatch::new().put_with(&lease, "k", "v"),
            );
            assert_eq!(written.await?.0, Branch::Then);
            Ok(())
        });
    }
}

#[test]
fn writers_neither_keep_a_lease_alive_nor_write_after_its_end() {
    for (at, far, is_revoked) in [("a", "z", false), ("z", "a", false), ("a", "z", true)] {
        Cluster::builder().boundaries(["m"]).run(move |cluster| async move {
            let it = plain(&cluster).await?;
            let lease = (7, at);
            let mut watch = it.0.watch(WatchOptions::key(at).without_puts());
            watch.try_next().await?;

            it.write(vec![
                it.grant(lease, if is_revoked { HOUR_MS } else { 2000 }),
                it.put_with(lease, at),
                it.put_with(lease, far),
            ])
            .await?;

            let granted = Instant::now();
            let writer = async |number: usize| {
                let mut newest = Version::ZERO;
                while granted.elapsed() < 4 * SECOND {
                    match it.write(vec![it.put_with(lease, &format!("{far}/{number}"))]).await {
                        Ok(version) => newest = version,
                        Err(error) => assert_eq!(error.kind(), ErrorKind::LeaseEnded, "{error}"),
                    }
                }
                newest
            };

            let end = async {
                if is_revoked {
                    sleep(2 * SECOND).await;
                    it.0.end_lease(LeaseId(7), at).await?;
                }

                let mut events = Vec::new();
                while events.is_empty() {
                    events = watch.try_next().await?.ok_or("the watch has ended")?.events;
                }
                assert!(
                    granted.elapsed() < SECOND * 5 / 2,
                    "it has ended after {:?}",
                    granted.elapsed()
                );

                sleep(SECOND * 3 / 2).await;
                assert_eq!(it.keys().await?, "");
                Outcome::Ok(events[0].version)
            };
            let (written, ended) = tokio::join!(join_all((0..8).map(writer)), end);
            let ended = ended?;
            assert!(
                written.iter().all(|newest| Version::ZERO < *newest && *newest < ended),
                "{written:?} and {ended}"
            );
            Ok(())
        });
    }
}

#[test]
fn overlapping_transactions_do_not_keep_the_key_of_an_expired_lease() {
    // The transactions must lock `z`, because the other partition coordinates them. Each holds its
    // locks for several round trips.
    let adds: fn(String) -> WriteBatch = |own| WriteBatch::new().put(own, "").add("z", 1);
    let reads: fn(String) -> WriteBatch = |own| WriteBatch::new().put(own, "").if_exists("z");
    for (home, batch, latency_ms) in
        [("a", adds, 1), ("a", adds, 30), ("a", reads, 60), ("z", reads, 60)]
    {
        Cluster::builder().boundaries(["m"]).latency(Duration::from_millis(latency_ms)).run(
            move |cluster| async move {
                let it = plain(&cluster).await?;
                let lease = (7, home);
                let life = Box::new(Life::Lease { lease: LeaseId(7), at: it.key(home) });
                it.write(vec![
                    it.grant(lease, 3000),
                    Op::PutFor { key: it.key("z"), value: "0".into(), life },
                ])
                .await?;
                let mut watch = it.0.watch(WatchOptions::key("z").without_puts());
                watch.try_next().await?;

                let writer = async |number: usize| {
                    loop {
                        if let Err(error) = it.0.write(batch(format!("b/{number}"))).await {
                            assert_eq!(error.kind(), ErrorKind::ConditionFailed, "{error}");
                        }
                    }
                };

                let deleted = async {
                    while watch.try_next().await?.ok_or("the watch has ended")?.events.is_empty() {}
                    Outcome::Ok(())
                };
                tokio::select! {
                    _ = join_all((0..24).map(writer)) => unreachable!("the writers never stop"),
                    () = sleep(6 * SECOND) => {
                        panic!(
                            "the key outlives its lease at `{home}`, with a latency of \
                             {latency_ms} ms"
                        )
                    }
                    deleted = deleted => deleted,
                }
            },
        );
    }
}

#[test]
fn a_routed_write_without_a_request_id_checks_a_remote_lease_atomically() {
    Cluster::builder().boundaries(["m"]).run(|cluster| async move {
        let it = plain(&cluster).await?;
        let lease = (7, "z");
        it.write(vec![it.grant(lease, HOUR_MS), it.put_with(lease, "z")]).await?;
        sleep(5 * SECOND).await;

        let leader = cluster.leader_of("a").await?;
        let route = it.0.map().lookup(&it.key("a")).ok_or("no partition")?.route();
        let write = async |conditions, key: &str| {
            let write = Write {
                epoch: route.epoch,
                request: None,
                conditions,
                ops: vec![it.put_with(lease, key)],
            };
            let written = cluster.on(leader, move |node| {
                node.endpoint().commit(route, write.into(), Vec::new(), PATIENCE)
            });
            written.await.expect("the node runs").map(|(_, reply)| reply.version)
        };

        let ended = Reject::lease_ended(it.key("z"));
        let writer = async |number: usize| {
            let mut newest = Version::ZERO;
            loop {
                match write(vec![], &format!("a/{number}")).await {
                    Ok(version) => newest = version,
                    Err(error) => break (newest, error),
                }
            }
        };

        let end = async {
            sleep(SECOND / 2).await;
            it.write(vec![Op::End { lease: LeaseId(7), at: it.key("z") }]).await
        };
        let (written, ended_at) = tokio::join!(join_all((0..8).map(writer)), end);
        let ended_at = ended_at?;
        for (newest, error) in written {
            assert!(
                Version::ZERO < newest && newest < ended_at,
                "written at {newest}, and ended at {ended_at}"
            );
            assert!(matches!(&error, CallError::Reject(reject) if *reject == ended), "{error}");
        }

        // As in a single-partition write, a failed condition is reported before an ended lease.
        let unmet = write(vec![Condition::Exists { key: it.key("b") }], "a").await;
        assert!(
            matches!(unmet, Err(CallError::Reject(Reject::ConditionFailed { index: 0, .. }))),
            "{unmet:?}"
        );
        Ok(())
    });
}

#[test]
fn a_number_that_is_used_again_inherits_no_keys() {
    for (cuts, merges) in [(&[][..], false), (&["m"], false), (&["m"], true)] {
        Cluster::builder().boundaries(cuts.iter().copied()).run(move |cluster| async move {
            let it = plain(&cluster).await?;
            let lease = (7, "a");
            sleep(5 * SECOND).await;
            let puts = |keys: &[&str]| {
                keys.iter()
                    .map(|key| it.put_with(lease, key))
                    .chain([it.grant(lease, HOUR_MS)])
                    .collect()
            };
            it.write(puts(&["a/old", "z/both", "z/old"])).await?;
            // Granting a lease that exists renews it, and it keeps its keys.
            it.write(puts(&[])).await?;
            sleep(3 * SECOND).await;
            assert_eq!(it.keys().await?, "a/old z/both z/old");

            it.0.end_lease(LeaseId(7), "a").await?;
            it.write(puts(&["a/new", "z/both", "z/new"])).await?;
            if merges {
                it.0.merge_at("m").await?;
            }
            sleep(3 * SECOND).await;
            assert_eq!(it.keys().await?, "a/new z/both z/new", "{cuts:?}, {merges}");
            it.0.end_lease(LeaseId(7), "a").await?;
            sleep(2 * SECOND).await;
            assert_eq!(it.keys().await?, "");
            Ok(())
        });
    }
}

/// Counts the leases and the recorded expiry times in a node's replicas.
async fn stored(cluster: &Cluster, node: NodeId) -> Outcome<(usize, usize)> {
    let partitions: Vec<_> =
        cluster.client().await?.refresh_map().await?.partitions.iter().map(|it| it.id).collect();
    let count = cluster.on(node, move |node| async move {
        let groups = node.groups().expect("it runs");
        let of_each = partitions.iter().filter_map(|id| groups.get(*id)).map(|group| {
            let timed = group.reader().timed_keys(&group.descriptor().range).expect("reads").len();
            let leases = group.reader().ends().lock().statuses(LeaseId(0), 0).count();
            (leases, timed)
        });
        of_each.fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1))
    });
    Ok(count.await?)
}

/// Returns whether the cluster records a manual split key, which automatic merges would preserve.
async fn has_cut(cluster: &Cluster, at: Bytes) -> Outcome<bool> {
    let read = Read::Get { keys: vec![Bytes::copy_from_slice(put_cut(&at).key())] };
    let found = cluster.on(cluster.nodes()[0], move |node| async move {
        let system = node
            .groups()
            .expect("it runs")
            .get(PartitionId::SYSTEM)
            .expect("each of three nodes has a replica");
        matches!(
            system.reader().read(&read, None).expect("reads").data,
            ReadData::Values(rows) if rows[0].is_some()
        )
    });
    Ok(found.await?)
}

#[test]
fn a_deleted_namespace_leaves_no_lease_deadline_or_cut() {
    Cluster::builder().run(|cluster| async move {
        let neighbour = plain(&cluster).await?;
        let it = Plain(neighbour.0.create_namespace("careless", QuotaChange::default()).await?);
        let month = Duration::from_secs(30 * 86_400);
        neighbour.write(vec![neighbour.grant((1, "a"), HOUR_MS)]).await?;
        neighbour.0.write(WriteBatch::new().put_for(month, "timed", "v")).await?;
        // Create more leases and more keys with a TTL than one log entry can purge.
        for page in 1..=2 {
            it.write((0..2500).map(|at| it.grant((page * 10_000 + at, "a"), HOUR_MS)).collect())
                .await?;
            it.0.write((0..2500).fold(WriteBatch::new(), |batch, at| {
                batch.put_for(month, format!("z/{page}/{at}"), "v")
            }))
            .await?;
        }
        it.write(vec![it.put_with((10_000, "a"), "z")]).await?;
        it.0.split_at("m").await?;
        sleep(SECOND).await;
        assert!(has_cut(&cluster, it.key("m")).await?);

        neighbour
            .0
            .change_namespace(NamespaceChange::Delete { name: "careless".into(), now: true })
            .await?;
        sleep(20 * SECOND).await;
        for node in cluster.nodes() {
            assert_eq!(
                stored(&cluster, node).await?,
                (1, 1),
                "{node} holds more or less than the neighbour's"
            );
        }
        assert_eq!(
            (neighbour.keys().await?.as_str(), has_cut(&cluster, it.key("m")).await?),
            ("timed", false)
        );
        Ok(())
    });
}

#[test]
fn a_merge_is_refused_at_once_if_it_would_leave_too_little_room_for_leases() {
    Cluster::builder().nodes(1).boundaries(["m"]).run(|cluster| async move {
        let it = plain(&cluster).await?;
        let refused_for = async |what: &str| {
            let asked = Instant::now();
            let sentence = format!(
                "invalid request: the merged partition would have {what}; keep the partitions \
                 apart, *"
            );
            refused(it.0.merge_at("m").await, ErrorKind::Invalid, &sentence);
            assert!(asked.elapsed() < 2 * SECOND);
        };
        it.write(vec![it.grant((1, "a"), HOUR_MS)]).await?;
        for side in ["a", "z"] {
            it.write((0..2500).map(|at| it.put_with((1, "a"), &format!("{side}/{at}"))).collect())
                .await?;
        }
        refused_for("5000 keys of one lease, and a merge may leave at most 4096").await;
        it.0.delete_from("a").await?;

        for page in 1..=8 {
            it.write(
                (0..4096)
                    .map(|at| {
                        it.grant((page * 10_000 + at, ["a", "z"][page as usize % 2]), HOUR_MS)
                    })
                    .collect(),
            )
            .await?;
        }
        refused_for("32769 leases, and a merge may leave at most 32768").await;
        it.0.end_lease(LeaseId(1), "a").await?;
        assert!(it.0.merge_at("m").await?.changed);
        Ok(())
    });
}

/// The ways in which a replica becomes leader after it has lost track of the lease clock, which
/// measures TTLs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Succession {
    /// Leadership is transferred to the replica immediately.
    Transfer,
    /// Both followers restart, one after the other, and then the leader crashes.
    Election,
    /// Like `Election`, but the followers are isolated from the network instead of restarted.
    AfterIsolation,
    /// The leader restarts, and no other replica has the newest log entry.
    OldLeader,
}

#[test]
fn a_lease_gets_no_time_back_while_one_replica_has_kept_counting() {
    for succession in [
        Succession::Transfer,
        Succession::Election,
        Succession::AfterIsolation,
        Succession::OldLeader,
    ] {
        Cluster::builder().run(move |cluster| async move {
            let it = plain(&cluster).await?;
            sleep(5 * SECOND).await;
            it.write(vec![it.grant((9, "a"), HOUR_MS)]).await?;
            let granted = Instant::now();
            sleep(20 * SECOND).await;

            let leader = cluster.leader_of("a").await?;
            let followers = cluster.others(leader);
            match succession {
                Succession::Transfer => {
                    cluster.crash(followers[0]).await?;
                    cluster.restart(followers[0]).await?;
                    cluster.ready().await?;
                    it.0.transfer_leader(
                        it.0.map().lookup(&it.key("a")).ok_or("no partition")?.id,
                        followers[0],
                    )
                    .await?;
                }
                Succession::Election | Succession::AfterIsolation => {
                    for follower in followers {
                        if succession == Succession::Election {
                            cluster.crash(follower).await?;
                            cluster.restart(follower).await?;
                        } else {
                            cluster.isolate(follower).await?;
                            sleep(8 * SECOND).await;
                            cluster.heal().await;
                        }
                        sleep(4 * SECOND).await;
                    }

                    cluster.crash(cluster.leader_of("a").await?).await?;
                }
                Succession::OldLeader => {
                    cluster.isolate(followers[0]).await?;
                    cluster.crash(followers[1]).await?;
                    let _ =
                        it.0.with_timeout(SECOND / 5).put("b", "only the leader has this").await;
                    cluster.crash(leader).await?;
                    cluster.heal().await;
                    cluster.restart(leader).await?;
                }
            }

            it.0.put("b", "v").await?;
            sleep(2 * SECOND).await;
            let counted_ms = HOUR_MS - it.left_ms(9).await?;
            let passed_ms = granted.elapsed().as_millis() as u64;
            assert!(
                (passed_ms - 5000..=passed_ms + 100).contains(&counted_ms),
                "{succession:?}: {counted_ms} of {passed_ms} ms"
            );
            Ok(())
        });
    }
}

#[test]
fn a_lease_that_is_granted_again_with_a_shorter_ttl_is_listed_with_the_time_that_it_has() {
    Cluster::builder().run(|cluster| async move {
        let it = plain(&cluster).await?;
        it.write(vec![it.grant((9, "a"), 60_000)]).await?;
        it.write(vec![it.grant((9, "a"), 600)]).await?;
        sleep(10 * SECOND).await;
        assert!((49_000..=50_200).contains(&it.left_ms(9).await?));
        Ok(())
    });
}
