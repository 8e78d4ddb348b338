//! Records each second of a steady load: the latency of its puts, and what the nodes and the machine did meanwhile.

use std::cell::Cell;
use std::collections::HashMap;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use comfy_table::{Table, presets};
use futures::future::join_all;
use tokio::time::{Instant, sleep_until, timeout};

use super::tail::Tail;
use super::{Cluster, NODES, Run, SMALL_VALUE_BYTES};
use crate::Failure;
use crate::connection::Connection;
use crate::load::{Load, Tally, Work};
use crate::nodes::watch;
use crate::usage::{Usage, threads_ms};
use crate::workload::Source;

const WORST_SECONDS: usize = 10;
const SCRAPE_WITHIN: Duration = Duration::from_millis(500);
/// The log lines to keep: a node's slow calls, and RocksDB's write stalls.
const LOGGED: [&str; 3] = ["slow call: ", "Stalling writes", "Stopping writes"];
/// For each column: its heading, its metric, the factor that converts the metric to the column's unit, and whether the column
/// shows the metric's increase instead of its value.
const METRICS: [(&str, &str, f64, bool); 7] = [
    ("debt MB", "data_compaction_debt_bytes", 1e-6, false),
    ("fsync ms", "log_fsync_seconds_sum", 1e3, true),
    ("fsyncs", "log_fsync_seconds_count", 1.0, true),
    ("applied", "partition_applied_index", 1.0, true),
    ("trims", "raft_log_trims_total", 1.0, true),
    ("terms", "partition_term", 1.0, true),
    ("leads", "partition_leads{partition=\"2\"}", 1.0, false),
];

/// Counts the puts. All fields but `sent` are reset each second.
#[derive(Default)]
struct Puts {
    sent: AtomicU64,
    completed: AtomicU64,
    worst_since_due_ms: AtomicU64,
    worst_since_sent_ms: AtomicU64,
}

/// A caller that puts uniformly chosen keys.
struct Putter {
    connection: Connection,
    source: Source,
    keys: u64,
    begins: Instant,
    rate: f64,
    puts: Arc<Puts>,
}

impl Work for Putter {
    async fn next(&mut self) -> Result<u64, String> {
        // An open loop sends its requests in the order in which they are due, so the number already sent determines when this one
        // was due.
        let due = self.begins + Duration::from_secs_f64(self.puts.sent.fetch_add(1, Relaxed) as f64 / self.rate);
        let key = self.source.key(self.keys);
        let value = self.source.bytes(SMALL_VALUE_BYTES);
        let sent = Instant::now();
        let bytes = (key.len() + value.len()) as u64;
        self.connection.put(key, value).await?;
        self.puts.completed.fetch_add(1, Relaxed);
        self.puts.worst_since_due_ms.fetch_max(due.elapsed().as_millis() as u64, Relaxed);
        self.puts.worst_since_sent_ms.fetch_max(sent.elapsed().as_millis() as u64, Relaxed);
        Ok(bytes)
    }
}

