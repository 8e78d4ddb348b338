//! The results of a comparison: tables for people, JSON for programs.

use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use comfy_table::{CellAlignment, Table, presets};
use serde::Serialize;

use super::Plan;
use super::cell::{Cell, Measurement, Row, Way};
use super::idle::Idle;
use super::store::KEYS;
use crate::figure::{self, Figure};
use crate::machine::Machine;
use crate::rounds::Spread;
use crate::{Failure, Harness};

/// A heading, and the function that extracts its figure from a measurement.
type Column = (&'static str, fn(&Measurement) -> Option<f64>);

/// The columns that follow the throughput.
const COLUMNS: [Column; 13] = [
    ("p50 us", |round| Some(round.p50_us)),
    ("p99 us", |round| Some(round.p99_us)),
    ("p99.9 us", |round| Some(round.p999_us)),
    ("gap ms", |round| Some(round.gap_ms)),
    ("server CPU us", |round| round.server_cpu_us),
    ("busiest us", |round| round.busiest_cpu_us),
    ("compaction us", |round| round.compaction_cpu_us),
    ("client CPU us", |round| round.client_cpu_us),
    ("fsyncs", |round| round.fsyncs),
    ("appends", |round| round.append_messages),
    ("leading nodes", |round| round.leading_nodes.map(|count| count as f64)),
    ("disk B/B", |round| round.disk_per_payload),
    ("MB", |round| Some(round.resident_bytes as f64 / 1e6)),
];

/// A write outage.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Wait {
    /// The measured system, identified by one of the access paths (`Way`) that lead to it.
    pub way: Way,
    /// The number of user partitions.
    pub partitions: u32,
    /// The event that began the outage.
    pub after: After,
    /// The time from that event to the first acknowledged put that was sent after it.
    pub ms: f64,
}

/// The cause of a write outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum After {
    /// Three processes were started on empty disks.
    Start,
    /// The leader got SIGKILL.
    Kill,
    /// The leader got SIGSTOP, so its connections stayed open but silent.
    Silence,
}

/// The results of a comparison.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The conditions of the run.
    #[serde(flatten)]
    pub machine: Machine,
    /// The version of etcd, or `None` if it was not installed.
    pub etcd: Option<String>,
    /// The version of ZooKeeper, if it was compared.
    pub zookeeper: Option<String>,
    /// The other Kontiki program, if one was compared.
    pub baseline: Option<String>,
    /// How many times each benchmark configuration was measured.
    pub rounds: u32,
    /// How long each benchmark configuration was measured.
    pub window_ms: u64,
    /// The unmeasured warm-up time for each benchmark configuration.
    pub warm_up_ms: u64,
    /// The number of keys.
    pub keys: u64,
    /// The results, one row for each benchmark configuration.
    pub rows: Vec<Row>,
    /// The write outages.
    pub waits: Vec<Wait>,
    /// Costs of idle clusters.
    pub idle: Vec<Idle>,
    /// The results that have a performance target.
    pub targets: Vec<Figure>,
    /// Clusters that could not be measured, and why.
    pub failures: Vec<String>,
    /// How long the whole run took, in ms.
    pub took_ms: u64,
}

impl Measurement {
    /// Summarizes the measurement in one line.
    pub(super) fn line(&self) -> String {
        let errors = self
            .first_error
            .as_ref()
            .map(|error| format!(", {} FAILED: {error}", self.errors))
            .unwrap_or_default();
        format!(
            "{:.0}/s, p50 {:.0} us, p99 {:.0} us, CPU {} us{errors}",
            self.per_second,
            self.p50_us,
            self.p99_us,
            number(self.server_cpu_us)
        )
    }
}

