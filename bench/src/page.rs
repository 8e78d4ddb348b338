//! `bench page`: the time of a request that is alone, beside the same work on PostgreSQL.
//!
//! ```text
//!   Kontiki      one node in this process and two servers; one caller, embedded or over gRPC
//!   PostgreSQL   pgbench over TCP, on a primary that waits for one of two standbys
//! ```
//!
//! A page shows the 20 newest articles of a tag, each with its author, and whether the reader
//! follows that author and likes the article. That takes 81 small reads, or one SQL statement.

mod blog;
mod calls;
mod echo;
mod sql;

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;
use std::time::Duration;

use clap::{Args, ValueEnum};
use kontiki::{Client, NodeId};
use tokio::task::JoinSet;

use self::blog::Blog;
use self::calls::{Baseline, Call};
use self::sql::Sql;
use crate::embedded::EmbeddedLeader;
use crate::figure::{Figure, Limit, Spread};
use crate::postgres::{HOW_TO_INSTALL, Postgres};
use crate::processes::{ClusterSettings, Members};
use crate::{Failure, leaders};

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The options of `bench page`.
#[derive(Debug, Args)]
pub struct Plan {
    /// The calls to measure [default: all]
    #[arg(long, value_delimiter = ',')]
    calls: Vec<Call>,
    /// Where the caller runs
    #[arg(long, value_delimiter = ',', default_value = "leader,follower,remote")]
    places: Vec<Place>,
    /// Give each of the four tables and the index a partition of its own
    #[arg(long)]
    split: bool,
    /// Let another client write to Kontiki's likes all the time, every 2 ms
    #[arg(long)]
    writer: bool,
    /// The number of articles, of follows, and of likes
    #[arg(
        long,
        default_value_t = 10_000,
        value_parser = clap::value_parser!(u64).range(10_000..=100_000_000)
    )]
    rows: u64,
    /// How many times each case is measured
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// How many milliseconds each turn of Kontiki lasts. Those of PostgreSQL last a second
    #[arg(long, default_value_t = 400, value_parser = clap::value_parser!(u64).range(10..=600_000))]
    turn_ms: u64,
}

