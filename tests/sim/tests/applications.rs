//! Runs three applications, each with an instance beside the leader, one beside a follower and a
//! remote one.
//!
//! Without faults, a run is compared with recorded figures, so that a change which starves one
//! place fails here. If a change makes the figures better, or worse for a good reason, record the
//! printed ones here.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use kontiki_applications::{Application, Deployment, Figures, Identity, Jobs, Shop, Size};
use kontiki_client::{Client, ScanOptions, WriteBatch};
use kontiki_testing::dice::Dice;
use kontiki_testing::{Cluster, Machine, Outcome};
use kontiki_types::{Error, NodeId};
use tokio::time::{Instant, sleep};

const PLACES: [&str; 3] = ["beside the leader", "beside a follower", "remote"];
const CALM_FOR: Duration = Duration::from_secs(10);
/// Every read of a remote transaction takes a round trip, so it can lose to embedded rivals for
/// seconds.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(60);
const FAULTS: u64 = 5;

/// No place may commit more than this many times as often as another.
const SHARE_RATIO_MAX: f64 = 1.5;
/// The number of gets that measure a round trip.
const PROBES: u32 = 32;

/// For each place: commits, runs, the mean call in round trips, and the slowest call in ms of
/// simulated time. Each is the worst of four seeds (`KONTIKI_TESTING_SEED`), because any change to
/// the order of tasks acts like a new seed.
type Recorded = [(u64, u64, f64, u64); 3];

const SHOP: Recorded = [(203, 221, 115.5, 343), (192, 214, 128.9, 352), (193, 208, 137.8, 471)];
const IDENTITY: Recorded = [(312, 336, 3.0, 79), (309, 328, 10.4, 164), (297, 334, 14.1, 354)];
const JOBS: Recorded = [(319, 329, 1.6, 15), (305, 331, 2.6, 28), (320, 342, 2.7, 35)];

/// Where the runs with faults split the data, so that their transactions span partitions.
const SPLIT_KEYS: [&str; 6] = [
    "identity/grants-05",
    "identity/users/.r",
    "jobs/j",
    "jobs/mail/.queue/jobs/32",
    "shop/e",
    "shop/p",
];

async fn install<A: Application>(cluster: &Cluster, scale: u64) -> Outcome<Arc<Deployment<A>>> {
    let size = Size { scale, ranges_max: u64::MAX };
    let clock = cluster.clone();
    let clock = Arc::new(move || clock.now());
    let seed = cluster.seed();

    let leader = cluster.leader_of(A::NAME).await?;
    Ok(cluster
        .on(leader, async move |node| Deployment::install(&node.client(), size, clock, seed).await)
        .await??)
}

/// Runs an instance in a node's process. The outer error means that the process is not running, or
/// has died.
async fn embedded<A: Application>(
    cluster: &Cluster,
    node: NodeId,
    deployment: &Arc<Deployment<A>>,
) -> Result<Result<Figures, Error>, Error> {
    let deployment = Arc::clone(deployment);
    cluster.on(node, move |node| deployment.serve(node.client())).await
}

/// Runs an instance that starts again with its node.
async fn restarting<A: Application>(
    cluster: &Cluster,
    node: NodeId,
    deployment: &Arc<Deployment<A>>,
) -> Result<Figures, Error> {
    loop {
        match embedded(cluster, node, deployment).await {
            Ok(figures) => return figures,
            Err(_) => sleep(Duration::from_millis(100)).await,
        }
    }
}

/// Returns the mean time of a get beside the leader, which is one round trip to a quorum.
async fn round_trip(client: Client, key: &'static str) -> Result<Duration, Error> {
    let since = Instant::now();
    for _ in 0..PROBES {
        client.get(key).await?;
    }
    Ok(since.elapsed() / PROBES)
}

/// Returns the figures of each place, with its mean call in round trips.
fn run_without_faults<A: Application>(scale: u64) -> [(Figures, f64); 3] {
    let builder =
        Cluster::builder().configure(|node| node.balance(false)).within(Duration::from_secs(900));
    builder.run(async move |cluster| {
        let deployment = install::<A>(&cluster, scale).await?;
        let client = cluster.client().await?;
        let leader = cluster.leader_of(A::NAME).await?;
        let round_trip = cluster.on(leader, |node| round_trip(node.client(), A::NAME)).await??;

        let stop = async {
            sleep(CALM_FOR).await;
            deployment.stop();
        };
        let (beside_leader, beside_follower, remote, ()) = tokio::join!(
            embedded(&cluster, leader, &deployment),
            embedded(&cluster, cluster.others(leader)[0], &deployment),
            Arc::clone(&deployment).serve(client.with_timeout(REMOTE_TIMEOUT)),
            stop
        );
        let figures = [beside_leader??, beside_follower??, remote?].map(|seen| {
            let round_trips = seen.total.div_duration_f64(round_trip) / seen.commits as f64;
            (seen, round_trips)
        });

        for (place, (seen, round_trips)) in PLACES.iter().zip(&figures) {
            println!(
                "{} {place}: ({}, {}, {round_trips:.1}, {})",
                A::NAME,
                seen.commits,
                seen.runs,
                seen.slowest.as_millis()
            );
            assert!(seen.errors.is_empty(), "requests have failed {place}: {:?}", seen.errors);
        }
        deployment.check(&client).await?;
        Ok(figures)
    })
}

