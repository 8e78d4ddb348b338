//! Atomic adds, and reading and keeping a key's TTL: in simulated clusters, and over plain gRPC.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures::TryStreamExt as _;
use futures::future::try_join_all;
use kontiki::admin::QuotaChange;
use kontiki::testing::{Cluster, Machine, Outcome};
use kontiki::{
    AddRefusal, Branch, Bytes, ErrorKind, Increment, OpResult, Ttl, WatchOptions, WriteBatch,
    WriteReply,
};
use kontiki_proto::error;
use kontiki_proto::v1::leases_client::LeasesClient;
use kontiki_proto::v1::{self, op::Op};
use kontiki_types::RequestId;
use prost::Message as _;
use tokio::time::sleep;
use tonic::{Code, Status};

use super::case::refused;
use super::other_languages::start;
use super::unrouted::connect;

const SECOND: Duration = Duration::from_secs(1);

fn numbers(reply: &WriteReply) -> Vec<i64> {
    reply.results.iter().filter_map(OpResult::number).collect()
}

/// Runs callers that add 1 to one or both of two counters, while replies are lost, leaders are
/// killed, and a split separates the counters.
async fn count_under_faults(cluster: Cluster) -> Outcome {
    let client = cluster.client().await?.with_timeout(120 * SECOND);
    client.add("ready", 1).await?;

    let is_over = Cell::new(false);
    let returned = RefCell::new(Vec::new());
    let caller = async |keys: &[&'static str]| {
        while !is_over.get() {
            let reply = client
                .write(keys.iter().fold(WriteBatch::new(), |batch, key| batch.add(*key, 1)))
                .await?;
            returned.borrow_mut().extend(keys.iter().copied().zip(numbers(&reply)));
            sleep(SECOND / 50).await;
        }
        Outcome::Ok(())
    };

    let count = |key| returned.borrow().iter().filter(|(own, _)| *own == key).count();
    let faults = async {
        let mut unanswered = 0;
        for (round, key) in ["a", "z", "a", "z"].into_iter().enumerate() {
            if round == 1 {
                assert!(client.split_at("m").await?.changed);
            }

            let before = count(key);
            while count(key) < before + 20 {
                sleep(SECOND / 10).await;
            }

            // Requests still arrive and are applied, but their replies are dropped.
            let leader = cluster.leader_of(key).await?;
            cluster.partition_one_way(cluster.nodes(), [Machine::Test]).await?;
            sleep(SECOND / 2).await;

            let row = cluster
                .on(leader, move |node| async move { node.client().get(key).await })
                .await??
                .ok_or("no row")?;
            unanswered += str::from_utf8(&row.value)?.parse::<usize>()? - count(key);
            cluster.crash(leader).await?;
            cluster.heal().await;
            cluster.next_leader_of(key, leader).await?;
            cluster.restart(leader).await?;
            cluster.ready().await?;
        }

        is_over.set(true);
        assert!(unanswered > 0, "no reply was lost");
        Outcome::Ok(())
    };

    let callers: [&[&str]; 4] = [&["a"], &["z"], &["a", "z"], &["z", "a"]];
    tokio::try_join!(try_join_all(callers.into_iter().map(&caller)), faults)?;
    for key in ["a", "z"] {
        let mut values: Vec<_> = returned
            .borrow()
            .iter()
            .filter(|(own, _)| *own == key)
            .map(|(_, value)| *value)
            .collect();
        values.sort_unstable();
        assert_eq!(values, (1..=client.add(key, 0).await?).collect::<Vec<_>>(), "{key}");
    }
    Ok(cluster.converged().await?)
}

#[test]
fn n_adds_return_exactly_1_to_n_under_faults() {
    for seed in 0..2 {
        Cluster::builder().seed(seed).within(600 * SECOND).run(count_under_faults);
    }
}

