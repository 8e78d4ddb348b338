//! Terminal output: progress, the verdict, and the path of the report.

use std::fs::File;
use std::io::{BufReader, BufWriter};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use kontiki_chaos::judge::{Judgement, Verdict, judge};
use kontiki_chaos::report::{duration, gaps, summaries, worst};
use kontiki_chaos::run::{self, Means, Order, Outcome, seconds};
use kontiki_chaos::workload::Load;
use kontiki_checker::history::{Operation, read_json, write_edn, write_elle, write_json};

use crate::args::{ClusterArgs, FaultArgs};

/// The recorded history, as JSON lines.
const HISTORY: &str = "history.jsonl";
/// The human-readable report.
const REPORT: &str = "report.html";
/// The results of the run other than the history.
const OUTCOME: &str = "run.json";

fn text(error: impl ToString) -> String {
    error.to_string()
}

/// The kind of test to run on the cluster.
pub enum Task {
    /// Inject and heal random faults.
    Break(FaultArgs),
    /// Measure write outages: inject each kind of leader failure this many times.
    Measure(usize),
}

/// Runs the task, checks the history and writes the report.
pub async fn run(args: &ClusterArgs, task: &Task, missing: Vec<String>) -> Result<Verdict, String> {
    let seed = args.seed.unwrap_or_else(|| {
        SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .map_or(1, |now| now.as_millis() as u64 % 1_000_000)
    });
    let report =
        args.report.clone().unwrap_or_else(|| PathBuf::from(format!("target/chaos/seed-{seed}")));

    // Remove the logs of an earlier run, because they would be mistaken for this run's.
    if report.join("logs").exists() {
        std::fs::remove_dir_all(report.join("logs")).map_err(text)?;
    }
    std::fs::create_dir_all(&report).map_err(|error| format!("{}: {error}", report.display()))?;

    let folder = tempfile::Builder::new().prefix("kontiki-chaos-").tempdir().map_err(text)?;
    let means = means(args.inside, missing, folder.path());
    for why in &means.missing {
        println!("not here: {why}");
    }

    let (time_s, nemeses, measure) = match task {
        Task::Break(faults) => (faults.time.as_secs(), faults.nemeses(means.disks)?, None),
        Task::Measure(times) => (0, Vec::new(), Some(*times)),
    };

    let order = Order {
        seed,
        time_s,
        nodes: args.nodes,
        client_machines: args.client_machines,
        load: Load {
            kinds: args.workload.clone(),
            callers: args.callers,
            rate: args.rate,
            keys: args.keys,
            partitions: args.partitions,
        },
        nemeses,
        measure,
        disk_mib: args.disk_mib,
        program: args.program.clone().unwrap_or_else(kontiki_tests::program::kontiki),
    };
    let nemeses = order.nemeses.iter().map(|kind| kind.name()).collect::<Vec<_>>().join(", ");
    println!(
        "seed {seed}; nemeses: {}",
        if measure.is_some() { "what is measured" } else { &nemeses }
    );

    let (outcome, history) =
        run::run(&order, &means, folder.path(), &report, |line| println!("{line}")).await?;
    write_json(BufWriter::new(File::create(report.join(HISTORY)).map_err(text)?), &history)
        .map_err(text)?;
    write_edn(BufWriter::new(File::create(report.join("history.edn")).map_err(text)?), &history)
        .map_err(text)?;
    write_elle(
        BufWriter::new(File::create(report.join("list-append.edn")).map_err(text)?),
        &outcome.transactions,
    )
    .map_err(text)?;
    std::fs::write(report.join(OUTCOME), serde_json::to_vec_pretty(&outcome).map_err(text)?)
        .map_err(text)?;
    finish(&report, &outcome, &history)
}

/// Checks a recorded run again.
pub fn judge_again(report: &Path) -> Result<Verdict, String> {
    let open = |name: &str| {
        File::open(report.join(name))
            .map_err(|error| format!("{}: {error}", report.join(name).display()))
    };
    let history = read_json(BufReader::new(open(HISTORY)?)).map_err(text)?;
    let outcome: Outcome = serde_json::from_reader(BufReader::new(open(OUTCOME)?)).map_err(text)?;
    finish(report, &outcome, &history)
}

