//! Runs with the usual workloads and checks, whose plans repeat one rare situation so often that
//! the seed does not matter. `KONTIKI_TESTING_SEED` tries another seed.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test: a run has a thread of its own, as in the simulator"
)]

use std::sync::Arc;

use kontiki_sim::faults::ambush::{Ambush, Entry, Harm, Victims};
use kontiki_sim::faults::{Fault, Kind, What};
use kontiki_sim::host::{Death, Pace};
use kontiki_sim::plan::{Cuts, Extra, Plan};
use kontiki_sim::run::run;
use kontiki_sim::story::Story;
use kontiki_sim::workload::Order;
use kontiki_testing::{SEED_VARIABLE, interpose, panics};
use kontiki_types::PartitionId;

/// Returns a small and fast cluster with one client. It expects these kinds of fault, but has no
/// faults yet.
fn plan(kinds: &[Kind], safety_ms: u64) -> Plan {
    let cuts = Cuts {
        nodes: Some(3),
        partitions: Some(1),
        clients: Some(1),
        safety_ms: Some(safety_ms),
        keep: Some([].into()),
        only: Some(kinds.iter().copied().collect()),
        extras: Some([].into()),
        ..Cuts::default()
    };

    Plan {
        seed: std::env::var(SEED_VARIABLE).map_or(1, |seed| seed.parse().expect("a seed")),
        is_closed: false,
        dead_after_ms: 600_000,
        transactors: 0,
        keys: 2,
        think_ms_max: 60,
        latency_ms_max: 3,
        pace: Pace { sync_ms_max: 4, work_ms_max: 6 },
        raft: Default::default(),
        history: Default::default(),
        retention: Default::default(),
        check_period_ms: None,
        ..Plan::draw(1, &cuts)
    }
}

/// Starts a fault every `every_ms`. The closure gets its number.
fn repeat(plan: &mut Plan, every_ms: usize, for_ms: u64, what: impl Fn(usize) -> What) {
    let times = (200..plan.safety_ms).step_by(every_ms).enumerate();
    plan.faults = times
        .map(|(number, at_ms)| (number, Fault { at_ms, for_ms, what: what(number) }))
        .collect();
}

fn ambush(order: Option<Order>, entry: Entry, victims: Victims, harm: Harm) -> What {
    What::Ambush(Ambush { order, entry, once_applied: false, after_ms: 0, victims, harm })
}

/// Runs a plan, which must pass all checks and reach these situations.
fn passes(plan: Plan, situations: &[&str]) {
    let running = move || {
        interpose::begin(Some(plan.seed));
        panics::note();
        let story = Arc::new(Story::new(false));
        (run(&plan, Arc::clone(&story), panics::noted), story.text())
    };
    let thread =
        std::thread::Builder::new().stack_size(64 * 1024 * 1024).spawn(running).expect("a thread");
    let (report, story) = thread.join().expect("no panic");

    println!("{story}{report}");
    assert!(report.failures.is_empty(), "a check has failed");
    for name in situations {
        assert!(report.situations.contains_key(name), "never reached: {name}");
    }
}

#[test]
fn reads_and_writes_among_deleted_keys_are_exact() {
    let extras = [Extra::Deletes, Extra::SmallThresholds].into();
    let mut plan = Plan { extras, ..plan(&[Kind::Split], 14_000) };
    plan.faults = vec![(
        0,
        Fault {
            at_ms: 11_000,
            for_ms: 0,
            what: What::Reshape(Order::Split("a/g/0/30".to_owned())),
        },
    )];
    passes(plan, &["range-check-meets-delete", "watch-replays-deletes"]);
}

#[test]
fn rival_transactions_see_one_state() {
    let mut plan = Plan {
        partitions: 2,
        transactors: 6,
        keys: 1,
        think_ms_max: 20,
        ..plan(&[Kind::CommitAmbush], 4_000)
    };
    plan.latency_ms_max = 1;
    plan.pace.sync_ms_max = 10;
    repeat(&mut plan, 2_000, 300, |_| ambush(None, Entry::Commit, Victims::Leader, Harm::Cut));
    passes(plan, &["ambush-at-commit"]);
}

#[test]
fn transactions_commit_while_their_participants_split() {
    let mut plan = Plan {
        partitions: 3,
        transactors: 3,
        keys: 3,
        ..plan(&[Kind::CommitAmbush, Kind::Split], 5_000)
    };
    repeat(&mut plan, 600, 250, |_| ambush(None, Entry::Prepare, Victims::All, Harm::Split));
    passes(plan, &["commit-is-resolved-after-split"]);
}

#[test]
fn a_leader_that_reaches_only_a_learner_serves_no_read() {
    let mut plan = Plan { spares: 1, ..plan(&[Kind::MoveAmbush], 14_000) };
    repeat(&mut plan, 7_000, 5_000, |number| {
        ambush(Some(Order::Move(number)), Entry::Learner, Victims::LeaderWithLearners, Harm::Cut)
    });
    passes(plan, &["ambush-at-learner"]);
}

#[test]
fn logs_are_trimmed_beside_slow_flushes() {
    let mut plan =
        Plan { clients: 4, pace: Pace { sync_ms_max: 2, work_ms_max: 200 }, ..plan(&[], 4_000) };
    plan.retention.entries_per_group = 16;
    plan.retention.every_ms = 100;
    plan.extras.insert(Extra::Flushes);
    passes(plan, &["flush-waits-for-running-flush"]);
}

#[test]
fn effects_follow_their_causes_between_leaders_whose_clocks_differ() {
    let mut plan = Plan {
        partitions: 3,
        clients: 12,
        client_hosts: 3,
        ..plan(&[Kind::ClockJump, Kind::Stall], 4_000)
    };
    // Writes queue up at a stalled leader, and then share a batch.
    let stall = |number: usize| What::Stall {
        nodes: 0b111,
        partition: Some(PartitionId(2 + number as u64 % 3)),
    };
    repeat(&mut plan, 250, 200, |number| {
        if number == 0 { What::Jump { node: 0, by_ms: 10_000 } } else { stall(number) }
    });
    passes(plan, &[]);
}

#[test]
fn a_replica_that_missed_a_merge_installs_a_snapshot() {
    let mut plan = Plan { partitions: 3, clients: 4, ..plan(&[Kind::Ambush], 12_000) };
    plan.retention.entries_per_group = 16;
    plan.retention.every_ms = 100;
    // Even seeds keep the log for an absent replica.
    plan.seed |= 1;
    let harm = Harm::Crash(Death::PowerCut);
    repeat(&mut plan, 6_000, 4_500, |number| {
        ambush(Some(Order::Merge(0)), Entry::Absorb, Victims::Follower(number), harm)
    });
    passes(plan, &["snapshot-skips-merge"]);
}