#[test]
fn a_refused_add_refuses_its_whole_write_and_names_the_key() {
    Cluster::builder().run(|cluster| async move {
        let client =
            cluster.client().await?.create_namespace("shop", QuotaChange::default()).await?;
        client.split_at("m").await?;
        let cases = [
            ("text", Increment::by(1), AddRefusal::NotANumber),
            ("1", Increment::by(i64::MAX).at_least(0), AddRefusal::Overflow),
            ("1", Increment::by(i64::MAX).at_most(5), AddRefusal::OutOfBounds),
            ("1", Increment::by(-2).at_least(0), AddRefusal::OutOfBounds),
        ];
        for (value, increment, reason) in cases {
            // Test three positions of the counter: in a single-partition write, in the partition
            // that coordinates a transaction, and in a participant's partition.
            for (key, other) in [("a", "b"), ("a", "y"), ("z", "b")] {
                client.put(key, value).await?;
                let error = client
                    .write(WriteBatch::new().put(other, "").add(key, increment))
                    .await
                    .expect_err("refused");
                assert_eq!(error.kind(), ErrorKind::Invalid);
                assert_eq!(
                    error.refused_add().map(|add| (add.key.clone(), add.reason)),
                    Some((key.into(), reason)),
                    "{error}"
                );
                assert_eq!(client.get(other).await?, None);
            }
        }
        // An add that would be refused causes no error if its branch is not taken.
        let then = WriteBatch::new().if_absent("a").add("z", i64::MAX);
        let (branch, reply) =
            client.write_or_else(then, WriteBatch::new().put("b", "").add("z", -3)).await?;
        assert_eq!((branch, numbers(&reply)), (Branch::Else, vec![-2]));

        let error =
            client.add("k".repeat(9000), Increment::by(1).at_most(0)).await.expect_err("refused");
        assert_eq!(error.refused_add().map(|add| add.key.len()), Some(2048));
        refused(
            client.add("a", Increment::by(1).at_least(2).at_most(1)).await,
            ErrorKind::Invalid,
            "*minimum 2 *maximum 1*",
        );
        refused(
            client.add("a", Increment::by(1).ttl(Duration::ZERO)).await,
            ErrorKind::Invalid,
            "*the TTL is 0 ms*",
        );
        Ok(())
    });
}

#[test]
fn a_ttl_starts_at_creation_and_a_lease_is_kept() {
    Cluster::builder().boundaries(["m"]).run(|cluster| async move {
        let client = cluster.client().await?;
        let hit = Increment::by(1).ttl(6 * SECOND);
        let lease = client.lease("a", 60 * SECOND).await?;
        let before =
            client.write(WriteBatch::new().put_with(&lease, "a", "1").put("b", "1")).await?.version;
        assert_eq!(client.add("z", hit).await?, 1);
        sleep(3 * SECOND).await;
        client.write(WriteBatch::new().put_keeping_ttl("z", "10")).await?;
        assert_eq!(
            numbers(
                &client.write(WriteBatch::new().add("z", hit).add("a", hit).add("b", hit)).await?
            ),
            [11, 2, 2]
        );
        let left = client.ttl("z").await?;
        assert!(
            matches!(left, Some(Ttl::Remaining(left)) if left > 2 * SECOND && left < 4 * SECOND),
            "{left:?}"
        );
        assert_eq!(
            [client.ttl("a").await?, client.ttl("b").await?],
            [Some(Ttl::Leased(lease.id())), Some(Ttl::Unlimited)]
        );
        lease.end().await?;
        sleep(5 * SECOND).await;
        assert_eq!([client.ttl("a").await?, client.ttl("z").await?], [None, None]);
        assert_eq!(client.add("z", hit).await?, 1);

        let mut watch = client.watch(WatchOptions::key("z").after_version(before));
        let mut values = Vec::new();
        while values.len() < 5 {
            values.extend(
                watch
                    .try_next()
                    .await?
                    .ok_or("it has ended")?
                    .events
                    .into_iter()
                    .map(|event| event.value),
            );
        }
        assert_eq!(
            values,
            [Some("1"), Some("10"), Some("11"), None, Some("1")]
                .map(|value| value.map(Bytes::from))
        );
        Ok(())
    });
}

