//! A schedule that deploys keep changing, and its rules.

use std::time::Duration;

use kontiki_client::{Client, ScanOptions, WriteBatch};
use kontiki_recipes::{Job, Queue};
use kontiki_testing::Outcome;
use kontiki_types::Version;

pub(super) const NAME: &str = "tick";
pub(super) const PERIOD: Duration = Duration::from_secs(1);

/// Declares one of several definitions, which all have the same ticks.
pub(super) async fn declare(queue: &Queue, variant: u64) -> Outcome {
    let zone = if variant.is_multiple_of(2) { "UTC" } else { "Asia/Kolkata" };
    Ok(queue.every(NAME, "* * * * * *", zone, format!("variant {variant}")).await?)
}

/// Records the version at which the job was pushed.
pub(super) fn run(job: &Job) -> WriteBatch {
    WriteBatch::new().append("ticks/", (job.number >> 24).to_string())
}

/// Checks that no stretch of time has more jobs than ticks. The first of them may be a late one.
pub(super) async fn check_ticks(client: &Client, has_jumps: bool, took: Duration) -> Outcome {
    let mut periods = Vec::new();
    for row in client.scan(ScanOptions::prefix("ticks/")).fetch().await? {
        let pushed = Version(String::from_utf8_lossy(&row.value).parse()?);
        periods.push(u128::from(pushed.ms()) / PERIOD.as_millis());
    }
    periods.sort_unstable();

    let is_crowded = |first: usize| {
        (first..periods.len())
            .any(|last| periods[last] - periods[first] + 1 < (last - first) as u128)
    };
    let has_too_many = match has_jumps {
        true => periods.len() as u128 > took.as_millis() / PERIOD.as_millis() + 1,
        false => (0..periods.len()).any(is_crowded),
    };
    match has_too_many {
        true => Err(format!("ticks: jobs were pushed in the periods {periods:?}").into()),
        false => Ok(()),
    }
}
