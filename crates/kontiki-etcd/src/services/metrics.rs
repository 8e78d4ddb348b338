//! The series that etcd's alerting rules and dashboard read, under etcd's names. This module
//! provides the series for calls and for the namespace. The hosting node adds the series for its
//! disk, its peers and its process.

use std::fmt::{Display, Write as _};
use std::sync::atomic::Ordering::Relaxed;

use tonic::Code;

use super::counts::{BOUNDS, Calls, Counts};
use super::maintenance::BYTES_MIN;
use super::{Current, METHODS, Method, Opened};
use crate::store::Store;

impl Calls {
    fn write(&self, page: &mut Page) {
        let all: Vec<(String, &Counts)> =
            METHODS.iter().zip(&self.0).map(|(method, own)| (labels(method), &**own)).collect();
        page.describe(
            "grpc_server_started_total",
            "counter",
            "Calls of etcd clients that have started",
        );
        for (labels, counts) in &all {
            page.sample("grpc_server_started_total", labels, counts.started.load(Relaxed));
        }

        page.describe(
            "grpc_server_handled_total",
            "counter",
            "Calls of etcd clients that have ended, by status code",
        );
        for (labels, counts) in &all {
            for (number, count) in (0..).zip(&counts.handled) {
                let code = Code::from_i32(number);
                let count = count.load(Relaxed);
                // Prometheus's `rate` misses the first events of a series that appears late, so the
                // most important codes are exported even while their count is 0.
                if count > 0 || matches!(code, Code::Ok | Code::Unavailable) {
                    page.sample(
                        "grpc_server_handled_total",
                        &format!(r#"grpc_code="{}",{labels}"#, go_name(code)),
                        count,
                    );
                }
            }
        }

        page.describe(
            "grpc_server_handling_seconds",
            "histogram",
            "Duration of the calls of etcd clients",
        );
        for (labels, counts) in all.iter().filter(|(_, counts)| counts.started.load(Relaxed) > 0) {
            let mut total = 0;
            for (at, count) in counts.buckets.iter().enumerate() {
                total += count.load(Relaxed);
                let bound = BOUNDS.get(at).map_or_else(|| "+Inf".to_owned(), f64::to_string);
                page.sample(
                    "grpc_server_handling_seconds_bucket",
                    &format!(r#"{labels},le="{bound}""#),
                    total,
                );
            }
            page.sample(
                "grpc_server_handling_seconds_sum",
                labels,
                counts.took_us.load(Relaxed) as f64 / 1e6,
            );
            page.sample("grpc_server_handling_seconds_count", labels, total);
        }

        let received: u64 = self.0.iter().map(|counts| counts.received_bytes.load(Relaxed)).sum();
        page.counter(
            "etcd_network_client_grpc_received_bytes_total",
            "Bytes of the requests of etcd clients",
            received,
        );
        let sent: u64 = self.0.iter().map(|counts| counts.sent_bytes.load(Relaxed)).sum();
        page.counter(
            "etcd_network_client_grpc_sent_bytes_total",
            "Bytes of the responses to etcd clients",
            sent,
        );
    }
}

fn labels(method: &Method) -> String {
    let (service, name) = method.name.split_once('/').unwrap_or_default();
    let kind = match name {
        "Watch" | "LeaseKeepAlive" => "bidi_stream",
        _ if method.handler.is_stream() => "server_stream",
        _ => "unary",
    };
    format!(r#"grpc_method="{name}",grpc_service="{service}",grpc_type="{kind}""#)
}

fn go_name(code: Code) -> String {
    match code {
        Code::Ok => "OK".to_owned(),
        Code::Cancelled => "Canceled".to_owned(),
        _ => format!("{code:?}"),
    }
}

/// Text in the Prometheus format.
struct Page(String);

impl Page {
    fn describe(&mut self, name: &str, kind: &str, help: &str) {
        self.0.extend(["# HELP ", name, " ", help, "\n# TYPE ", name, " ", kind, "\n"]);
    }

    fn sample(&mut self, name: &str, labels: &str, value: impl Display) {
        let (open, close) = if labels.is_empty() { ("", "") } else { ("{", "}") };
        writeln!(self.0, "{name}{open}{labels}{close} {value}")
            .expect("invariant: writing to a String does not fail");
    }

    fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.describe(name, "counter", help);
        self.sample(name, "", value);
    }

    fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.describe(name, "gauge", help);
        self.sample(name, "", value);
    }

    /// Writes an info metric: a gauge with the value 1, whose label carries the information.
    fn info(&mut self, name: &str, help: &str, label: &str) {
        self.describe(name, "gauge", help);
        self.sample(name, label, 1);
    }
}

fn write_namespace(store: &Store, page: &mut Page) {
    let figures = &store.figures;
    let status = figures.status();
    let own = store.host.identity().1;
    let id = store.header(0).unwrap_or_default().member_id;
    page.info(
        "etcd_server_id",
        "Always 1; the label is the member id",
        &format!(r#"server_id="{id:x}""#),
    );
    let is_leader = *store.leader.borrow() == Some(own);
    page.gauge("etcd_server_is_leader", "1 if this node leads the namespace", u8::from(is_leader));
    page.gauge(
        "etcd_server_is_learner",
        "1 if this node has no vote in the namespace",
        u8::from(store.lacks_vote(own)),
    );
    let changes = figures.leader_changes.load(Relaxed);
    page.counter(
        "etcd_server_leader_changes_seen_total",
        "Terms in which this node has seen a leader",
        changes,
    );
    page.gauge(
        "etcd_server_proposals_committed_total",
        "The last log entry known to be committed",
        status.committed_index,
    );
    page.gauge(
        "etcd_server_proposals_applied_total",
        "The last log entry applied",
        status.applied_index,
    );
    page.gauge(
        "etcd_server_proposals_pending",
        "Writes that this node is waiting for",
        figures.pending.load(Relaxed),
    );
    let failed = figures.failed.load(Relaxed);
    page.counter(
        "etcd_server_proposals_failed_total",
        "Writes that timed out, were cancelled or met overload",
        failed,
    );
    let bytes = status.bytes.max(BYTES_MIN);
    page.gauge("etcd_mvcc_db_total_size_in_bytes", "Size of the namespace with its history", bytes);
    page.gauge(
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "The same size, because nothing needs defragmenting",
        bytes,
    );
    page.gauge(
        "etcd_debugging_mvcc_current_revision",
        "The newest revision that this node has seen",
        store.revision(),
    );
    page.gauge(
        "etcd_debugging_mvcc_compact_revision",
        "The revision of the last compaction",
        store.compacted(),
    );
}

/// Renders the series. It waits neither for the disk nor for another node.
pub(crate) fn metrics_text(current: &Current) -> String {
    let mut page = Page(current.host.metrics(&current.settings.namespace));
    let store =
        if let Opened::Yes(store) = &*current.opened.borrow() { Some(store.clone()) } else { None };
    let version = format!(r#"server_version="{}""#, current.settings.version);
    page.info(
        "etcd_server_version",
        "Always 1; the label is the etcd version that the node reports",
        &version,
    );
    let has_leader = store.as_ref().is_some_and(|store| store.leader.borrow().is_some());
    page.gauge(
        "etcd_server_has_leader",
        "1 if the namespace is served and has a leader",
        u8::from(has_leader),
    );
    if let Some(store) = store {
        write_namespace(&store, &mut page);
    }
    current.calls.write(&mut page);
    page.0
}
