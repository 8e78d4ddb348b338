//! Renders the HTML report: the verdict, then its evidence, then the commands that repeat the run.

use kontiki_checker::history::Operation;
use maud::{DOCTYPE, Html, html};

use super::chart::{Time, latency, throughput};
use super::duration;
use super::gaps::{Gap, gaps, summaries};
use super::lanes::lanes;
use super::series::Series;
use crate::judge::{Check, Finding, Judgement, Verdict};
use crate::run::Outcome;

const STYLE: &str = include_str!("style.css");

pub(super) fn page(outcome: &Outcome, history: &[Operation], judgement: &Judgement) -> Html {
    let verdict = judgement.verdict();
    let gaps = gaps(history, &outcome.windows, outcome.stopped_us);
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { "Kontiki chaos: " (verdict) ", seed " (outcome.order.seed) }
                style { (Html::from_already_escaped_const(STYLE)) }
            }
            body {
                main {
                    (head(outcome, judgement, verdict))
                    (anomalies(judgement))
                    (checks(judgement))
                    (charts(outcome, history))
                    (availability(outcome, &gaps))
                    (again(outcome))
                    (around(outcome))
                }
            }
        }
    }
}

fn class(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Pass => "pass",
        Verdict::Undecided => "undecided",
        Verdict::Fail => "fail",
    }
}

fn head(outcome: &Outcome, judgement: &Judgement, verdict: Verdict) -> Html {
    let counts = &judgement.counts;
    let sentence = match verdict {
        Verdict::Pass => "Every promise that was looked at was kept.",
        Verdict::Undecided => "No broken promise was found, but not everything could be judged.",
        Verdict::Fail => "A promise was broken. What shows it is below.",
    };

    let minutes = outcome.ended_us as f64 / 60e6;
    let figures = [
        (counts.lost_writes.to_string(), "acknowledged writes lost", counts.lost_writes > 0),
        (counts.doubled_writes.to_string(), "writes applied twice", counts.doubled_writes > 0),
        (counts.stale_reads.to_string(), "stale reads", counts.stale_reads > 0),
        (grouped(counts.calls), "calls", false),
        (
            grouped((counts.calls as f64 / minutes.max(1e-9)) as u64),
            "calls judged per minute",
            false,
        ),
        (outcome.windows.len().to_string(), "faults", false),
    ];

    html! {
        header class=(class(verdict)) {
            h1 { span class="word" { (verdict) } " Kontiki under faults" }
            p { (sentence) }
        }
        p class="order" {
            "Seed " b { (outcome.order.seed) }
            ", " (outcome.order.nodes) " nodes, " (
                outcome.order.load.partitions
            ) " partitions at the start, "
            (outcome.order.load.callers) " callers for " (
                format!("{:.0} s", outcome.stopped_us as f64 / 1e6)
            ) ". " (outcome.faults_in_words())
        }
        ul class="figures" {
            @for (number, what, is_bad) in &figures {
                li class=(if *is_bad { "bad" } else { "" }) { b { (number) } " " (what) }
            }
        }
        p class="small" {
            (grouped(counts.ok)) " calls acknowledged (" (
                grouped(counts.acknowledged_writes)
            ) " of them writes), " (grouped(counts.refused))
            " conditions that did not hold, " (
                grouped(counts.failed)
            ) " calls certainly without effect, " (grouped(counts.unknown))
            " of which nobody knows whether they took effect."
        }
    }
}

/// Formats 12345 as 12 345.
fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push('\u{202f}');
        }
        text.push(digit);
    }
    text
}

fn anomalies(judgement: &Judgement) -> Html {
    let failed: Vec<&Check> =
        judgement.checks.iter().filter(|check| check.verdict != Verdict::Pass).collect();
    html! {
        @if !failed.is_empty() {
            h2 {
                @if judgement.verdict() == Verdict::Fail { "What is wrong" } @else {
                    "What is undecided"
                }
            }
            @for check in failed {
                section class="anomaly" {
                    h3 {
                        (check.promise) ": " span class=(class(check.verdict)) { (check.verdict) }
                    }
                    @for finding in &check.findings { (anomaly(finding)) }
                    @if check.more > 0 { p { "And " (check.more) " more." } }
                }
            }
        }
    }
}

