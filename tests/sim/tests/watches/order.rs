//! A watch delivers whole transactions by default, and soon, whatever its partitions do.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{try_join, try_join_all};
use kontiki_client::{Client, Update, Watch, WatchOptions, WriteBatch};
use kontiki_testing::{Cluster, Outcome};
use kontiki_types::{Bytes, Error, NamespaceId, NodeId, PartitionId, Version, key};
use tokio::time::{Instant, sleep};

/// Two rounds of replication, of which a follower learns late. A replica's periodic report would
/// take up to 500 ms.
const SOON: Duration = Duration::from_millis(100);

async fn next(watch: &mut Watch) -> Result<Update, Error> {
    watch.next().await.expect("a watch ends only with an error")
}

async fn caught_up(client: &Client, options: WatchOptions) -> Result<Watch, Error> {
    let mut watch = client.watch(options);
    while next(&mut watch).await?.age.is_none() {}
    Ok(watch)
}

/// Waits for the next update that has events.
async fn news(watch: &mut Watch) -> Result<Update, Error> {
    loop {
        let update = next(watch).await?;
        if !update.events.is_empty() {
            return Ok(update);
        }
    }
}

fn keys(update: &Update) -> Vec<&str> {
    update.events.iter().map(|event| event.key_str().expect("text")).collect()
}

/// Keeps a copy of the two accounts until both hold 50. Returns the sums that the copy has had.
async fn sums(client: Client, options: WatchOptions) -> Outcome<BTreeSet<u32>> {
    let mut watch = client.watch(options.rows_first());
    let mut copy = BTreeMap::<Bytes, u32>::new();
    let mut sums = BTreeSet::new();
    while copy.len() < 2 || copy.values().any(|held| *held != 50) {
        let update = next(&mut watch).await?;
        for event in &update.events {
            copy.insert(event.key.clone(), event.value_str()?.ok_or("a put")?.parse()?);
        }
        sums.extend(update.age.map(|_| copy.values().sum::<u32>()));
    }
    Ok(sums)
}

#[test]
fn a_copy_never_shows_half_of_a_transfer_before_or_after_a_split() {
    Cluster::builder().run(async |cluster| {
        let client = cluster.client().await?;
        let holding = |zoe: u32| {
            WriteBatch::new().put("anna", (100 - zoe).to_string()).put("zoe", zoe.to_string())
        };
        client.write(holding(0)).await?;
        let transfers = async {
            sleep(Duration::from_secs(2)).await;
            for zoe in 1..=50 {
                client.write(holding(zoe)).await?;
                if zoe == 10 {
                    client.split_at("m").await?;
                }
                sleep(Duration::from_millis(u64::from(zoe % 5) * 20)).await;
            }
            Outcome::Ok(())
        };

        let options = [
            WatchOptions::all(),
            WatchOptions::all().newest_only(),
            WatchOptions::all().unordered(),
        ];
        let watcher = cluster.client().await?;
        let ((), sums) = try_join(
            transfers,
            try_join_all(options.map(|options| sums(watcher.clone(), options))),
        )
        .await?;
        assert_eq!(sums[..2], [BTreeSet::from([100]), BTreeSet::from([100])]);
        assert!(sums[2].len() > 1, "an unordered watch shows that the transfers come in halves");
        Ok(())
    });
}

/// Returns the longest time from sending a put to receiving its event, while the other partitions
/// are idle.
async fn longest_delay(client: Client) -> Result<Duration, Error> {
    let mut watch = caught_up(&client, WatchOptions::all()).await?;
    let mut longest = Duration::ZERO;
    // After the longest pause, the groups have quiesced.
    for (key, pause_ms) in [("a", 130), ("b", 270), ("c", 410), ("a", 0), ("a", 8000)] {
        let writing = async {
            sleep(Duration::from_millis(pause_ms)).await;
            let sent = Instant::now();
            client.put(key, "").await.map(|_| sent)
        };
        let (sent, update) = try_join(writing, news(&mut watch)).await?;
        assert_eq!(keys(&update), [key]);
        longest = longest.max(sent.elapsed());
    }
    Ok(longest)
}

#[test]
fn an_event_does_not_wait_for_idle_partitions_at_any_node() {
    let builder = Cluster::builder().boundaries(["b", "c"]).configure(|node| node.balance(false));
    builder.latency(Duration::from_millis(1)).fsync(Duration::from_millis(2)).run(
        async |cluster| {
            let client = cluster.client().await?;
            for partition in 2..5 {
                client.transfer_leader(PartitionId(partition), NodeId(1)).await?;
            }

            let mut delays = vec![longest_delay(client).await?];
            for node in [NodeId(1), NodeId(2)] {
                delays.push(
                    cluster.on(node, async |node| longest_delay(node.client()).await).await??,
                );
            }
            println!("remote, beside the leader and beside a follower: {delays:?}");
            assert!(delays.iter().all(|delay| *delay < SOON), "{delays:?}");
            Ok(())
        },
    );
}

