//! `queue`: lists queues and jobs, and changes them through the calls that applications have too.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use clap::ValueEnum as _;
use futures::{StreamExt as _, stream};
use kontiki::{Client, Error};
use kontiki_recipes::inspect::{Kind, queue_exists};
use kontiki_recipes::{JobState, ListedJob, ListedSchedule, Queue, QueueStats};
use serde_json::{Value, json};

use super::keys::read_value;
use super::names::Names;
use crate::args::recipes::{PushArgs, QueueCommand, QueueName, State};
use crate::args::{OutputFormat, Source};
use crate::encoding::show_text;
use crate::failure::Failure;
use crate::log::note;
use crate::output::{self, Listing, Output, Stop, or_dash};
use crate::values::{counted, show_ms, timestamp};

const PAGE_JOBS: u64 = 256;
const SHOWN_DEAD_LETTERS: u64 = 10;
const READS_AT_ONCE: usize = 4;
const QUEUE_HEADER: [&str; 7] =
    ["QUEUE", "STATE", "DUE", "DELAYED", "RUNNING", "DEAD", "OLDEST DUE"];
const JOB_HEADER: [&str; 7] = ["JOB", "STATE", "ORDER KEY", "FAILURES", "TIME", "ERROR", "BODY"];
const SCHEDULE_HEADER: [&str; 5] = ["SCHEDULE", "CRON", "ZONE", "LAST TICK", "NEXT TICK"];

/// A queue, and how it is printed.
struct Named {
    queue: Queue,
    name: Bytes,
    output: Output,
}

/// The jobs in some states, page by page.
struct Pages<'q> {
    queue: &'q Queue,
    states: &'q [State],
    after: Option<Bytes>,
}

impl<'q> Pages<'q> {
    fn new(queue: &'q Queue, states: &'q [State]) -> Self {
        Self { queue, states, after: None }
    }

    /// Returns up to `limit` jobs and maybe none, or `None` after the last page.
    async fn next(&mut self, limit: u64) -> Result<Option<Vec<ListedJob>>, Error> {
        let Some((state, later)) = self.states.split_first() else { return Ok(None) };
        let state = match state {
            State::Dead => JobState::Dead,
            State::Due => JobState::Due,
            State::Running => JobState::Running,
            State::Delayed => JobState::Delayed,
        };

        let jobs = self.queue.jobs(state, self.after.as_deref(), limit).await?;
        self.after =
            jobs.last().filter(|_| jobs.len() as u64 == limit).map(|last| last.key.clone());
        if self.after.is_none() {
            self.states = later;
        }
        Ok(Some(jobs))
    }
}

pub async fn run(client: &Client, output: Output, command: QueueCommand) -> Result<(), Stop> {
    let existing = async |typed: QueueName| Named::existing(client, output, &typed).await;
    match command {
        QueueCommand::List { prefix } => {
            let prefix = output.encoding.decode_key("prefix", &prefix.unwrap_or_default())?;
            list(client, output, &prefix).await
        }
        QueueCommand::Show(queue) => existing(queue).await?.show().await,
        QueueCommand::Jobs { queue, state, limit } => {
            existing(queue).await?.jobs(state, limit).await
        }
        QueueCommand::Push(asked) => push(client, output, asked).await,
        QueueCommand::Retry { queue, number: None, .. } => {
            existing(queue).await?.retry_dead().await
        }
        QueueCommand::Retry { queue, number: Some(number), order_key, .. } => {
            existing(queue).await?.retry(number, order_key).await
        }
        QueueCommand::Cancel { queue, number, order_key } => {
            existing(queue).await?.cancel(number, order_key).await
        }
        QueueCommand::Pause(queue) => {
            let named = existing(queue).await?;
            named.queue.pause().await?;
            named.confirm("paused", json!({ "paused": true }))
        }
        QueueCommand::Resume(queue) => {
            let named = existing(queue).await?;
            named.queue.resume().await?;
            named.confirm("resumed", json!({ "paused": false }))
        }
        QueueCommand::Unschedule { queue, schedule } => {
            existing(queue).await?.unschedule(&schedule).await
        }
    }
}

async fn list(client: &Client, output: Output, prefix: &[u8]) -> Result<(), Stop> {
    let mut listing = Listing::new(output, &QUEUE_HEADER);
    let mut names = Names::new(client, output, Kind::Queue, prefix);
    while let Some(names) = names.next().await? {
        let reads = stream::iter(names).map(|name| async move {
            let named = Named::new(client, output, name);
            let stats = named.queue.stats().await;
            (named, stats)
        });

        let mut reads = std::pin::pin!(reads.buffered(READS_AT_ONCE));
        while let Some((named, stats)) = reads.next().await {
            match stats {
                Ok(stats) => {
                    listing.push(|| named.stats_cells(&stats), || named.stats_json(&stats))?
                }
                // One queue that cannot be read must not hide the others.
                Err(error) => listing.push(
                    || vec![output.key(&named.name), error.to_string()],
                    || named.with_name(json!({ "error": error.to_string() })),
                )?,
            }
        }
        listing.flush()?;
    }
    listing.finish("there is no queue")
}