fn anomaly(finding: &Finding) -> Html {
    let drawing = lanes(&finding.operations);
    html! {
        p class="what" { (finding.what) }
        @if !finding.lanes.is_empty() {
            @if let Some(drawing) = &drawing {
                div class="scroll" { (drawing) }
                p class="legend calls" {
                    span class="key write" {}
                    "a write that was acknowledged " span class="key read" {}
                    "what a read returned "
                    span class="key refused" {}
                    "a condition that did not hold " span class="key open" {}
                    "nobody knows: it may take effect at any time"
                }
            }
            p class="small" {
                (finding.caption)
                @if drawing.is_some() {
                    " Time runs to the right; a call took effect at one moment between its ends. There is no way to choose these moments so that every read
                    returns what was written last: that is what is wrong."
                }
            }
            details {
                summary { @if drawing.is_some() { "the same as text" } @else { "all of it" } }
                pre { (finding.lanes) }
            }
        }
    }
}

fn checks(judgement: &Judgement) -> Html {
    html! {
        h2 { "What was looked at" }
        table {
            thead { tr { th { "promise" } th { "verdict" } th { "judged" } } }
            tbody {
                @for check in &judgement.checks {
                    tr {
                        td { (check.promise) }
                        td { span class=(class(check.verdict)) { (check.verdict) } }
                        td { (check.judged) }
                    }
                }
            }
        }
    }
}

fn charts(outcome: &Outcome, history: &[Operation]) -> Html {
    let time = Time {
        end_us: outcome.stopped_us,
        windows: &outcome.windows,
        healed_us: outcome.healed_us,
    };
    let series = Series::of(history, outcome.stopped_us);
    let legend = html! {
        span class="key p50" {}
        "median " span class="key p99" {} "99 of 100 " span class="key worst" {} "worst "
        span class="key fault" {}
        "fault of nodes " span class="key around" {}
        "fault around them (network, clocks, leaderships) "
    };
    html! {
        h2 { "Over time" }
        p class="small" {
            "Each point is " (
                duration(series.length_us)
            ) ". Numbers above are those of the faults in the list below; the dashed line is where \
               everything was repaired."
        }
        h3 { "Calls per second" }
        (throughput(&time, &series))
        p class="legend" {
            span class="key answered" {}
            "answered " span class="key failed" {}
            "without effect " span class="key unknown" {} "nobody knows "
        }
        h3 { "Latency of writes" }
        (latency(&time, &series, |bucket| &bucket.writes_us))
        p class="legend" { (legend) }
        h3 { "Latency of reads" }
        (latency(&time, &series, |bucket| &bucket.reads_us))
        p class="legend" { (legend) }
    }
}

fn or_never(us: Option<u64>) -> Html {
    html! { @match us { Some(us) => (duration(us)), None => { span class="fail" { "never" } } } }
}

fn availability(outcome: &Outcome, gaps: &[Gap]) -> Html {
    html! {
        h2 { "How long nobody could write" }
        p class="small" {
            "For each fault, in the partition that it hit worst. The gap is the longest time without an acknowledged write from the fault's begin until the
            partition had recovered; the recovery is the time from the fault's end to the first write that was called after it and acknowledged; the gap after
            it is the longest time without an acknowledged write from its end to the next fault of its kind's track. Faults that take a majority away must stop
            writes while they last. Where the next fault begins before a partition has recovered, the time counts for both: look at the list of all faults."
        }
        table class="numbers" {
            thead {
                tr {
                    th { "fault" }
                    th { "times" }
                    th { "gap, median" }
                    th { "gap, worst" }
                    th { "recovery, median" }
                    th { "recovery, worst" } th { "after, median" } th { "after, worst" }
                }
            }
            tbody {
                @for row in summaries(&outcome.windows, gaps) {
                    tr {
                        td { (row.name) }
                        td { (row.count) }
                        td { (duration(row.gap_us.0)) } td { (duration(row.gap_us.1)) }
                        td { (or_never(row.recovery_us.0)) } td { (or_never(row.recovery_us.1)) }
                        td { (duration(row.after_us.0)) } td { (duration(row.after_us.1)) }
                    }
                }
            }
        }
        details {
            summary { "each of the " (outcome.windows.len()) " faults" }
            table class="numbers" {
                thead {
                    tr {
                        th { "#" }
                        th { "fault" }
                        th { "on" } th { "begin" } th { "took" } th { "gap" } th { "recovery" }
                    }
                }
                tbody {
                    @for (at, (window, gap)) in outcome.windows.iter().zip(gaps).enumerate() {
                        tr {
                            td { (at + 1) }
                            td { (window.name) }
                            td { (window.detail) }
                            td { (format!("{:.1} s", window.from_us as f64 / 1e6)) }
                            td { (duration(window.to_us - window.from_us)) }
                            td { (duration(gap.longest_us)) } td { (or_never(gap.recovery_us)) }
                        }
                    }
                }
            }
        }
    }
}

