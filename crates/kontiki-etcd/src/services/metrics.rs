//! The series that etcd's alerting rules and dashboard read, under etcd's names. This module provides the series for calls and
//! for the namespace. The hosting node adds the series for its disk, its peers and its process.

use std::fmt::{Display, Write as _};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Poll, ready};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::maintenance::BYTES_MIN;
use super::{Current, METHODS, Messages, Method, Opened};
use crate::store::Store;

/// The upper bounds of the buckets of call durations in seconds, as in etcd. One more bucket has no bound.
const BOUNDS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
/// The number of gRPC's status codes.
const CODES: usize = 17;

/// The counters of one method.
#[derive(Default)]
struct Counts {
    started: AtomicU64,
    /// The calls that have ended, by status code.
    handled: [AtomicU64; CODES],
    buckets: [AtomicU64; BOUNDS.len() + 1],
    took_us: AtomicU64,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
}

/// The counters of all methods, in the order of [`METHODS`].
pub(crate) struct Calls(Vec<Arc<Counts>>);

impl Default for Calls {
    fn default() -> Self {
        Self(METHODS.iter().map(|_| Arc::default()).collect())
    }
}

impl Calls {
    /// Counts the start of a call.
    pub(crate) fn start(&self, method: &Method) -> Handling {
        let at = METHODS.iter().position(|known| known.name == method.name).expect("invariant: every method is in the table");
        self.0[at].started.fetch_add(1, Relaxed);
        Handling { counts: self.0[at].clone(), since: Instant::now(), is_running: true }
    }

