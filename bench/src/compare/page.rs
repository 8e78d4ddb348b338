//! Renders the report as one self-contained HTML file. It shows the performance targets, the charts, a table of all results, and
//! the measurement method.

mod chart;

use std::path::Path;

use maud::{DOCTYPE, Markup, PreEscaped, html};

use super::cell::{Measurement, Row, Way};
use super::report::{COLUMNS, Column, Report, number, write};
use crate::Failure;
use crate::figure::{Figure, Limit, Spread};
use crate::operation::Operation;
use chart::{Bar, Curve, bars, lines};

const STYLE: &str = include_str!("page/style.css");

impl Report {
    /// Writes the report, with charts, to one HTML file.
    pub fn write_page(&self, path: &Path) -> Result<(), Failure> {
        write(path, page(self))
    }
}

/// Renders the report as HTML.
fn page(report: &Report) -> String {
    let judged: Vec<bool> = report.targets.iter().filter_map(Figure::is_met).collect();
    let met = judged.iter().filter(|met| **met).count();
    let all = judged.len();
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { "Kontiki beside etcd" }
                style { (PreEscaped(STYLE)) }
            }
            body {
                main {
                    h1 { "Kontiki beside etcd" }
                    @if all > 0 { p class="verdict" { b { (met) " of " (all) } " targets met" } }
                    @for warning in report.machine.warnings() { p class="warning" { (warning) } }
                    @for failure in &report.failures { p class="warning" { "Not measured: " (failure) } }
                    (targets(report))
                    (curves(report))
                    (others(report))
                    (everything(report))
                    (method(report))
                }
            }
        }
    }
    .into_string()
}

const WAYS: [Way; 7] = [Way::Grpc, Way::Client, Way::Embedded, Way::Etcd, Way::Baseline, Way::Zookeeper, Way::Floor];

/// Returns the CSS class that sets the colour of an access path.
fn class(way: Way) -> &'static str {
    match way {
        Way::Grpc => "grpc",
        Way::Client => "client",
        Way::Embedded => "embedded",
        Way::Etcd => "etcd",
        Way::Baseline => "baseline",
        Way::Zookeeper => "zookeeper",
        Way::Floor => "floor",
    }
}

fn legend() -> Markup {
    html! {
        p class="legend" {
            @for way in WAYS { span class={ "key " (class(way)) } {} (way.name()) " " }
        }
    }
}

fn targets(report: &Report) -> Markup {
    html! {
        @if !report.targets.is_empty() {
            h2 { "Targets" }
            table {
                thead { tr { th { "by" } th { "what" } th class="number" { "figure" } th class="number" { "target" } th {} th { "range, and what was compared" } } }
                tbody {
                    @for figure in &report.targets {
                        tr {
                            td { (figure.experiment) } td { (figure.name) }
                            td class="number" { b { (figure.shown()) } } td class="number" { (figure.limit_shown()) }
                            td { (chart::gauge(figure.value, limit(figure))) span class=(if figure.is_met() == Some(true) { "met" } else { "missed" }) { " " (figure.verdict()) } }
                            td class="small" { (figure.note) }
                        }
                    }
                }
            }
        }
    }
}

fn limit(figure: &Figure) -> f64 {
    match figure.limit {
        Limit::AtMost(limit) | Limit::AtLeast(limit) | Limit::AtMostMeasured(limit) | Limit::Beside(limit) => limit,
        Limit::None => figure.value,
    }
}

const DRAWN: [Column; 3] = [
    ("operations per second", |round| Some(round.per_second)),
    ("99th percentile of latency, us", |round| Some(round.p99_us)),
    ("CPU of all servers for one operation, us", |round| round.server_cpu_us),
];

/// Returns whether a row belongs in the charts that have the number of clients on the x-axis. That is the case if all the row's
/// other parameters are the defaults.
fn is_plain(row: &Row) -> bool {
    let cell = &row.cell;
    !cell.operation.is_mix() && cell.rate.is_none() && cell.partitions == 1 && cell.value_bytes == crate::workload::VALUE_BYTES
}

