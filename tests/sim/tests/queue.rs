//! Runs a job queue through drawn deploys, crashes, splits, restores and imports, with jobs that
//! fail in every way.
//!
//! ```text
//!   operator   draws the jobs and what happens to the queue
//!   workers    one worker in each node's process, and the jobs' code
//!   schedule   a schedule, and its rules
//!   unique     the pushes of unique jobs, and their rules
//!   history    what was pushed and started, and the rules that it must obey
//! ```

mod history;
mod operator;
mod schedule;
mod unique;
mod workers;

use std::ops::Range;
use std::time::Duration;

use kontiki_testing::Cluster;

fn run(seeds: Range<u64>) {
    let mut failures = Vec::new();
    for seed in seeds {
        // One node is cheaper, and its crash stops all workers and the store at once.
        let builder = Cluster::builder()
            .seed(seed)
            .nodes(if seed.is_multiple_of(2) { 1 } else { 3 })
            .within(Duration::from_secs(600));
        match builder.check(operator::run) {
            Ok(summary) => println!("seed {seed}: {summary}"),
            Err(failure) => {
                println!("{failure}");
                failures.push(seed);
            }
        }
    }
    assert!(failures.is_empty(), "the seeds {failures:?} have failed");
}

#[test]
fn the_rules_hold_in_a_few_seeds() {
    run(0..6);
}

#[test]
#[ignore = "takes minutes; `make drill NAME=jobs`"]
#[allow(clippy::disallowed_methods, reason = "the drill chooses the seeds")]
fn the_rules_hold_in_many_seeds() {
    let number = |name: &str, default: u64| {
        std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
    };
    let first = number("FIRST_SEED", 0);
    run(first..first + number("SEEDS", 300));
}
