//! The namespaces, with their usage and quotas.

use kontiki_client::namespace::{Namespace, Selection, Usage};
use kontiki_client::{Client, Error, ErrorKind, Quotas};
use maud::{Html, html};

use crate::layout::{self, Tone};
use crate::query::Link;
use crate::text;

pub(super) async fn page(client: &Client, shows_keys: bool) -> Result<Html, Error> {
    // Measuring the usage requires a response from every node. If the measurement fails, fall back
    // to the plain list, which needs only the system partition.
    let (list, is_measured) = match client.list_namespaces(Selection::Measured).await {
        Err(error) if error.kind() == ErrorKind::Unavailable => {
            (client.list_namespaces(Selection::All).await?, false)
        }
        list => (list?, true),
    };
    let rows = html! {
        @for namespace in &list.namespaces {
            (row(
                namespace,
                is_measured.then(|| list.usages.get(&namespace.id).copied().unwrap_or_default()),
                shows_keys,
            ))
        }
    };
    Ok(html! {
        h1 { "Namespaces" }
        @if !is_measured {
            (layout::notice(
                Tone::Warning,
                "The usage is missing",
                "A node has not reported it in time.",
            ))
        }
        (layout::table(
            &[
                "Namespace",
                "Id",
                "State",
                ">Size",
                ">Reads per second",
                ">Writes per second",
                ">Weight",
            ],
            rows,
        ))
    })
}

fn row(namespace: &Namespace, usage: Option<Usage>, shows_keys: bool) -> Html {
    let quotas = namespace.quotas;
    let share = |used: Option<u64>, limit: u64, show: fn(u64) -> String| {
        html! {
            (used.map_or_else(|| "–".to_owned(), show))
            @if limit != Quotas::UNLIMITED { span.muted { " of " (show(limit)) } }
        }
    };

    let (tone, state) = match namespace.gone_at_ms {
        Some(_) if namespace.is_reserved() => (Tone::Note, "being created".to_owned()),
        Some(at_ms) => (Tone::Warning, format!("deleted, kept until {}", text::time(at_ms))),
        None if usage.is_some_and(|usage| usage.bytes >= quotas.bytes) => {
            (Tone::Critical, "full".to_owned())
        }
        None if usage.is_some_and(|usage| usage.total_bytes >= quotas.total_bytes) => {
            (Tone::Critical, "history fills its quota".to_owned())
        }
        None => (Tone::Good, "in use".to_owned()),
    };
    html! {
        tr {
            th {
                @if shows_keys && namespace.gone_at_ms.is_none() {
                    a href=(Link::to("keys").with("namespace", namespace.name.as_bytes())) {
                        (namespace.name)
                    }
                } @else {
                    (namespace.name)
                }
                @if !namespace.aliases.is_empty() {
                    " " span.muted { "also " (namespace.aliases.join(", ")) }
                }
            }
            td.muted { (namespace.id) }
            td { (layout::pill(tone, &state)) }
            td.number {
                @if usage.is_some_and(|usage| usage.is_size_unverified) { "~" }
                (share(usage.map(|usage| usage.bytes), quotas.bytes, text::size))
                @if quotas.total_bytes != Quotas::UNLIMITED {
                    br;
                    (share(usage.map(|usage| usage.total_bytes), quotas.total_bytes, text::size))
                    span.muted { " with history" }
                }
            }
            td.number {
                (share(usage.map(|usage| usage.reads), quotas.reads, |rate| rate.to_string()))
            }
            td.number {
                (share(usage.map(|usage| usage.writes), quotas.writes, |rate| rate.to_string()))
            }
            td.number { (quotas.weight) }
        }
    }
}
