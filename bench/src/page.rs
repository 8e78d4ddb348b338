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

use std::time::Duration;

use clap::{Args, ValueEnum};
use kontiki::{Client, NodeId};
use tokio::task::JoinSet;

use self::blog::Blog;
use self::calls::{Baseline, Call};
use self::sql::Sql;
use crate::cluster::{Cluster, System};
use crate::figure::{Figure, Limit};
use crate::harness::sync_disks;
use crate::processes::Layout;
use crate::rounds::{Results, in_turns};
use crate::{Failure, Harness, Outcome, leaders};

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

/// What is timed in one turn.
#[derive(Clone, Copy, PartialEq)]
enum Turn {
    Baseline(Baseline),
    Ours(Place, Call),
}

/// Runs the benchmark.
pub async fn run(plan: &Plan, harness: &Harness<'_>) -> Result<Vec<Figure>, Failure> {
    let mut sql = None;
    if let Some(servers) = harness.start_postgres(None).await? {
        sql = Some(Sql::load(servers, plan.rows).await?);
    }

    harness.say("loading Kontiki");
    let layout = Layout { embedded: 1, ..Layout::of(&harness.server) };
    let cluster = Cluster::start(harness, System::Kontiki(layout)).await?;
    let times = measure(plan, harness, &cluster, sql.as_ref()).await;
    cluster.stop().await;

    let times = times.map_err(Failure::doing("measuring"))?;
    let cases = plan.calls().flat_map(|call| plan.places.iter().map(move |place| (*place, call)));
    Ok(cases.flat_map(|(place, call)| compare(place, call, &times)).collect())
}

/// Returns the mean time of each turn, in microseconds.
async fn measure(
    plan: &Plan,
    harness: &Harness<'_>,
    cluster: &Cluster,
    sql: Option<&Sql>,
) -> Outcome<Results<Turn>> {
    let client = cluster.embedded[0].client();
    leaders::lead(&client, 1).await?;
    let embedded = Blog::open(&client, plan.rows)?;
    embedded.load(plan.split).await?;
    sync_disks().await?;
    let remote = Blog::open(&Client::connect(cluster.members.addrs()).await?, plan.rows)?;
    let writer = Blog::open(&Client::connect(cluster.members.addrs()).await?, plan.rows)?;

    let mut turns: Vec<_> = plan.calls().map(|call| Turn::Baseline(call.baseline())).collect();
    turns.dedup();
    for &place in &plan.places {
        turns.extend(plan.calls().map(|call| Turn::Ours(place, call)));
    }

    let window = Duration::from_millis(plan.turn_ms);
    let mut writing = JoinSet::new();
    let time = async |round, turn| -> Outcome<Option<f64>> {
        if turn == turns[0] {
            harness.say(&format!("round {round}"));
        }
        let (place, call) = match (turn, sql) {
            (Turn::Ours(place, call), _) => (place, call),
            (Turn::Baseline(Baseline::Tcp), _) => {
                return echo::round_trip_us(window).await.map(Some);
            }
            (Turn::Baseline(baseline), Some(sql)) => return Ok(sql.time_us(baseline).await?),
            (Turn::Baseline(_), None) => return Ok(None),
        };

        if plan.calls().next() == Some(call) {
            for partition in leaders::by_partition(&client).await?.into_keys() {
                client.transfer_leader(partition, place.leader()).await?;
            }
            if plan.writer {
                writing.spawn(writer.clone().keep_writing());
            }
        }

        // The handler of a request runs on a worker of its runtime, so the caller does too.
        let blog = if place == Place::Remote { &remote } else { &embedded };
        let time = tokio::spawn(blog.clone().time_us(call, window)).await??;

        if plan.calls().last() == Some(call) {
            std::mem::take(&mut writing).try_join_next().transpose()?.transpose()?;
        }
        Ok(Some(time))
    };
    in_turns(plan.rounds, &turns, time).await
}

/// Returns Kontiki's time and, if the baseline was measured, their ratio.
fn compare(place: Place, call: Call, times: &Results<Turn>) -> Vec<Figure> {
    let ours = times.series(Turn::Ours(place, call));
    let theirs = times.series(match call.baseline() {
        Baseline::OwnPut => Turn::Ours(place, Call::Put),
        other => Turn::Baseline(other),
    });

    let time = ours.spread().map(|time| Figure::of(call.name(), place.name(), time, "µs"));
    let target = call.target().filter(|_| place != Place::Remote);
    let ratio = ours.times(&theirs).zip(theirs.spread()).map(|(ratio, theirs)| Figure {
        limit: target.map_or(Limit::None, Limit::AtMost),
        note: format!("{ratio}; it takes {:.0} µs", theirs.median),
        ..Figure::of(call.name(), place.name(), ratio, call.baseline().unit())
    });
    time.into_iter().chain(ratio).collect()
}
