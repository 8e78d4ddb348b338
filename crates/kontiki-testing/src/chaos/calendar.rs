//! Makes schedules and delayed jobs come due, by setting all wall clocks forward together.
//!
//! Timers, leases and TTLs do not follow the wall clock, so a skip costs no simulated time. Idle
//! sessions and old versions do follow it, and expire as they would in that time.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kontiki_client::Client;
use kontiki_recipes::inspect::{QUEUE_MARKER, wake_workers};
use kontiki_recipes::{JobState, Queue};
use kontiki_types::{Error, key};
use tokio::time::sleep;

use super::describe;
use super::injector::Observers;
use super::timeline::Kind;
use crate::clock;
use crate::clock::millis;

/// What is due within this time needs no skip.
const NEAR_MS: u64 = 5_000;
/// Delayed jobs share a date if they are due within this time after the first.
const BATCH_MS: u64 = 60_000;
/// The time between two skips, in which their jobs run.
const PAUSE: Duration = Duration::from_secs(4);
/// The number of skips that let every date come once.
const ROUND_SKIPS_MAX: usize = 4;
/// The number of jobs that are listed of each state.
const JOBS_MAX: u64 = 1_000;
/// The pause after an error.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// A time at which work is due.
struct Date {
    at_ms: u64,
    is_schedule: bool,
    what: String,
}

pub(super) struct Calendar {
    /// A client without faults.
    pub(super) client: Client,
    pub(super) observers: Observers,
}

impl Calendar {
    /// Returns the service's queues, each with its name in a report.
    fn queues(&self) -> Vec<(String, Queue)> {
        let jobs = self.observers.jobs.lock();
        let queues = jobs.queues.iter().map(|(namespace, name)| {
            let prefix = key::internal(*namespace, &[name, QUEUE_MARKER.as_bytes()].concat());
            let client = self.client.rpc().in_namespace(*namespace);
            (describe::name(&prefix), Queue::new(&client, name))
        });
        queues.collect()
    }

    /// Returns the next date of each schedule and of each queue's delayed jobs, earliest first.
    async fn dates(&self) -> Vec<Date> {
        let mut dates = Vec::new();
        for (name, queue) in self.queues() {
            // A queue that cannot be read now gets its turn later.
            for schedule in queue.schedules().await.unwrap_or_default() {
                let what = format!("the schedule {} is", describe::word(schedule.name.as_bytes()));
                dates.push(Date { at_ms: wall_ms(schedule.next), is_schedule: true, what });
            }

            let delayed = queue.jobs(JobState::Delayed, None, JOBS_MAX).await.unwrap_or_default();
            let times = delayed.iter().map(|job| wall_ms(job.at)).filter(|at_ms| is_far(*at_ms));
            if let Some(at_ms) = next_date_ms(times.collect()) {
                dates.push(Date { at_ms, is_schedule: false, what: format!("jobs of {name} are") });
            }
        }
        dates.retain(|date| is_far(date.at_ms));
        dates.sort_by_key(|date| date.at_ms);
        dates
    }

    fn skip_to(&self, date: &Date) {
        let by_ms = date.at_ms.saturating_sub(clock::wall_us() / 1000);
        if by_ms == 0 {
            return;
        }
        clock::skip_ms(by_ms);

        let hours = by_ms / 3_600_000;
        let minutes = by_ms / 60_000 % 60;
        let seconds = by_ms / 1000 % 60;
        let text =
            format!("all clocks skip {hours}:{minutes:02}:{seconds:02} h, until {} due", date.what);
        self.observers.timeline.add(None, Kind::Skip, &text);

        // The task outlasts its caller, because workers that miss a skip would run their jobs late.
        for (_, queue) in self.queues() {
            tokio::spawn(async move {
                while wake(&queue).await.is_err_and(|error| error.is_transient()) {
                    sleep(RETRY_AFTER).await;
                }
            });
        }
    }

    /// Lets every date come once, in order. If there are many, the earliest come together.
    pub(super) async fn skip_to_each(&self) {
        let dates = self.dates().await;
        for date in &dates[dates.len().saturating_sub(ROUND_SKIPS_MAX)..] {
            self.skip_to(date);
            sleep(PAUSE / 2).await;
        }
    }

    /// Skips to the dates in turn, so that a frequent one does not keep a rare one from coming.
    pub(super) async fn skip_in_turn(&self) {
        for turn in 0..=usize::MAX {
            let dates = self.dates().await;
            if !dates.is_empty() {
                self.skip_to(&dates[turn % dates.len()]);
            }
            sleep(PAUSE).await;
        }
    }

    /// Skips to the delayed jobs in their order, also to those that they push. Each schedule comes
    /// due once, for what the last operations have left. Further ticks might purge the evidence of
    /// a bug.
    pub(super) async fn catch_up(&self) {
        self.skip_to_each().await;
        loop {
            if let Some(date) = self.dates().await.iter().find(|date| !date.is_schedule) {
                self.skip_to(date);
            }
            sleep(PAUSE / 2).await;
        }
    }

    /// Describes the jobs that are not complete, with a phrase for each queue and state.
    pub(super) async fn unfinished(&self) -> Vec<String> {
        let states = [
            (JobState::Dead, "dead"),
            (JobState::Running, "running"),
            (JobState::Due, "waiting for a worker"),
            (JobState::Delayed, "not yet due"),
        ];
        let mut phrases = Vec::new();
        for (name, queue) in self.queues() {
            for (state, words) in states {
                let jobs = queue.jobs(state, None, JOBS_MAX).await.unwrap_or_default();
                let Some(first) = jobs.first() else { continue };
                let job = self.observers.timeline.job(first.job.number);
                let error = first.error.lines().next().map(|error| format!(" ({error})"));
                let error = error.unwrap_or_default();
                phrases.push(format!("{name}: {} {words}, such as {job}{error}", jobs.len()));
            }
        }
        phrases
    }
}

/// Returns how far to skip for the delayed jobs that are due at these times. Up to three dates come
/// one by one. Of more, a skip covers half, so that a few skips reach the last.
fn next_date_ms(mut times_ms: Vec<u64>) -> Option<u64> {
    times_ms.sort_unstable();
    let mut dates_ms = Vec::new();
    let mut rest = &times_ms[..];
    while let Some(first_ms) = rest.first() {
        let (batch, later) = rest.split_at(rest.partition_point(|ms| *ms <= first_ms + BATCH_MS));
        dates_ms.extend(batch.last().copied());
        rest = later;
    }
    dates_ms.get(dates_ms.len().saturating_sub(2) / 2).copied()
}

async fn wake(queue: &Queue) -> Result<(), Error> {
    let mut order_keys = Vec::new();
    for state in [JobState::Delayed, JobState::Due] {
        let jobs = queue.jobs(state, None, JOBS_MAX).await?;
        order_keys.extend(jobs.into_iter().map(|listed| listed.job.order_key));
    }
    order_keys.sort_unstable();
    order_keys.dedup();
    wake_workers(queue, &order_keys).await
}

fn wall_ms(time: SystemTime) -> u64 {
    millis(time.duration_since(UNIX_EPOCH).unwrap_or_default())
}

fn is_far(at_ms: u64) -> bool {
    at_ms > clock::wall_us() / 1000 + NEAR_MS
}