impl Report {
    pub(super) fn new(plan: &Plan, harness: &Harness<'_>, machine: Machine) -> Self {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        Self {
            etcd: harness.etcd.as_ref().map(|etcd| etcd.version.clone()),
            zookeeper: plan.zookeeper.as_ref().map(|zookeeper| zookeeper.version.clone()),
            baseline: plan.baseline.as_ref().map(|program| program.display().to_string()),
            rounds: plan.rounds,
            window_ms: ms(plan.window),
            warm_up_ms: ms(plan.warm_up),
            keys: plan.keys.unwrap_or(KEYS),
            ..Self::empty(machine)
        }
    }

    pub(super) fn empty(machine: Machine) -> Self {
        Self {
            machine,
            etcd: None,
            zookeeper: None,
            baseline: None,
            rounds: 0,
            window_ms: 0,
            warm_up_ms: 0,
            keys: 0,
            rows: Vec::new(),
            waits: Vec::new(),
            idle: Vec::new(),
            targets: Vec::new(),
            failures: Vec::new(),
            took_ms: 0,
        }
    }

    pub(super) fn add(&mut self, cell: Cell, measurement: Measurement) {
        match self.rows.iter_mut().find(|row| row.cell == cell) {
            Some(row) => row.rounds.push(measurement),
            None => self.rows.push(Row { cell, rounds: vec![measurement] }),
        }
    }

    /// Records why something could not be measured.
    pub(super) fn note_failure(
        &mut self,
        what: &str,
        measured: Result<(), Failure>,
        progress: &dyn Fn(&str),
    ) {
        if let Err(failure) = measured {
            let failure = format!("{what}: {failure}");
            progress(&failure);
            self.failures.push(failure);
        }
    }

    /// Returns the row that has the same workload as `row` but the access path `way`. If several
    /// rows match, returns the one with the fewest partitions.
    pub(super) fn beside(&self, row: &Row, way: Way) -> Option<&Row> {
        let same = self
            .rows
            .iter()
            .filter(|other| other.cell.way == way && row.cell.is_beside(&other.cell));
        same.min_by_key(|other| other.cell.partitions)
    }

    /// Returns the ratio of a row's throughput to etcd's.
    pub(super) fn times_etcd(&self, row: &Row) -> Option<Spread> {
        row.ratio(self.beside(row, Way::Etcd)?, |round| Some(round.per_second))
    }

    /// Returns the median and range of the write outages of the system behind the access path
    /// `way`.
    pub(super) fn waited_ms(&self, way: Way, partitions: u32, after: After) -> Option<Spread> {
        let same = self.waits.iter().filter(|wait| {
            wait.way.home() == way.home() && wait.partitions == partitions && wait.after == after
        });
        let all: Vec<f64> = same.map(|wait| wait.ms).collect();
        (!all.is_empty()).then(|| Spread::of(&all))
    }

    /// Describes the measurement method, one sentence per aspect.
    fn method(&self) -> Vec<String> {
        let etcd = self.etcd.as_ref().map_or_else(
            || crate::etcd::HOW_TO_INSTALL.to_owned(),
            |version| {
                format!(
                    "etcd {version}: three nodes with its defaults, which sync its log before a \
                     write is acknowledged"
                )
            },
        );
        let mut lines = vec![
            etcd,
            format!(
                "{} rounds, ours and theirs in turns, on empty disks each time; only one system \
                 runs at a time; {} keys, {} ms counted after {} ms of warm-up",
                self.rounds, self.keys, self.window_ms, self.warm_up_ms
            ),
            "figures are medians of the rounds, with the range; a ratio is the median of the \
             ratios of pairs of one round"
                .to_owned(),
            "all reads are linearizable; each call goes to its leader; only etcd is told the end \
             key of a scan"
                .to_owned(),
            "floor: the same gRPC library with a file on each of three nodes, synced, and no Raft \
             and no store between them"
                .to_owned(),
            "server CPU is that of all three nodes; embedded, that of the callers too, who share a \
             process with one of them"
                .to_owned(),
        ];

        if let Some(version) = &self.zookeeper {
            lines.push(format!(
                "ZooKeeper {version}: three nodes with its defaults, warmed up once, and idle \
                 between its turns"
            ));
        }
        if let Some(program) = &self.baseline {
            lines.push(format!(
                "baseline: {program}, called through the client library of this build"
            ));
        }
        lines
    }

    /// Formats the report as text.
    pub fn text(&self) -> String {
        let mut out = self.machine.text();
        for line in self.method() {
            let _ = writeln!(out, "{line}");
        }
        let _ = writeln!(out, "{}", self.table());
        if !self.targets.is_empty() {
            let _ = writeln!(out, "\nTargets\n{}", figure::table(&self.targets));
        }
        for (row, round) in
            self.rows.iter().flat_map(|row| row.rounds.iter().map(move |round| (row, round)))
        {
            let what = format!(
                "{}, {}, round {}",
                row.cell.answered_by(),
                row.cell.question(),
                round.round
            );
            if let Some(error) = &round.first_error {
                let _ = writeln!(out, "{what}: {} FAILED, first: {error}", round.errors);
            }
            if round.unsent > 0 {
                let _ = writeln!(
                    out,
                    "{what}: {} requests were never sent: the rate is above what it can do",
                    round.unsent
                );
            }
        }
        for failure in &self.failures {
            let _ = writeln!(out, "NOT MEASURED: {failure}");
        }
        out
    }

    fn table(&self) -> Table {
        let mut table = Table::new();
        table.load_style(presets::ASCII_MARKDOWN);
        table.set_header(
            ["what", "by", "ops/s", "range", "x etcd"]
                .into_iter()
                .chain(COLUMNS.map(|(heading, _)| heading))
                .collect::<Vec<_>>(),
        );
        for row in &self.rows {
            let rate = row.spread(|round| Some(round.per_second)).unwrap_or_default();
            let first = [
                row.cell.question(),
                row.cell.answered_by(),
                format!("{:.0}", rate.median),
                format!("{:.0}-{:.0}", rate.least, rate.most),
                self.times_etcd(row)
                    .map_or_else(String::new, |times| format!("{:.2}", times.median)),
            ];
            let medians =
                COLUMNS.map(|(_, figure)| number(row.spread(figure).map(|spread| spread.median)));
            table.add_row(first.into_iter().chain(medians).collect::<Vec<_>>());
        }

        for column in table.column_iter_mut().skip(2) {
            column.set_cell_alignment(CellAlignment::Right);
        }
        table
    }

    /// Formats the report as JSON.
    pub fn json(&self) -> Result<String, Failure> {
        serde_json::to_string_pretty(self).map_err(Failure::doing("encoding the report"))
    }

    /// Writes the report to a JSON file.
    pub fn write_json(&self, path: &Path) -> Result<(), Failure> {
        std::fs::write(path, self.json()? + "\n")
            .map_err(Failure::doing(format!("writing {}", path.display())))
    }
}

