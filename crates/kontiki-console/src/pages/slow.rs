//! The slow calls of all nodes, newest first, each with a bar that divides its duration among its
//! stages.

use std::cmp::Reverse;

use kontiki_client::admin::{CallReport, Millis, StageTime};
use kontiki_client::{Client, Error, ErrorKind};
use maud::{Html, html};

use crate::clock::now_ms;
use crate::layout::{self, Tone};
use crate::text;

const ROWS_MAX: usize = 200;
/// The width and the height of a bar, in pixels.
const WIDTH: f64 = 120.0;
const HEIGHT: f64 = 10.0;

const NOTHING: &str = "No slow call has been recorded. A call that takes longer than its node's \
                       threshold, 250 ms by default, appears here with the disk, peer or lock that \
                       it waited for.";

pub(super) async fn page(client: &Client) -> Result<Html, Error> {
    let answers = client.slow_calls().await?;
    let has_answer = answers.iter().any(|(_, answer)| answer.is_ok());
    let mut all = Vec::new();
    let mut missing = Vec::new();
    for (node, answer) in answers {
        match answer {
            Ok(calls) => all.extend(calls.into_iter().rev().map(|call| (node.id, call))),
            Err(error) if !has_answer || error.kind() == ErrorKind::Denied => return Err(error),
            Err(_) => missing.push(format!("The slow calls of {} are missing.", node.id)),
        }
    }

    all.sort_by_key(|(_, call)| Reverse(call.ended_ms));
    let now_ms = now_ms();
    let rows = all.iter().take(ROWS_MAX).map(|(node, call)| {
        html! {
            tr {
                th { (node) }
                td.number title=(text::time(call.ended_ms)) {
                    (text::duration(now_ms.saturating_sub(call.ended_ms)))
                }
                td { (call.operation) }
                td { @if let Some(partition) = call.partition { (partition) } @else { "–" } }
                td.number { (Millis::from(call.took)) }
                td {
                    @if let Some(kind) = &call.error {
                        (layout::pill(Tone::Critical, kind))
                    } @else { "–" }
                }
                td { (bar(call)) }
                td.wide { @for time in call.notable_stages() { (described(time)) } }
            }
        }
    });

    let headings =
        ["Node", ">Age", "Operation", "Partition", ">Duration", "Error", "Shares", "Stages"];
    Ok(html! {
        h1 { "Slow calls" small { "where their time went, newest first" } }
        @if !missing.is_empty() { (layout::incomplete(&missing.join(" "))) }
        (layout::table_or(NOTHING, &headings, rows))
        @if all.len() > ROWS_MAX {
            p.muted { "These are the newest " (ROWS_MAX) " of " (all.len()) " calls." }
        }
    })
}

fn bar(call: &CallReport) -> Html {
    let total = call.notable_stages().map(|time| time.took.as_secs_f64()).sum::<f64>();
    let parts = call.notable_stages().scan(0.0, |end, time| {
        let start = *end;
        let width = time.took.as_secs_f64() / total * WIDTH;
        *end += width;
        Some((time.stage.name(), format!("{start:.1}"), format!("{width:.1}")))
    });
    html! {
        // Screen readers skip the bar, because the next cell says the same in words.
        svg.shares width=(WIDTH) height=(HEIGHT) role="presentation" {
            @for (name, x, width) in parts {
                rect class={ "stage " (name) } x=(x) width=(width) height=(HEIGHT) {}
            }
        }
    }
}

fn described(time: &StageTime) -> Html {
    html! {
        div {
            i class={ "stage " (time.stage.name()) } {}
            (time.stage.name()) " " (Millis::from(time.took))
            @if !time.cause.is_empty() { " " span.muted { "(" (time.cause) ")" } }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kontiki_client::admin::Stage;

    use super::*;

    #[test]
    fn the_notable_stages_fill_the_bar_side_by_side() {
        let mut call = CallReport::new("write", Duration::from_millis(401));
        for (stage, ms) in [(Stage::Queue, 100), (Stage::Commit, 300), (Stage::Apply, 1)] {
            call.add(StageTime::new(stage, Duration::from_millis(ms), ""));
        }
        let bar = bar(&call).into_string();
        assert!(bar.contains(r#"class="stage commit" x="0.0" width="90.0""#), "{bar}");
        assert!(
            bar.contains(r#"class="stage queue" x="90.0" width="30.0""#) && !bar.contains("apply"),
            "{bar}"
        );
    }
}
