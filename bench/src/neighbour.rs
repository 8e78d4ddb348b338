//! Measures how much a noisy namespace affects the latency of a quiet one, and what fair sharing costs.
//!
//! All calls put incompressible values under random keys, so flushes and compactions run throughout. The quiet callers have
//! their own connection and thread, and their latency counts from when a put was due.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kontiki::{Client, ClientOptions, QuotaChange};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::Failure;
use crate::figure::{Figure, Limit, Spread};
use crate::processes::{self, ClusterSettings, Members, Servers};
use crate::workload::{Source, key, mix};

const VALUE_BYTES: usize = 1024;
/// The quiet namespace's put rate, as a fraction of the peak throughput that a namespace reaches alone.
const QUIET_PART: f64 = 0.05;
/// The maximum number of puts in flight per namespace. A put that is due while this many are in flight is skipped.
const UNDER_WAY_MAX: usize = 1024;
/// How long the load runs before each measurement. After this time, a namespace that has stopped calling no longer competes for a
/// share.
const WARM_UP: Duration = Duration::from_millis(2500);

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub struct Plan {
    /// How many times each case is measured
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=100))]
    pub rounds: u64,
    /// How many seconds each measurement lasts
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=600))]
    pub seconds: u64,
}

/// The throughput and latency of one namespace's puts in one measurement.
#[derive(Clone, Copy, Debug)]
struct Puts {
    per_second: f64,
    median_ms: f64,
    p99_ms: f64,
}

/// Sends puts at a fixed rate, first for `WARM_UP` and then for `time`. Only the second period is measured.
async fn offer(client: Client, per_second: f64, time: Duration, seed: u64) -> Outcome<Puts> {
    let pool = Source::pool(1);
    let places = Arc::new(Semaphore::new(UNDER_WAY_MAX));
    let mut source = Source::new(seed, &pool);
    let mut puts = JoinSet::new();
    let mut took = Vec::new();

    let start = Instant::now();
    let mut number = 0_u64;
    let measured = start + WARM_UP..start + WARM_UP + time;
    while Instant::now() < measured.end {
        let due = start + Duration::from_secs_f64(number as f64 / per_second);
        if due > Instant::now() {
            sleep_until(due).await;
        }

        number += 1;
        let Ok(place) = places.clone().try_acquire_owned() else {
            sleep(Duration::from_millis(1)).await;
            number = (start.elapsed().as_secs_f64() * per_second) as u64;
            continue;
        };

        let client = client.clone();
        let key = key(mix(seed << 40 | number));
        let value = source.bytes(VALUE_BYTES);
        puts.spawn(async move { client.put(key, value).await.map(|_| (due, Instant::now())).inspect(|_| drop(place)) });

        while let Some(put) = puts.try_join_next() {
            took.push(put??);
        }
    }

    while let Some(put) = puts.join_next().await {
        took.push(put??);
    }

    let answered = took.iter().filter(|(_, at)| measured.contains(at)).count();
    let mut ms: Vec<_> =
        took.iter().filter(|(due, _)| measured.contains(due)).map(|(due, at)| (*at - *due).as_secs_f64() * 1e3).collect();
    ms.sort_by(f64::total_cmp);
    let at = |percent: usize| ms.get(ms.len() * percent / 100).copied().unwrap_or(f64::NAN);
    Ok(Puts { per_second: answered as f64 / time.as_secs_f64(), median_ms: at(50), p99_ms: at(99) })
}

/// As [`offer`], in a thread and over connections that nothing else uses.
async fn offer_apart(addrs: Vec<String>, namespace: &'static str, per_second: f64, time: Duration, seed: u64) -> Outcome<Puts> {
    let puts = async move { offer(Client::connect(addrs).await?.namespace(namespace).await?, per_second, time, seed).await };
    tokio::task::spawn_blocking(|| tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(puts)).await?
}

/// Runs the benchmark, and passes a line of progress to `say` after each measurement.
pub async fn run(plan: &Plan, server: PathBuf, directory: PathBuf, say: &dyn Fn(&str)) -> Result<Vec<Figure>, Failure> {
    measure(plan, server, directory, say).await.map_err(Failure::doing("measuring namespaces"))
}

async fn measure(plan: &Plan, binary: PathBuf, directory: PathBuf, say: &dyn Fn(&str)) -> Outcome<Vec<Figure>> {
    let directory = tempfile::Builder::new().prefix("kontiki-bench-").tempdir_in(directory)?;
    let members = Members::on_loopback(3)?;
    let name = "neighbour".to_owned();
    let time = Duration::from_secs(plan.seconds);
    let addrs = members.addrs();
    let settings =
        ClusterSettings { binary, directory: directory.path().into(), name, members, partitions: 1, http: None, flags: vec![] };
    let mut servers = Servers::start(settings, &[1, 2, 3])?;
    let client = processes::connect(&mut servers, &addrs, &ClientOptions::default()).await?.with_timeout(Duration::from_secs(60));
    processes::wait_until_served(&mut servers, &client, addrs.len()).await?;
    client.create_namespace("quiet", QuotaChange::default()).await?;
    let noisy = client.create_namespace("noisy", QuotaChange::default()).await?;

    let mut turns = Vec::new();
    for round in 0..plan.rounds {
        let peak = offer(noisy.clone(), 1e6, time, 8 * round).await?.per_second;
        // Two namespaces of equal weight each get half of the peak throughput.
        let cases =
            [("inside its share", "quiet", 0.45), ("at ten times its share", "quiet", 5.0), ("in one namespace", "noisy", 5.0)];
        let mut turn = Vec::new();
        for (seed, (case, namespace, part)) in (8 * round + 1..).step_by(2).zip(cases) {
            let quiet = offer_apart(addrs.clone(), namespace, QUIET_PART * peak, time, seed);
            let (quiet, loud) = tokio::try_join!(quiet, offer(noisy.clone(), part * peak, time, seed + 1))?;
            say(&format!(
                "alone {peak:.0}/s; {case}: {:.0}/s, the quiet callers {:.1} ms and {:.1} ms at 99 %",
                loud.per_second, quiet.median_ms, quiet.p99_ms
            ));
            turn.push((quiet, loud));
        }
        turns.push((peak, turn));
    }
    let figure = |name: &str, unit, limit, of: fn(f64, &[(Puts, Puts)]) -> f64| {
        let Spread { median, least, most } = Spread::of(&turns.iter().map(|(peak, turn)| of(*peak, turn)).collect::<Vec<_>>());
        Figure {
            experiment: "neighbour",
            name: format!("{name} ({least:.2} to {most:.2})"),
            value: median,
            unit,
            limit,
            note: String::new(),
        }
    };
    Ok(vec![
        figure("puts of a lone namespace", "/s", Limit::None, |peak, _| peak),
        figure("quiet 99 %, the noisy one inside its share", "ms", Limit::None, |_, turn| turn[0].0.p99_ms),
        figure("the same at ten times its share", "times", Limit::AtMost(1.2), |_, turn| turn[1].0.p99_ms / turn[0].0.p99_ms),
        figure("the same without shares", "times", Limit::None, |_, turn| turn[2].0.p99_ms / turn[0].0.p99_ms),
        figure("quiet median at ten times", "times", Limit::None, |_, turn| turn[1].0.median_ms / turn[0].0.median_ms),
        figure("the same without shares", "times", Limit::None, |_, turn| turn[2].0.median_ms / turn[0].0.median_ms),
        figure("puts of both at ten times, of a lone one's", "times", Limit::None, |peak, turn| {
            (turn[1].0.per_second + turn[1].1.per_second) / peak
        }),
    ])
}
