//! Tests watches with slow readers, garbage-collected history, splits and merges, and nodes that
//! are down. Most tests are simulated.

use std::time::Duration;

use futures::future::join_all;
use kontiki::testing::{Cluster, Outcome};
use kontiki::{Client, ErrorKind, Node, NodeId, ScanOptions, WatchOptions, WriteBatch, limits};
use tokio::time::{Instant, sleep};

use super::case::refused;
use super::watches::{Reader, told};

const PATIENCE: Duration = Duration::from_secs(60);

/// Writes while `faults` runs, and checks that an unordered and an ordered watch each deliver every
/// write once.
async fn tells_all_during(client: &Client, faults: impl Future<Output = Outcome>) -> Outcome {
    let is_over = std::cell::Cell::new(false);
    let mut readers = join_all(
        [WatchOptions::all().unordered(), WatchOptions::all()]
            .map(|all| Reader::begin(client, all)),
    )
    .await;
    let writing = async {
        let mut written = Vec::new();
        while !is_over.get() {
            for keys in [&["a"][..], &["z"], &["h", "n"]] {
                let batch = keys.iter().fold(WriteBatch::new(), |batch, key| batch.put(*key, "v"));
                let version = client.write(batch).await.expect("written").version;
                written.extend(keys.iter().map(|key| (version, kontiki::Bytes::from(*key))));
            }
            sleep(Duration::from_millis(50)).await;
        }
        written
    };

    let reading = join_all(readers.iter_mut().map(async |reader| {
        while !is_over.get() {
            reader.update().await.expect("the watch goes on");
        }
    }));
    let (mut written, _, done) =
        tokio::join!(writing, reading, async { (faults.await, is_over.set(true)).0 });
    done?;
    written.sort();

    for (reader, is_ordered) in readers.iter_mut().zip([false, true]) {
        let mut seen: Vec<_> =
            reader.caught_up().await.into_iter().map(|event| (event.version, event.key)).collect();
        assert!(!is_ordered || seen.is_sorted_by_key(|(version, _)| *version));
        seen.sort();
        assert_eq!(seen, written, "in order: {is_ordered}");
    }
    Ok(())
}

#[test]
fn a_watch_goes_on_over_splits_and_merges() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?.with_timeout(PATIENCE);
        let operator = cluster.client().await?.with_timeout(PATIENCE);
        let before = Reader::begin(&client, WatchOptions::all()).await.mark;
        let reshapes = async {
            for (at, is_split) in
                [("m", true), ("g", true), ("m", false), ("t", true), ("g", false)]
            {
                sleep(Duration::from_millis(700)).await;
                assert!(
                    if is_split {
                        operator.split_at(at).await
                    } else {
                        operator.merge_at(at).await
                    }?
                    .changed
                );
            }
            Ok(())
        };
        tells_all_during(&client, reshapes).await?;
        Reader::begin(&operator, WatchOptions::all().after(before))
            .await
            .equals(&client, ScanOptions::all())
            .await;
        Ok(())
    });
}

#[test]
fn a_watch_goes_on_while_each_node_is_killed_and_cut_off_and_all_lose_power() {
    Cluster::builder().boundaries(["m"]).run(|cluster| async move {
        let faults = async {
            for node in cluster.nodes() {
                cluster.crash(node).await?;
                sleep(Duration::from_secs(2)).await;
                cluster.restart(node).await?;
                cluster.ready().await?;
                cluster.isolate(node).await?;
                sleep(Duration::from_secs(4)).await;
                cluster.heal().await;
            }
            cluster.blackout().await;
            cluster.restart_all().await;
            Ok(cluster.ready().await?)
        };
        tells_all_during(&cluster.client().await?.with_timeout(PATIENCE), faults).await
    });
}

#[test]
fn the_age_grows_without_a_majority_and_updates_keep_coming() {
    Cluster::builder().run(|cluster| async move {
        let mut reader = Reader::begin(&cluster.client().await?, WatchOptions::all()).await;
        reader.caught_up().await;
        for node in [NodeId(1), NodeId(2)] {
            cluster.crash(node).await?;
        }
        let lost = Instant::now();
        while lost.elapsed() < Duration::from_secs(20) {
            let asked = Instant::now();
            let age = reader.update().await?.age.ok_or("it had an age")?;
            assert!(asked.elapsed() <= Duration::from_secs(1), "silent for {:?}", asked.elapsed());
            assert!(
                age + Duration::from_secs(1) >= lost.elapsed(),
                "{age:?} old after {:?}",
                lost.elapsed()
            );
        }
        cluster.restart_all().await;
        assert_eq!(reader.caught_up().await, []);
        Ok(())
    });
}

