//! The overview page: problems, totals, the diagram of the partitions, and the nodes.

use kontiki_client::admin::{Severity, key};
use maud::{Html, html};

use super::{nodes, picture};
use crate::health::{self, Health, Partition};
use crate::layout::{self, Tone};
use crate::problems::Problems;
use crate::query::Query;
use crate::text;

pub(super) fn page(health: &Health, query: &Query) -> Html {
    let problems = Problems::of(health);
    let first = health.statuses().next();
    let serving = health.nodes.iter().filter(|node| health::of_node(health, node).0 <= Tone::Note);
    let led = health.partitions.iter().filter(|partition| partition.leader.is_some()).count();
    let measured: Vec<_> =
        health.partitions.iter().filter_map(|partition| partition.figures.as_ref()).collect();
    let total = |figure: String| match measured.len() {
        0 => None,
        count if count < health.partitions.len() => Some(format!("≥ {figure}")),
        _ => Some(figure),
    };
    let share = |part: usize, whole: usize| {
        (!health::is_cut_off(health)).then(|| format!("{part} of {whole}"))
    };
    let mark = if measured.iter().any(|figures| figures.is_size_unverified) { "~" } else { "" };
    let live_data =
        format!("{mark}{}", text::size(health.partitions.iter().map(Partition::size_bytes).sum()));

    html! {
        h1 {
            @let name = first.map(
                |status| status.cluster_name.as_str()
            ).filter(|name| !name.is_empty());
            (key::escape(name.unwrap_or("Overview").as_bytes()))
            @if let Some(status) = first {
                small { "cluster level " (status.cluster_level) " · access " (status.access.mode) }
            }
        }
        @if problems.severity() == Severity::Note {
            (layout::notice(
                Tone::Good,
                "No problems",
                "Every node serves, and every partition has a leader and all its replicas.",
            ))
        }
        (problems.render())
        @if first.is_some() {
            dl.tiles {
                (layout::tile_if_known("Nodes ready", share(serving.count(), health.nodes.len())))
                (layout::tile_if_known(
                    "Partitions with a leader",
                    share(led, health.partitions.len()),
                ))
                (layout::tile_if_known("Live data", total(live_data)))
                (layout::tile_if_known(
                    "Load",
                    total(text::load(measured.iter().map(|figures| figures.load_us).sum())),
                ))
            }
            h2 { "Partitions on nodes" }
            (picture::draw(health, query))
        }
        h2 { "Nodes" }
        (nodes::table(health))
    }
}