fn again(outcome: &Outcome) -> Html {
    html! {
        h2 { "Again" }
        p class="small" {
            "The same faults at the same times on the same roles, and the same calls. What becomes \
             of them is the kernel's and the machine's: a run is repeated, not replayed."
        }
        pre { (command(outcome)) }
        p class="small" {
            "The record of this run, judged again, and this page rewritten (in the folder that \
             holds it):"
        }
        pre { (harness()) " judge ." }
    }
}

/// Returns the path by which a shell can run this program.
fn harness() -> String {
    std::env::current_exe()
        .map_or_else(|_| "kontiki-chaos".to_owned(), |path| path.display().to_string())
}

/// Returns the command that repeats this run.
fn command(outcome: &Outcome) -> String {
    let order = &outcome.order;
    let load = &order.load;
    let names =
        |names: Vec<String>| if names.is_empty() { "none".to_owned() } else { names.join(",") };
    let nemeses = names(order.nemeses.iter().map(|kind| kind.name()).collect());
    let workloads = names(load.kinds.iter().map(|kind| kind.name()).collect());
    let seed = order.seed;
    let time = order.time_s;
    let nodes = order.nodes;

    let machines = order.client_machines;
    let disk = order.disk_mib;
    let partitions = load.partitions;
    let callers = load.callers;
    let rate = load.rate;
    let keys = load.keys;
    let no_room = if outcome.means.wire { "" } else { " --no-room" };

    let what = order.measure.map_or(format!("run --time {time}s --nemesis {nemeses}"), |times| {
        format!("gaps --times {times}")
    });
    let program = order.program.display();
    format!(
        "{} {what} --seed {seed} \\\n    --program {program} \\\n    --workload {workloads} \
         \\\n    --nodes {nodes} --partitions {partitions} --callers {callers} --client-machines \
         {machines} --rate {rate} --keys {keys} --disk-mib {disk}{no_room}",
        harness()
    )
}

fn around(outcome: &Outcome) -> Html {
    let means = &outcome.means;
    html! {
        h2 { "How it was done" }
        ul {
            li { "Nodes: real processes of " code { (outcome.order.program.display()) } "." }
            li {
                @if means.wire {
                    "Network: each node in a network namespace of its own; packets pass through \
                     the harness, which cuts, delays, loses."
                }
                @else {
                    "Network: loopback; every connection passes through a proxy of the harness, \
                     which cuts, delays, slows; what a packet loses is time."
                }
            }
            li {
                @if means.disks {
                    "Disks: an ext4 file system of " (
                        outcome.order.disk_mib
                    ) " MiB for each node, in a file. A power cut shuts it down at once: what was \
                       not synced is lost."
                }
                @else { "Disks: folders of this machine's disk." }
            }
            li {
                "Clocks, slow disks and I/O errors: a library that is preloaded into each server."
            }
            @for why in &means.missing { li { "Not possible on this machine: " (why) } }
            @for note in &outcome.notes { li { (note) } }
        }
        p class="small" {
            "Beside this file: history.jsonl (the calls), history.edn (without the reads that may \
             be stale), run.json (the order and the faults), logs/ (what the nodes said)."
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_grouped() {
        assert_eq!(
            [grouped(7), grouped(1234), grouped(1_234_567)],
            ["7", "1\u{202f}234", "1\u{202f}234\u{202f}567"]
        );
    }
}