/// One row of the timeline.
#[derive(Default)]
pub(super) struct Second {
    worst_ms: u64,
    /// The heading and the value of each column.
    cells: Vec<(&'static str, String)>,
    logged: Vec<String>,
}

/// Runs a load of puts at `rate` per second, and records its timeline.
pub(super) async fn record(cluster: &Cluster, load: Load<'_>, rate: f64) -> Result<(Tally, Vec<Second>), Failure> {
    let load = Load { rate: Some(rate), ..load };
    let puts = Arc::new(Puts::default());
    let is_done = Cell::new(false);
    let pool = Source::pool(load.seed);
    let keys = load.keyspace.loaded();
    let loading = async {
        let begins = Instant::now();
        let putter = |number: usize| {
            let source = Source::new(load.seed.wrapping_add(number as u64), &pool);
            Putter { connection: Connection::Library(cluster.client.clone()), source, keys, begins, rate, puts: puts.clone() }
        };
        let tally = load.run_with(putter).await;
        is_done.set(true);
        tally
    };
    tokio::try_join!(loading, sample(cluster, &puts, &is_done))
}

async fn sample(cluster: &Cluster, puts: &Puts, is_done: &Cell<bool>) -> Result<Vec<Second>, Failure> {
    let pids: Vec<u32> = (1..=NODES).map(|node| cluster.servers.pid(node)).collect::<Result<_, _>>()?;
    let paths = (1..).zip(cluster.tables()).flat_map(|(node, tables)| [(node, cluster.log(node)), (node, tables.join("LOG"))]);
    let mut logs = paths.map(|(node, path)| Ok((node, Tail::of(&path)?))).collect::<Result<Vec<_>, Failure>>()?;
    let begins = Instant::now();
    let mut totals = HashMap::new();
    let mut seconds = Vec::new();
    loop {
        let at = begins.elapsed();
        let is_last = is_done.get();
        let [completed, worst_ms, sent_ms] =
            [&puts.completed, &puts.worst_since_due_ms, &puts.worst_since_sent_ms].map(|count| count.swap(0, Relaxed));
        let mut cells = vec![("at s", format!("{:.1}", at.as_secs_f64())), ("puts", completed.to_string())];
        cells.extend([("worst ms", worst_ms.to_string()), ("since sent", sent_ms.to_string())]);

        // A missing reading is shown as `?`, and the increase in that second is included in the next reading.
        let mut column = |heading, is_increase: bool, values: Vec<Option<f64>>| {
            let shown = values.into_iter().enumerate().map(|(index, value)| match value {
                Some(now) if is_increase => format!("{:.0}", now - totals.insert((heading, index), now).unwrap_or(now)),
                Some(now) => format!("{now:.0}"),
                None => "?".to_owned(),
            });
            cells.push((heading, shown.collect::<Vec<_>>().join("/")));
        };

        let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
        for (heading, field) in [("idle ms", 4), ("iowait ms", 5), ("steal ms", 8)] {
            column(heading, true, vec![machine_ms(&stat, field)]);
        }

        let cpu_ms = |pid: u32| Usage::of(&[pid]).ok().map(|usage| usage.cpu.as_millis() as f64);
        column("callers ms", true, vec![cpu_ms(std::process::id())]);
        column("nodes ms", true, pids.iter().copied().map(cpu_ms).collect());

        for (heading, name) in [("compaction ms", "rocksdb:low"), ("flush ms", "rocksdb:high")] {
            column(heading, true, pids.iter().map(|pid| threads_ms(*pid, name)).collect());
        }

        let scrape = async |node| timeout(SCRAPE_WITHIN, watch::http(&cluster.http(node), "/metrics")).await.ok()?.ok();
        let scraped = join_all((1..=NODES).map(scrape)).await;
        for (heading, name, factor, is_increase) in METRICS {
            column(heading, is_increase, scraped.iter().map(|answer| Some(factor * sum(&answer.as_ref()?.1, name)?)).collect());
        }

        let mut logged = Vec::new();
        for (node, log) in &mut logs {
            let text = log.appended()?;
            let kept = text.lines().filter(|line| LOGGED.iter().any(|words| line.contains(words)));
            logged.extend(kept.map(|line| format!("at {:.1} s, n{node}: {line}", at.as_secs_f64())));
        }

        seconds.push(Second { worst_ms, cells, logged });
        if is_last {
            // Drop the first sample, which only sets the totals from which the increases are computed.
            return Ok(seconds.split_off(1));
        }
        sleep_until(begins + Duration::from_secs(begins.elapsed().as_secs() + 1)).await;
    }
}

/// Returns a field of the first line of `/proc/stat`, which sums all processors in ticks of 10 ms.
fn machine_ms(stat: &str, field: usize) -> Option<f64> {
    Some(10.0 * stat.lines().next()?.split_whitespace().nth(field)?.parse::<f64>().ok()?)
}

/// Sums a metric, named without the `kontiki_` prefix, over its labels.
fn sum(metrics: &str, name: &str) -> Option<f64> {
    let samples = metrics.lines().filter_map(|line| line.strip_prefix("kontiki_")?.strip_prefix(name));
    let values = samples.filter(|rest| rest.starts_with([' ', '{'])).filter_map(|rest| rest.rsplit(' ').next()?.parse().ok());
    values.reduce(|all: f64, one| all + one)
}

/// Ranks the seconds by their highest latency. Returns the index of the median second, and the indexes of the worst seconds in
/// chronological order.
fn select(seconds: &[Second]) -> (Option<usize>, Vec<usize>) {
    let mut ranked = Vec::from_iter(0..seconds.len());
    ranked.sort_by_key(|index| seconds[*index].worst_ms);
    let median = ranked.get(ranked.len() / 2).copied();
    let mut worst = ranked.split_off(ranked.len().saturating_sub(WORST_SECONDS));
    worst.sort_unstable();
    (median, worst)
}

/// Formats the seconds with the indexes `rows` as a table, followed by the log lines of those for which `shows_log` holds.
fn text(seconds: &[Second], rows: impl Iterator<Item = usize>, shows_log: impl Fn(usize) -> bool) -> String {
    let mut table = Table::new();
    table.load_preset(presets::ASCII_MARKDOWN);
    table.set_header(seconds.iter().take(1).flat_map(|second| &second.cells).map(|(heading, _)| heading).collect::<Vec<_>>());
    table.add_rows(rows.map(|index| seconds[index].cells.iter().map(|(_, value)| value).collect::<Vec<_>>()));
    let logged = (0..seconds.len()).filter(|index| shows_log(*index)).flat_map(|index| &seconds[index].logged);
    logged.fold(table.to_string(), |text, line| text + "\n" + line)
}

/// Prints a typical second and the worst ones, and writes the whole timeline to a file.
pub(super) fn report(run: &Run<'_>, seconds: &[Second]) {
    let (median, worst) = select(seconds);
    // A node logs at most one slow call per second, so the line about a stall may belong to a neighbouring second.
    let shown = text(seconds, median.iter().chain(&worst).copied(), |index| worst.iter().any(|bad| bad.abs_diff(index) <= 1));
    (run.say)(&format!("steady: a typical second, and then the worst ones\n{shown}"));
    let path = run.directory.join("steady-timeline.txt");
    match fs::write(&path, text(seconds, 0..seconds.len(), |_| true) + "\n") {
        Ok(()) => (run.say)(&format!("steady: every second is in {}", path.display())),
        Err(error) => (run.say)(&format!("steady: writing {}: {error}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_seconds_are_selected_in_the_order_of_time() {
        let worst_ms = [90, 1, 80, 2, 70, 60, 50, 40, 3, 30, 20, 10, 2500];
        let seconds = worst_ms.map(|worst_ms| Second { worst_ms, ..Second::default() });
        assert_eq!(select(&seconds), (Some(7), vec![0, 2, 4, 5, 6, 7, 9, 10, 11, 12]));
        assert_eq!(select(&seconds[..2]), (Some(0), vec![0, 1]));
        assert_eq!(select(&[]), (None, vec![]));
    }

    #[test]
    fn metrics_and_processor_times_are_parsed() {
        let metrics = "# HELP kontiki_term 9\nkontiki_term{p=\"1\"} 2\nkontiki_term{p=\"2\"} 3\nkontiki_term_sum 0.25\n";
        let sums = ["term", "term{p=\"2\"}", "term_sum", "absent"].map(|name| sum(metrics, name));
        assert_eq!(sums, [Some(5.0), Some(3.0), Some(0.25), None]);
        let stat = "cpu  1 2 3 4 5 6 7 8 0 0\ncpu0 9 9 9 9 9 9 9 9 0 0\n";
        assert_eq!([4, 5, 8, 11].map(|field| machine_ms(stat, field)), [Some(40.0), Some(50.0), Some(80.0), None]);
    }
}
