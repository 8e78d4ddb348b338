//! Tests automatic splits and merges with the default settings, in simulated clusters. The nodes
//! have so little CPU, and measure load over such short periods, that a few thousand calls make a
//! node busy.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::try_join_all;
use kontiki::admin::{BoundaryReason, PartitionId, QuotaChange, SettingsChange, SplitLimit, key};
use kontiki::env::Periods;
use kontiki::testing::{Builder, Cluster, Outcome};
use kontiki::{Client, NodeId, WriteBatch, limits};
use kontiki_storage::system::partitioning::delete_cut;
use kontiki_tests::progress::level_risen;
use kontiki_types::read::Token;
use kontiki_types::{NamespaceId, ReadLevel, Version, Write};
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);
const PERIODS: Periods = Periods {
    tick: Duration::from_millis(200),
    window: Duration::from_secs(2),
    peak: Duration::from_secs(4),
};
/// Long enough for the planner to act on a steady load, or on its absence.
const PLANNED_WITHIN: Duration = Duration::from_secs(10);
/// The CPU capacity of a node, which is enough for about 400 small puts a second.
const MILLICORES: u32 = 8;
/// Slow disks lead to fewer and larger log entries, which are quicker to simulate.
const FSYNC: Duration = Duration::from_millis(16);

fn small_machines(millicores: u32) -> Builder {
    Cluster::builder().fsync(FSYNC).machines(move |machine| {
        machine.measure_over(PERIODS);
        machine.set_millicores(millicores);
    })
}

async fn client_of(cluster: &Cluster) -> Outcome<Client> {
    let client = cluster.client().await?;
    level_risen(&client, 30 * SECOND).await?;
    Ok(client)
}

/// Returns each split key, without its namespace prefix, and the reason for the split.
async fn boundaries(client: &Client) -> Outcome<Vec<(String, BoundaryReason)>> {
    loop {
        let reports = client.replica_reports().await?;
        let map = client.refresh_map().await?;
        let all: Vec<_> = reports.into_iter().flat_map(|report| report.boundaries).collect();
        // The reports disagree with the map while the system partition is changing its leader, or
        // just after the map has changed.
        if all.len() + 2 == map.partitions.len() {
            let user = |at: &[u8]| {
                String::from_utf8_lossy(&at[key::NAMESPACE_PREFIX_BYTES..]).into_owned()
            };
            return Ok(all.into_iter().map(|(at, reason)| (user(&at), reason)).collect());
        }
        sleep(PERIODS.tick).await;
    }
}

/// Waits until there are `count` split keys.
async fn until_boundaries(client: &Client, count: usize) -> Outcome<Vec<(String, BoundaryReason)>> {
    loop {
        let found = boundaries(client).await?;
        if found.len() == count {
            return Ok(found);
        }
        sleep(PERIODS.tick).await;
    }
}

/// Deletes the records that mark these initial split keys as requested by a user. A cluster that an
/// older version created has no such records.
async fn forget_cuts(cluster: &Cluster, client: &Client, keys: &[&str]) -> Outcome {
    let reports = client.replica_reports().await?;
    let leads = reports.iter().find(|report| {
        report.descriptor.id == PartitionId::SYSTEM && !report.boundaries.is_empty()
    });
    let leads = leads.ok_or("no leader")?;
    let ops = keys
        .iter()
        .map(|user| delete_cut(&key::internal(NamespaceId::DEFAULT, user.as_bytes())))
        .collect();
    let write = Write { epoch: leads.descriptor.epoch, request: None, conditions: Vec::new(), ops };
    let written = cluster.on(leads.node, |node| async move {
        let system =
            node.groups().and_then(|groups| groups.get(PartitionId::SYSTEM)).expect("it runs");
        system.write(write).await.map(drop).map_err(|error| format!("{error:?}"))
    });
    Ok(written.await??)
}

/// Returns the element at index `number` of a low-discrepancy sequence, which fills the range from
/// 0 to 1 evenly.
fn scattered(number: u64) -> f64 {
    (number as f64 * 0.618_033_988_75).fract()
}

