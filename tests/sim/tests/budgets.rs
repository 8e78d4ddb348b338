//! Shows that runs with low resource limits (small budgets) exercise the code paths for those
//! limits. The faults are scripted, so that the result does not depend on the random choices of a
//! seed.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test: a run has a thread of its own, as in the simulator"
)]

use std::sync::Arc;
use std::time::Duration;

use kontiki_sim::budgets::Reached;
use kontiki_sim::faults::{Fault, Kind, What};
use kontiki_sim::host::{Death, Pace};
use kontiki_sim::plan::{Cuts, Extra, Plan};
use kontiki_sim::run::run;
use kontiki_sim::story::Story;
use kontiki_testing::{interpose, panics};
use kontiki_types::{PartitionId, limits};

/// The only user partition.
const PARTITION: PartitionId = PartitionId(2);

/// After the partition has grown, one node is down for longer than the log is kept for it. Then
/// each pair of nodes in turn stops applying entries, so that one of the pairs consists of both
/// followers.
fn faults() -> Vec<(usize, Fault)> {
    let absence = Fault {
        at_ms: 6_000,
        for_ms: 3_500,
        what: What::Crash { nodes: 0b100, death: Death::Killed, silent: false },
    };
    let stall = |(at_ms, nodes)| Fault {
        at_ms,
        for_ms: 1_500,
        what: What::Stall { nodes, partition: Some(PARTITION) },
    };
    let stalls = [(11_500, 0b011), (13_500, 0b101), (15_500, 0b110)].map(stall);
    [absence].into_iter().chain(stalls).enumerate().collect()
}

fn plan(seed: u64) -> Plan {
    let cuts = Cuts {
        nodes: Some(3),
        partitions: Some(1),
        clients: Some(7),
        safety_ms: Some(17_500),
        only: Some([Kind::Kill, Kind::Stall].into()),
        extras: Some([Extra::SmallBudgets, Extra::Watchers].into()),
        ..Cuts::default()
    };
    let mut plan = Plan {
        faults: faults(),
        keys: 3,
        transactors: 0,
        think_ms_max: 60,
        ..Plan::draw(seed, &cuts)
    };
    plan.latency_ms_max = 10;
    plan.pace = Pace { sync_ms_max: 4, work_ms_max: 6 };
    plan.retention.bytes_per_group = 1024;
    plan.retention.node_bytes = 256 * 1024;
    plan.history.retention_ms = limits::RETENTION_MS;
    let budgets = plan.budgets.as_mut().expect("the extra was asked for");
    budgets.admission.reads_max = 2;
    budgets.away_max = Duration::from_secs(2);
    plan
}

fn reached(seed: u64) -> Reached {
    interpose::begin(Some(seed));
    panics::note();
    let story = Arc::new(Story::new(false));
    let report = run(&plan(seed), Arc::clone(&story), panics::noted);
    assert!(report.failures.is_empty(), "{}{report}", story.text());
    report.reached.expect("it has small budgets")
}

#[test]
fn small_budgets_reach_flow_control_refusals_kept_logs_and_snapshots() {
    let start = |seed| {
        std::thread::Builder::new()
            .stack_size(64 * 1024 * 1024)
            .spawn(move || reached(seed))
            .expect("a thread")
    };
    let runs = [1, 2].map(start).map(|running| running.join().expect("no panic"));
    let reached = runs.into_iter().fold(Reached::default(), Reached::plus);
    let Reached {
        delayed_commits,
        refused_writes,
        refused_reads,
        kept_logs,
        snapshots,
        chunks,
        history_pages,
    } = reached;
    assert!(
        ![delayed_commits, refused_writes, refused_reads, kept_logs, snapshots, history_pages]
            .contains(&0),
        "{reached}"
    );
    assert!(chunks > 4 * snapshots, "{reached}");
}

#[test]
fn about_a_fifth_of_the_later_seeds_have_small_budgets() {
    let count = |from: u64| {
        (from..from + 500)
            .filter(|seed| Plan::draw(*seed, &Cuts::default()).budgets.is_some())
            .count()
    };
    assert_eq!(count(0) + count(500), 0, "the seeds of the planted bugs have none");
    assert!((60..130).contains(&count(1_000)), "{} of 500", count(1_000));
}
