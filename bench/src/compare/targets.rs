//! The performance targets. Most are ratios to etcd or to the floor in the same run, because
//! absolute figures depend on the machine. When a target is met, raise it here.

use std::time::Duration;

use super::cell::{Cell, Measurement, Row, Way};
use super::idle::Idle;
use super::report::{After, Report};
use crate::figure::{Figure, Limit};
use crate::operation::Operation;
use crate::rounds::Spread;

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

/// Plain gRPC cannot pass the floor, so its targets are shares of the floor.
const RATIOS: &[Ratio] = &[
    (Way::Grpc, Operation::Get, &[64], Of::PerSecond, Way::Floor, Limit::AtLeast(0.7)),
    (Way::Grpc, Operation::Put, &[64], Of::PerSecond, Way::Floor, Limit::AtLeast(0.62)),
    (Way::Grpc, Operation::Service, &[64], Of::PerSecond, Way::Floor, Limit::AtLeast(0.55)),
    (Way::Grpc, Operation::Put, &[64], Of::PerSecond, Way::Etcd, Limit::None),
    (Way::Grpc, Operation::Put, &[64], Of::ServerCpu, Way::Etcd, Limit::None),
    (Way::Grpc, Operation::Put, &[64], Of::Disk, Way::Etcd, Limit::None),
    (Way::Client, Operation::Put, &[1], Of::PerSecond, Way::Zookeeper, Limit::AtLeast(1.0)),
    (Way::Client, Operation::Put, &[64], Of::PerSecond, Way::Zookeeper, Limit::None),
];
/// The target for the service mix over several partitions in plain gRPC, as a ratio to etcd.
const SERVICE_MIX_MIN: f64 = 1.2;
/// The limits for one put of 64 callers over 8 partitions.
const FSYNCS_MAX: f64 = 0.12;
const APPEND_MESSAGES_MAX: f64 = 0.10;
/// The targets for `--slow-sync 3`.
const SLOW_DISK_RATIOS: &[Ratio] = &[
    (Way::Client, Operation::Put, &[8], Of::PerSecond, Way::Etcd, Limit::AtLeast(1.5)),
    (Way::Client, Operation::Put, &[64], Of::PerSecond, Way::Etcd, Limit::AtLeast(3.0)),
];

/// The limits on the longest gap between responses and on the 99.9th percentile latency, for puts
/// at a fixed rate. They are meant for a run of twenty minutes at 70% of peak throughput.
const STEADY_GAP_MS_MAX: f64 = 250.0;
const STEADY_P999_MS_MAX: f64 = 50.0;
/// The limit on the time from starting three nodes on empty disks to the first acknowledged put.
const COLD_START_MS_MAX: f64 = 1000.0;
/// The limits on the median and the worst time from killing a leader to the first acknowledged put.
const KILL_MS_MAX: f64 = 200.0;
const KILL_WORST_MS_MAX: f64 = 500.0;
/// The CPU and memory limits for each of three idle nodes. The second number is the highest
/// partition count to which the limit applies.
const IDLE_CPU_PERCENT_MAX: (f64, u32) = (3.0, 1000);
const IDLE_MB_MAX: (f64, u32) = (400.0, 200);

impl Report {
    /// Sorts the rows, compares them with the performance targets, and records how long the run
    /// took.
    pub(super) fn finish(&mut self, took: Duration) {
        // Keep the rows of the same workload together, across all access paths.
        self.rows.sort_by_key(|Row { cell, .. }| {
            (
                cell.value_bytes,
                cell.rate,
                cell.operation,
                cell.distribution,
                cell.clients,
                cell.way,
                cell.partitions,
            )
        });
        self.targets = held_against(self);
        self.took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
    }
}

/// Returns each result of the report that has a performance target, together with that target.
fn held_against(report: &Report) -> Vec<Figure> {
    let mut figures = Vec::new();
    let ratios = if report.machine.sync_delay_ms.is_some() { SLOW_DISK_RATIOS } else { RATIOS };
    for (way, operation, clients, of, other, limit) in ratios {
        for count in *clients {
            let is_plain = |row: &&Row| {
                row.cell.rate.is_none() && row.cell.value_bytes == crate::workload::VALUE_BYTES
            };
            let asked = |row: &&Row| {
                (row.cell.way, row.cell.operation, row.cell.clients, row.cell.partitions)
                    == (*way, *operation, *count, 1)
            };
            let Some(ours) = report.rows.iter().filter(is_plain).find(asked) else { continue };
            figures.extend(
                report.beside(ours, *other).and_then(|theirs| ratio(ours, theirs, *of, *limit)),
            );
        }
    }
    figures.extend(report.rows.iter().filter_map(|row| over_partitions(report, row)));
    figures.extend(report.rows.iter().filter_map(|row| over_baseline(report, row)));
    figures.extend(report.rows.iter().flat_map(counts));
    figures.extend(embedded(report));
    figures.extend(steady(report));
    figures.extend(waits(report));
    figures.extend(idle(report));
    figures
}