#[test]
fn zipfian_load_that_saturates_a_leader_is_spread_and_merged_again_when_it_ends() {
    small_machines(MILLICORES).run(|cluster| async move {
        let client = client_of(&cluster).await?;
        let calls = Cell::new(0);
        let counts = RefCell::new(BTreeMap::<String, u64>::new());
        let is_over = Cell::new(false);
        let caller = async || {
            while !is_over.get() {
                // The frequency of a key is inversely proportional to its number.
                let key = format!(
                    "{:04}",
                    1000_f64.powf(scattered(calls.replace(calls.get() + 1))) as u64
                );
                client.put(key.clone(), "").await?;
                *counts.borrow_mut().entry(key).or_default() += 1;
            }
            Outcome::Ok(())
        };

        let observer = async {
            // The load may look balanced in one measurement window by chance before rebalancing has
            // finished, so require three balanced windows in a row with the same partitions.
            let mut partitions = Vec::new();
            let mut even_windows = 0;
            loop {
                counts.take();
                sleep(2 * SECOND).await;

                let map = client.refresh_map().await?;
                let reports = client.replica_reports().await?;
                let mut led = BTreeMap::<Option<NodeId>, u64>::new();
                for (user, count) in counts.take() {
                    let id = map
                        .lookup(&key::internal(client.namespace_id(), user.as_bytes()))
                        .map(|own| own.id);
                    let leader = reports.iter().find(|report| {
                        Some(report.descriptor.id) == id && report.figures.is_some()
                    });
                    *led.entry(leader.map(|report| report.node)).or_default() += count;
                }

                cluster.tell(format!(
                    "{} partitions, and these puts by leader: {led:?}",
                    map.partitions.len() - 1
                ));
                let all: u64 = led.values().sum();
                let is_even = !led.contains_key(&None)
                    && led.values().all(|count| (*count as f64) < 1.5 * all as f64 / 3.0);
                let before = std::mem::replace(
                    &mut partitions,
                    map.partitions.iter().map(|own| own.id).collect(),
                );
                even_windows = if is_even && before == partitions { even_windows + 1 } else { 0 };
                if even_windows == 3 {
                    is_over.set(true);
                    return Outcome::Ok(());
                }
                assert!(
                    even_windows > 0 || cluster.now() < 6 * PLANNED_WITHIN,
                    "the load is not spread: {led:?}"
                );
            }
        };
        tokio::try_join!(try_join_all((0..20).map(|_| caller())), observer)?;

        let made = boundaries(&client).await?;
        assert!(
            (2..8).contains(&made.len())
                && made.iter().all(|(_, reason)| *reason == BoundaryReason::Load),
            "{made:?}"
        );
        until_boundaries(&client, 0).await.map(drop)
    });
}

#[test]
fn one_caller_never_causes_a_split_and_an_initial_split_key_stays() {
    // On each node, a read waits for a version that never comes.
    let waiting = small_machines(MILLICORES / 2).service(|node| async move {
        let mut token = Token::default();
        token.observe(PartitionId(3), Version(u64::MAX / 2));
        loop {
            let _ = node.client().get_with("zz", ReadLevel::AtLeast(token.clone())).await;
            sleep(PERIODS.tick).await;
        }
    });

    waiting.boundaries(["z"]).run(|cluster| async move {
        let client = client_of(&cluster).await?;
        let busy = client.create_namespace("busy", QuotaChange::default()).await?;
        let until = Instant::now() + PLANNED_WITHIN;
        let mut calls = 0;
        while Instant::now() < until {
            busy.put(format!("{:.3}", scattered(calls)), vec![0; 14_500]).await?;
            calls += 1;
        }

        let reports = client.replica_reports().await?;
        let load_us = reports
            .iter()
            .filter_map(|report| Some(report.figures.as_ref()?.calls_us))
            .max()
            .unwrap_or(0);
        let calls_us = calls * 300 / PLANNED_WITHIN.as_secs();
        assert!(
            load_us > u64::from(MILLICORES / 2) * 1000,
            "{load_us} us/s do not saturate the leader"
        );
        assert!(
            load_us < calls_us * 5 / 4,
            "{load_us} us/s include log entries, because the calls cost {calls_us}"
        );
        assert_eq!(boundaries(&client).await?, [("z".to_owned(), BoundaryReason::Manual)]);

        sleep(PLANNED_WITHIN).await;
        assert!(client.partition_settings().await?.merge);
        assert_eq!(
            boundaries(&client).await?,
            [("z".to_owned(), BoundaryReason::Manual)],
            "both sides are small and idle"
        );
        Ok(())
    });
}

