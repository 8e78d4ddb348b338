//! The nodes, and the round-trip times between them.

use kontiki_client::key;
use maud::{Html, html};

use crate::health::Health;
use crate::problems::Problems;
use crate::{layout, text};

pub(super) fn page(health: &Health) -> Html {
    let programs = html! {
        @for status in health.statuses() {
            tr {
                th { (status.node.id) }
                td { (status.version) }
                td.number { (status.cluster_level) }
                td.number { (status.known_level) }
                td { (status.access.mode) }
                td { (if status.access.has_tls { "yes" } else { "no" }) }
                td {
                    (
                        status
                            .access
                            .certificate_expires_ms
                            .map_or_else(|| "–".to_owned(), text::time)
                    )
                }
            }
        }
    };

    let headings = [
        "Node",
        "Version",
        ">Cluster level",
        ">Highest level",
        "Access",
        "TLS",
        "Certificate valid until",
    ];
    html! {
        h1 { "Nodes" }
        (Problems::of(health).render())
        (table(health))
        @if health.statuses().next().is_some() {
            h2 { "Versions and security" }
            (layout::table(&headings, programs))
            @if health.nodes.len() > 1 {
                h2 { "Round trips" }
                (round_trips(health))
            }
        }
    }
}

pub(super) fn table(health: &Health) -> Html {
    let rows = html! {
        @for node in &health.nodes {
            @let (tone, word) = crate::health::of_node(node);
            tr {
                th { (node.info.id) }
                td { (layout::pill(tone, word)) }
                td { code { (node.info.addr) } }
                td {
                    @if node.info.zone.is_empty() { "–" } @else {
                        (key::escape(node.info.zone.as_bytes()))
                    }
                }
                @if let Ok(status) = &node.status {
                    @let leads = health.partitions.iter().filter(
                        |partition| partition.leader == Some(node.info.id)
                    ).count();
                    td.number { (leads) " of " (status.partitions.len()) }
                    td.number { (text::size(status.data_bytes)) }
                    td.number { (text::size(status.log_bytes)) }
                    td.number { (text::latency(status.fsync_us)) }
                    td.number { (text::duration(status.uptime_ms)) }
                } @else {
                    td colspan="5" {}
                }
            }
        }
    };
    layout::table(
        &[
            "Node",
            "State",
            "Address",
            "Zone",
            ">Leads",
            ">Data on disk",
            ">Raft log",
            ">Fsync",
            ">Uptime",
        ],
        rows,
    )
}

fn round_trips(health: &Health) -> Html {
    let targets: Vec<String> =
        health.nodes.iter().map(|node| format!(">To {}", node.info.id)).collect();
    let headings: Vec<&str> =
        ["From"].into_iter().chain(targets.iter().map(String::as_str)).collect();
    let rows = html! {
        @for status in health.statuses() {
            tr {
                th { (status.node.id) }
                @for to in &health.nodes {
                    // Hide the round-trip time to a node that is down, because that average dates
                    // from before its failure.
                    @let trip_us = status.round_trips_us.get(&to.info.id).filter(
                        |_| to.status.is_ok()
                    );
                    td.number { (trip_us.map_or_else(|| "–".to_owned(), |us| text::latency(*us))) }
                }
            }
        }
    };
    layout::table(&headings, rows)
}
