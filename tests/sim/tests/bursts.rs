//! Shows that a write costs no more in a burst than alone, and that no small write occupies its
//! partition for long.

use std::time::Duration;

use futures::future::try_join_all;
use kontiki_client::WriteBatch;
use kontiki_testing::{Cluster, Outcome};
use kontiki_types::pinned::{
    Block, Call, Change, Compare, NO_LEASE, Op, PinnedStep, Put, Relation, Target, Txn,
};
use kontiki_types::{ErrorKind, KeyRange, limits};
use tokio::time::sleep;

/// Returns the sum of the series of a metric on the first node.
async fn metric(cluster: &Cluster, name: &'static str) -> Outcome<f64> {
    let text = cluster.on(1, async |node| node.metrics()).await?;
    let series = text
        .lines()
        .filter(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with([' ', '{'])));
    Ok(series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum())
}

#[test]
fn orders_on_one_counter_wait_for_its_lock_only_a_few_times_each() {
    const ORDERS: u32 = 200;
    Cluster::builder().nodes(1).boundaries(["p"]).run(|cluster| async move {
        let client = cluster.client().await?.with_timeout(Duration::from_secs(60));
        let order = |id| {
            client.write(WriteBatch::new().put(format!("order/{id}"), "tea").add("stock/tea", 1))
        };
        try_join_all((0..ORDERS).map(order)).await?;
        assert_eq!(client.get("stock/tea").await?.expect("the counter").value, ORDERS.to_string());

        // The node collects the waits periodically.
        sleep(Duration::from_secs(1)).await;
        let waits = metric(&cluster, "kontiki_txn_lock_waits_total").await?;
        let aborts = metric(&cluster, "kontiki_txn_aborts_total").await?;
        assert!(
            waits > 0.0 && waits + aborts <= f64::from(5 * ORDERS),
            "{waits} waits and {aborts} aborts"
        );
        Ok(())
    });
}

#[test]
fn a_burst_of_writes_with_large_replies_survives_a_failover() {
    // Together the replies are larger than what a partition remembers of one session.
    let batch =
        |event| (0..400).fold(WriteBatch::new(), |batch, _| batch.add(format!("views/{event}"), 1));
    for crash_after_ms in [3, 6] {
        Cluster::builder().run(move |cluster| async move {
            let client = cluster.client().await?;
            client.put("views", "").await?;
            let leader = cluster.leader_of("views").await?;

            let crash = async {
                sleep(Duration::from_millis(crash_after_ms)).await;
                cluster.crash(leader).await
            };
            tokio::try_join!(try_join_all((0..60).map(|event| client.write(batch(event)))), crash)?;
            Ok(())
        });
    }
}

#[test]
fn conditions_that_would_read_too_much_are_refused() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let since = client.put("blob/1", vec![7_u8; limits::VALUE_BYTES_MAX]).await?;

        let write = WriteBatch::new().put("a", "");
        let ranges =
            (0..1000).fold(write.clone(), |batch, _| batch.if_unchanged("blob/", "blob0", since));
        let keys = (0..1000).fold(write.clone(), |batch, _| batch.if_exists("blob/1"));
        for batch in [ranges, keys] {
            let error = client.write(batch).await.expect_err("it would read a gigabyte");
            assert_eq!(error.kind(), ErrorKind::Invalid);
            assert!(
                error.to_string().contains(&limits::CONDITION_BYTES_MAX.to_string()),
                "{error}"
            );
        }

        assert!(client.get("a").await?.is_none());
        client.write(write.if_unchanged("blob/", "blob0", since).if_exists("blob/1")).await?;

        // The first of these conditions that finds a value ends the write.
        let absent =
            (0..1000).fold(WriteBatch::new().put("a", ""), |batch, _| batch.if_absent("blob/1"));
        assert_eq!(
            client.write(absent).await.expect_err("the key exists").kind(),
            ErrorKind::ConditionFailed
        );
        Ok(())
    });
}

#[test]
fn etcd_comparisons_that_would_read_too_much_are_refused() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?.pin_namespace("etcd").await?;
        let put_if = |compares: Vec<Compare>| {
            let value = Some(vec![7_u8; limits::VALUE_BYTES_MAX].into());
            let put =
                Put { key: "blob/1".into(), value, lease: Some(NO_LEASE), with_previous: false };
            let txn =
                Txn::from(Block { compares, success: vec![Op::Put(put)], ..Block::default() });
            Call::Change(PinnedStep { request: None, change: Change::Txn(txn) })
        };
        client.rpc().pinned(put_if(Vec::new())).await.expect("puts");

        for range in [KeyRange::of_key(b"blob/1"), KeyRange::all()] {
            let exists = Compare { range, relation: Relation::Greater, target: Target::Version(0) };
            let error = client
                .rpc()
                .pinned(put_if(vec![exists.clone(); 1000]))
                .await
                .expect_err("it would read a gigabyte");
            assert!(
                error.to_string().contains(&limits::CONDITION_BYTES_MAX.to_string()),
                "{error}"
            );

            let answer = client
                .rpc()
                .pinned(put_if(vec![exists; 20]))
                .await
                .expect("it is within the limit");
            assert!(answer.body.is_ok(), "{answer:?}");
        }
        Ok(())
    });
}
