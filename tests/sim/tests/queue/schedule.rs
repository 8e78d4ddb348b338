//! A schedule that deploys keep changing, and its rules.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kontiki_client::toolkit::moving_clock_at;
use kontiki_client::{Client, ScanOptions, WriteBatch};
use kontiki_recipes::{Job, Queue};
use kontiki_testing::Outcome;
use kontiki_types::Version;

pub(super) const NAME: &str = "tick";
pub(super) const PERIOD: Duration = Duration::from_secs(1);

/// The ticks that the schedule has listed as its last.
pub(super) type Ticks = BTreeSet<SystemTime>;

/// Declares one of several definitions, which all have the same ticks. Checks that a tick which was
/// due has been pushed, or is still due.
pub(super) async fn declare(client: &Client, queue: &Queue, variant: u64) -> Outcome<Ticks> {
    let before = queue.schedules().await?.pop();
    let now = client.write(moving_clock_at(b"q/.queue/schedule/tick")).await?.version;
    let zone = if variant.is_multiple_of(2) { "UTC" } else { "Asia/Kolkata" };
    queue.every(NAME, "* * * * * *", zone, format!("variant {variant}")).await?;

    let after = queue.schedules().await?.pop().ok_or("ticks: the schedule is not listed")?;
    let due = before.filter(|before| before.next <= UNIX_EPOCH + Duration::from_millis(now.ms()));
    if let Some(due) = due.filter(|due| due.last == after.last && due.next != after.next) {
        return Err(format!("ticks: a change has dropped the tick of {due:?}").into());
    }
    Ok(after.last.into_iter().collect())
}

/// Records the version at which the job was pushed.
pub(super) fn run(job: &Job) -> WriteBatch {
    WriteBatch::new().append("ticks/", (job.number >> 24).to_string())
}

/// Checks that each listed tick has a job, and that no stretch of time has more jobs than ticks.
/// The first of them may be a late one.
pub(super) async fn check_ticks(
    client: &Client,
    listed: &Ticks,
    has_jumps: bool,
    took: Duration,
) -> Outcome {
    let mut periods = Vec::new();
    for row in client.scan(ScanOptions::prefix("ticks/")).fetch().await? {
        let pushed = Version(String::from_utf8_lossy(&row.value).parse()?);
        periods.push(u128::from(pushed.ms()) / PERIOD.as_millis());
    }
    periods.sort_unstable();
    if periods.len() < listed.len() {
        return Err(format!("ticks: {} jobs have run for {listed:?}", periods.len()).into());
    }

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
