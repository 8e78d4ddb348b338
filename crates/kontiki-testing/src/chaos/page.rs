//! Renders a failed run as one HTML file without scripts: a lane for each node, and below them the list of events.

use std::collections::BTreeSet;

use super::report::Finding;
use super::timeline::{Event, Kind, Trace, seconds};

const STYLE: &str = include_str!("page.css");
/// The approximate number of labels on the time axis.
const TICKS: u64 = 8;
/// The share of a lane that the label of a fault needs. A fault that follows more closely has only its tooltip.
const LABEL_PERCENT: f64 = 9.0;

pub(super) fn render(finding: &Finding) -> String {
    let test = escaped(&finding.test);
    let headline = escaped(&finding.headline);
    let why = escaped(finding.why());
    let command = escaped(&finding.command);
    let lanes = lanes(&finding.trace);
    let list = list(&finding.trace);
    format!(
        r#"<!DOCTYPE html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{test}: {headline}</title>
<style>{STYLE}</style>
<h1>{test}</h1>
<p>{headline}</p>
<pre class="why">{why}</pre>
<h2>Replay</h2>
<pre>{command}</pre>
<h2>Timeline</h2>
<div class="lanes">{lanes}</div>
<p class="legend"><span class="fault">fault</span> <span class="success">operation</span>
<span class="failed">failed operation or call</span> <span class="leader">new leader</span> Each mark links to its event.</p>
<h2>Events</h2>
{list}
</html>
"#
    )
}

fn lanes(trace: &Trace) -> String {
    let end_ms = trace.events.last().map_or(0, |event| event.at_ms).max(1);
    let percent = |ms: u64| ms.min(end_ms) as f64 * 100.0 / end_ms as f64;

    let mut html = String::new();
    for node in trace.events.iter().filter_map(|event| event.node).collect::<BTreeSet<_>>() {
        html += &format!(r#"<b>{node}</b><div class="lane">"#);
        let mut free_from = 0.0;
        for (id, event) in trace.events.iter().enumerate() {
            let class = class(event);
            if class == "plain" || event.node.is_some_and(|other| other != node) {
                continue;
            }
            let left = percent(event.span_ms.start);
            let width = percent(event.span_ms.end) - left;
            let title = escaped(&format!("{}: {}", seconds(event.at_ms), event.text));
            let label = event.fault().filter(|_| left >= free_from).map_or_else(String::new, |(_, fault)| fault.to_string());
            if !label.is_empty() {
                free_from = left + LABEL_PERCENT;
            }
            html += &format!(
                r##"<a href="#e{id}" class="{class}" style="left:{left:.2}%;width:{width:.2}%" title="{title}">{label}</a>"##
            );
        }
        html += "</div>\n";
    }

    html += r#"<b></b><div class="axis">"#;
    for second in (0..=end_ms / 1000).step_by(end_ms.div_ceil(1000 * TICKS) as usize) {
        html += &format!(r#"<span style="left:{:.2}%">{second} s</span>"#, percent(second * 1000));
    }
    html + "</div>"
}

fn list(trace: &Trace) -> String {
    let mut html = String::new();
    let mut ids = 0_usize..;
    for (is_routine, events) in trace.stretches() {
        let rows: String = events.iter().zip(&mut ids).map(|(event, id)| row(event, id)).collect();
        html += &if is_routine { format!("<details><summary>{} more</summary>{rows}</details>", events.len()) } else { rows };
    }
    html
}

fn row(event: &Event, id: usize) -> String {
    let cells = [seconds(event.at_ms), event.place(), event.label(), escaped(&event.text)].join("</span><span>");
    format!("<div id=\"e{id}\" class=\"event {}\"><span>{cells}</span></div>\n", class(event))
}

fn class(event: &Event) -> &'static str {
    match event.kind {
        Kind::Fault(..) => "fault",
        Kind::Leader => "leader",
        Kind::Success => "success",
        Kind::FailedOperation => "failed",
        Kind::FailedCall => "failed call",
        Kind::Repair | Kind::Note | Kind::Phase => "plain",
    }
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}
