//! Simulated clusters lose their leader, their network and a disk.

use std::time::Duration;

use kontiki::{ErrorKind, ReadLevel, ScanOptions};
use kontiki_testing::Cluster;

#[test]
fn fail_over() {
    let without_writes = Cluster::builder().seed(7).run(|cluster| async move {
        let client = cluster.client().await?;
        client.put("job/1", "waits").await?;

        let leader = cluster.leader_of("job/1").await?;
        cluster.crash(leader).await?;
        let dead = cluster.now();
        client.put("job/2", "waits").await?;
        let without_writes = cluster.now() - dead;
        assert_ne!(cluster.leader_of("job/1").await?, leader);
        assert_eq!(client.get("job/1").await?.ok_or("it is lost")?.value, "waits");

        cluster.restart(leader).await?;
        cluster.ready().await?;
        cluster.converged().await?;
        Ok(without_writes)
    });
    assert!(
        without_writes < Duration::from_secs(4),
        "an election takes a second or two, not {without_writes:?}"
    );
}

#[test]
fn a_leader_that_is_cut_off_serves_nothing_stale() {
    Cluster::builder().seed(3).run(|cluster| async move {
        let client = cluster.client().await?;
        client.put("k", "old").await?;
        let old = cluster.leader_of("k").await?;
        cluster.partition([old], cluster.others(old)).await?;
        let new = cluster.next_leader_of("k", old).await?;
        assert_ne!(new, old);
        client.put("k", "new").await?;

        let (asked, known) = cluster
            .on(old, |node| async move {
                let client = node.client().with_timeout(Duration::from_secs(3));
                let stale = ReadLevel::BoundedStale { age_ms_max: 60_000 };
                (client.get("k").await, client.get_with("k", stale).await)
            })
            .await?;
        let error = asked.expect_err("a majority did not say that it leads");
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        let known = known?.value.ok_or("it holds the old value")?;
        assert_eq!(known.value.as_ref(), b"old", "what may be stale is served, and stale");

        cluster.heal().await;
        let seen = cluster.on(old, |node| async move { node.client().get("k").await }).await??;
        assert_eq!(seen.map(|row| row.value), Some("new".into()));
        cluster.converged().await?;
        Ok(())
    });
}

#[test]
fn a_minority_in_trouble_costs_time_but_no_answer() {
    Cluster::builder().seed(9).run(|cluster| async move {
        let client = cluster.client().await?;
        client.put("k", "0").await?;

        // The leader's heartbeats are lost, so the others elect a new leader.
        let old = cluster.leader_of("k").await?;
        cluster.partition_one_way([old], cluster.others(old)).await?;
        cluster.next_leader_of("k", old).await?;
        client.put("k", "1").await?;
        cluster.heal().await;

        let leader = cluster.leader_of("k").await?;
        cluster.delay([leader], cluster.others(leader), Duration::from_millis(200)).await?;
        let mut slowest = Duration::ZERO;
        for _ in 0..6 {
            let begun = cluster.now();
            client.put("k", "v").await?;
            slowest = slowest.max(cluster.now() - begun);
        }
        assert!(slowest > Duration::from_millis(20), "{slowest:?} with followers that are far");
        cluster.heal().await;

        cluster.lose(cluster.nodes(), cluster.nodes(), 50).await?;
        for number in 0..10 {
            client.put(format!("lossy/{number}"), "v").await?;
        }
        cluster.heal().await;

        let leader = cluster.leader_of("k").await?;
        cluster.full_disk(leader, 0).await?;
        // Write more than the leader's log segments can hold, including the preallocated ones.
        for number in 0..4 {
            client.put(format!("large/{number}"), vec![7; 900_000]).await?;
        }
        cluster.next_leader_of("k", leader).await?;
        // Because of the earlier packet loss, the old leader may be deposed first and receive the
        // large entries later as a follower.
        let until = cluster.now() + Duration::from_secs(10);
        while !cluster.situation().await.contains(&format!("{leader} does not work")) {
            assert!(cluster.now() < until, "its log is not full:\n{}", cluster.situation().await);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        cluster.repair_disk(leader).await?;
        cluster.restart(leader).await?;

        cluster.drift_clock(cluster.leader_of("k").await?, 500_000).await?;
        let rows: Vec<_> =
            futures::TryStreamExt::try_collect(client.scan(ScanOptions::prefix("lossy/"))).await?;
        assert_eq!(rows.len(), 10);
        cluster.ready().await?;
        cluster.converged().await?;
        Ok(())
    });
}
