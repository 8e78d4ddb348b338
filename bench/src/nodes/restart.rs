//! Measures restarts of one node with little data and with a hundred times as much. The time until it is ready must not grow with
//! the data. A restart follows either SIGTERM or SIGKILL, which leaves more of the Raft log to replay. A third kind of restart
//! comes just after the data was written, so that compactions compete for the disk during startup.

use kontiki_client::Client;
use tokio::time::Instant;

use super::{Bench, Limit, fill, watch};
use crate::Failure;
use crate::figure::Spread;
use crate::processes::{self, Servers};

/// The id of the node that is restarted.
const NODE: u64 = 1;
/// The ratio of the large data set to the small one.
const SMALL_PART: u64 = 100;
/// The factor by which a restart with much data may be slower than one with little. The factor equals the normal variation
/// between runs.
const TOLERANCE: f64 = 1.25;
/// The design target for the time until a node serves, regardless of data size.
const READY_MS_MAX: f64 = 2000.0;
/// The design target for the time from SIGTERM to exit, regardless of data size.
const STOPPED_MS_MAX: f64 = 2000.0;

/// How the process is stopped before a restart.
#[derive(Clone, Copy)]
enum End {
    Terminated,
    Killed,
}

impl End {
    fn name(self) -> &'static str {
        match self {
            Self::Terminated => "SIGTERM",
            Self::Killed => "SIGKILL",
        }
    }
}

pub(super) async fn run(bench: &mut Bench<'_>) -> Result<(), Failure> {
    let prepared = bench.cluster(1, 0, 1)?;
    let http = prepared.settings.http.as_ref().and_then(|http| http.addr(NODE)).unwrap_or_default().to_owned();
    let (mut servers, client) = bench.start(&prepared).await?;
    let all = fill::rows_of(2 * bench.plan.bytes);
    let few = (all / SMALL_PART).max(1);
    let mut medians = Vec::new();
    let mut stops = Vec::new();
    let mut from = 0;

    for (to, size) in [(few, "little"), (all, "much")] {
        fill::rows(bench, &client, from, to).await?;
        from = to;

        // Sync now. Otherwise the kernel writes back gigabytes half a minute later, every fsync waits for that, and the
        // measurement is distorted.
        tokio::task::spawn_blocking(nix::unistd::sync).await.map_err(Failure::doing("waiting for the disk"))?;
        if size == "much" {
            let took = Spread::of(&restarts(bench, (&mut servers, &client), &http, End::Killed, &mut stops).await?);
            let note = format!("worst {:.0}", took.most);
            bench.note(
                "ready after SIGKILL, while gigabytes are compacted, median",
                (took.median, "ms"),
                Limit::AtMost(READY_MS_MAX),
                note,
            );
        }

        watch::compacted(bench, &mut servers, &http).await?;
        for end in [End::Terminated, End::Killed] {
            stops.clear();
            let took = restarts(bench, (&mut servers, &client), &http, end, &mut stops).await?;
            if let (End::Terminated, "much") = (end, size) {
                let took = Spread::of(&stops);
                let note = format!("worst {:.0}; a node alone, whose engine makes what it holds in memory durable", took.most);
                bench.note(
                    "SIGTERM to the end of the process, as much data, median",
                    (took.median, "ms"),
                    Limit::AtMost(STOPPED_MS_MAX),
                    note,
                );
            }
            medians.push((end, size, took));
        }
    }

    let megabytes = |rows: u64| rows as f64 * fill::ROW_BYTES as f64 / 1e6;
    for (end, size, took) in &medians {
        let Spread { median, most: worst, .. } = Spread::of(took);
        let bytes = megabytes(if *size == "much" { all } else { few });
        let before = medians.iter().find(|(other, of, _)| other.name() == end.name() && *of == "little");
        let limit = match before {
            Some((_, _, little)) if *size == "much" => Limit::AtMostMeasured(TOLERANCE * Spread::of(little).median),
            _ => Limit::AtMost(READY_MS_MAX),
        };

        let name = format!("ready after {}, {bytes:.0} MB on disk, median", end.name());
        let times = took.iter().map(|ms| format!("{ms:.0}")).collect::<Vec<_>>().join(" ");
        let note = match limit {
            Limit::AtMostMeasured(_) => {
                format!("{times}; worst {worst:.0}; the limit is {TOLERANCE} of the restart with little data")
            }
            _ => format!(
                "{times}; worst {worst:.0}; the raft log, which is read at a start, is kept up to 128 MiB for a partition: less data has less of it"
            ),
        };
        bench.note(name, (median, "ms"), limit, note);
    }

    Ok(())
}

/// Returns the times from process start until `/readyz` succeeds, and appends the times from SIGTERM to exit to `stops`.
/// All are in milliseconds.
async fn restarts(
    bench: &Bench<'_>,
    (servers, client): (&mut Servers, &Client),
    http: &str,
    end: End,
    stops: &mut Vec<f64>,
) -> Result<Vec<f64>, Failure> {
    let mut times = Vec::new();
    for round in 1..=bench.plan.rounds {
        match end {
            End::Terminated => stops.push(servers.stop_node(NODE).await?.as_secs_f64() * 1000.0),
            End::Killed => servers.kill(NODE)?,
        }
        let start = Instant::now();
        servers.start_node(NODE)?;
        let took = watch::ready(servers, http, start).await?;
        processes::wait_until_served(servers, client, 1).await?;
        bench.say(format!("ready {:.0} ms after {}, {round} of {}", took.as_secs_f64() * 1000.0, end.name(), bench.plan.rounds));
        times.push(took.as_secs_f64() * 1000.0);
    }
    Ok(times)
}