#[test]
fn keeping_a_ttl_never_creates_a_key() {
    Cluster::builder().boundaries(["m"]).run(|cluster| async move {
        let client = cluster.client().await?;
        let batch = WriteBatch::new;
        let keep = || batch().put_keeping_ttl("z", "kept");
        client.write(batch().put_for(SECOND, "z", "").put("y", "")).await?;
        sleep(5 * SECOND).await;

        let sentence = "the key `z` is absent or has expired, so it has no TTL to keep*";
        for write in [keep(), keep().put("a", ""), batch().put("z", "").delete("z").and(keep())] {
            for result in [
                client.write(write.clone()).await.map(drop),
                client.write_or_else(write.clone(), batch().put("else", "")).await.map(drop),
                client.write_or_else(batch().if_absent("y"), write.clone()).await.map(drop),
                client
                    .transact(async |tx| {
                        tx.get("y").await?;
                        tx.also(write.clone());
                        Ok(())
                    })
                    .await,
            ] {
                refused(result, ErrorKind::ConditionFailed, sentence);
            }
        }
        for key in ["a", "else", "z"] {
            assert_eq!(client.get(key).await?, None);
        }

        // A rejected request stays rejected once the key exists, whether it was a plain write or a
        // transaction.
        let session = client.open_session("z").await?.value;
        let request = |sequence| Some(RequestId { session, sequence, acknowledged_below: 0 });
        for expected in [Branch::Then, Branch::Else] {
            refused(
                client.write_with(keep(), request(1)).await,
                ErrorKind::ConditionFailed,
                sentence,
            );
            refused(
                client.write_with(keep().put("a", ""), request(2)).await,
                ErrorKind::ConditionFailed,
                sentence,
            );

            let create = batch().if_absent("z").put_for(60 * SECOND, "z", "new");
            assert_eq!(client.write_or_else(create, keep().put("a", "")).await?.0, expected);
        }
        assert!(matches!(client.ttl("z").await?, Some(Ttl::Remaining(_))));
        Ok(())
    });
}

#[test]
fn a_touch_replaces_the_expiry_and_revives_nothing() {
    Cluster::builder().boundaries(["m"]).run(|cluster| async move {
        let client = cluster.client().await?;
        let lease = client.lease("a", 60 * SECOND).await?;
        client
            .write(WriteBatch::new().put_with(&lease, "a", "1").put_for(2 * SECOND, "z", "2"))
            .await?;
        let seen = client.transact(async |tx| {
            tx.also(
                WriteBatch::new()
                    .touch("a", 6 * SECOND)
                    .touch("z", 6 * SECOND)
                    .touch("absent", SECOND),
            );
            Ok([tx.get("z").await?, tx.get("absent").await?].map(|row| row.map(|row| row.value)))
        });
        assert_eq!(seen.await?, [Some("2".into()), None]);
        lease.end().await?;

        sleep(4 * SECOND).await;
        assert!(client.touch("z", 6 * SECOND).await? && client.get("a").await?.is_some());
        sleep(4 * SECOND).await;
        assert_eq!((client.touch("a", SECOND).await?, client.get("a").await?), (false, None));
        assert_eq!(client.get("z").await?.map(|row| row.value), Some("2".into()));

        refused(client.touch("z", Duration::ZERO).await, ErrorKind::Invalid, "*the TTL is 0 ms*");
        client.put("large", vec![0; kontiki::limits::VALUE_BYTES_MAX]).await?;
        let many = (0..5).fold(WriteBatch::new(), |batch, _| batch.touch("large", SECOND));
        refused(client.write(many).await, ErrorKind::Invalid, "*values that a write touches*");
        Ok(())
    });
}

fn write(ops: impl IntoIterator<Item = Op>) -> v1::WriteRequest {
    v1::WriteRequest {
        ops: ops.into_iter().map(|op| v1::Op { op: Some(op) }).collect(),
        ..Default::default()
    }
}