#[test]
fn inherited_partitions_merge_down_beside_transactions_once_merging_is_on() {
    const KEYS: [&str; 5] = ["a", "b", "c", "d", "e"];
    let cluster = Cluster::builder()
        .fsync(FSYNC / 2)
        .machines(|machine| machine.measure_over(PERIODS))
        .boundaries(KEYS[1..].to_vec());
    cluster.within(60 * SECOND).run(|cluster| async move {
        let client = client_of(&cluster).await?;
        client.change_partition_settings(SettingsChange::default().merge(false)).await?;
        forget_cuts(&cluster, &client, &KEYS[1..]).await?;
        client.split_at("d").await?;
        sleep(PLANNED_WITHIN).await;
        let reasons: Vec<_> =
            boundaries(&client).await?.into_iter().map(|(_, reason)| reason).collect();
        assert_eq!(
            reasons,
            [
                BoundaryReason::Unknown,
                BoundaryReason::Unknown,
                BoundaryReason::Manual,
                BoundaryReason::Unknown
            ]
        );

        // Each caller uses different keys, so that some transaction always holds locks in each
        // partition.
        let is_over = Cell::new(false);
        let caller = async |number: usize| {
            let mut done = 0;
            while !is_over.get() {
                done += 1;
                let batch = KEYS
                    .iter()
                    .fold(WriteBatch::new(), |batch, key| batch.add(format!("{key}/{number}"), 1));
                let results = client.write(batch).await?.results;
                assert!(
                    results.iter().all(|result| result.number() == Some(done)),
                    "{results:?} in write {done}"
                );
            }
            Outcome::Ok(())
        };
        let operator = async {
            client.change_partition_settings(SettingsChange::default().merge(true)).await?;
            let left = until_boundaries(&client, 1).await;
            is_over.set(true);
            left
        };
        let (_, left) = tokio::try_join!(try_join_all((0..6).map(&caller)), operator)?;
        assert_eq!(left, [("d".to_owned(), BoundaryReason::Manual)]);
        Ok(())
    });
}

#[test]
fn a_cluster_that_merged_before_keeps_unknown_boundaries_under_load_until_it_is_told_otherwise() {
    let cluster = Cluster::builder()
        .nodes(1)
        .machines(|machine| machine.measure_over(PERIODS))
        .boundaries(["m"]);
    cluster.within(60 * SECOND).run(|cluster| async move {
        let client = client_of(&cluster).await?;
        let is_over = Cell::new(false);
        let caller = async |key: &'static str| {
            while !is_over.get() {
                client.put(key, "").await?;
                sleep(Duration::from_millis(4)).await;
            }
            Outcome::Ok(())
        };
        let operator = async {
            sleep(2 * SECOND).await;
            forget_cuts(&cluster, &client, &["m"]).await?;
            // Enabling merges together with another setting does not permit merging at split keys
            // of unknown origin.
            client
                .change_partition_settings(
                    SettingsChange::default().split_size(SplitLimit::Auto).merge(true),
                )
                .await?;
            sleep(PERIODS.peak + 3 * SECOND).await;
            assert_eq!(boundaries(&client).await?, [("m".to_owned(), BoundaryReason::Unknown)]);
            let reports = client.replica_reports().await?;
            let right = reports.iter().find(|report| report.descriptor.id == PartitionId(3));
            let figures = right.and_then(|report| report.figures.as_ref()).ok_or("no figures")?;
            assert!(
                figures.calls_us > 0 && figures.load_us > 5 * figures.calls_us,
                "the load counts log entries: {figures:?}"
            );
            assert!(reports.iter().all(|report| !report.merges_unknown));

            client.change_partition_settings(SettingsChange::default().merge(true)).await?;
            until_boundaries(&client, 0).await?;
            assert!(client.replica_reports().await?.iter().any(|report| report.merges_unknown));
            is_over.set(true);
            Outcome::Ok(())
        };
        tokio::try_join!(caller("a"), caller("z"), operator).map(drop)
    });
}

#[test]
fn a_partition_is_split_before_its_leased_keys_reach_their_limit() {
    Cluster::builder().nodes(1).within(60 * SECOND).run(|cluster| async move {
        let client = client_of(&cluster).await?;
        let lease = client.new_lease("home", 3600 * SECOND);
        let key_bytes = limits::KEY_BYTES_MAX;
        let keys = limits::LEASED_BYTES_MAX / key_bytes * 55 / 100;
        for first in (0..keys).step_by(32) {
            let put = |batch: WriteBatch, number| {
                batch.put_with(&lease, format!("{number:04}{}", "-".repeat(key_bytes - 4)), "")
            };
            client.write((first..first + 32).fold(WriteBatch::new(), put)).await?;
        }
        let [(at, reason)] = &until_boundaries(&client, 1).await?[..] else { unreachable!() };
        assert_eq!(*reason, BoundaryReason::Leases);
        assert!(at[..4].parse::<usize>()?.abs_diff(keys / 2) < keys / 10, "{}", &at[..4]);
        Ok(())
    });
}
