//! One row of the comparison: the access path (`Way`), the operation, the number of clients, and
//! the measurements.

use clap::ValueEnum;
use serde::Serialize;

use super::counters::Counters;
use crate::keys::Distribution;
use crate::load::Tally;
use crate::operation::Operation;
use crate::rounds::{Series, Spread};
use crate::workload;

/// How callers reach the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Way {
    /// Kontiki, plain unary gRPC: what tonic generates from the proto files
    Grpc,
    /// Kontiki, its own client library over gRPC
    Client,
    /// Kontiki, function calls to a node in the same process, which is the leader of a three-node
    /// cluster
    Embedded,
    /// etcd, plain unary gRPC
    Etcd,
    /// The Kontiki program of --baseline, through this build's client library
    Baseline,
    /// ZooKeeper, for puts only; needs --zookeeper
    Zookeeper,
    /// The best that this machine allows: only the gRPC library and three fsynced files, without a
    /// store
    Floor,
}

/// The kind of cluster that an access path needs. Configurations with the same `Home`, partition
/// count and value size share a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Home {
    Floor,
    Baseline,
    Servers,
    Zookeeper,
    Etcd,
    Embedded,
}

impl Way {
    /// Returns the access path's label in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Grpc => "plain gRPC",
            Self::Client => "client library",
            Self::Embedded => "embedded",
            Self::Etcd => "etcd",
            Self::Baseline => "baseline",
            Self::Zookeeper => "ZooKeeper",
            Self::Floor => "floor",
        }
    }

    pub(super) fn home(self) -> Home {
        match self {
            Self::Grpc | Self::Client => Home::Servers,
            Self::Embedded => Home::Embedded,
            Self::Etcd => Home::Etcd,
            Self::Baseline => Home::Baseline,
            Self::Zookeeper => Home::Zookeeper,
            Self::Floor => Home::Floor,
        }
    }
}

/// One benchmark configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Cell {
    /// How callers reach the store.
    pub way: Way,
    /// The operation that the callers run.
    pub operation: Operation,
    /// The distribution from which callers choose keys.
    pub distribution: Distribution,
    /// The number of concurrent callers.
    pub clients: usize,
    /// The number of connections that the callers share. For `Way::Client`, it is the number of
    /// library clients.
    pub connections: usize,
    /// The number of user partitions. etcd counts as having one.
    pub partitions: u32,
    /// The size of a value in bytes.
    pub value_bytes: usize,
    /// The requests per second of an open loop, or `None` for a closed loop.
    pub rate: Option<u32>,
    /// Whether it is measured several times as long as the others, so that flushes and compactions
    /// count.
    pub is_sustained: bool,
}

impl Cell {
    /// Describes the workload without the access path, so that comparable configurations get the
    /// same text.
    pub fn question(&self) -> String {
        let plural = if self.clients == 1 { "" } else { "s" };
        let mut text = format!("{}, {} client{plural}", self.operation.name(), self.clients);
        if self.distribution == Distribution::Zipfian && !self.operation.is_mix() {
            text.push_str(", zipfian");
        }
        if self.value_bytes != workload::VALUE_BYTES {
            text.push_str(&format!(", {} B", self.value_bytes));
        }
        if let Some(rate) = self.rate {
            text.push_str(&format!(", {rate}/s asked"));
        }
        if self.is_sustained {
            text.push_str(", sustained");
        }
        text
    }

    /// Describes the measured system: the access path, and the number of partitions if there are
    /// several.
    pub fn answered_by(&self) -> String {
        match self.partitions {
            1 => self.way.name().to_owned(),
            count => format!("{}, {count} partitions", self.way.name()),
        }
    }

    /// Returns whether `other` has the same workload but a different access path.
    pub(super) fn is_beside(&self, other: &Self) -> bool {
        let question = |cell: &Self| {
            (
                cell.operation,
                cell.distribution,
                cell.clients,
                cell.value_bytes,
                cell.rate,
                cell.is_sustained,
            )
        };
        self.way != other.way && question(self) == question(other)
    }
}

/// What was measured in one round.
#[derive(Clone, Debug, Serialize)]
pub struct Measurement {
    /// The round, from 1.
    pub round: u32,
    /// Operations per second.
    pub per_second: f64,
    /// Median latency, in us.
    pub p50_us: f64,
    /// 99th percentile of the latency, in us.
    pub p99_us: f64,
    /// 99.9th percentile of the latency, in us.
    pub p999_us: f64,
    /// Longest latency, in us.
    pub max_us: f64,
    /// The longest time in which no operation succeeded, in ms.
    pub gap_ms: f64,
    /// CPU time of all server processes for one operation, in us. For `Way::Embedded` it includes
    /// the callers, because they share a process with one of the three nodes.
    pub server_cpu_us: Option<f64>,
    /// The part of that time that the busiest node used. On separate machines, this node would
    /// limit the throughput.
    pub busiest_cpu_us: Option<f64>,
    /// The part that Kontiki's compactions used.
    pub compaction_cpu_us: Option<f64>,
    /// The fsyncs of Kontiki's Raft logs on all nodes, for one operation.
    pub fsyncs: Option<f64>,
    /// The messages with appends between Kontiki's nodes, for one operation.
    pub append_messages: Option<f64>,
    /// How many of Kontiki's nodes led user partitions at the end.
    pub leading_nodes: Option<usize>,
    /// CPU time of the load generator's process for one operation, in us.
    pub client_cpu_us: Option<f64>,
    /// Write amplification: the bytes written to the data's disk, divided by the bytes of keys and
    /// values written in the same time.
    pub disk_per_payload: Option<f64>,
    /// Resident memory of all servers at the end, in bytes.
    pub resident_bytes: u64,
    /// Operations that failed.
    pub errors: u64,
    /// The error of the first failed operation.
    pub first_error: Option<String>,
    /// Requests of an open loop that were never sent.
    pub unsent: u64,
}

