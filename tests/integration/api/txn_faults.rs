//! Tests transactions in a simulated cluster, where the test decides which nodes die and which
//! clocks are wrong.

use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki::admin::PartitionId;
use kontiki::testing::{Cluster, Outcome};
use kontiki::{Client, ErrorKind, NodeId, ScanOptions, Token, Version, WriteBatch};
use kontiki_client::rpc::batch_of;
use kontiki_storage::sessions::fingerprint_txn;
use kontiki_tests::abandoned;
use kontiki_types::txn::{StepReply, TxnStep};
use kontiki_types::{Epoch, NamespaceId, Op, RequestId, Write, key};
use tokio::time::sleep;

use super::case::refused;

/// Runs a test where n1 leads the keys below `m`, and n2 the others.
fn run<R: Future<Output = Outcome<()>> + 'static>(test: fn(Cluster, Client) -> R) {
    Cluster::builder().seed(3).boundaries(["m"]).configure(|node| node.balance(false)).run(
        move |cluster| async move {
            let client = cluster.client().await?;
            for node in [1, 2] {
                client.transfer_leader(PartitionId(node + 1), NodeId(node)).await?;
            }
            client.write(WriteBatch::new().put("a", "0").put("z", "0")).await?;
            settled(&client).await?;
            test(cluster, client).await
        },
    );
}

