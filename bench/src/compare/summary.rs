//! Draws the chart of the manual: Kontiki's throughput as a multiple of etcd's, with the range of the rounds.

use std::path::Path;

use maud::{Markup, html};

use super::cell::{Row, Way};
use super::report::{Report, write};
use crate::Failure;
use crate::figure::Spread;

/// The drawing's width, where its bars begin, and the length of the longest.
const WIDTH: f64 = 760.0;
const LEFT: f64 = 310.0;
const BAR_MAX: f64 = 400.0;
/// The height of the heading, and of the bars of one workload.
const TOP: usize = 68;
const GROUP: usize = 46;

/// The colour and legend of each bar of a workload.
const SERIES: [(&str, &str); 2] = [("#1f5fa8", "plain gRPC (equal terms)"), ("#e39a3b", "client library (batches calls)")];

impl Report {
    /// Writes the chart to an SVG file.
    pub(super) fn write_summary(&self, path: &Path) -> Result<(), Failure> {
        write(path, chart(self).into_string() + "\n")
    }
}

/// Returns the label and the bars of each workload that plain gRPC and etcd have both run.
fn groups(report: &Report) -> Vec<(String, [Option<Spread>; 2])> {
    let group = |plain: &Row| {
        let cell = plain.cell;
        let is_same =
            |row: &&Row| row.cell.way == Way::Client && row.cell.is_beside(&cell) && row.cell.partitions == cell.partitions;
        let library = report.rows.iter().find(is_same).and_then(|row| report.times_etcd(row));
        let partitions = if cell.partitions > 1 { format!(", {} partitions", cell.partitions) } else { String::new() };
        Some((cell.question() + &partitions, [Some(report.times_etcd(plain)?), library]))
    };
    report.rows.iter().filter(|row| row.cell.way == Way::Grpc).filter_map(group).collect()
}

fn chart(report: &Report) -> Markup {
    let groups = groups(report);
    let most = groups.iter().flat_map(|(_, bars)| bars.iter().flatten()).map(|ratio| ratio.most).fold(1.0, f64::max);
    let x = |ratio: f64| (LEFT + BAR_MAX * ratio / most).round();
    let bottom = TOP + GROUP * groups.len();
    let height = bottom + 28;
    let title = format!("Throughput as a multiple of etcd {}: median and range", report.etcd.as_deref().unwrap_or("(missing)"));

    html! {
        svg xmlns="http://www.w3.org/2000/svg" width=(WIDTH) height=(height) viewBox={ "0 0 " (WIDTH) " " (height) }
            font-family="sans-serif" font-size="13" fill="#222" {
            title { (title) }
            rect width=(WIDTH) height=(height) fill="#fff" {}
            text x="16" y="24" font-size="15" font-weight="bold" { (title) }
            @for (left, (colour, legend)) in [LEFT, LEFT + 210.0].into_iter().zip(SERIES) {
                rect x=(left) y="38" width="12" height="12" fill=(colour) {}
                text x=(left + 18.0) y="49" { (legend) }
            }
            @for (top, (label, bars)) in (TOP..).step_by(GROUP).zip(&groups) {
                text x=(LEFT - 10.0) y=(top + 22) text-anchor="end" { (label) }
                @for ((y, ratio), (colour, _)) in [top, top + 18].into_iter().zip(bars.iter().flatten()).zip(SERIES) {
                    rect x=(LEFT) y=(y) width=(x(ratio.median) - LEFT) height="16" fill=(colour) {}
                    line x1=(x(ratio.least)) x2=(x(ratio.most)) y1=(y + 8) y2=(y + 8) stroke="#222" {}
                    text x=(x(ratio.most.max(1.0)) + 6.0) y=(y + 13) { (format!("{:.1}", ratio.median)) }
                }
            }
            line x1=(x(1.0)) x2=(x(1.0)) y1=(TOP - 8) y2=(bottom) stroke="#222" stroke-dasharray="4 3" {}
            text x=(x(1.0)) y=(bottom + 16) text-anchor="middle" { "etcd" }
        }
    }
}
