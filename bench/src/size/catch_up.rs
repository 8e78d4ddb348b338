//! Measures catch-up in one large partition under 10 MB/s of writes. A follower is first stopped for a while and restarted, and
//! then wiped.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki::PartitionId;
use tokio::time::sleep;

use super::tail::Tail;
use super::{Cluster, LARGE_VALUE_BYTES, NODES, Run};
use crate::connection::Connection;
use crate::figure::{Figure, Limit};
use crate::keys::Keyspace;
use crate::load::Load;
use crate::nodes::watch;
use crate::operation::Operation;
use crate::{Failure, leaders};

const FLAGS: [&str; 4] = ["--memory", "512MiB", "--retention", "1m"];
const WRITTEN_BYTES_PER_SECOND: f64 = 10e6;

/// The failures and the longest stall that the writers observed.
#[derive(Default)]
struct Writes {
    failed: u64,
    longest_pause: Duration,
}

pub(super) async fn measure(run: &Run<'_>, kept: &mut Option<Cluster>) -> Result<Vec<Figure>, Failure> {
    let cluster = run.filled(kept, &FLAGS).await?;
    let keyspace = run.large_rows();
    cluster.make_one_partition(run).await?;

    let library = cluster.library();
    let mut figures = Vec::new();
    for (what, is_wiped) in [("a node that was away", false), ("a wiped node", true)] {
        if !is_wiped && run.plan.away_for == 0 {
            continue;
        }

        let leaders = leaders::of_user_partitions(&cluster.client).await?;
        let node = (1..=NODES).find(|node| !leaders.contains(node)).ok_or_else(|| Failure::new("there is no follower"))?;
        (run.say)(&format!("{what}: node {node}"));

        let mut log = Tail::of(&cluster.log(node))?;
        let is_done = Cell::new(false);
        let absence = async {
            let took = stop_and_return(run, cluster, node, is_wiped).await;
            is_done.set(true);
            took
        };
        let (took, writes) = tokio::try_join!(absence, write_until(run, &library, &keyspace, &is_done))?;
        let received_bytes = watch::gauge(&cluster.http(node), "snapshots_received_bytes").await?;
        let received = received_bytes as f64 / 1e9;
        let of = |name: &str, value, unit, limit| run.figure("catch-up", format!("{what}: {name}"), value, unit, limit);

        // A snapshot also holds old versions: those within the one-minute retention, and those that the garbage collection
        // horizon has not reached yet. Even older ones may fill a quarter of the table files before they are reclaimed.
        let one_transfer = run.plan.gigabytes * 1.05 / 0.75 + 90.0 * WRITTEN_BYTES_PER_SECOND / 1e9;
        figures.extend([
            of("from its start until it has caught up", took.as_secs_f64(), "s", Limit::None),
            of("snapshots received", received, "GB", Limit::AtMost(if is_wiped { one_transfer } else { 0.0 })),
            of("failed calls", writes.failed as f64, "calls", Limit::AtMost(0.0)),
            of("longest pause of writes", writes.longest_pause.as_secs_f64() * 1000.0, "ms", Limit::AtMost(250.0)),
        ]);

        for (name, bytes) in by_partition(&log.appended()?, received_bytes) {
            figures.push(of(&name, bytes as f64, "B", Limit::None));
        }
    }
    Ok(figures)
}

/// Attributes the bytes that a node has received in snapshots to partitions. The node's metrics have only the total, so this
/// reads the node's log output.
fn by_partition(log: &str, received_bytes: u64) -> Vec<(String, u64)> {
    let mut installed = BTreeMap::<&str, Vec<u64>>::new();
    for (_, fields) in log.lines().filter_map(|line| line.split_once("a snapshot was installed")) {
        let field = |name: &str| fields.split(' ').find_map(|field| field.strip_prefix(name));
        if let (Some(partition), Some(Ok(bytes))) = (field("partition="), field("bytes=").map(str::parse)) {
            installed.entry(partition).or_default().push(bytes);
        }
    }
    let rest = received_bytes.saturating_sub(installed.values().flatten().sum());
    let rows = installed.iter().map(|(partition, sizes)| {
        let kind = if *partition == PartitionId::SYSTEM.to_string() { "system" } else { "data" };
        (format!("snapshots of {partition} ({kind}), {} installed", sizes.len()), sizes.iter().sum())
    });
    rows.chain((rest > 0).then(|| ("snapshots received, but not logged as installed".to_owned(), rest))).collect()
}

/// Stops a node, wipes it or leaves it down for a while, and returns how long it then takes to catch up.
async fn stop_and_return(run: &Run<'_>, cluster: &mut Cluster, node: u64, is_wiped: bool) -> Result<Duration, Failure> {
    cluster.servers.stop_node(node).await?;
    if is_wiped {
        let directory = cluster.servers.settings().data_dir(node);
        let removed = tokio::fs::remove_dir_all(&directory).await;
        removed.map_err(Failure::doing(format!("removing {}", directory.display())))?;
    } else {
        sleep(Duration::from_secs(run.plan.away_for)).await;
    }
    cluster.start_and_catch_up(node, is_wiped).await
}

async fn write_until(
    run: &Run<'_>,
    library: &[Connection],
    keyspace: &Arc<Keyspace>,
    is_done: &Cell<bool>,
) -> Result<Writes, Failure> {
    let mut writes = Writes::default();
    let rate = Some(WRITTEN_BYTES_PER_SECOND / LARGE_VALUE_BYTES as f64);
    for turn in (1..).take_while(|_| !is_done.get()) {
        let tally = Load { rate, warm_up: Duration::ZERO, ..run.turn(library, keyspace, Operation::Put, turn) }.run().await?;
        writes.failed += tally.errors;
        writes.longest_pause = writes.longest_pause.max(tally.longest_gap);
    }
    Ok(writes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_are_attributed_to_their_partitions() {
        let log = "INFO receiver: a snapshot was installed partition=p2 rows=9 bytes=5000 last=70\n\
                   INFO receiver: a snapshot was installed partition=p1 rows=3 bytes=1400 last=8\n\
                   INFO receiver: something else partition=p2 bytes=1\n\
                   INFO receiver: a snapshot was installed partition=p2 rows=9 bytes=6000 last=90\n";
        let rows = [
            ("snapshots of p1 (system), 1 installed".to_owned(), 1400),
            ("snapshots of p2 (data), 2 installed".to_owned(), 11_000),
            ("snapshots received, but not logged as installed".to_owned(), 7),
        ];
        assert_eq!(by_partition(log, 12_407), rows);
        assert_eq!(by_partition(log, 12_400), rows[..2]);
        assert!(by_partition("", 0).is_empty());
    }
}