impl Plan {
    fn calls(&self) -> impl Iterator<Item = Call> {
        let is_chosen = |call: &Call| self.calls.is_empty() || self.calls.contains(call);
        Call::value_variants().iter().copied().filter(is_chosen)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Place {
    Leader,
    Follower,
    Remote,
}

impl Place {
    fn name(self) -> &'static str {
        match self {
            Self::Leader => "beside the leader",
            Self::Follower => "beside a follower",
            Self::Remote => "remote",
        }
    }

    /// Returns the node that leads all partitions. The first is the embedded one.
    fn leader(self) -> NodeId {
        NodeId(if self == Self::Leader { 1 } else { 2 })
    }
}

/// The mean times of one round, in microseconds.
#[derive(Default)]
struct Round {
    ours: BTreeMap<(Place, Call), f64>,
    baselines: BTreeMap<Baseline, f64>,
}

impl Round {
    fn baseline(&self, place: Place, baseline: Baseline) -> Option<f64> {
        match baseline {
            Baseline::OwnPut => self.ours.get(&(place, Call::Put)).copied(),
            other => self.baselines.get(&other).copied(),
        }
    }
}

/// Runs the benchmark, with its data below `directory`.
pub async fn run(
    plan: &Plan,
    postgres: Option<&Postgres>,
    server: &Path,
    directory: &Path,
    say: &dyn Fn(&str),
) -> Result<Vec<Figure>, Failure> {
    let mut sql = None;
    match postgres {
        Some(postgres) => {
            say(&format!("loading PostgreSQL {}", postgres.version));
            sql = Some(Sql::load(postgres.start(directory, None).await?, plan.rows).await?);
        }
        None => say(HOW_TO_INSTALL),
    }

    say("loading Kontiki");
    let data = tempfile::Builder::new().prefix("kontiki-bench-").tempdir_in(directory);
    let data = data.map_err(Failure::doing("making a directory"))?;
    let members = Members::on_loopback(3)?;
    let cluster = EmbeddedLeader::start(ClusterSettings {
        binary: server.to_owned(),
        directory: data.path().to_owned(),
        name: "page".to_owned(),
        members: members.clone(),
        partitions: 1,
        http: None,
        flags: Vec::new(),
    });
    let cluster = cluster.await?;
    let rounds = measure(plan, &cluster.client(), &members, sql.as_ref(), say).await;
    cluster.stop().await;

    let rounds = rounds.map_err(Failure::doing("measuring"))?;
    let cases = plan.calls().flat_map(|call| plan.places.iter().map(move |place| (*place, call)));
    Ok(cases.flat_map(|(place, call)| compare(place, call, &rounds)).collect())
}

async fn measure(
    plan: &Plan,
    client: &Client,
    members: &Members,
    sql: Option<&Sql>,
    say: &dyn Fn(&str),
) -> Outcome<Vec<Round>> {
    let embedded = Blog::open(client, plan.rows)?;
    embedded.load(plan.split).await?;
    // Sync now, or the kernel would write back the loaded rows during the first turns.
    tokio::task::spawn_blocking(nix::unistd::sync).await?;
    let remote = Blog::open(&Client::connect(members.addrs()).await?, plan.rows)?;
    let writer = Blog::open(&Client::connect(members.addrs()).await?, plan.rows)?;

    let window = Duration::from_millis(plan.turn_ms);
    let mut rounds = Vec::new();
    for number in 1..=plan.rounds {
        say(&format!("round {number}"));
        let mut round = Round::default();
        for baseline in plan.calls().map(Call::baseline) {
            if !round.baselines.contains_key(&baseline) {
                let time = match (baseline, sql) {
                    (Baseline::Tcp, _) => Some(echo::round_trip_us(window).await?),
                    (_, Some(sql)) => sql.time_us(baseline).await?,
                    (_, None) => None,
                };
                round.baselines.extend(time.map(|time| (baseline, time)));
            }
        }

        for &place in &plan.places {
            for partition in leaders::by_partition(client).await?.into_keys() {
                client.transfer_leader(partition, place.leader()).await?;
            }

            let mut writing = JoinSet::new();
            if plan.writer {
                writing.spawn(writer.clone().keep_writing());
            }

            // The handler of a request runs on a worker of its runtime, so the caller does too.
            let blog = if place == Place::Remote { &remote } else { &embedded };
            for call in plan.calls() {
                let time = tokio::spawn(blog.clone().time_us(call, window)).await??;
                round.ours.insert((place, call), time);
            }
            writing.try_join_next().transpose()?.transpose()?;
        }
        rounds.push(round);
    }
    Ok(rounds)
}

/// Returns Kontiki's time and, if the baseline was measured, their ratio round by round.
fn compare(place: Place, call: Call, rounds: &[Round]) -> Vec<Figure> {
    let figure = |value, unit, limit, note| Figure {
        experiment: call.name(),
        name: place.name().to_owned(),
        value,
        unit,
        limit,
        note,
    };
    let ours: Vec<_> = rounds.iter().map(|round| round.ours[&(place, call)]).collect();
    let Spread { median, least, most } = Spread::of(&ours);
    let time = figure(median, "µs", Limit::None, format!("{least:.1} to {most:.1}"));

    let baseline = call.baseline();
    let theirs: Vec<_> =
        rounds.iter().filter_map(|round| round.baseline(place, baseline)).collect();
    if theirs.is_empty() {
        return vec![time];
    }

    let ratios: Vec<_> = ours.iter().zip(&theirs).map(|(ours, theirs)| ours / theirs).collect();
    let Spread { median, least, most } = Spread::of(&ratios);
    let note = format!("{least:.2} to {most:.2}; it takes {:.0} µs", Spread::of(&theirs).median);
    let limit = call.target().filter(|_| place != Place::Remote).map_or(Limit::None, Limit::AtMost);
    vec![time, figure(median, baseline.unit(), limit, note)]
}