fn add(key: &'static str, delta: i64) -> Op {
    Op::Add(v1::AddOp { key: key.into(), delta, min: None, max: Some(9), ttl_ms: Some(3_600_000) })
}

/// The fields of `google.rpc.ErrorInfo` that a thin client reads.
#[derive(prost::Message)]
struct ErrorInfo {
    #[prost(string, tag = "1")]
    reason: String,
    #[prost(btree_map = "string, string", tag = "3")]
    metadata: std::collections::BTreeMap<String, String>,
}

fn info(status: &Status) -> ErrorInfo {
    assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
    ErrorInfo::decode(&error::to_failure(status).details[0].value[..]).expect("an ErrorInfo")
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_grpc_has_results_reasons_ttls_and_clocks() -> Outcome {
    use v1::op_result::Result::{Add, DeleteRange, Put};
    let folder = tempfile::tempdir()?;
    let (node, mut kv) = start(folder.path()).await?;
    let text = Op::PutKeepingTtl(v1::PutOp { key: "b".into(), value: "text".into() });
    let absent = kv.write(write([text.clone()])).await.expect_err("there is no TTL to keep");
    assert_eq!(info(&absent).reason, "CONDITION_FAILED");
    node.client().put("b", "").await?;
    let written = kv
        .write(write([
            text,
            add("z", -4),
            Op::DeletePrefix(v1::DeletePrefixOp { prefix: "c".into() }),
        ]))
        .await?;
    let results: Vec<_> =
        written.into_inner().results.into_iter().filter_map(|result| result.result).collect();
    assert_eq!(
        results,
        [Put(v1::PutResult {}), Add(v1::AddResult { value: -4 }), DeleteRange(Default::default())]
    );

    for (key, delta, reason) in
        [("b", 1, "NOT_A_NUMBER"), ("z", i64::MIN, "OVERFLOW"), ("z", 14, "OUT_OF_BOUNDS")]
    {
        let status = kv.write(write([add(key, delta)])).await.expect_err("refused");
        assert!(
            info(&status).reason == reason && status.message().contains(&format!("add to `{key}`")),
            "{status}"
        );
    }
    let life =
        Some(v1::Life { end: Some(v1::life::End::Lease(v1::LeaseRef { id: 1, at: "a".into() })) });
    let leased = Op::PutFor(v1::PutForOp { key: "a".into(), value: Bytes::new(), life });
    let ended = info(&kv.write(write([leased])).await.expect_err("there is no such lease"));
    assert_eq!([&ended.reason, &ended.metadata["cause"]], ["CONDITION_FAILED", "LEASE_ENDED"]);

    let ttl = LeasesClient::new(connect(node.addr()).await)
        .ttl(v1::TtlRequest { key: "z".into(), ..Default::default() })
        .await?;
    assert!(
        matches!(ttl.get_ref().end, Some(v1::ttl_response::End::LeftMs(3_000_000..=3_600_000))),
        "{ttl:?}"
    );

    // Given the `clock` that a read of a key returned, `Validate` reports that key as unchanged
    // until the key is written, whether or not the read found a value.
    let keys = ["b", "i", "z"].map(Bytes::from).to_vec();
    node.client().write(WriteBatch::new().put("i", "").delete("i")).await?;
    let lookups = kv
        .batch_get(v1::BatchGetRequest { keys: keys.clone(), ..Default::default() })
        .await?
        .into_inner()
        .lookups;
    for (key, lookup) in keys.into_iter().zip(lookups) {
        for expected in [true, false] {
            let reads =
                vec![v1::ReadRange { start: key.clone(), end: None, since_version: lookup.clock }];
            assert_eq!(
                kv.validate(v1::ValidateRequest { reads, ..Default::default() })
                    .await?
                    .into_inner()
                    .unchanged,
                expected
            );
            node.client().put(key.clone(), "").await?;
        }
    }
    node.stop().await;
    Ok(())
}
