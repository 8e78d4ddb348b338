//! The metrics of one node, for Prometheus. Each node has its own registry, because one process may
//! run several. Counters and histograms are updated as things happen; gauges are read from the node
//! at each scrape.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kontiki_raft::Groups;
use kontiki_types::{CallError, Error};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::{encode, encode_registry};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use self::access::AccessMetrics;
use self::backups::BackupMetrics;
use self::checks::CheckMetrics;
pub(crate) use self::health::HealthMetrics;
use self::leases::LeaseMetrics;
use self::namespaces::NamespaceMetrics;
use self::partitions::PartitionMetrics;
use self::per_thread::{CallCounter, CallDurations};
pub(crate) use self::text::Form;
use self::txn::TxnMetrics;
use self::watch::WatchMetrics;
use crate::state::tenants::Tenants;

mod access;
mod backups;
mod checks;
pub(crate) mod etcd;
mod health;
mod leases;
mod namespaces;
mod partitions;
mod per_thread;
mod raft;
mod status;
mod text;
mod txn;
mod watch;

/// The first word of every metric's name.
const PREFIX: &str = "kontiki";

/// The labels of an operation on this node's replicas, whether embedded or over gRPC.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct OperationLabels {
    operation: &'static str,
    outcome: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct DurationLabels {
    operation: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct GrpcLabels {
    method: &'static str,
    code: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct PartitionLabels {
    partition: u64,
}

/// The name and the value of a series' only label.
type Label = [(&'static str, &'static str); 1];
type PartitionGauge = Family<PartitionLabels, Gauge<u64, AtomicU64>>;
type NodeGauge = Gauge<u64, AtomicU64>;

/// A histogram of durations with `BUCKETS` buckets. The first ends at `FIRST_US`, and each further
/// one `FACTOR` times later.
struct Durations<const FIRST_US: u32, const FACTOR: u32, const BUCKETS: u16>(Histogram);

impl<const FIRST_US: u32, const FACTOR: u32, const BUCKETS: u16> Default
    for Durations<FIRST_US, FACTOR, BUCKETS>
{
    fn default() -> Self {
        Self(Histogram::new(exponential_buckets(f64::from(FIRST_US) / 1e6, FACTOR.into(), BUCKETS)))
    }
}

/// The counters of one node. Each feature updates its own group.
#[derive(Default)]
pub(crate) struct Metrics {
    pub access: AccessMetrics,
    pub txn: TxnMetrics,
    pub partitions: PartitionMetrics,
    pub watch: WatchMetrics,
    pub leases: LeaseMetrics,
    pub backups: BackupMetrics,
    registry: Registry,
    operations: Family<OperationLabels, CallCounter>,
    durations: Family<DurationLabels, CallDurations>,
    /// The series in `operations` and `durations` that nearly every call updates. They are cached
    /// here, because a lookup takes a lock and hashes the labels.
    frequent: [OnceLock<(CallCounter, CallDurations)>; 5],
    grpc: Family<GrpcLabels, Counter>,
    /// The most frequent series in `grpc`.
    frequent_grpc: [OnceLock<Counter>; 3],
    follower_reads: Counter,
    follower_redirects: Counter,
    append_messages: Counter,
}

impl Metrics {
    pub(crate) fn new(tenants: Arc<Tenants>) -> Self {
        let mut metrics = Self::default();
        let mut registry = Registry::with_prefix(PREFIX);
        metrics.register(&mut registry);
        metrics.access.register(&mut registry);
        metrics.txn.register(&mut registry);
        metrics.partitions.register(&mut registry);
        metrics.watch.register(&mut registry);
        metrics.leases.register(&mut registry);
        metrics.backups.register(&mut registry);
        registry.register_collector(Box::new(NamespaceMetrics(tenants)));

        metrics.registry = registry;
        metrics
    }

    fn register(&self, registry: &mut Registry) {
        registry.register(
            "operations",
            "Operations on the replicas of this node, by outcome",
            self.operations.clone(),
        );
        let help = "Time from a request's admission to its answer";
        registry.register_with_unit(
            "operation_duration",
            help,
            Unit::Seconds,
            self.durations.clone(),
        );
        registry.register(
            "grpc_requests",
            "gRPC calls answered, by status code",
            self.grpc.clone(),
        );

        registry.register(
            "follower_reads",
            "Linearizable reads served by followers",
            self.follower_reads.clone(),
        );
        let help = "Linearizable reads that followers left to the leader";
        registry.register("follower_read_redirects", help, self.follower_redirects.clone());

        let help =
            "Messages received from leaders, each with the appends of one or more partitions";
        registry.register("raft_append_messages", help, self.append_messages.clone());
    }

    /// Counts one operation on this node's replicas.
    pub(crate) fn operation<T>(
        &self,
        operation: &'static str,
        took: Duration,
        result: &Result<T, CallError>,
    ) {
        let outcome = match result {
            Ok(_) => "ok",
            Err(error) => Error::from(error.clone()).kind().name(),
        };
        let look_up = || {
            let count =
                self.operations.get_or_create(&OperationLabels { operation, outcome }).clone();
            (count, self.durations.get_or_create(&DurationLabels { operation }).clone())
        };
        let (count, duration) = match (operation, result) {
            ("read", Ok(_)) => self.frequent[0].get_or_init(look_up),
            ("write", Ok(_)) => self.frequent[1].get_or_init(look_up),
            ("pinned_query", Ok(_)) => self.frequent[2].get_or_init(look_up),
            ("pinned_change", Ok(_)) => self.frequent[3].get_or_init(look_up),
            ("scan", Ok(_)) => self.frequent[4].get_or_init(look_up),
            _ => &look_up(),
        };
        count.inc();
        duration.observe(took.as_secs_f64());
    }

    /// Counts one message that has arrived on a stream of appends.
    pub(crate) fn append_message(&self) {
        self.append_messages.inc();
    }

    /// Counts one linearizable read that a follower was asked to serve.
    pub(crate) fn follower_read(&self, was_served: bool) {
        let counter = if was_served { &self.follower_reads } else { &self.follower_redirects };
        counter.inc();
    }

    pub(crate) fn grpc<T>(&self, method: &'static str, result: &Result<T, tonic::Status>) {
        let code = result.as_ref().err().map_or(tonic::Code::Ok, tonic::Status::code);
        let look_up =
            || self.grpc.get_or_create(&GrpcLabels { method, code: code_name(code) }).clone();
        match ["Kv/Get", "Kv/Put", "Kv/Write"].iter().position(|frequent| *frequent == method) {
            Some(at) if result.is_ok() => self.frequent_grpc[at].get_or_init(look_up).inc(),
            _ => look_up().inc(),
        };
    }

    /// Renders all metrics for Prometheus.
    pub(crate) fn text(
        &self,
        health: HealthMetrics,
        groups: Option<&Groups>,
        now_ms: u64,
        form: Form,
    ) -> String {
        let mut of_scrape = Registry::with_prefix(PREFIX);
        status::register(&mut of_scrape, &health.status);
        access::register(&mut of_scrape, &health, now_ms);
        if let Some(groups) = groups {
            raft::register(&mut of_scrape, groups);
        }
        of_scrape.register_collector(Box::new(health));
        of_scrape.register_collector(Box::new(groups.map(CheckMetrics::of).unwrap_or_default()));
        let mut text = String::new();
        let written =
            encode_registry(&mut text, &of_scrape).and_then(|()| encode(&mut text, &self.registry));
        written.expect("invariant: writing to a String does not fail");
        form.write(text)
    }
}

fn code_name(code: tonic::Code) -> &'static str {
    use tonic::Code;
    match code {
        Code::Ok => "ok",
        Code::Cancelled => "cancelled",
        Code::Unknown => "unknown",
        Code::InvalidArgument => "invalid_argument",
        Code::DeadlineExceeded => "deadline_exceeded",
        Code::NotFound => "not_found",
        Code::AlreadyExists => "already_exists",
        Code::PermissionDenied => "permission_denied",
        Code::ResourceExhausted => "resource_exhausted",
        Code::FailedPrecondition => "failed_precondition",
        Code::Aborted => "aborted",
        Code::OutOfRange => "out_of_range",
        Code::Unimplemented => "unimplemented",
        Code::Internal => "internal",
        Code::Unavailable => "unavailable",
        Code::DataLoss => "data_loss",
        Code::Unauthenticated => "unauthenticated",
    }
}
