//! The SVG diagram of where the partitions are stored. It has a row for each node, a column for
//! each partition in key order, and below each column a bar for the partition's size. With many
//! partitions, the columns wrap into several horizontal bands, so that a cell never becomes too
//! small to read.

use maud::{Html, html};

use crate::health::{Health, Partition, ReplicaState};
use crate::query::Query;
use crate::text;

/// The width of one horizontal band of the diagram. All lengths here are in SVG `viewBox` units.
const WIDTH: usize = 1080;
/// The width of the left margin, which holds the row labels.
const LEFT: usize = 40;
/// The height of the top margin, which holds the column labels.
const TOP: usize = 18;
const ROW: usize = 22;
const BAR: usize = 22;
const GAP: usize = 3;
const COLUMNS_MAX: usize = 52;
const COLUMN_WIDTH_MAX: usize = 130;
/// The width that a column label needs.
const LABEL: usize = 36;
/// The partition size that fills a whole bar, unless some partition is larger. This minimum keeps
/// an empty cluster from looking full.
const FULL_BYTES_MIN: u64 = 1024 * 1024;

const LEGEND: [ReplicaState; 9] = [
    ReplicaState::Leader,
    ReplicaState::Follower,
    ReplicaState::Learner,
    ReplicaState::Joining,
    ReplicaState::Leaving,
    ReplicaState::Lagging,
    ReplicaState::Stopped,
    ReplicaState::Unreachable,
    ReplicaState::CutOff,
];

pub(super) fn draw(health: &Health, query: &Query) -> Html {
    let count = health.partitions.len().max(1);
    let columns = count.div_ceil(count.div_ceil(COLUMNS_MAX));
    let full_bytes =
        health.partitions.iter().map(Partition::size_bytes).fold(FULL_BYTES_MIN, u64::max);
    let occurs = |state| {
        health
            .partitions
            .iter()
            .flat_map(|partition| &partition.replicas)
            .any(|(_, other)| *other == state)
    };
    html! {
        figure.card {
            div.scroll {
                @for partitions in health.partitions.chunks(columns) {
                    (band(
                        health,
                        query,
                        partitions,
                        ((WIDTH - LEFT) / columns).min(COLUMN_WIDTH_MAX),
                        full_bytes,
                    ))
                }
            }
            figcaption {
                @for state in LEGEND {
                    @if occurs(state) { span { i class=(state.word()) {} (state.word()) } }
                }
                span.muted { "In key order. A full bar is " (text::size(full_bytes)) "." }
            }
        }
    }
}

fn band(
    health: &Health,
    query: &Query,
    partitions: &[Partition],
    step: usize,
    full_bytes: u64,
) -> Html {
    let bottom = TOP + health.nodes.len() * ROW + BAR + GAP;
    let width = step - GAP;
    html! {
        svg viewBox={ "0 0 " (WIDTH) " " (bottom) } role="group" aria-label="Partitions on nodes" {
            @for (row, node) in health.nodes.iter().enumerate() {
                text.node x="0" y=(TOP + row * ROW + 14) { (node.info.id) }
            }
            text x="0" y=(bottom - 2) { "size" }
            @for (column, partition) in partitions.iter().enumerate() {
                @let (x, id) = (LEFT + column * step, partition.descriptor.id);
                @let bar = (
                    (partition.size_bytes() as f64 / full_bytes as f64 * BAR as f64) as usize
                ).max(1);
                a href={ (query.link("partitions")) "#" (id) } {
                    title { (summary(health, partition)) }
                    @if column % LABEL.div_ceil(step) == 0 {
                        text x=(x + width / 2) y=(TOP - 6) text-anchor="middle" { (id) }
                    }
                    @for (node, state) in &partition.replicas {
                        @if let Some(row) = health.nodes.iter().position(
                            |member| member.info.id == *node
                        ) {
                            rect class=(state.word()) x=(x) y=(TOP + row * ROW) width=(width)
                                height=(ROW - GAP) rx="3" {}
                        }
                    }
                    @if partition.figures.is_some() {
                        rect.bar x=(x) y=(bottom - bar) width=(width) height=(bar) rx="1" {}
                    } @else {
                        text x=(x + width / 2) y=(bottom - 2) text-anchor="middle" { "?" }
                    }
                }
            }
        }
    }
}

fn summary(health: &Health, partition: &Partition) -> String {
    let size = partition
        .figures
        .as_ref()
        .map(|figures| format!(", {}", text::size(figures.size_bytes)))
        .unwrap_or_default();
    let replicas: Vec<_> =
        partition.replicas.iter().map(|(node, state)| format!("{node} {}", state.word())).collect();
    format!(
        "{}: {}{size}\n{}",
        partition.descriptor.id,
        crate::health::of_partition(health, partition).1,
        replicas.join(", ")
    )
}