async fn push(client: &Client, output: Output, asked: PushArgs) -> Result<(), Stop> {
    let encoding = output.encoding;
    let named = Named::new(client, output, encoding.decode_key("name", &asked.queue.queue)?);
    let order_key = encoding.decode_key("order key", &asked.order_key)?;
    let body = read_value(Source::of(asked.body, asked.body_file, encoding)?).await?;

    let number =
        named.queue.push_after(asked.delay.unwrap_or(Duration::ZERO), order_key, body).await?;
    named.confirm(&format!("pushed job {number} to"), json!({ "number": number.to_string() }))
}

impl Named {
    fn new(client: &Client, output: Output, name: Bytes) -> Self {
        Self { queue: Queue::new(client, &name), name, output }
    }

    /// Refuses an unknown name, so that a typing mistake does not look like an empty or a paused
    /// queue.
    async fn existing(client: &Client, output: Output, typed: &QueueName) -> Result<Self, Stop> {
        let name = output.encoding.decode_key("name", &typed.queue)?;
        if !queue_exists(client, &name).await? {
            return Err(Failure::not_found(format!(
                "there is no queue `{}`; see `kontiki queue list`",
                output.key(&name)
            ))
            .into());
        }
        Ok(Self::new(client, output, name))
    }

    fn with_name(&self, object: Value) -> Value {
        self.output.with_field(object, "queue", &self.name)
    }

    fn confirm(&self, done: &str, object: Value) -> Result<(), Stop> {
        self.output.confirm(
            format!("{done} the queue `{}`", self.output.key(&self.name)),
            self.with_name(object),
        )
    }

    fn stats_cells(&self, stats: &QueueStats) -> Vec<String> {
        let state = if stats.is_paused { "paused" } else { "active" };
        let mut cells = vec![self.output.key(&self.name), state.to_owned()];
        cells.extend(
            [stats.due, stats.delayed, stats.running, stats.dead]
                .map(|count| output::at_least(count, stats.is_partial)),
        );
        cells.push(or_dash(stats.oldest_due.map(|age| show_ms(age.as_millis() as u64))));
        cells
    }

    fn stats_json(&self, stats: &QueueStats) -> Value {
        self.with_name(json!({
            "paused": stats.is_paused,
            "due": stats.due,
            "delayed": stats.delayed,
            "running": stats.running,
            "dead": stats.dead,
            "partial": stats.is_partial,
            "oldest_due_ms": stats.oldest_due.map(|age| age.as_millis() as u64),
        }))
    }

    async fn show(&self) -> Result<(), Stop> {
        let output = self.output;
        let (stats, schedules, dead) = tokio::try_join!(
            self.queue.stats(),
            self.queue.schedules(),
            self.queue.jobs(JobState::Dead, None, SHOWN_DEAD_LETTERS)
        )?;
        let mut tables = vec![output::table(&QUEUE_HEADER, [self.stats_cells(&stats)])];
        if !schedules.is_empty() {
            tables.push(output::table(&SCHEDULE_HEADER, schedules.iter().map(schedule_cells)));
        }
        if !dead.is_empty() {
            tables.push(output::table(&JOB_HEADER, dead.iter().map(|job| job_cells(output, job))));
        }

        let mut object = self.stats_json(&stats);
        object["schedules"] = schedules.iter().map(|one| schedule_json(output, one)).collect();
        object["dead_letters"] = dead.iter().map(|job| job_json(output, job)).collect();
        output.print(tables.join("\n\n"), object)
    }

    async fn jobs(&self, state: Option<State>, limit: u64) -> Result<(), Stop> {
        let output = self.output;
        let limit = if limit == 0 { u64::MAX } else { limit };
        let mut listing = Listing::new(output, &JOB_HEADER);
        let mut pages = Pages::new(
            &self.queue,
            if state.is_some() { state.as_slice() } else { State::value_variants() },
        );

        while listing.count < limit
            && let Some(page) =
                listing.while_waiting(pages.next(PAGE_JOBS.min(limit - listing.count))).await?
        {
            page.iter().try_for_each(|job| {
                listing.push(|| job_cells(output, job), || job_json(output, job))
            })?;
        }

        let is_cut = listing.count == limit && output.format == OutputFormat::Table;
        listing.finish("there is no such job")?;
        if is_cut {
            note("there may be more jobs; --limit 0 lists all");
        }
        Ok(())
    }