fn assert_not_worse<A: Application>(recorded: Recorded) {
    let figures = run_without_faults::<A>(1);
    let shares = figures.each_ref().map(|(seen, _)| seen.commits as f64);
    let is_fair =
        shares.iter().all(|one| shares.iter().all(|other| *one <= SHARE_RATIO_MAX * other));
    assert!(is_fair, "the commits {PLACES:?} are {shares:?}");

    for ((place, (seen, mean)), (commits, runs, round_trips, slowest_ms)) in
        PLACES.iter().zip(figures).zip(recorded)
    {
        assert!(
            seen.commits >= commits * 4 / 5,
            "{} commits {place}, and {commits} are recorded",
            seen.commits
        );
        assert!(seen.runs <= runs * 3 / 2, "{} runs {place}, and {runs} are recorded", seen.runs);
        assert!(
            mean <= 1.5 * round_trips,
            "a call {place} takes {mean:.1} round trips, and {round_trips} are recorded"
        );

        let recorded = Duration::from_millis(slowest_ms);
        let limit = 2 * recorded + Duration::from_millis(250);
        assert!(
            seen.slowest <= limit,
            "the slowest call {place} took {:?}, and {recorded:?} is recorded",
            seen.slowest
        );
    }
}

/// Injects one fault at a time, and repairs it. Every second one hits the leader of the
/// application's journal.
async fn inject_faults(cluster: &Cluster, client: &Client, name: &str) -> Outcome<()> {
    let mut dice = Dice::of(cluster.seed(), name);
    let mut kinds: Vec<u64> = (0..FAULTS).collect();
    kinds.rotate_left(dice.below(FAULTS) as usize);

    for (round, kind) in kinds.into_iter().enumerate() {
        sleep(Duration::from_millis(dice.between(500, 1500))).await;
        let split_keys: Vec<_> =
            SPLIT_KEYS.into_iter().filter(|key| key.starts_with(name)).collect();
        if let Some(key) = split_keys.get(round) {
            client.split_at(*key).await?;
        }

        let leader = cluster.leader_of(format!("{name}/journal/")).await?;
        let node = if round % 2 == 0 { leader } else { *dice.pick(&cluster.others(leader)) };
        match kind {
            0 => cluster.crash(node).await?,
            1 => cluster.power_cut(node).await?,
            2 => cluster.isolate(node).await?,
            3 => cluster.partition_one_way(cluster.nodes(), [Machine::Test]).await?,
            _ => cluster.blackout().await,
        }

        sleep(Duration::from_millis(dice.between(500, 3000))).await;
        cluster.heal().await;
        cluster.restart_all().await;
        cluster.ready().await?;
    }
    sleep(Duration::from_secs(2)).await;
    Ok(())
}

fn run_with_faults<A: Application>(seed: u64, scale: u64) {
    Cluster::builder().seed(seed).within(Duration::from_secs(900)).run(async move |cluster| {
        let deployment = install::<A>(&cluster, scale).await?;
        let client = cluster.client().await?;

        // A short timeout lets the faults make requests ambiguous.
        let restarting = |node| restarting(&cluster, node, &deployment);
        let remote = Arc::clone(&deployment).serve(client.with_timeout(Duration::from_secs(1)));
        let faults = async {
            let injected = inject_faults(&cluster, &client, A::NAME).await;
            deployment.stop();
            injected
        };
        let (embedded, remote, injected) =
            tokio::join!(try_join_all(cluster.nodes().into_iter().map(restarting)), remote, faults);
        injected?;

        for figures in embedded?.into_iter().chain([remote?]) {
            assert!(figures.commits > 0, "an instance has not recovered: {figures:?}");
        }
        Ok(deployment.check(&client).await?)
    });
}

