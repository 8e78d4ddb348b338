//! A range delete removes all that it is asked to, or nothing: in simulated clusters, and over
//! plain gRPC.

use std::time::Duration;

use kontiki::limits::DELETE_RANGE_KEYS_MAX;
use kontiki::recipes::{Lock, Queue};
use kontiki::testing::{Cluster, Outcome};
use kontiki::{Client, Error, ErrorKind, ScanOptions, WriteBatch};
use kontiki_proto::v1::{self, op::Op, op_result};
use tokio::time::timeout;
use tonic::Code;

use super::case::refused;
use super::other_languages::start;

const KEYS: usize = DELETE_RANGE_KEYS_MAX + 1;

/// Puts one key more under `k/` than a write may delete.
async fn fill(client: &Client) -> Result<(), Error> {
    client
        .write((1..KEYS).fold(WriteBatch::new(), |batch, at| batch.put(format!("k/{at:04}"), "")))
        .await?;
    client.put("k/0000", "").await.map(drop)
}

async fn count(client: &Client) -> Result<usize, Error> {
    Ok(client.scan(ScanOptions::all()).fetch().await?.len())
}

/// Applies a batch in every way, and checks that each is refused.
async fn is_refused(client: &Client, batch: WriteBatch, sentence: &str) {
    let in_transaction = client.transact(async |tx| {
        tx.also(batch.clone());
        Ok(())
    });
    for result in [
        client.write(batch.clone()).await.map(drop),
        client.write_or_else(batch.clone(), WriteBatch::new().put("else", "")).await.map(drop),
        in_transaction.await,
    ] {
        refused(result, ErrorKind::Invalid, sentence);
    }
}

#[test]
fn a_paged_delete_that_fails_says_whether_it_has_deleted_a_key() {
    let unreplicated = Cluster::builder().boundaries(["m"]).configure(|node| node.replicas(1));
    unreplicated.run(|cluster| async move {
        let client = cluster.client().await?;
        client.write(WriteBatch::new().put("a", "").put("z", "")).await?;
        let first = cluster.leader_of("a").await?;
        let last = cluster.leader_of("z").await?;
        assert_ne!(first, last);
        cluster.crash(last).await?;

        let error = client.delete_all().await.expect_err("a partition is down");
        assert_eq!(
            (error.kind(), error.cause_kind()),
            (ErrorKind::Ambiguous, ErrorKind::Unavailable)
        );
        assert!(error.is_transient() && error.message().contains("deleted 1 of the keys"));
        assert_eq!(client.get("a").await?, None);
        assert!(client.delete_all().await.expect_err("it is still down").is_retryable());
        Ok(())
    });
}

#[test]
fn a_batch_deletes_its_whole_range_or_nothing_wherever_the_cuts_are() {
    for cut in [None, Some("b"), Some("y")] {
        Cluster::builder().nodes(1).boundaries(cut).run(move |cluster| async move {
            let client = cluster.client().await?;
            fill(&client).await?;
            let held = Lock::new(&client, "lock").acquire().await?;
            let erase = || WriteBatch::new().delete_prefix("k/");
            for batch in [erase(), erase().guard(&held), erase().put("a", "").put("z", "")] {
                is_refused(
                    &client,
                    batch,
                    "keys counted so far in a range * is 4097, the limit is 4096; *`delete_range`*",
                )
                .await;
            }
            held.release().await?;
            assert_eq!(count(&client).await?, KEYS);

            // The batch's own puts do not count towards the limit.
            client.delete("k/0000").await?;
            let written =
                client.write(WriteBatch::new().put("k/own", "").and(erase()).put("z", "")).await?;
            assert_eq!(
                (written.results[1].number(), count(&client).await?),
                (Some(KEYS as i64), 1)
            );
            Ok(())
        });
    }
}

#[test]
fn a_job_whose_batch_deletes_too_much_fails() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        fill(&client).await?;
        let queue = Queue::new(&client, "jobs");
        queue.push("customer", "erase").await?;
        let work =
            queue.work(1, async |_| Ok(WriteBatch::new().delete_prefix("k/").put("erased", "")));
        timeout(Duration::from_secs(3), work).await.expect_err("the worker goes on");

        assert_eq!(client.get("erased").await?, None);
        assert_eq!(client.delete_prefix("k/").await?, KEYS as u64);
        Ok(())
    });
}

#[test]
fn an_empty_bound_deletes_nothing() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let batch = WriteBatch::new;
        client
            .write(
                batch()
                    .put("a", "")
                    .put("b/1", "")
                    .put("c", "")
                    .put("d", "")
                    .put(&b"\xff\xff"[..], ""),
            )
            .await?;

        for (alone, in_batch, what) in [
            (client.delete_range("b", "").await, batch().delete_range("b", ""), "end"),
            (client.delete_range("", "b").await, batch().delete_range("", "b"), "start"),
            (client.delete_from("").await, batch().delete_from(""), "start"),
            (client.delete_prefix("").await, batch().delete_prefix(""), "prefix"),
        ] {
            let sentence = format!("invalid request: the {what} *is empty*");
            refused(alone, ErrorKind::Invalid, &sentence);
            is_refused(&client, in_batch.clone(), &sentence).await;
            is_refused(&client, batch().put("receipt", "").and(in_batch.clone()), &sentence).await;
            refused(
                client.write_or_else(batch().if_absent("a"), in_batch).await,
                ErrorKind::Invalid,
                &sentence,
            );
        }

        assert_eq!(client.delete_prefix(&b"\xff"[..]).await?, 1);
        assert_eq!(client.delete_prefix("b/").await?, 1);
        assert_eq!(client.delete_from("c").await?, 2);
        assert_eq!(client.delete_all().await?, 1);
        Ok(())
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_grpc_deletes_part_of_a_range_only_on_request() -> Outcome {
    let folder = tempfile::tempdir()?;
    let (node, mut kv) = start(folder.path()).await?;
    fill(&node.client()).await?;
    let range = |paged| {
        Op::DeleteRange(v1::DeleteRangeOp {
            start: "k/".into(),
            end: "k0".into(),
            paged,
            unbounded: false,
        })
    };
    let endless = Op::DeleteRange(v1::DeleteRangeOp { start: "k/4".into(), ..Default::default() });
    let receipt = || Op::Put(v1::PutOp { key: "l".into(), value: "".into() });
    let write = |ops: Vec<Op>| v1::WriteRequest {
        ops: ops.into_iter().map(|op| v1::Op { op: Some(op) }).collect(),
        ..Default::default()
    };

    for (ops, words) in [
        (vec![range(false)], "the limit is 4096"),
        (vec![range(false), receipt()], "the limit is 4096"),
        (vec![range(true), receipt()], "must be alone"),
        (vec![endless], "the end of the range to delete is empty"),
    ] {
        let status = kv.write(write(ops)).await.expect_err("refused");
        assert!(
            status.code() == Code::InvalidArgument && status.message().contains(words),
            "{status}"
        );
    }

    let page = kv.write(write(vec![range(true)])).await?.into_inner().results.remove(0).result;
    assert_eq!(
        page,
        Some(op_result::Result::DeleteRange(v1::DeleteRangeResult {
            deleted: 4096,
            resume: Some("k/4096".into())
        }))
    );
    assert_eq!(count(&node.client()).await?, 1);
    node.stop().await;
    Ok(())
}
