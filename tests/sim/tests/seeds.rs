//! The seeds of every test run: some that have found a bug, eleven fixed ones, and new ones, whose numbers are printed.
//! `make sweep` runs more.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a test that starts the program under test")]

use std::collections::BTreeSet;
use std::io::Write as _;
use std::process::{Command, Output};
use std::time::{SystemTime, UNIX_EPOCH};

use kontiki_sim::faults::Kind;
use kontiki_sim::plan::{Cuts, Plan};

/// Seeds with a history. Each has failed once, with what its line says.
/// Code that changes may change what a seed does: then it is a seed like any other.
const REGRESSIONS: &[(&str, &str)] = &[
    ("3", "a stream of entries went on behind a gap when the log was purged under it"),
    ("19", "clients did not forget a leader whose replica was moved away, and never asked the third"),
    (
        "191048201",
        "a snapshot that ended in the middle of a follower's log, which had been caught up without its leader's knowing",
    ),
    ("20109", "the simulator itself: what a node had held whose log rots was asked for when nobody ran any more"),
    ("116", "two nodes that had lost the system partition told each other for ever what was so before"),
    ("83", "a replica that had applied its own removal was not deleted: the map was not newer than it"),
    ("5052", "a stream of entries behind a purge sent nothing for ever"),
    ("157122726", "an older copy of a node that was refused, and started again within a second, passed for a newer start"),
    ("43000008", "a replica was removed while the log failed, and its successor found its entries"),
    ("45000110", "two nodes that had lost their disks could not join again: a change of replicas waited for both"),
    ("47000056", "three of four nodes were allowed to leave: each counted on the same free node"),
    ("47000949", "first members restarted after the system partition had moved to later ones, and found no map"),
    ("51000063", "a former replica of a partition that was merged just after a move answered a read with a token"),
    ("200", "the simulator itself: a node that was decommissioned and then emptied may take itself for a first member"),
];
/// Seeds that together have every kind of fault.
const FIXED: std::ops::Range<u64> = 100..111;
/// How long new seeds are drawn, and how many at most.
const FRESH_SECONDS: u64 = 60;
const FRESH_MAX: u64 = 1000;

fn sim(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_sim")).args(args).output().expect("the program starts")
}

/// Prints a seed that fails with the command that replays it.
fn sweep(from: u64, seeds: u64, more: &[&str]) {
    let (from, seeds) = (from.to_string(), seeds.to_string());
    let output = sim(&[&["sweep", "--from", &from, "--seeds", &seeds, "--jobs", "2"][..], more].concat());
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{said}{}", String::from_utf8_lossy(&output.stderr));
    println!("{said}");
}

#[test]
fn seeds_that_have_found_something_find_nothing_now() {
    for (seed, what) in REGRESSIONS {
        let output = sim(&["run", "--quiet", "--seed", seed]);
        assert!(output.status.success(), "seed {seed} ({what}):\n{}", String::from_utf8_lossy(&output.stdout));
    }
}

#[test]
fn fixed_seeds_have_every_kind_of_fault() {
    // A kind that a seed has is there at least once.
    let there: BTreeSet<_> = FIXED.flat_map(|seed| Plan::draw(seed, &Cuts::default()).kinds).collect();
    let missing: Vec<_> = Kind::all().filter(|kind| !there.contains(kind)).map(Kind::name).collect();
    assert!(missing.is_empty(), "in none of the seeds: {missing:?}; choose others");
}

#[test]
fn fixed_seeds_find_nothing() {
    sweep(FIXED.start, FIXED.end - FIXED.start, &[]);
}

#[test]
fn writes_resume_beside_a_disk_that_hangs() {
    sweep(1, 6, &["--only", "sync-hang,write-hang,read-hang"]);
}

#[test]
fn fresh_seeds_find_nothing() {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
    let from = now.as_micros() as u64 % 1_000_000_000 + 1_000_000;
    // Not by a macro: the test runner keeps what those print to itself, unless the test fails.
    let told = format!("\nsim: fresh seeds from {from} on, for {FRESH_SECONDS} s\n");
    std::io::stderr().write_all(told.as_bytes()).expect("somebody listens");
    sweep(from, FRESH_MAX, &["--within", &FRESH_SECONDS.to_string()]);
}

#[test]
fn a_seed_gives_one_trace_and_entropy_would_give_two() {
    let equal = sim(&["meta", "--seeds", "1", "--from", "7"]);
    assert!(equal.status.success(), "{}", String::from_utf8_lossy(&equal.stdout));
    let unseeded = sim(&["meta", "--seeds", "1", "--from", "7", "--unseeded"]);
    assert!(!unseeded.status.success(), "a comparison that cannot fail proves nothing");
}