#[test]
fn an_event_does_not_wait_for_a_busy_partition_whose_clock_is_behind() {
    Cluster::builder()
        .boundaries(["m"])
        .latency(Duration::from_millis(1))
        .fsync(Duration::from_millis(2))
        .run(async |cluster| {
            // Each has a client of its own, which would otherwise carry the versions from one
            // partition to the other.
            let [ahead, behind, watcher] =
                [cluster.client().await?, cluster.client().await?, cluster.client().await?];
            let mut watch = caught_up(&watcher, WatchOptions::all()).await?;
            let now = behind.put("z", "").await?;
            tokio::spawn(async move { while behind.put("z", "").await.is_ok() {} });

            ahead.rpc().advance_clock("a", Version::from_ms(now.ms() + 30_000)).await?;
            let writing = async {
                sleep(SOON).await;
                let sent = Instant::now();
                ahead.put("a", "").await.map(|_| sent)
            };
            let reading = async {
                while !keys(&news(&mut watch).await?).contains(&"a") {}
                Ok(())
            };
            let (sent, ()) = try_join(writing, reading).await?;
            assert!(sent.elapsed() < SOON, "{:?}", sent.elapsed());
            Ok(())
        });
}

#[test]
fn an_unavailable_partition_holds_back_only_an_ordered_watch_whose_age_says_so() {
    let names = ["a", "b", "c", "d", "e"];
    Cluster::builder().nodes(5).boundaries(names[1..].to_vec()).run(async move |cluster| {
        let client = cluster.client().await?;
        try_join_all(names.map(|name| client.put(name, ""))).await?;
        let mut ordered = caught_up(&client, WatchOptions::all()).await?;
        let mut unordered = caught_up(&client, WatchOptions::all().unordered()).await?;

        let map = client.map();
        let nodes_of = |name: &str| -> Vec<NodeId> {
            let partition = map
                .lookup(&key::internal(NamespaceId::DEFAULT, name.as_bytes()))
                .expect("a partition");
            partition.replicas.iter().map(|replica| replica.node).collect()
        };
        let lost = &nodes_of("a")[..2];
        let survivor =
            names.into_iter().find(|name| !lost.iter().all(|node| nodes_of(name).contains(node)));
        let survivor = survivor.ok_or("the partitions have different nodes")?;
        for node in lost {
            cluster.crash(*node).await?;
        }

        client.put(survivor, "").await?;
        let written = Instant::now();
        assert_eq!(keys(&news(&mut unordered).await?), [survivor]);
        while written.elapsed() < Duration::from_secs(5) {
            let update = next(&mut ordered).await?;
            assert!(
                update.events.is_empty() && update.age >= Some(written.elapsed()),
                "{update:?}"
            );
        }
        cluster.restart_all().await;
        assert_eq!(keys(&news(&mut ordered).await?), [survivor]);
        Ok(())
    });
}

#[test]
fn the_resume_token_of_an_unordered_watch_resumes_in_order() {
    Cluster::builder().boundaries(["m"]).run(async |cluster| {
        let client = cluster.client().await?;
        let mut unordered = caught_up(&client, WatchOptions::all().unordered()).await?;
        client.write(WriteBatch::new().put("a", "").put("z", "")).await?;
        let half = news(&mut unordered).await?;
        client.put("b", "").await?;

        // Restart the watch after each update, so that the resume tokens of the transition are used
        // too.
        let mut seen = half.events;
        let mut mark = half.mark;
        assert_eq!(seen.len(), 1);
        while seen.len() < 3 {
            let mut watch = client.watch(WatchOptions::all().after(mark));
            let first = next(&mut watch).await?;
            let update = news(&mut client.watch(WatchOptions::all().after(first.mark))).await?;
            seen.extend(update.events);
            mark = update.mark;
        }
        assert!(seen.is_sorted_by_key(|event| event.version), "{seen:?}");
        assert_eq!(
            seen.iter().map(|event| &event.key).collect::<BTreeSet<_>>().len(),
            seen.len(),
            "{seen:?}"
        );
        assert_eq!(mark.version_of(b"a"), mark.version_of(b"z"));
        Ok(())
    });
}

#[test]
fn a_reader_that_pauses_after_each_update_gets_its_events() {
    Cluster::builder().boundaries(["b", "c", "d"]).run(async |cluster| {
        let client = cluster.client().await?;
        let mut watch = caught_up(&client, WatchOptions::all()).await?;
        client.put("a", "").await?;
        sleep(Duration::from_secs(3)).await;
        assert_eq!(keys(&next(&mut watch).await?), ["a"]);
        Ok(())
    });
}