/// Splits at a stored key of the application's tables, or inside one.
async fn split_at_sampled_key(client: &Client, name: &str, dice: &mut Dice) -> Outcome<()> {
    let mut rows = client.scan(ScanOptions::prefix(format!("{name}/")).keys_only()).fetch().await?;
    rows.retain(|row| row.key.windows(2).any(|pair| pair == b"/."));

    let key = &dice.pick(&rows).key;
    client.split_at(key.slice(..key.len() - dice.below(3) as usize)).await?;
    Ok(())
}

/// Restarts one node after the other with the next release, and then upgrades the tables.
async fn roll_out<A: Application>(
    cluster: &Cluster,
    client: &Client,
    deployment: &Deployment<A>,
) -> Outcome<()> {
    let mut dice = Dice::of(cluster.seed(), "splits");
    sleep(Duration::from_secs(1)).await;
    deployment.deploy_next_release();

    for node in cluster.nodes() {
        split_at_sampled_key(client, A::NAME, &mut dice).await?;
        cluster.crash(node).await?;
        cluster.restart(node).await?;
        cluster.ready().await?;
        sleep(Duration::from_secs(2)).await;
    }

    let (upgraded, split) =
        tokio::join!(deployment.upgrade(client), split_at_sampled_key(client, A::NAME, &mut dice));
    upgraded?;
    sleep(Duration::from_secs(1)).await;
    split
}

/// Copies all keys into a new namespace as a restore does, in large writes that give rows and
/// entries the same versions.
async fn restore(client: &Client) -> Outcome<Client> {
    let copy = client.create_namespace("restored", Default::default()).await?;
    for rows in client.scan(ScanOptions::all()).fetch().await?.chunks(2000) {
        copy.write(
            rows.iter().fold(WriteBatch::new(), |batch, row| {
                batch.put(row.key.clone(), row.value.clone())
            }),
        )
        .await?;
    }
    Ok(copy)
}

fn run_through_a_deploy<A: Application>(seed: u64, scale: u64) {
    Cluster::builder().seed(seed).within(Duration::from_secs(900)).run(async move |cluster| {
        let deployment = install::<A>(&cluster, scale).await?;
        let client = cluster.client().await?.with_timeout(REMOTE_TIMEOUT);

        let instances = try_join_all(
            cluster.nodes().into_iter().map(|node| restarting(&cluster, node, &deployment)),
        );
        let rollout = async {
            let rolled_out = roll_out(&cluster, &client, &deployment).await;
            deployment.stop();
            rolled_out
        };
        let (instances, rolled_out) = tokio::join!(instances, rollout);
        rolled_out?;
        assert!(
            instances?.iter().all(|figures| figures.commits > 0),
            "an instance of the next release has not committed"
        );

        deployment.check(&client).await?;
        Ok(deployment.check_copy(&client, &restore(&client).await?).await?)
    });
}

#[test]
fn the_shop_matches_its_model_after_a_deploy_splits_and_a_restore() {
    run_through_a_deploy::<Shop>(4, 1);
}

#[test]
fn the_identity_provider_matches_its_model_after_a_deploy_splits_and_a_restore() {
    run_through_a_deploy::<Identity>(5, 1);
}

#[test]
fn the_shop_is_as_fast_as_recorded() {
    assert_not_worse::<Shop>(SHOP);
}

#[test]
fn the_identity_provider_is_as_fast_as_recorded() {
    assert_not_worse::<Identity>(IDENTITY);
}

#[test]
fn the_job_runner_is_as_fast_as_recorded() {
    assert_not_worse::<Jobs>(JOBS);
}

#[test]
fn the_shop_matches_its_model_under_faults() {
    run_with_faults::<Shop>(1, 1);
}

#[test]
fn the_identity_provider_matches_its_model_under_faults() {
    run_with_faults::<Identity>(2, 1);
}

#[test]
fn the_job_runner_matches_its_model_under_faults() {
    run_with_faults::<Jobs>(3, 1);
}

#[test]
#[ignore = "takes minutes; `make drill NAME=applications`"]
#[allow(clippy::disallowed_methods, reason = "the drill chooses the seed")]
fn the_applications_run_with_ten_times_their_rows() {
    let seed = std::env::var("FIRST_SEED").map_or(100, |text| text.parse().expect("a number"));

    run_without_faults::<Shop>(10);
    run_without_faults::<Identity>(10);
    run_without_faults::<Jobs>(10);

    run_with_faults::<Shop>(seed, 10);
    run_with_faults::<Identity>(seed, 10);
    run_with_faults::<Jobs>(seed, 10);

    run_through_a_deploy::<Shop>(seed, 10);
    run_through_a_deploy::<Identity>(seed, 10);
}