async fn settled(client: &Client) -> Outcome<()> {
    while client
        .transactions()
        .await?
        .into_iter()
        .any(|(_, listed)| listed.is_ok_and(|listed| !listed.is_empty()))
    {
        sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

#[test]
fn a_dead_coordinator_frees_its_keys_after_about_a_second() {
    run(|cluster, client| async move {
        abandoned::prepare(&client, "a", "z", "1").await?;
        let (_, listed) = client.transactions().await?.remove(1);
        assert!(matches!(
            &listed?[..],
            [held] if held.anchor == "a" && held.locks == 1 && held.committed.is_none()
        ));
        cluster.power_cut(NodeId(1)).await?;
        let died = cluster.now();
        client.put("y", "other keys are free").await?;
        refused(
            client.with_timeout(Duration::from_millis(300)).get("z").await,
            ErrorKind::Unavailable,
            "*",
        );
        client.write(WriteBatch::new().if_value("z", "0").put("z", "2")).await?;
        let waited = cluster.now() - died;
        assert!((900..1600).contains(&waited.as_millis()), "{waited:?}");
        Ok(())
    });
}

#[test]
fn a_commit_outlives_its_coordinator_and_a_blackout() {
    run(|cluster, client| async move {
        abandoned::commit(&client, "a", "z", "1").await?;
        assert_eq!(client.get("z").await?.map(|row| row.value), Some("1".into()));
        abandoned::commit(&client, "a", "z", "2").await?;
        cluster.blackout().await;
        cluster.restart_all().await;
        assert_eq!(client.get("z").await?.map(|row| row.value), Some("2".into()));
        settled(&client).await
    });
}

#[test]
fn no_scan_shows_an_effect_without_its_cause() {
    run(|cluster, client| async move {
        cluster.jump_clock(NodeId(2), -3_600_000).await?;
        let told = cluster.client().await?;
        let stranger = cluster.client().await?;
        let cause = client.put("a", "cause").await?;
        assert!(stranger.put("y", "").await? < cause, "the second leader's clock is behind");
        assert!(client.put("z", "effect").await? > cause);
        client.put("a", "1").await?;
        told.merge_token(&client.token())?;
        let effect = told.put("z", "1").await?;
        let rows: Vec<_> = stranger
            .scan(ScanOptions::all().level(kontiki::ReadLevel::Snapshot(effect)))
            .try_collect()
            .await?;
        assert_eq!(rows.iter().map(|row| &row.value).collect::<Vec<_>>(), ["1", "", "1"]);

        told.merge_token(&Token { seen: [(PartitionId(2), Version::MAX)].into(), cluster: None })?;
        let written = told.write(WriteBatch::new().put("a", "2").put("z", "2")).await?;
        assert!(written.version.ms() < effect.ms() + 60_000, "a bad token moves no clock");
        Ok(())
    });
}

#[test]
fn reading_alone_makes_no_log_entry_and_agrees_with_real_time() {
    run(|cluster, client| async move {
        cluster.jump_clock(NodeId(2), -3_600_000).await?;
        let first = cluster.client().await?;
        let second = cluster.client().await?;
        let clocks = || {
            cluster
                .nodes()
                .into_iter()
                .flat_map(|node| cluster.status(node).unwrap().unwrap().partitions)
                .filter(|one| one.id != PartitionId::SYSTEM)
                .map(|one| one.clock)
                .collect::<Vec<_>>()
        };
        first.put("b", "ahead").await?;
        cluster.converged().await?;
        let before = clocks();
        assert_eq!(client.transact(async |tx| tx.scan(ScanOptions::all()).await).await?.len(), 3);
        assert_eq!(clocks(), before);

        // The later write gets the lower version, so only the final validation of the reads detects
        // the conflict.
        let seen = client.transact(async |tx| {
            let a = tx.get("a").await?.map(|row| row.value);
            if a == Some("0".into()) {
                assert!(first.put("a", "1").await? > second.put("z", "1").await?);
            }
            Ok((a, tx.get("z").await?.map(|row| row.value)))
        });
        assert_eq!(seen.await?, (Some("1".into()), Some("1".into())));
        Ok(())
    });
}

#[test]
fn endless_conflicts_end_with_the_time() {
    run(|cluster, client| async move {
        let other = cluster.client().await?;
        let lost = client.transact(async |tx| {
            tx.get("z").await?;
            tx.put("b", "never");
            other.put("z", "again").await
        });
        refused(
            lost.await,
            ErrorKind::Conflict,
            "other writes changed what the transaction read, in each of * runs within *, last at \
             `z`; *",
        );
        assert_eq!(client.get("b").await?, None);
        Ok(())
    });
}

#[test]
fn a_key_that_many_transactions_read_can_be_written() {
    run(|cluster, client| async move {
        let reader = client.clone();
        tokio::spawn(async move {
            loop {
                let client = reader.clone();
                tokio::spawn(async move {
                    client.write(WriteBatch::new().if_exists("z").put("b", "")).await
                });
                sleep(Duration::from_millis(1)).await;
            }
        });
        // Write `z` on its own, then with its partition as a transaction's participant, and then
        // with its partition as the coordinator.
        for batch in
            [WriteBatch::new(), WriteBatch::new().put("a", ""), WriteBatch::new().if_exists("a")]
        {
            sleep(Duration::from_millis(300)).await;
            let since = cluster.now();
            client.write(batch.put("z", "new")).await?;
            assert!(
                cluster.now() - since < Duration::from_millis(500),
                "{:?}",
                cluster.now() - since
            );
        }
        Ok(())
    });
}

#[test]
fn a_long_transaction_sees_one_state() {
    run(|_, client| async move {
        let client = client.with_timeout(Duration::MAX);
        let seen = client.transact(async |tx| {
            let before = tx.get("a").await?.is_some();
            for number in 0..80 {
                tx.outside(client.put("y", "busy")).await?;
                tx.get(format!("{}{number}", ["b", "x"][number % 2])).await?;
            }
            tx.outside(client.write(WriteBatch::new().delete("a").delete("z"))).await?;
            assert_eq!(tx.get("z").await?.is_some(), before);
            Ok(before)
        });
        assert!(!seen.await?);
        Ok(())
    });
}

#[test]
fn an_attempt_that_one_coordinator_has_given_up_is_not_committed_by_another() {
    run(|_, client| async move {
        let mut late = abandoned::prepare(&client, "a", "z", "holds the lock").await?;
        let request =
            Some(RequestId { session: late.txn.session, sequence: 2, acknowledged_below: 0 });
        let ops = [b"a", b"z"]
            .map(|user| Op::Put {
                key: key::internal(NamespaceId::DEFAULT, user),
                value: "1".into(),
            })
            .into();
        let write = Write { epoch: Epoch::default(), request, conditions: vec![], ops };
        client
            .with_timeout(Duration::from_millis(400))
            .write_with(batch_of(write.clone()), request)
            .await
            .expect_err("locked");

        late.txn.sequence = 2;
        late.txn.fingerprint = fingerprint_txn(&write.clone().into());
        let route = client.map().lookup(&late.anchor).ok_or("a partition")?.route();
        let reply = client.rpc().step(route, &TxnStep::Commit(late), false).await?;
        assert!(matches!(reply, StepReply::Decided { decision: None, .. }), "{reply:?}");
        // A new attempt of the same request can still commit.
        client.write_with(batch_of(write), request).await?;
        assert_eq!(client.get("z").await?.map(|row| row.value), Some("1".into()));
        Ok(())
    });
}