    /// Decodes the order key of a job, or else searches the queue for it.
    async fn order_key(&self, number: u128, typed: Option<String>) -> Result<Bytes, Stop> {
        if let Some(typed) = typed {
            return Ok(self.output.encoding.decode_key("order key", &typed)?);
        }

        let found = self.queue.job_by_number(number).await?;
        Ok(found.ok_or_else(|| self.no_job(number))?.job.order_key)
    }

    fn no_job(&self, number: u128) -> Failure {
        Failure::not_found(format!(
            "the queue `{}` has no job {number}; it may have been completed",
            self.output.key(&self.name)
        ))
    }

    async fn retry(&self, number: u128, order_key: Option<String>) -> Result<(), Stop> {
        if !self.queue.retry(self.order_key(number, order_key).await?, number).await? {
            let message = format!(
                "job {number} is neither dead nor waiting for a retry, or it is already complete; \
                 nothing was changed"
            );
            return Err(Failure::not_found(message).into());
        }
        self.confirm(&format!("retried job {number} of"), json!({ "retried": 1 }))
    }

    async fn retry_dead(&self) -> Result<(), Stop> {
        let mut retried = 0_u64;
        let mut pages = Pages::new(&self.queue, &[State::Dead]);
        let retry_all = async {
            while let Some(page) = pages.next(PAGE_JOBS).await? {
                for ListedJob { job, .. } in page {
                    retried += u64::from(self.queue.retry(job.order_key, job.number).await?);
                }
            }
            Ok::<_, Failure>(())
        };
        if let Err(failure) = retry_all.await {
            let failure = if retried > 0 { failure.partly_applied() } else { failure };
            let advice = format!("{retried} jobs were retried: run it again for the rest");
            return Err(failure.with_advice(advice).into());
        }

        let jobs = counted(retried, "job");
        self.confirm(&format!("retried {jobs} of"), json!({ "retried": retried }))
    }

    async fn unschedule(&self, name: &str) -> Result<(), Stop> {
        let shown = show_text(name);
        if self.queue.schedules().await?.iter().all(|listed| listed.name != name) {
            let message = format!(
                "the queue `{}` has no schedule `{shown}`; see `kontiki queue show`",
                self.output.key(&self.name)
            );
            return Err(Failure::not_found(message).into());
        }
        self.queue.unschedule(name).await?;
        self.confirm(&format!("removed the schedule `{shown}` of"), json!({ "unscheduled": name }))
    }

    async fn cancel(&self, number: u128, order_key: Option<String>) -> Result<(), Stop> {
        if !self.queue.cancel(self.order_key(number, order_key).await?, number).await? {
            return Err(self.no_job(number).into());
        }
        self.confirm(&format!("cancelled job {number} of"), json!({ "cancelled": 1 }))
    }
}

fn state_name(state: JobState) -> &'static str {
    match state {
        JobState::Due => "due",
        JobState::Delayed => "delayed",
        JobState::Running => "running",
        JobState::Dead => "dead",
        _ => "unknown",
    }
}

/// Formats a time. A job can be due later than the last time that has a text.
fn show_time(time: SystemTime) -> String {
    format!("{:.0}", timestamp(time))
}

fn job_cells(output: Output, ListedJob { job, state, at, error, .. }: &ListedJob) -> Vec<String> {
    vec![
        job.number.to_string(),
        state_name(*state).to_owned(),
        output.key(&job.order_key),
        job.failures.to_string(),
        show_time(*at),
        if error.is_empty() { "-".to_owned() } else { show_text(error) },
        output.cell(&job.body),
    ]
}

/// The number is a string, because it exceeds the precision of many JSON readers.
fn job_json(output: Output, ListedJob { job, state, at, error, .. }: &ListedJob) -> Value {
    let object = json!({
        "number": job.number.to_string(),
        "state": state_name(*state),
        "failures": job.failures,
        "time": show_time(*at),
        "error": (!error.is_empty()).then_some(error),
    });
    let object = output.with_field(object, "order_key", &job.order_key);
    output.with_field(object, "body", &job.body)
}

fn schedule_cells(schedule: &ListedSchedule) -> Vec<String> {
    let ListedSchedule { name, cron, zone, last, next, .. } = schedule;
    let texts = [name, cron, zone].map(show_text);
    let ticks = [or_dash(last.map(show_time)), show_time(*next)];
    texts.into_iter().chain(ticks).collect()
}

fn schedule_json(output: Output, schedule: &ListedSchedule) -> Value {
    let object = json!({
        "name": schedule.name,
        "cron": schedule.cron,
        "zone": schedule.zone,
        "last": schedule.last.map(show_time),
        "next": show_time(schedule.next),
    });
    output.with_field(object, "body", &schedule.body)
}