impl Measurement {
    pub(super) fn new(
        round: u32,
        tally: &Tally,
        counted: Counters,
        leading_nodes: Option<usize>,
    ) -> Self {
        let per_operation = |total: Option<f64>| {
            total.filter(|_| tally.completed > 0).map(|total| total / tally.completed as f64)
        };
        let payload = tally.payload_bytes as f64;
        Self {
            round,
            per_second: tally.per_second(),
            p50_us: tally.latency_us(0.5),
            p99_us: tally.latency_us(0.99),
            p999_us: tally.latency_us(0.999),
            max_us: tally.latency.max() as f64 / 1000.0,
            gap_ms: tally.longest_gap.as_secs_f64() * 1000.0,
            server_cpu_us: tally.cpu_us(tally.servers),
            busiest_cpu_us: tally.cpu_us(tally.busiest),
            compaction_cpu_us: per_operation(counted.compaction_ms).map(|ms| ms * 1000.0),
            fsyncs: per_operation(counted.fsyncs),
            append_messages: per_operation(counted.append_messages),
            leading_nodes,
            client_cpu_us: tally.cpu_us(tally.own),
            disk_per_payload: tally
                .written_bytes
                .filter(|_| payload > 0.0)
                .map(|bytes| bytes as f64 / payload),
            resident_bytes: tally.servers.resident_bytes,
            errors: tally.errors,
            first_error: tally.first_error.clone(),
            unsent: tally.unsent,
        }
    }
}

/// A benchmark configuration with its measurements from all rounds.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// What was measured.
    #[serde(flatten)]
    pub cell: Cell,
    /// The measurement of each round.
    pub rounds: Vec<Measurement>,
}

impl Row {
    /// Returns the median and range of one metric over all rounds, or `None` if no round has that
    /// metric.
    pub fn spread(&self, figure: impl Fn(&Measurement) -> Option<f64>) -> Option<Spread> {
        self.series(figure).spread()
    }

    /// Returns the ratios of one metric of this row to that of `other`.
    pub fn ratio(
        &self,
        other: &Self,
        figure: impl Fn(&Measurement) -> Option<f64>,
    ) -> Option<Spread> {
        self.series(&figure).times(&other.series(&figure))
    }

    fn series(&self, figure: impl Fn(&Measurement) -> Option<f64>) -> Series {
        self.rounds.iter().filter_map(|it| Some((it.round, figure(it)?))).collect()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Builds a row for puts with 64 clients. `per_second` has the throughput of each round.
    pub(crate) fn row(way: Way, per_second: &[f64]) -> Row {
        let cell = Cell {
            way,
            operation: Operation::Put,
            distribution: Distribution::Uniform,
            clients: 64,
            connections: 12,
            partitions: 1,
            value_bytes: workload::VALUE_BYTES,
            rate: None,
            is_sustained: false,
        };

        let rounds = (1..).zip(per_second).map(|(round, per_second)| Measurement {
            round,
            per_second: *per_second,
            p50_us: 500.0,
            p99_us: 900.0,
            p999_us: 1000.0,
            max_us: 1100.0,
            gap_ms: 3.0,
            server_cpu_us: Some(1e6 / per_second),
            busiest_cpu_us: None,
            compaction_cpu_us: None,
            fsyncs: Some(0.11),
            append_messages: Some(0.2),
            leading_nodes: None,
            client_cpu_us: None,
            disk_per_payload: Some(4.0),
            resident_bytes: 300_000_000,
            errors: 0,
            first_error: None,
            unsent: 0,
        });
        Row { cell, rounds: rounds.collect() }
    }

    #[test]
    fn only_the_same_question_is_beside() {
        let ours = row(Way::Client, &[1.0]).cell;
        let theirs = row(Way::Etcd, &[1.0]).cell;
        assert!(Cell { partitions: 8, ..ours }.is_beside(&theirs), "etcd has no partitions");
        assert!(!Cell { clients: 1, ..ours }.is_beside(&theirs));
        assert!(!Cell { rate: Some(1000), ..ours }.is_beside(&theirs));
        assert!(!theirs.is_beside(&theirs));
        assert_eq!(
            Cell { rate: Some(1000), value_bytes: 16, ..ours }.question(),
            "put, 64 clients, 16 B, 1000/s asked"
        );
    }
}
