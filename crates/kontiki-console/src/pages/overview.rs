//! The overview page: problems, totals, the diagram of the partitions, and the nodes.

use kontiki_client::key;
use maud::{Html, html};

use super::{nodes, picture};
use crate::health::{Health, Partition};
use crate::layout::{self, Tone};
use crate::problems::Problems;
use crate::text;

pub(super) fn page(health: &Health) -> Html {
    let problems = Problems::of(health);
    let first = health.statuses().next();
    let serving = health.statuses().filter(|status| status.ready && status.fault.is_none()).count();
    let led = health.partitions.iter().filter(|partition| partition.leader.is_some()).count();
    let measured: Vec<_> =
        health.partitions.iter().filter_map(|partition| partition.figures.as_ref()).collect();
    let total = |figure: String| match measured.len() {
        0 => "–".to_owned(),
        count if count < health.partitions.len() => format!("≥ {figure}"),
        _ => figure,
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
        @if problems.are_harmless() {
            (layout::notice(
                Tone::Good,
                "No problems",
                "Every node serves, and every partition has a leader and all its replicas.",
            ))
        }
        (problems.render_briefly())
        @if first.is_some() {
            dl.tiles {
                (layout::tile("Nodes ready", &format!("{serving} of {}", health.nodes.len())))
                (layout::tile(
                    "Partitions with a leader",
                    &format!("{led} of {}", health.partitions.len()),
                ))
                (layout::tile("Live data", &total(live_data)))
                (layout::tile(
                    "Load",
                    &total(text::load(measured.iter().map(|figures| figures.load_us).sum())),
                ))
            }
            h2 { "Partitions on nodes" }
            (picture::draw(health))
        }
        h2 { "Nodes" }
        (nodes::table(health))
    }
}
