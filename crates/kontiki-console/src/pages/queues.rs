//! The queues, and the jobs of one queue in each state.

use std::time::Duration;

use futures::future::join_all;
use kontiki_client::{Client, Error, ErrorKind};
use kontiki_recipes::inspect::{Kind, queue_exists};
use kontiki_recipes::{JobState, ListedJob, ListedSchedule, Queue, QueueStats};
use maud::{Html, html};
use tokio::time::timeout;

use super::PageContent;
use super::names::{self, Names};
use crate::layout::{self, Tone};
use crate::query::Query;
use crate::{clock, text};

const JOBS_MAX: usize = 25;
/// How long the list waits for the figures of its queues.
const STATS_BUDGET: Duration = Duration::from_millis(500);

/// A state of jobs, as a page shows it.
struct Tab {
    state: JobState,
    /// The value of the parameter `state`.
    name: &'static str,
    title: &'static str,
    /// What [`ListedJob::at`] means in this state.
    time: &'static str,
    count: fn(&QueueStats) -> u64,
}

static TABS: [Tab; 4] = [
    Tab {
        state: JobState::Due,
        name: "due",
        title: "Due",
        time: "Due since",
        count: |stats| stats.due,
    },
    Tab {
        state: JobState::Delayed,
        name: "delayed",
        title: "Delayed",
        time: "Due at",
        count: |stats| stats.delayed,
    },
    Tab {
        state: JobState::Running,
        name: "running",
        title: "Running",
        time: "Started",
        count: |stats| stats.running,
    },
    Tab {
        state: JobState::Dead,
        name: "dead",
        title: "Dead",
        time: "Pushed",
        count: |stats| stats.dead,
    },
];

impl Tab {
    fn figure(&self, stats: &QueueStats) -> String {
        text::count((self.count)(stats), stats.is_partial)
    }
}

fn oldest_due(stats: &QueueStats) -> String {
    stats.oldest_due.map_or_else(|| "–".to_owned(), |age| text::duration(age.as_millis() as u64))
}

pub(super) async fn list(client: &Client, query: &Query) -> Result<Html, Error> {
    let found = Names::find(client, query, Kind::Queue).await?;
    let reads: Vec<_> = found.names.iter().map(|name| summary(client, query, name)).collect();
    let rows = join_all(reads).await;
    let headings = ["Queue", ">Due", ">Delayed", ">Running", ">Dead", ">Oldest due"];
    Ok(html! {
        h1 { "Queues" } (found.render(query, &headings, html! { @for row in &rows { (row) } }))
    })
}

/// A queue whose jobs cannot be counted is still listed.
async fn summary(client: &Client, query: &Query, name: &[u8]) -> Html {
    let queue = Queue::new(client, name);
    let stats = timeout(STATS_BUDGET, queue.stats()).await.ok().and_then(Result::ok);
    html! {
        tr {
            td.wide {
                a href=(query.link("queue").with("key", name)) { (layout::key(name)) }
                @if stats.as_ref().is_some_and(|stats| stats.is_paused) {
                    " " (layout::pill(Tone::Warning, "paused"))
                }
            }
            @if let Some(stats) = &stats {
                @for tab in &TABS { td.number { (tab.figure(stats)) } }
                td.number { (oldest_due(stats)) }
            } @else {
                td.number.muted colspan="5" { "not counted; see its page" }
            }
        }
    }
}

pub(super) async fn one(client: &Client, query: &Query) -> Result<PageContent, Error> {
    let heading = names::heading(query, "Queue");
    if !queue_exists(client, &query.key).await? {
        return Ok(PageContent::Missing(
            html! { (heading) (layout::notice(Tone::Note, "There is no such queue", "")) },
        ));
    }

    let queue = Queue::new(client, &query.key);
    let stats = queue.stats().await?;
    let schedules = queue.schedules().await?;
    let tab = chosen_tab(query, &stats)?;

    let after = Some(&query.from[..]).filter(|from| !from.is_empty());
    let is_empty = (tab.count)(&stats) == 0 && !stats.is_partial;
    let mut jobs = if is_empty {
        Vec::new()
    } else {
        queue.jobs(tab.state, after, JOBS_MAX as u64 + 1).await?
    };
    let has_more = jobs.len() > JOBS_MAX;
    jobs.truncate(JOBS_MAX);

    let link =
        |tab: &Tab| query.link("queue").with("key", &query.key).with("state", tab.name.as_bytes());
    let headings = ["Job", "Order key", tab.time, ">Failures", "Body, and last error"];
    Ok(PageContent::Page(html! {
        (heading)
        @if stats.is_paused {
            (layout::notice(
                Tone::Warning,
                "The queue is paused",
                "No job starts until `kontiki queue resume`.",
            ))
        }
        dl.tiles.compact {
            @for other in &TABS {
                div.card.chosen[other.state == tab.state] {
                    dt { (other.title) }
                    dd { a href=(link(other)) { (other.figure(&stats)) } }
                }
            }
            (layout::tile("Oldest due", &oldest_due(&stats)))
        }
        @if !schedules.is_empty() {
            h2 { "Schedules" }
            (layout::table(
                &["Schedule", "Cron", "Zone", "Last tick (UTC)", "Next tick (UTC)"],
                html! { @for schedule in &schedules { (schedule_row(schedule)) } },
            ))
        }
        h2 { (tab.title) " jobs" }
        @if jobs.is_empty() {
            (layout::empty(&format!("There are no {} jobs here.", tab.name)))
        } @else {
            (layout::table(&headings, html! { @for job in &jobs { (row(job)) } }))
            @if tab.state == JobState::Dead {
                p.muted {
                    code { "kontiki queue retry" }
                    " runs a dead job again, and " code { "kontiki queue cancel" } " removes it."
                }
            }
        }
        @if let Some(last) = jobs.last().filter(|_| has_more) {
            (layout::more(&link(tab).with("from", &last.key), "Next page"))
        }
    }))
}

/// Without a choice, the dead jobs come first, because they need an operator.
fn chosen_tab(query: &Query, stats: &QueueStats) -> Result<&'static Tab, Error> {
    let Some(name) = &query.state else {
        let dead_first = TABS.iter().filter(|tab| tab.state == JobState::Dead);
        return Ok(dead_first.chain(&TABS).find(|tab| (tab.count)(stats) > 0).unwrap_or(&TABS[0]));
    };
    let why = || {
        format!(
            "`{}` is not a state of jobs; give due, delayed, running or dead",
            text::short(name.as_bytes(), 64)
        )
    };
    TABS.iter()
        .find(|tab| tab.name == name.as_str())
        .ok_or_else(|| Error::new(ErrorKind::Invalid, why()))
}

fn row(listed: &ListedJob) -> Html {
    let job = &listed.job;
    html! {
        tr {
            td { code { (job.number) } }
            td { (layout::key(&job.order_key)) }
            td.muted { (text::time(clock::ms_of(listed.at))) }
            td.number { (job.failures) }
            td.wide {
                (layout::preview(&job.body, 1024))
                @if !listed.error.is_empty() {
                    div.error { (layout::preview(listed.error.as_bytes(), 1024)) }
                }
            }
        }
    }
}

fn schedule_row(schedule: &ListedSchedule) -> Html {
    let time = |time| text::time(clock::ms_of(time));
    html! {
        tr {
            td.wide { (layout::key(schedule.name.as_bytes())) }
            td { code { (schedule.cron) } }
            td { (schedule.zone) }
            td.muted { (schedule.last.map_or_else(|| "–".to_owned(), time)) }
            td { (time(schedule.next)) }
        }
    }
}
