//! Measures planned leadership transfers. The node that leads the most partitions gets SIGTERM while clients write. The
//! figures are the time until its process exits, and the longest call of any client. The node is then restarted for the
//! next round.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki::NodeId;
use kontiki_client::Client;
use tokio::time::{Instant, sleep};

use super::writers::Writers;
use super::{Bench, Limit, NODES};
use crate::figure::Spread;
use crate::processes::{self, Servers};
use crate::{Failure, leaders};

/// The number of user partitions.
const PARTITIONS: u32 = 3;
/// The number of clients, and each client's pause between calls. Some call is always in flight, but the CPUs are not saturated.
const WRITERS: u64 = 16;
const PAUSE: Duration = Duration::from_millis(4);
/// How long clients write before the SIGTERM (to measure baseline latency), and how long after the process has exited.
const BEFORE: Duration = Duration::from_secs(1);
const AFTER: Duration = Duration::from_millis(500);
/// The limit on the time to stop.
const STOP_MS_MAX: f64 = 2000.0;
/// The limit on any client's latency during a stop.
const STALL_MS_MAX: f64 = 50.0;

#[derive(Default)]
struct Rounds {
    stop_ms: Vec<f64>,
    stall_ms: Vec<f64>,
    quiet_ms: Vec<f64>,
    failed: u64,
}

pub(super) async fn run(bench: &mut Bench<'_>) -> Result<(), Failure> {
    let prepared = bench.cluster(NODES, 0, PARTITIONS)?;
    let (mut servers, client) = bench.start(&prepared).await?;
    let mut writers = Writers::start(&client, WRITERS, PAUSE, bench.plan.seed);
    let mut rounds = Rounds::default();
    for round in 1..=bench.plan.rounds {
        one(bench, (&mut servers, &client), &writers, &mut rounds, round).await?;
    }

    let first_error = writers.finish().await?;
    let Spread { median: stop, most: stop_worst, .. } = Spread::of(&rounds.stop_ms);
    let Spread { median: stall, most: stall_worst, .. } = Spread::of(&rounds.stall_ms);
    let Spread { median: quiet, most: quiet_worst, .. } = Spread::of(&rounds.quiet_ms);
    let all = |values: &[f64]| values.iter().map(|value| format!("{value:.0}")).collect::<Vec<_>>().join(" ");
    let count = rounds.stop_ms.len();

    bench.note("SIGTERM to end of process, median", (stop, "ms"), Limit::AtMost(STOP_MS_MAX), "");
    bench.note(
        "the same, worst",
        (stop_worst, "ms"),
        Limit::AtMost(STOP_MS_MAX),
        format!("of {count}: {}", all(&rounds.stop_ms)),
    );
    bench.note("longest call of any client, median", (stall, "ms"), Limit::AtMost(STALL_MS_MAX), "");

    let note = format!(
        "of {count}: {}; {WRITERS} clients over {PARTITIONS} partitions; in the second before the signal the longest call took {quiet:.0} ms \
         (median of the rounds), {quiet_worst:.0} ms (worst)",
        all(&rounds.stall_ms)
    );
    bench.note("the same, worst", (stall_worst, "ms"), Limit::AtMost(STALL_MS_MAX), note);
    bench.note("writes that failed", (rounds.failed as f64, "writes"), Limit::AtMost(0.0), first_error.unwrap_or_default());
    Ok(())
}

async fn one(
    bench: &Bench<'_>,
    (servers, client): (&mut Servers, &Client),
    writers: &Writers,
    rounds: &mut Rounds,
    round: usize,
) -> Result<(), Failure> {
    let (node, led) = busiest(servers, client).await?;
    let quiet_from = Instant::now();
    sleep(BEFORE).await;

    let asked = Instant::now();
    let took = servers.stop_node(node.0).await?;
    sleep(AFTER).await;

    let quiet = writers.between(quiet_from, asked);
    let seen = writers.between(asked, Instant::now());
    bench.say(format!(
        "round {round} of {}: {node}, leading {led} partitions, stopped within {:.0} ms; longest call {:.0} ms (before {:.0} ms), {} writes \
         acknowledged, {} failed",
        bench.plan.rounds,
        took.as_secs_f64() * 1000.0,
        seen.longest_ms,
        quiet.longest_ms,
        seen.acknowledged,
        seen.failed
    ));

    rounds.stop_ms.push(took.as_secs_f64() * 1000.0);
    rounds.stall_ms.push(seen.longest_ms);
    rounds.quiet_ms.push(quiet.longest_ms);
    rounds.failed += seen.failed;
    servers.start_node(node.0)?;
    processes::wait_until_served(servers, client, NODES as usize).await?;
    Ok(())
}

/// Waits until the leaders are placed, and returns the node that leads the most partitions, with their number.
async fn busiest(servers: &mut Servers, client: &Client) -> Result<(NodeId, usize), Failure> {
    servers.check()?;
    let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    for leader in leaders::wait_until_placed(client, servers.settings()).await? {
        *counts.entry(NodeId(leader)).or_default() += 1;
    }
    counts.into_iter().max_by_key(|(_, count)| *count).ok_or_else(|| Failure::new("no node leads a user partition"))
}