fn ratio(ours: &Row, theirs: &Row, of: Of, limit: Limit) -> Option<Figure> {
    let ratio = ours.ratio(theirs, |round| of.get(round))?;
    let value = |row: &Row| row.spread(|round| of.get(round)).unwrap_or_default().median;
    let partitions = if ours.cell.partitions > 1 {
        format!(", {} partitions", ours.cell.partitions)
    } else {
        String::new()
    };
    Some(Figure {
        experiment: ours.cell.way.name(),
        name: format!("{}{partitions}: {}", ours.cell.question(), of.name()),
        value: ratio.median,
        unit: match theirs.cell.way {
            Way::Floor => "x floor",
            Way::Etcd => "x etcd",
            Way::Baseline => "x baseline",
            Way::Zookeeper => "x ZooKeeper",
            Way::Grpc | Way::Client | Way::Embedded => "x one",
        },
        limit,
        note: format!(
            "{:.2} to {:.2}; {:.4} beside {:.4}",
            ratio.least,
            ratio.most,
            value(ours),
            value(theirs)
        ),
    })
}

/// Compares a result on several partitions with the same workload on one partition. The mixed
/// `Service` workload is compared with etcd instead.
fn over_partitions(report: &Report, ours: &Row) -> Option<Figure> {
    let theirs = match ours.cell {
        Cell { partitions: 1, .. } | Cell { rate: Some(_), .. } => return None,
        Cell { operation: Operation::Service, .. } => report.beside(ours, Way::Etcd),
        cell => report.rows.iter().find(|row| row.cell == Cell { partitions: 1, ..cell }),
    };
    let has_target = ours.cell.way == Way::Grpc && ours.cell.operation == Operation::Service;
    ratio(
        ours,
        theirs?,
        Of::PerSecond,
        if has_target { Limit::AtLeast(SERVICE_MIX_MIN) } else { Limit::None },
    )
}

/// Compares a result with that of the other Kontiki program, on as many partitions.
fn over_baseline(report: &Report, ours: &Row) -> Option<Figure> {
    if ours.cell.way != Way::Client {
        return None;
    }
    let theirs =
        report.rows.iter().find(|row| row.cell == Cell { way: Way::Baseline, ..ours.cell })?;
    ratio(ours, theirs, Of::PerSecond, Limit::None)
}

/// Shows how well the puts to several partitions share their fsyncs and messages.
fn counts(row: &Row) -> Vec<Figure> {
    if !matches!(
        row.cell,
        Cell {
            way: Way::Client,
            operation: Operation::Put,
            clients: 64,
            partitions: 8,
            rate: None,
            ..
        }
    ) {
        return Vec::new();
    }

    let figure = |unit, count: Option<Spread>, most| {
        count.map(|count| Figure {
            experiment: row.cell.way.name(),
            name: format!("{}, 8 partitions: for one", row.cell.question()),
            value: count.median,
            unit,
            limit: Limit::AtMost(most),
            note: format!("{:.3} to {:.3}; of all three nodes", count.least, count.most),
        })
    };
    let fsyncs = figure("fsyncs", row.spread(|round| round.fsyncs), FSYNCS_MAX);
    let messages =
        figure("append messages", row.spread(|round| round.append_messages), APPEND_MESSAGES_MAX);
    fsyncs.into_iter().chain(messages).collect()
}

fn steady(report: &Report) -> Vec<Figure> {
    let is_steady = |row: &&Row| {
        matches!(row.cell.way, Way::Grpc | Way::Client | Way::Embedded)
            && row.cell.operation == Operation::Put
            && row.cell.rate.is_some()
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
        (
            After::Start,
            1,
            "three nodes on empty disks, to the first put",
            Limit::AtMost(COLD_START_MS_MAX),
            false,
        ),
        (
            After::Kill,
            1,
            "SIGKILL of the leader, to the first put",
            Limit::AtMost(KILL_MS_MAX),
            false,
        ),
        (After::Kill, 1, "the same, worst", Limit::AtMost(KILL_WORST_MS_MAX), true),
        (
            After::Kill,
            8,
            "SIGKILL of a leader, to a put in each of 8 partitions",
            Limit::AtMost(KILL_MS_MAX),
            false,
        ),
        (After::Kill, 8, "the same, worst", Limit::AtMost(KILL_WORST_MS_MAX), true),
        (
            After::Silence,
            1,
            "SIGSTOP of the leader, a put of the client library",
            Limit::None,
            false,
        ),
        (After::Silence, 1, "the same, worst", Limit::None, true),
    ];
    let figure = |(after, partitions, name, limit, is_worst): (After, u32, &str, Limit, bool)| {
        let value = |spread: Spread| if is_worst { spread.most } else { spread.median };
        let other = |way: Way| {
            Some(format!(
                "{}: {:.0} ms",
                way.name(),
                value(report.waited_ms(way, partitions, after)?)
            ))
        };
        Some(Figure {
            experiment: "no writes",
            name: name.to_owned(),
            value: value(report.waited_ms(Way::Grpc, partitions, after)?),
            unit: "ms",
            limit,
            note: [Way::Etcd, Way::Baseline]
                .into_iter()
                .filter_map(other)
                .collect::<Vec<_>>()
                .join("; "),
        })
    };
    asked.into_iter().filter_map(figure).collect()
}

