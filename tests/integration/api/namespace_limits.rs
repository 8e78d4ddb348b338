//! Tests namespace quotas, fair sharing of a busy node between namespaces, and the partitions of
//! namespaces, in simulated clusters.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use kontiki::admin::{NamespaceChange, PartitionId, QuotaChange, Quotas};
use kontiki::testing::{Cluster, Outcome};
use kontiki::{Client, ErrorKind, WriteBatch};
use tokio::time::{Instant, sleep};

use super::case::refused;

const SECOND: Duration = Duration::from_secs(1);

async fn set(client: &Client, name: &str, quotas: QuotaChange) -> Outcome {
    client.change_namespace(NamespaceChange::SetQuotas { name: name.into(), quotas }).await?;
    Ok(())
}

/// Runs concurrent callers that put values of `bytes` under `a` and `z` for `time`, and returns the
/// puts per second.
async fn puts_per_second(client: &Client, callers: usize, bytes: usize, time: Duration) -> f64 {
    let until = Instant::now() + time;
    let caller = async |number: usize| {
        let mut done = 0_u32;
        while Instant::now() < until {
            let put =
                client.put(format!("{}{number}", ["a", "z"][number % 2]), vec![0; bytes]).await;
            done += u32::from(put.is_ok() && Instant::now() < until);
        }
        done
    };
    f64::from(join_all((0..callers).map(caller)).await.into_iter().sum::<u32>())
        / time.as_secs_f64()
}

#[test]
fn a_full_namespace_refuses_puts_and_a_delete_makes_room_at_once() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let orders =
            client.create_namespace("orders", QuotaChange::default().bytes(100_000)).await?;
        orders.split_at("m").await?;
        // Overwritten values do not count against the quota.
        for _ in 0..100 {
            orders.put("a", vec![0; 60_000]).await?;
            sleep(SECOND / 20).await;
        }
        orders.put("z", vec![0; 60_000]).await?;
        sleep(3 * SECOND).await;
        let full = "the namespace orders holds about 120* bytes, its quota is 100000; delete \
                    something, or ask for more *";
        refused(orders.put("b", "").await, ErrorKind::QuotaExceeded, full);
        refused(
            orders.write(WriteBatch::new().put("b", "").put("y", "")).await,
            ErrorKind::QuotaExceeded,
            full,
        );
        refused(orders.add("b", 1).await, ErrorKind::QuotaExceeded, full);
        refused(
            orders.write(WriteBatch::new().put_keeping_ttl("b", "")).await,
            ErrorKind::QuotaExceeded,
            full,
        );
        assert!(orders.get("a").await?.is_some() && orders.get("b").await?.is_none());
        client.put("b", "of another namespace").await?;
        assert!(
            (120_000..121_000)
                .contains(&client.namespaces().await?.usages[&orders.namespace_id()].bytes)
        );

        // Give the partitions of the delete and of the put different leaders.
        let leader = cluster.nodes()[0];
        let map = client.refresh_map().await?;
        for (key, node) in [(b"b", leader), (b"z", cluster.others(leader)[0])] {
            let partition = map
                .lookup(&kontiki::admin::key::internal(orders.namespace_id(), key))
                .ok_or("no partition")?
                .id;
            client.transfer_leader(partition, node).await?;
        }
        orders.delete("z").await?;
        orders.put("b", vec![0; 60_000]).await?;

        sleep(3 * SECOND).await;
        refused(orders.put("c", "").await, ErrorKind::QuotaExceeded, full);
        set(&client, "orders", QuotaChange::default().bytes(Quotas::UNLIMITED)).await?;
        orders.put("c", "").await?;
        Ok(())
    });
}

#[test]
fn a_listed_size_is_right_or_marked_throughout_a_failover() {
    Cluster::builder().configure(|node| node.balance(false)).run(|cluster| async move {
        let client = cluster.client().await?;
        let orders = client.create_namespace("orders", QuotaChange::default()).await?;
        orders.put("a", vec![0; 60_000]).await?;

        // The system partition's leader makes the list, and has to ask another node for the size.
        let nodes = cluster.nodes();
        let map = client.refresh_map().await?;
        let partition = map
            .lookup(&kontiki::admin::key::internal(orders.namespace_id(), b"a"))
            .ok_or("no partition")?
            .id;
        client.transfer_leader(PartitionId::SYSTEM, nodes[0]).await?;
        client.transfer_leader(partition, nodes[1]).await?;
        sleep(3 * SECOND).await;

        cluster.isolate(nodes[1]).await?;
        let mut marks = Vec::new();
        for _ in 0..20 {
            let usage = client
                .namespaces()
                .await?
                .usages
                .remove(&orders.namespace_id())
                .unwrap_or_default();
            assert!(
                usage.is_size_unverified || (60_000..61_000).contains(&usage.bytes),
                "{usage:?} after {marks:?}"
            );
            marks.push(usage.is_size_unverified);
            sleep(SECOND / 10).await;
        }
        marks.dedup();
        assert_eq!(marks, [true, false]);
        Ok(())
    });
}