    fn write(&self, page: &mut Page) {
        let all: Vec<(String, &Counts)> = METHODS.iter().zip(&self.0).map(|(method, own)| (labels(method), &**own)).collect();
        page.describe("grpc_server_started_total", "counter", "Calls of etcd clients that have started");
        for (labels, counts) in &all {
            page.sample("grpc_server_started_total", labels, counts.started.load(Relaxed));
        }
        page.describe("grpc_server_handled_total", "counter", "Calls of etcd clients that have ended, by status code");
        for (labels, counts) in &all {
            for (number, count) in (0..).zip(&counts.handled) {
                let (code, count) = (Code::from_i32(number), count.load(Relaxed));
                // Prometheus's `rate` misses the first events of a series that appears late, so the most important codes are
                // exported even while their count is 0.
                if count > 0 || matches!(code, Code::Ok | Code::Unavailable) {
                    page.sample("grpc_server_handled_total", &format!(r#"grpc_code="{}",{labels}"#, go_name(code)), count);
                }
            }
        }
        page.describe("grpc_server_handling_seconds", "histogram", "Duration of the calls of etcd clients");
        for (labels, counts) in all.iter().filter(|(_, counts)| counts.started.load(Relaxed) > 0) {
            let mut total = 0;
            for (at, count) in counts.buckets.iter().enumerate() {
                total += count.load(Relaxed);
                let bound = BOUNDS.get(at).map_or_else(|| "+Inf".to_owned(), f64::to_string);
                page.sample("grpc_server_handling_seconds_bucket", &format!(r#"{labels},le="{bound}""#), total);
            }
            page.sample("grpc_server_handling_seconds_sum", labels, counts.took_us.load(Relaxed) as f64 / 1e6);
            page.sample("grpc_server_handling_seconds_count", labels, total);
        }
        let received: u64 = self.0.iter().map(|counts| counts.received_bytes.load(Relaxed)).sum();
        page.counter("etcd_network_client_grpc_received_bytes_total", "Bytes of the requests of etcd clients", received);
        let sent: u64 = self.0.iter().map(|counts| counts.sent_bytes.load(Relaxed)).sum();
        page.counter("etcd_network_client_grpc_sent_bytes_total", "Bytes of the responses to etcd clients", sent);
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

/// A call that is being counted. If it is dropped before its end, it counts as cancelled.
pub(crate) struct Handling {
    counts: Arc<Counts>,
    since: Instant,
    is_running: bool,
}

impl Handling {
    /// Counts the request of a unary call, and returns it.
    pub(crate) fn received(&self, request: Bytes) -> Bytes {
        self.counts.received_bytes.fetch_add(request.len() as u64, Relaxed);
        request
    }

    /// Counts a response, and returns it.
    pub(crate) fn sent(&self, response: Bytes) -> Bytes {
        self.counts.sent_bytes.fetch_add(response.len() as u64, Relaxed);
        response
    }

    /// Runs the handler of a stream, and counts its messages. The call is counted as ended when the returned stream ends.
    pub(crate) fn stream(&mut self, requests: Messages, answer: impl FnOnce(Messages) -> Messages) -> Messages {
        let mut own = Self { counts: self.counts.clone(), since: self.since, is_running: std::mem::take(&mut self.is_running) };
        let counts = self.counts.clone();
        let requests = requests.inspect_ok(move |request| {
            counts.received_bytes.fetch_add(request.len() as u64, Relaxed);
        });
        let mut responses = answer(requests.boxed());
        let counted = stream::poll_fn(move |cx| {
            let next = ready!(responses.poll_next_unpin(cx)).map(|response| response.map(|response| own.sent(response)));
            match &next {
                Some(Ok(_)) => {}
                Some(Err(status)) => own.end(Some(status)),
                None => own.end(None),
            }
            Poll::Ready(next)
        });
        counted.boxed()
    }

    /// Counts the end of the call, unless `stream` has passed that duty to the response stream.
    pub(crate) fn end(&mut self, error: Option<&Status>) {
        self.finish(error.map_or(Code::Ok, Status::code));
    }

    fn finish(&mut self, code: Code) {
        if std::mem::take(&mut self.is_running) {
            let took = self.since.elapsed();
            let seconds = took.as_secs_f64();
            self.counts.handled[code as usize].fetch_add(1, Relaxed);
            self.counts.buckets[BOUNDS.iter().take_while(|bound| **bound < seconds).count()].fetch_add(1, Relaxed);
            self.counts.took_us.fetch_add((seconds * 1e6) as u64, Relaxed);
        }
    }
}

impl Drop for Handling {
    fn drop(&mut self) {
        self.finish(Code::Cancelled);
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
        writeln!(self.0, "{name}{open}{labels}{close} {value}").expect("invariant: writing to a String does not fail");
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
    let (figures, status, own) = (&store.figures, store.figures.status(), store.host.identity().1);
    let id = store.header(0).unwrap_or_default().member_id;
    page.info("etcd_server_id", "Always 1; the label is the member id", &format!(r#"server_id="{id:x}""#));
    let is_leader = *store.leader.borrow() == Some(own);
    page.gauge("etcd_server_is_leader", "1 if this node leads the namespace", u8::from(is_leader));
    page.gauge("etcd_server_is_learner", "1 if this node has no vote in the namespace", u8::from(store.lacks_vote(own)));
    let changes = figures.leader_changes.load(Relaxed);
    page.counter("etcd_server_leader_changes_seen_total", "Terms in which this node has seen a leader", changes);
    page.gauge("etcd_server_proposals_committed_total", "The last log entry known to be committed", status.committed_index);
    page.gauge("etcd_server_proposals_applied_total", "The last log entry applied", status.applied_index);
    page.gauge("etcd_server_proposals_pending", "Writes that this node is waiting for", figures.pending.load(Relaxed));
    let failed = figures.failed.load(Relaxed);
    page.counter("etcd_server_proposals_failed_total", "Writes that timed out, were cancelled or met overload", failed);
    let bytes = status.bytes.max(BYTES_MIN);
    page.gauge("etcd_mvcc_db_total_size_in_bytes", "Size of the namespace with its history", bytes);
    page.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "The same size, because nothing needs defragmenting", bytes);
    page.gauge("etcd_debugging_mvcc_current_revision", "The newest revision that this node has seen", store.revision());
    page.gauge("etcd_debugging_mvcc_compact_revision", "The revision of the last compaction", store.compacted());
}

/// Renders the series. It waits neither for the disk nor for another node.
pub(crate) fn metrics_text(current: &Current) -> String {
    let mut page = Page(current.host.metrics(&current.settings.namespace));
    let store = if let Opened::Yes(store) = &*current.opened.borrow() { Some(store.clone()) } else { None };
    let version = format!(r#"server_version="{}""#, current.settings.version);
    page.info("etcd_server_version", "Always 1; the label is the etcd version that the node reports", &version);
    let has_leader = store.as_ref().is_some_and(|store| store.leader.borrow().is_some());
    page.gauge("etcd_server_has_leader", "1 if the namespace is served and has a leader", u8::from(has_leader));
    if let Some(store) = store {
        write_namespace(&store, &mut page);
    }
    current.calls.write(&mut page);
    page.0
}