fn idle(report: &Report) -> Vec<Figure> {
    let figure = |idle: &Idle,
                  name: &str,
                  (value, unit): (f64, &'static str),
                  (most, up_to): (f64, u32)| Figure {
        experiment: "idle",
        name: format!("three nodes, {} partitions: {name}", idle.partitions),
        value,
        unit,
        limit: if idle.partitions <= up_to { Limit::AtMost(most) } else { Limit::None },
        note: "of the node that uses most".to_owned(),
    };
    let both = |idle: &Idle| {
        let cpu = (idle.cpu_percent, "% of a core");
        let memory = (idle.resident_bytes as f64 / 1e6, "MB");
        [
            figure(idle, "CPU", cpu, IDLE_CPU_PERCENT_MAX),
            figure(idle, "memory", memory, IDLE_MB_MAX),
        ]
    };
    report.idle.iter().flat_map(both).collect()
}

fn embedded(report: &Report) -> Vec<Figure> {
    let find = |operation, clients| {
        let asked = (Way::Embedded, operation, clients, None);
        report.rows.iter().find(|row| {
            (row.cell.way, row.cell.operation, row.cell.clients, row.cell.rate) == asked
        })
    };

    let figure = |name: &str, value, limit, note: &str| Figure {
        experiment: Way::Embedded.name(),
        name: name.to_owned(),
        value,
        unit: "us",
        limit,
        note: note.to_owned(),
    };

    let get = find(Operation::Get, 64).and_then(|row| row.spread(|round| round.server_cpu_us)).map(
        |cpu| {
            let note = "CPU of all three nodes and of the callers";
            figure("get, 64 clients: CPU for one", cpu.median, Limit::None, note)
        },
    );

    let put =
        find(Operation::Put, 1).and_then(|row| row.spread(|round| Some(round.p50_us))).map(|p50| {
            let machine = &report.machine;
            let most = (2 * machine.disk.fdatasync_p50_us) as f64 + machine.loopback_p50_us;
            let note =
                "two fdatasyncs and one round trip over loopback, measured when the run began";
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
        assert_eq!((figures[0].value, figures[0].is_met()), (2.4, None));
        report.rows.extend([
            row(Way::Floor, &[300.0, 200.0, 240.0]),
            row(Way::Client, &[200.0, 240.0, 200.0]),
        ]);
        let judged = |report: &Report| -> Vec<_> {
            held_against(report)
                .iter()
                .filter_map(|figure| Some((figure.value, figure.is_met()?)))
                .collect()
        };
        assert_eq!(judged(&report), [(0.5, false)]);
        report.machine.sync_delay_ms = Some(3);
        assert_eq!(judged(&report), [(4.0, true)], "a slow disk has its own targets");
    }

    #[test]
    fn several_partitions_are_held_against_one() {
        let mut report = Report::empty(Machine::bad());
        report.rows = vec![row(Way::Client, &[100.0]), row(Way::Client, &[50.0])];
        report.rows[1].cell.partitions = 64;
        let figures: Vec<_> =
            held_against(&report).iter().map(|figure| (figure.value, figure.is_met())).collect();
        assert_eq!(figures, [(0.5, None)]);
    }

    #[test]
    fn the_baseline_is_compared_on_as_many_partitions() {
        let mut report = Report::empty(Machine::bad());
        report.rows = vec![
            row(Way::Baseline, &[10.0]),
            row(Way::Baseline, &[50.0]),
            row(Way::Client, &[75.0]),
        ];
        for (row, partitions) in report.rows.iter_mut().zip([4, 8, 8]) {
            row.cell.partitions = partitions;
        }

        let figures: Vec<_> = held_against(&report)
            .iter()
            .map(|figure| (figure.value, figure.unit, figure.is_met()))
            .collect();
        assert_eq!(
            figures,
            [
                (1.5, "x baseline", None),
                (0.11, "fsyncs", Some(true)),
                (0.2, "append messages", Some(false))
            ]
        );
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
