//! The performance targets. Most are ratios to etcd 3.4 in the same run, because absolute figures depend on the machine.
//! When a target is met, raise it here.
//!
//! `bench nodes` measures the targets for leader transfers and for restarts with much data. Nothing measures the ratio to
//! bare openraft, or to ZooKeeper 3.8, whose put throughput is 1.3 to 1.8 times etcd's.

use std::time::Duration;

use super::cell::{Cell, Measurement, Row, Way};
use super::idle::Idle;
use super::report::{After, Report};
use crate::figure::{Figure, Limit, Spread};
use crate::operation::Operation;

/// The metric that a performance target applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Of {
    PerSecond,
    ServerCpu,
    Disk,
}

impl Of {
    fn name(self) -> &'static str {
        match self {
            Self::PerSecond => "per second",
            Self::ServerCpu => "server CPU for one",
            Self::Disk => "bytes to disk per payload byte",
        }
    }

    fn get(self, measurement: &Measurement) -> Option<f64> {
        match self {
            Self::PerSecond => Some(measurement.per_second),
            Self::ServerCpu => measurement.server_cpu_us,
            Self::Disk => measurement.disk_per_payload,
        }
    }
}

/// A ratio target: the access path, operation, client counts, metric, baseline and limit.
type Ratio = (Way, Operation, &'static [usize], Of, Way, Limit);

const RATIOS: &[Ratio] = &[
    (Way::Grpc, Operation::Put, &[1, 16, 64, 256], Of::PerSecond, Way::Etcd, Limit::AtLeast(2.0)),
    (Way::Grpc, Operation::Put, &[1, 16, 64, 256], Of::PerSecond, Way::Floor, Limit::AtLeast(0.9)),
    (Way::Client, Operation::Put, &[64, 256], Of::PerSecond, Way::Etcd, Limit::AtLeast(10.0)),
    (Way::Embedded, Operation::Put, &[64, 256], Of::PerSecond, Way::Etcd, Limit::AtLeast(10.0)),
    (Way::Grpc, Operation::Get, &[64, 256], Of::PerSecond, Way::Etcd, Limit::AtLeast(3.0)),
    (Way::Grpc, Operation::Get, &[64, 256], Of::PerSecond, Way::Floor, Limit::AtLeast(0.8)),
    (Way::Client, Operation::Get, &[64, 256], Of::PerSecond, Way::Etcd, Limit::AtLeast(15.0)),
    (Way::Grpc, Operation::Scan, &[16], Of::PerSecond, Way::Etcd, Limit::AtLeast(5.0)),
    (Way::Client, Operation::Scan, &[16], Of::PerSecond, Way::Etcd, Limit::AtLeast(5.0)),
    (Way::Grpc, Operation::Put, &[64], Of::ServerCpu, Way::Etcd, Limit::AtMost(0.3)),
    (Way::Grpc, Operation::Put, &[64], Of::Disk, Way::Etcd, Limit::AtMost(0.5)),
];

/// The minimum throughput with several partitions, relative to one partition.
const PARTITIONS_MIN: f64 = 0.8;
/// The minimum throughput of the mixed `Service` workload over several partitions, as a multiple of etcd's, for plain gRPC and
/// for the client library.
const SERVICE_GRPC_MIN: f64 = 2.0;
const SERVICE_CLIENT_MIN: f64 = 4.0;
/// The CPU limit for a get on the embedded leader, which equals 500,000 gets per second on one core.
const EMBEDDED_GET_CPU_US_MAX: f64 = 2.0;
/// The limits on the longest gap between responses and on the 99.9th percentile latency, for puts at a fixed rate. They are meant
/// for a run of twenty minutes at 70% of peak throughput.
const STEADY_GAP_MS_MAX: f64 = 250.0;
const STEADY_P999_MS_MAX: f64 = 50.0;
/// The limit on the time from starting three nodes on empty disks to the first acknowledged put.
const COLD_START_MS_MAX: f64 = 1000.0;
/// The limits on the median and the worst time from killing a leader to the first acknowledged put.
const KILL_MS_MAX: f64 = 200.0;
const KILL_WORST_MS_MAX: f64 = 500.0;
/// The CPU and memory limits for each of three idle nodes. The second number is the highest partition count to which the limit
/// applies.
const IDLE_CPU_PERCENT_MAX: (f64, u32) = (3.0, 1000);
const IDLE_MB_MAX: (f64, u32) = (400.0, 200);

impl Report {
    /// Sorts the rows, compares them with the performance targets, and records how long the run took.
    pub(super) fn finish(&mut self, took: Duration) {
        // Keep the rows of the same workload together, across all access paths.
        self.rows.sort_by_key(|Row { cell, .. }| {
            (cell.value_bytes, cell.rate, cell.operation, cell.distribution, cell.clients, cell.way, cell.partitions)
        });
        self.targets = held_against(self);
        self.took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
    }
}

/// Returns each result of the report that has a performance target, together with that target.
fn held_against(report: &Report) -> Vec<Figure> {
    let mut figures = Vec::new();
    for (way, operation, clients, of, other, limit) in RATIOS {
        for count in *clients {
            let is_plain = |row: &&Row| row.cell.rate.is_none() && row.cell.value_bytes == crate::workload::VALUE_BYTES;
            let asked = |row: &&Row| {
                (row.cell.way, row.cell.operation, row.cell.clients, row.cell.partitions) == (*way, *operation, *count, 1)
            };
            let Some(ours) = report.rows.iter().filter(is_plain).find(asked) else { continue };
            figures.extend(report.beside(ours, *other).and_then(|theirs| ratio(ours, theirs, *of, *limit)));
        }
    }
    figures.extend(report.rows.iter().filter_map(|row| over_partitions(report, row)));
    figures.extend(embedded(report));
    figures.extend(steady(report));
    figures.extend(waits(report));
    figures.extend(idle(report));
    figures
}

fn ratio(ours: &Row, theirs: &Row, of: Of, limit: Limit) -> Option<Figure> {
    let ratio = ours.ratio(theirs, |round| of.get(round))?;
    let value = |row: &Row| row.spread(|round| of.get(round)).unwrap_or_default().median;
    let partitions = if ours.cell.partitions > 1 { format!(", {} partitions", ours.cell.partitions) } else { String::new() };
    Some(Figure {
        experiment: ours.cell.way.name(),
        name: format!("{}{partitions}: {}", ours.cell.question(), of.name()),
        value: ratio.median,
        unit: match theirs.cell.way {
            Way::Floor => "x floor",
            Way::Etcd => "x etcd",
            Way::Grpc | Way::Client | Way::Embedded => "x one",
        },
        limit,
        note: format!("{:.2} to {:.2}; {:.4} beside {:.4}", ratio.least, ratio.most, value(ours), value(theirs)),
    })
}

/// Compares a result on several partitions with the same workload on one partition. The mixed `Service` workload is compared with
/// etcd instead.
fn over_partitions(report: &Report, ours: &Row) -> Option<Figure> {
    let (theirs, least) = match ours.cell {
        Cell { partitions: 1, .. } | Cell { rate: Some(_), .. } => return None,
        Cell { operation: Operation::Service, way: Way::Grpc, .. } => (report.beside(ours, Way::Etcd), SERVICE_GRPC_MIN),
        Cell { operation: Operation::Service, .. } => (report.beside(ours, Way::Etcd), SERVICE_CLIENT_MIN),
        cell => (report.rows.iter().find(|row| row.cell == Cell { partitions: 1, ..cell }), PARTITIONS_MIN),
    };
    ratio(ours, theirs?, Of::PerSecond, Limit::AtLeast(least))
}

fn steady(report: &Report) -> Vec<Figure> {
    let is_steady = |row: &&Row| {
        row.cell.way != Way::Etcd && row.cell.way != Way::Floor && row.cell.operation == Operation::Put && row.cell.rate.is_some()
    };
    let both = |row: &Row| {
        let figure = |name: &str, (of, most): (fn(&Measurement) -> f64, f64)| Figure {
            experiment: row.cell.way.name(),
            name: format!("{}: {name}", row.cell.question()),
            value: row.spread(|round| Some(of(round))).unwrap_or_default().most,
            unit: "ms",
            limit: Limit::AtMost(most),
            note: "meant for seven tenths of the peak and twenty minutes".to_owned(),
        };
        [
            figure("longest time without an answer", (|round| round.gap_ms, STEADY_GAP_MS_MAX)),
            figure("99.9 % answered within", (|round| round.p999_us / 1000.0, STEADY_P999_MS_MAX)),
        ]
    };
    report.rows.iter().filter(is_steady).flat_map(both).collect()
}

fn waits(report: &Report) -> Vec<Figure> {
    let asked = [
        (After::Start, "three nodes on empty disks, to the first put", COLD_START_MS_MAX, false),
        (After::Kill, "SIGKILL of the leader, to the first put", KILL_MS_MAX, false),
        (After::Kill, "the same, worst", KILL_WORST_MS_MAX, true),
    ];
    let figure = |(after, name, most, is_worst): (After, &str, f64, bool)| {
        let value = |spread: Spread| if is_worst { spread.most } else { spread.median };
        Some(Figure {
            experiment: "no writes",
            name: name.to_owned(),
            value: value(report.waited_ms(Way::Grpc, after)?),
            unit: "ms",
            limit: Limit::AtMost(most),
            note: report.waited_ms(Way::Etcd, after).map(|etcd| format!("etcd: {:.0} ms", value(etcd))).unwrap_or_default(),
        })
    };
    asked.into_iter().filter_map(figure).collect()
}

fn idle(report: &Report) -> Vec<Figure> {
    let figure = |idle: &Idle, name: &str, (value, unit): (f64, &'static str), (most, up_to): (f64, u32)| Figure {
        experiment: "idle",
        name: format!("three nodes, {} partitions: {name}", idle.partitions),
        value,
        unit,
        limit: if idle.partitions <= up_to { Limit::AtMost(most) } else { Limit::None },
        note: "of the node that uses most".to_owned(),
    };
    let both = |idle: &Idle| {
        let (cpu, memory) = ((idle.cpu_percent, "% of a core"), (idle.resident_bytes as f64 / 1e6, "MB"));
        [figure(idle, "CPU", cpu, IDLE_CPU_PERCENT_MAX), figure(idle, "memory", memory, IDLE_MB_MAX)]
    };
    report.idle.iter().flat_map(both).collect()
}

fn embedded(report: &Report) -> Vec<Figure> {
    let find = |operation, clients| {
        let asked = (Way::Embedded, operation, clients, None);
        report.rows.iter().find(|row| (row.cell.way, row.cell.operation, row.cell.clients, row.cell.rate) == asked)
    };
    let figure = |name: &str, value, limit, note: &str| Figure {
        experiment: Way::Embedded.name(),
        name: name.to_owned(),
        value,
        unit: "us",
        limit,
        note: note.to_owned(),
    };
    let get = find(Operation::Get, 64).and_then(|row| row.spread(|round| round.server_cpu_us)).map(|cpu| {
        let note = "500,000 a second on one core; CPU of all three nodes and of the callers";
        figure("get, 64 clients: CPU for one", cpu.median, Limit::AtMost(EMBEDDED_GET_CPU_US_MAX), note)
    });
    let put = find(Operation::Put, 1).and_then(|row| row.spread(|round| Some(round.p50_us))).map(|p50| {
        let machine = &report.machine;
        let most = (2 * machine.disk.fdatasync_p50_us) as f64 + machine.loopback_p50_us;
        let note = "two fdatasyncs and one round trip over loopback, measured when the run began";
        figure("put, 1 client: median latency", p50.median, Limit::AtMostMeasured(most), note)
    });
    get.into_iter().chain(put).collect()
}

#[cfg(test)]
mod tests {
    use super::super::cell::tests::row;
    use super::*;
    use crate::machine::Machine;

    #[test]
    fn a_target_is_held_against_the_pairs_and_left_out_without_etcd() {
        let mut report = Report::empty(Machine::bad());
        report.rows = vec![row(Way::Grpc, &[150.0, 100.0, 120.0])];
        assert!(held_against(&report).is_empty(), "nothing to compare with");
        report.rows.push(row(Way::Etcd, &[50.0, 60.0, 50.0]));
        let figures = held_against(&report);
        assert_eq!(figures.len(), 3, "puts, CPU, disk: {figures:?}");
        assert_eq!((figures[0].value, figures[0].is_met()), (2.4, Some(true)));
        assert_eq!((figures[1].is_met(), figures[2].is_met()), (Some(false), Some(false)), "{figures:?}");
    }

    #[test]
    fn several_partitions_are_held_against_one() {
        let mut report = Report::empty(Machine::bad());
        report.rows = vec![row(Way::Client, &[100.0]), row(Way::Client, &[50.0])];
        report.rows[1].cell.partitions = 64;
        let figures: Vec<_> = held_against(&report).iter().map(|figure| (figure.value, figure.is_met())).collect();
        assert_eq!(figures, [(0.5, Some(false))]);
    }

    #[test]
    fn a_fixed_rate_is_held_against_its_worst_round() {
        let mut steady = row(Way::Client, &[900.0, 1000.0]);
        steady.cell.rate = Some(1000);
        steady.rounds[1].gap_ms = 251.0;
        let mut report = Report::empty(Machine::bad());
        report.rows = vec![steady];
        let met: Vec<_> = held_against(&report).iter().map(Figure::is_met).collect();
        assert_eq!(met, [Some(false), Some(true)]);
    }
}