fn curves(report: &Report) -> Markup {
    let of = |operation: Operation| {
        let rows: Vec<&Row> = report.rows.iter().filter(|row| row.cell.operation == operation && is_plain(row)).collect();
        let counts: std::collections::BTreeSet<usize> = rows.iter().map(|row| row.cell.clients).collect();
        (operation, rows, counts)
    };
    let drawn = [Operation::Put, Operation::Get, Operation::Scan].map(of);
    html! {
        @for (operation, rows, _) in drawn.iter().filter(|(_, _, counts)| counts.len() > 1) {
            h2 { (operation.name()) ", by number of clients" }
            (legend())
            div class="charts" {
                @for (name, figure) in DRAWN {
                    figure { figcaption { (name) } (lines(name, &curve(rows, figure))) }
                }
            }
        }
    }
}

fn curve(rows: &[&Row], figure: fn(&Measurement) -> Option<f64>) -> Vec<Curve> {
    let points = |way| {
        let of_way = rows.iter().filter(move |row| row.cell.way == way);
        of_way.filter_map(|row| Some((row.cell.clients, row.spread(figure)?))).collect::<Vec<_>>()
    };
    WAYS.into_iter().map(|way| Curve { class: class(way), points: points(way) }).filter(|line| !line.points.is_empty()).collect()
}

/// Draws the rows that the line charts omit: mixed workloads, other value sizes, several partitions and fixed rates.
fn others(report: &Report) -> Markup {
    let rows: Vec<&Row> = report.rows.iter().filter(|row| !is_plain(row)).collect();
    let bar = |row: &&Row| Bar {
        class: class(row.cell.way),
        name: format!("{} · {}", row.cell.question(), row.cell.answered_by()),
        spread: row.spread(|round| Some(round.per_second)).unwrap_or_default(),
        note: format!("p99 {} us", number(row.spread(|round| Some(round.p99_us)).map(|spread| spread.median))),
    };
    html! {
        @if !rows.is_empty() {
            h2 { "Mixes, sizes, partitions, fixed rates: operations per second" }
            (bars(&rows.iter().map(bar).collect::<Vec<_>>()))
        }
    }
}

fn everything(report: &Report) -> Markup {
    let median = |row: &Row, figure: fn(&Measurement) -> Option<f64>| number(row.spread(figure).map(|spread| spread.median));
    let range = |spread: Spread| format!("{:.0} ({:.0} to {:.0})", spread.median, spread.least, spread.most);
    html! {
        h2 { "Everything" }
        div class="scroll" {
            table class="numbers" {
                thead {
                    tr {
                        th { "what" } th { "by" } th { "a second" } th { "x etcd" }
                        @for (heading, _) in COLUMNS { th { (heading) } }
                        th { "errors" }
                    }
                }
                tbody {
                    @for row in &report.rows {
                        tr {
                            td { (row.cell.question()) } td { span class={ "key " (class(row.cell.way)) } {} (row.cell.answered_by()) }
                            td { (range(row.spread(|round| Some(round.per_second)).unwrap_or_default())) }
                            td { (number(report.times_etcd(row).map(|times| times.median))) }
                            @for (_, figure) in COLUMNS { td { (median(row, figure)) } }
                            td { (row.rounds.iter().map(|round| round.errors).sum::<u64>()) }
                        }
                    }
                }
            }
        }
    }
}

fn method(report: &Report) -> Markup {
    html! {
        h2 { "How it was measured" }
        ul {
            @for line in report.machine.text().lines() { li { (line) } }
            @for line in report.method() { li { (line) } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::report::tests::report;
    use super::*;

    #[test]
    fn the_page_says_what_is_met_and_needs_nothing_else() {
        let page = page(&report());
        for expected in ["2.40 x etcd", "MISSED", "Not measured: round 2, etcd: gone", "lies in memory", "put, 64 clients"] {
            assert!(page.contains(expected), "`{expected}` is missing");
        }
        assert!(!page.contains("<script") && !page.contains("http://") && !page.contains("https://"), "it needs nothing else");
    }
}
