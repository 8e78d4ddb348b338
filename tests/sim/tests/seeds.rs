//! The seeds that every test run simulates. They are fixed, so that a run can be repeated; `make drill NAME=seeds` tries new ones.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a test that starts the program under test")]

use std::collections::BTreeSet;
use std::process::{Command, Output};

use kontiki_sim::faults::Kind;
use kontiki_sim::plan::{Cuts, Plan};

/// Seeds that together have every kind of fault.
const FIXED: std::ops::Range<u64> = 100..111;

fn sim(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_sim")).args(args).output().expect("the program starts")
}

/// Runs a sweep. A failing seed is printed with the command that replays it.
fn sweep(from: u64, seeds: u64, more: &[&str]) -> String {
    let (from, seeds) = (from.to_string(), seeds.to_string());
    let output = sim(&[&["sweep", "--from", &from, "--seeds", &seeds, "--jobs", "2"][..], more].concat());
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{said}{}", String::from_utf8_lossy(&output.stderr));
    assert!(total(&said, " linearizable reads on followers") > 0, "no follower has served a read: {said}");
    println!("{said}");
    said.into_owned()
}

fn total(said: &str, what: &str) -> u64 {
    said.lines().find_map(|line| line.strip_suffix(what)?.parse().ok()).unwrap_or(0)
}

#[test]
fn fixed_seeds_have_every_kind_of_fault() {
    // Each kind of fault in a seed's plan occurs at least once.
    let there: BTreeSet<_> = FIXED.flat_map(|seed| Plan::draw(seed, &Cuts::default()).kinds).collect();
    let missing: Vec<_> = Kind::all().filter(|kind| !there.contains(kind)).map(Kind::name).collect();
    assert!(missing.is_empty(), "in none of the seeds: {missing:?}; choose others");
}

#[test]
fn fixed_seeds_find_nothing() {
    let said = sweep(FIXED.start, FIXED.end - FIXED.start, &[]);
    assert!(total(&said, " spans of replica checks") > 0 && total(&said, " rounds of replica checks") > 0, "{said}");
}

#[test]
fn most_fixed_seeds_check_their_replicas_and_some_do_not() {
    let (with, without): (Vec<_>, Vec<_>) = FIXED.partition(|seed| Plan::draw(*seed, &Cuts::default()).check_period_ms.is_some());
    assert!(with.len() > without.len() && !without.is_empty(), "with checks: {with:?}, without: {without:?}");
}

#[test]
fn writes_resume_beside_a_disk_that_hangs() {
    for nodes in ["3", "5"] {
        sweep(
            3,
            2,
            &[
                "--only",
                "sync-hang,write-hang,read-hang",
                "--extras",
                "none",
                "--clients",
                "2",
                "--partitions",
                "2",
                "--nodes",
                nodes,
            ],
        );
    }
}

#[test]
fn many_clients_on_slow_disks_widen_the_window_amid_faults() {
    let faults = "kill,transfer,split,sync-hang";
    let said = sweep(108, 1, &["--only", faults, "--extras", "none", "--partitions", "1", "--clients", "24", "--ms", "6000"]);
    assert!(total(&said, " looks at a wide window of batches") > 0, "{said}");
}

#[test]
fn on_small_machines_the_planner_splits_and_merges_with_its_defaults() {
    let seed = (0..).find(|seed| Plan::draw(*seed, &Cuts::default()).millicores().is_some()).expect("a quarter have them");
    let said = sweep(seed, 1, &["--only", "automatic", "--extras", "none", "--nodes", "3", "--ms", "14000"]);
    assert!(total(&said, " splits by the planner") > 0 && total(&said, " merges by the planner") > 0, "{said}");
}

#[test]
fn decommissioned_nodes_return_once_they_are_readmitted() {
    assert!(Plan::draw(3, &Cuts::default()).readmits());
    let said = sweep(3, 1, &["--only", "leave", "--extras", "none", "--partitions", "1", "--clients", "2", "--ms", "20000"]);
    assert!(total(&said, " readmitted nodes") > 0, "{said}");
}

#[test]
fn a_seed_gives_one_trace_and_entropy_would_give_two() {
    let equal = sim(&["meta", "--seeds", "1", "--from", "7"]);
    assert!(equal.status.success(), "{}", String::from_utf8_lossy(&equal.stdout));
    let unseeded = sim(&["meta", "--seeds", "1", "--from", "7", "--unseeded"]);
    assert!(!unseeded.status.success(), "a comparison that cannot fail proves nothing");
}