fn finish(report: &Path, outcome: &Outcome, history: &[Operation]) -> Result<Verdict, String> {
    let mut judgement = judge(history, &outcome.noticed());
    let hangs = kontiki_chaos::judge::hangs::check(history, &outcome.windows, outcome.stopped_us);
    let closed_ports = kontiki_chaos::judge::hangs::check_closed_ports(
        history,
        &outcome.windows,
        outcome.stopped_us,
    );
    judgement.checks.extend(
        hangs.into_iter().chain(closed_ports).map(|check| check.unless_starved(outcome.lateness)),
    );
    std::fs::write(report.join(REPORT), kontiki_chaos::report::html(outcome, history, &judgement))
        .map_err(text)?;
    print(outcome, &judgement);
    print_gaps(outcome, history);
    println!("verdict: {}", judgement.verdict());
    println!("report: {}", report.join(REPORT).display());
    Ok(judgement.verdict())
}

fn print(outcome: &Outcome, judgement: &Judgement) {
    let counts = &judgement.counts;
    println!(
        "{} calls in {:.0} s: {} acknowledged, {} refused, {} failed, {} unknown; {} faults",
        counts.calls,
        seconds(outcome.ended_us),
        counts.ok,
        counts.refused,
        counts.failed,
        counts.unknown,
        outcome.windows.len()
    );
    println!(
        "acknowledged writes lost: {}, applied twice: {}, stale reads: {}",
        counts.lost_writes, counts.doubled_writes, counts.stale_reads
    );
    println!("{}", outcome.faults_in_words());

    for check in &judgement.checks {
        println!("{:>9}  {} ({})", check.verdict, check.promise, check.judged);
        for finding in &check.findings {
            println!("           - {}", finding.what);
            if !finding.operations.is_empty() {
                println!("             {}\n{}", finding.caption, finding.lanes);
            }
        }
        if check.more > 0 {
            println!("           - and {} more", check.more);
        }
    }
}

/// Prints the write outages.
fn print_gaps(outcome: &Outcome, history: &[Operation]) {
    let windows = &outcome.windows;
    let end_us = outcome.stopped_us;
    let found = gaps(history, windows, end_us);
    println!("median and worst of:{:31}  gap               recovery          gap after it", "");
    let or_never = |us: Option<u64>| us.map_or_else(|| "never".to_owned(), duration);
    for row in summaries(windows, &found) {
        let gap = (duration(row.gap_us.0), duration(row.gap_us.1));
        let after = (duration(row.after_us.0), duration(row.after_us.1));
        let recovery = (or_never(row.recovery_us.0), or_never(row.recovery_us.1));
        let count = row.count;
        let name = row.name;
        println!(
            "{count:>4}  {name:<44} {:>7} {:>7}   {:>7} {:>7}   {:>7} {:>7}",
            gap.0, gap.1, recovery.0, recovery.1, after.0, after.1
        );
    }
    if let Some((us, group, during)) = worst(history, windows, end_us) {
        let group =
            group.map_or_else(|| "all partitions".to_owned(), |group| format!("partition {group}"));
        println!(
            "longest time without an acknowledged write: {} in {group}, during {during}",
            duration(us)
        );
    }
}

/// Probes which kinds of fault injection this machine supports.
fn means(inside: bool, mut missing: Vec<String>, folder: &Path) -> Means {
    if !inside {
        return Means { wire: false, disks: false, missing };
    }
    let mut works = |what: &str, tried: Result<(), String>| {
        if let Err(why) = &tried {
            missing.push(format!("{what}: {why}"));
        }
        tried.is_ok()
    };
    let wire = works(
        "a wire between the nodes",
        kontiki_chaos::kernel::network_card("probe").map(drop).map_err(text),
    );
    let disk = kontiki_chaos::disk::Disk::create(folder.join("probe"), 16);
    let disks = works("disks of their own", disk.map(drop));
    Means { wire, disks, missing }
}