#[test]
fn a_watch_behind_the_horizon_ends_or_restarts_and_an_idle_one_stays_ahead_of_it() {
    let builder = Cluster::builder()
        .boundaries(["m"])
        .configure(|node| node.retention(Duration::from_secs(4)));
    builder.run(|cluster| async move {
        let client = cluster.client().await?;
        client.write(WriteBatch::new().put("a", "1").put("b", "1").put("z", "1")).await?;
        let mut idle = Reader::begin(&client, WatchOptions::prefix("z")).await;
        let old = Reader::begin(&client, WatchOptions::all()).await.mark;
        client.delete("b").await?;
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(30) {
            client.put("a", "2").await?;
            idle.update().await?;
        }
        let late = Reader::begin(&client, WatchOptions::all().after(old.clone())).await;
        refused(
            late.end().await,
            ErrorKind::Version,
            "version * is older than the oldest one kept*",
        );

        let mut restarted =
            Reader::begin(&client, WatchOptions::all().after(old).rows_first()).await;
        restarted.equals(&client, ScanOptions::all()).await;
        assert_eq!(restarted.restarts, 1);
        idle.caught_up().await;
        client.put("z", "2").await?;
        let mut resumed = Reader::begin(&client, WatchOptions::prefix("z").after(idle.mark)).await;
        assert_eq!(told("", resumed.caught_up().await), ["z=2"]);
        Ok(())
    });
}

#[test]
fn a_watch_behind_a_version_of_the_future_is_refused() {
    Cluster::builder().run(|cluster| async move {
        let watch = cluster
            .client()
            .await?
            .watch(WatchOptions::all().after_version(kontiki::Version(u64::MAX - 7)));
        let ended =
            futures::TryStreamExt::try_collect::<Vec<_>>(futures::StreamExt::take(watch, 10)).await;
        refused(ended, ErrorKind::Version, "version * lies in the future*");
        Ok(())
    });
}

#[test]
fn a_client_hears_of_new_bounds_without_a_call() {
    Cluster::builder().run(|cluster| async move {
        let idle = cluster.client().await?;
        let operator = cluster.client().await?.with_timeout(PATIENCE);
        sleep(Duration::from_secs(6)).await;
        // A client that only polled the partition map every five seconds would see at most one of
        // these splits in time.
        for (at, partitions) in [("g", 3), ("m", 4), ("t", 5)] {
            operator.split_at(at).await?;
            sleep(Duration::from_secs(1)).await;
            assert_eq!(idle.map().partitions.len(), partitions);
        }
        Ok(())
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_that_falls_behind_the_tail_misses_nothing_and_holds_up_no_other() -> Outcome {
    let folder = tempfile::tempdir()?;
    let node = Node::builder(folder.path()).listen("127.0.0.1:0").start().await?;
    // Both watches share one stream.
    let client = Client::connect([node.addr()]).await?.with_timeout(PATIENCE);
    let mut slow = Reader::begin(&client, WatchOptions::all()).await;
    let mut quick = Reader::begin(&client, WatchOptions::all()).await;
    tokio::join!(slow.caught_up(), quick.caught_up());
    let mut written = Vec::new();
    for round in 0..limits::TAIL_BYTES_MAX / limits::VALUE_BYTES_MAX + 12 {
        let version = node
            .client()
            .put(format!("k{}", round % 5), vec![round as u8; limits::VALUE_BYTES_MAX])
            .await?;
        assert_eq!(quick.take(1).await[0].version, version);
        written.push((version, Some(round as u8)));
    }
    let mut seen: Vec<_> = slow
        .take(written.len())
        .await
        .iter()
        .map(|told| (told.version, told.value.as_ref().map(|value| value[0])))
        .collect();
    seen.sort();
    assert_eq!(seen, written);
    slow.equals(&client, ScanOptions::all()).await;
    node.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_embedded_watch_ends_with_its_node() -> Outcome {
    let folder = tempfile::tempdir()?;
    let node = Node::builder(folder.path()).start().await?;
    let mut reader = Reader::begin(&node.client(), WatchOptions::all()).await;
    reader.caught_up().await;
    node.stop().await;
    refused(reader.end().await, ErrorKind::Stopped, "*");
    Ok(())
}