/// Formats a number with at least three digits, or returns an empty string for `None`.
fn number(value: Option<f64>) -> String {
    match value {
        None => String::new(),
        Some(value) if value < 10.0 => format!("{value:.2}"),
        Some(value) if value < 100.0 => format!("{value:.1}"),
        Some(value) => format!("{value:.0}"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::cell::tests::row;
    use super::*;

    fn report() -> Report {
        let mut report = Report::empty(Machine::bad());
        report.rows =
            vec![row(Way::Grpc, &[150.0, 100.0, 120.0]), row(Way::Etcd, &[50.0, 60.0, 50.0])];
        report.rows.push(row(Way::Floor, &[300.0, 200.0, 240.0]));
        report.rows[0].rounds[1].errors = 7;
        report.rows[0].rounds[1].first_error = Some("no quorum".into());
        report.waits = vec![Wait { way: Way::Grpc, partitions: 1, after: After::Start, ms: 700.0 }];
        report.failures.push("round 2, etcd: gone".into());
        report.finish(Duration::from_secs(9));
        report
    }

    #[test]
    fn the_text_holds_ratios_targets_and_what_went_wrong() {
        let text = report().text();
        for expected in [
            "lies in memory",
            "100-150",
            " 2.40 |",
            "at least 0.62 x floor",
            "round 2: 7 FAILED, first: no quorum",
            "NOT MEASURED: round 2, etcd: gone",
            "700 ms",
        ] {
            assert!(text.contains(expected), "`{expected}` is missing in:\n{text}");
        }
    }

    #[test]
    fn the_json_holds_every_round() {
        let json: serde_json::Value =
            serde_json::from_str(&report().json().expect("encodes")).expect("parses");
        assert_eq!(json["rows"][0]["way"], "grpc");
        assert_eq!(json["rows"][0]["rounds"][2]["per_second"], 120.0);
        assert_eq!(json["disk"]["file_system"], "tmpfs");
    }
}