#[test]
fn a_rate_holds_for_the_whole_cluster_and_slows_callers_down() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let orders =
            client.create_namespace("orders", QuotaChange::default().writes(40).reads(10)).await?;
        orders.split_at("m").await?;
        puts_per_second(&orders, 8, 10, 8 * SECOND).await;
        let small = puts_per_second(&orders, 8, 10, 10 * SECOND).await;
        let large = puts_per_second(&orders, 8, 4000, 10 * SECOND).await;
        assert!(
            (32.0..46.0).contains(&small) && (8.0..13.0).contains(&large),
            "{small} and {large} a second"
        );

        // Reading 40 KiB counts as ten reads against the quota.
        orders.put("a", vec![0; 40_000]).await?;
        let began = Instant::now();
        for _ in 0..10 {
            orders.get("a").await?;
        }
        assert!((7 * SECOND..15 * SECOND).contains(&began.elapsed()), "{:?}", began.elapsed());
        let hasty = orders.with_timeout(SECOND / 10);
        let words = "*the quota of reads per second of the namespace orders is at its limit of 10*";
        refused(
            try_join_all([hasty.get("a"), hasty.get("a"), hasty.get("a")]).await,
            ErrorKind::Overloaded,
            words,
        );

        // A write that waits for its quota does not block other namespaces in the same partition.
        let other = client.create_namespace("other", QuotaChange::default().writes(1)).await?;
        let free = client.create_namespace("free", QuotaChange::default()).await?;
        other.put("k", vec![0; 100_000]).await?;
        let (held, done) =
            tokio::join!(other.put("k", ""), puts_per_second(&free, 8, 10, 3 * SECOND));
        assert!(held.is_err() && done * 3.0 > 1500.0, "{done} a second");

        set(&client, "orders", QuotaChange::default().writes(Quotas::UNLIMITED)).await?;
        assert!(puts_per_second(&orders, 8, 10, SECOND).await > 200.0);
        Ok(())
    });
}

#[test]
fn a_busy_node_is_shared_by_weight_and_not_by_the_number_of_callers() {
    Cluster::builder().nodes(1).fsync(Duration::from_millis(20)).run(|cluster| async move {
        let client = cluster.client().await?;
        let noisy = client.create_namespace("noisy", QuotaChange::default()).await?;
        let heavy = client.create_namespace("heavy", QuotaChange::default().weight(3)).await?;
        let load = |client, callers| puts_per_second(client, callers, 4000, 2 * SECOND);
        let (of_noisy, of_heavy, of_quiet) =
            tokio::join!(load(&noisy, 60), load(&heavy, 30), load(&client, 1));
        assert!(
            of_heavy > 2.0 * of_noisy && of_quiet > of_noisy / 8.0,
            "{of_noisy}, {of_heavy} and {of_quiet} a second"
        );
        sleep(3 * SECOND).await;
        let alone = load(&noisy, 60).await;
        assert!(alone > 30.0 * of_quiet, "{alone} a second alone, {of_quiet} of one caller");
        Ok(())
    });
}

#[test]
fn a_full_namespace_accepts_the_writes_that_make_room_and_no_others() {
    Cluster::builder().run(|cluster| async move {
        let orders =
            cluster.client().await?.create_namespace("orders", QuotaChange::default()).await?;
        orders.split_at("m").await?;
        let large = || vec![0; 5000];
        let batch = WriteBatch::new;
        orders
            .write(
                ["a", "b", "c", "range/1", "range/2", "y", "z"]
                    .into_iter()
                    .fold(batch(), |all, key| all.put(key, large())),
            )
            .await?;
        set(&orders, "orders", QuotaChange::default().bytes(1000)).await?;
        sleep(3 * SECOND).await;
        let lease = orders.lease("a", 60 * SECOND).await?;
        let growing = [
            batch().put("new", ""),
            batch().put("a", large()),
            batch().put_with(&lease, "leased", ""),
            batch().put_with(&lease, "x/.lock/large", large()),
            batch().delete("absent").put("new", ""),
            batch().delete("z").delete("z").delete_from("z").put("new", vec![0; 6000]),
            batch().if_exists("a").put("new", ""),
        ];
        for write in growing {
            refused(orders.write(write).await, ErrorKind::QuotaExceeded, "*its quota is 1000*");
        }
        refused(
            orders.write_or_else(batch().if_absent("a").delete("a"), batch().put("new", "")).await,
            ErrorKind::QuotaExceeded,
            "*",
        );
        refused(
            orders.write(batch().if_absent("a").put("a", large())).await,
            ErrorKind::ConditionFailed,
            "condition 0 *",
        );

        orders.put("a", "small").await?;
        orders.write(batch().delete("y").put("done/y", "its result")).await?;
        orders
            .write(batch().delete_range("range/", "range0").put("summary", vec![0; 6000]))
            .await?;
        orders
            .write_or_else(batch().if_exists("b").delete("b"), batch().put("new", large()))
            .await?;
        orders
            .write_or_else(batch().if_exists("b").put("new", large()), batch().delete("c"))
            .await?;
        assert!(orders.get("c").await?.is_none() && orders.get("new").await?.is_none());
        Ok(())
    });
}

#[test]
fn deletes_go_on_while_a_large_write_is_paid_off() {
    Cluster::builder().run(|cluster| async move {
        let orders = cluster
            .client()
            .await?
            .create_namespace("orders", QuotaChange::default().writes(10))
            .await?;
        let lease = orders.lease("lock", 600 * SECOND).await?;
        sleep(2 * SECOND).await;
        orders.put("large", vec![0; 1_000_000]).await?;
        let hasty = orders.with_timeout(3 * SECOND);
        refused(
            hasty.put("k", "").await,
            ErrorKind::Overloaded,
            "*orders, which needs about * s to pay off earlier writes, is at its limit of 10*",
        );
        assert!(hasty.delete("large").await?.existed && hasty.end_lease(lease.id(), "lock").await?);
        // Deletes are still rate-limited.
        let began = Instant::now();
        for _ in 0..50 {
            hasty.delete("k").await?;
        }
        assert!(began.elapsed() > 3 * SECOND, "{:?}", began.elapsed());
        Ok(())
    });
}
