//! The results of `bench quick` and the settings that produced them: a table for people, JSON for programs.

use std::fmt::Write as _;
use std::path::Path;

use comfy_table::{CellAlignment, Table, presets};
use serde::Serialize;

use crate::Failure;
use crate::load::Tally;
use crate::machine::Machine;
use crate::operation::Operation;
use crate::stall::Stall;

/// Where the callers run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum CallerSite {
    /// In this process, over gRPC, to three server processes.
    Grpc,
    /// In the process of a single node.
    EmbeddedSingle,
    /// In the process of the node that leads the one user partition; the other two nodes are server processes.
    EmbeddedLeader,
}

impl CallerSite {
    /// Returns its label in the table.
    pub fn name(self) -> &'static str {
        match self {
            Self::Grpc => "gRPC, 3 nodes",
            Self::EmbeddedSingle => "embedded, 1 node",
            Self::EmbeddedLeader => "embedded, leader of 3",
        }
    }
}

/// The results of one benchmark configuration, which are one line of the table.
#[derive(Clone, Debug, Serialize)]
pub struct Cell {
    /// Where the callers ran.
    pub place: CallerSite,
    /// The operation that the callers ran.
    pub operation: Operation,
    /// The number of callers.
    pub clients: usize,
    /// Connections to each node; 0 where the leader is in the callers' own process.
    pub connections_per_node: usize,
    /// User partitions.
    pub partitions: u32,
    /// The operations that succeeded in the window.
    pub operations: u64,
    /// The operations per second.
    pub per_second: f64,
    /// Median latency, in us.
    pub p50_us: f64,
    /// 99th percentile of the latency, in us.
    pub p99_us: f64,
    /// Longest latency, in us.
    pub max_us: f64,
    /// The CPU time per operation, in microseconds, summed over the processes that `cpu_counted` names.
    pub cpu_us: Option<f64>,
    /// A description of the processes that `cpu_us` covers.
    pub cpu_counted: &'static str,
    /// CPU time of the load generator's own process for one operation, in us.
    pub load_process_cpu_us: Option<f64>,
    /// Failed operations, warm-up included.
    pub errors: u64,
    /// The error of the first failed operation.
    pub first_error: Option<String>,
}

impl Cell {
    /// Creates a line from the results of a load run.
    pub fn new(
        place: CallerSite,
        operation: Operation,
        clients: usize,
        connections: usize,
        partitions: u32,
        tally: &Tally,
    ) -> Self {
        let cpu_counted = match place {
            CallerSite::Grpc => "the three server processes",
            CallerSite::EmbeddedSingle => "the one process: node and load generator",
            CallerSite::EmbeddedLeader => "all three nodes, and the load generator, which shares a process with one of them",
        };
        Self {
            place,
            operation,
            clients,
            connections_per_node: connections,
            partitions,
            operations: tally.operations,
            per_second: tally.per_second(),
            p50_us: tally.latency_us(0.5),
            p99_us: tally.latency_us(0.99),
            max_us: tally.latency.max() as f64 / 1000.0,
            cpu_us: tally.cpu_us(tally.servers),
            cpu_counted,
            load_process_cpu_us: tally.cpu_us(tally.own),
            errors: tally.errors,
            first_error: tally.first_error.clone(),
        }
    }
}

/// The conditions of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Settings {
    /// The machine and the build.
    #[serde(flatten)]
    pub machine: Machine,
    /// The size of a key.
    pub key_bytes: usize,
    /// The size of a value.
    pub value_bytes: usize,
    /// How long each benchmark configuration was measured.
    pub window_ms: u128,
    /// The unmeasured warm-up time for each benchmark configuration.
    pub warm_up_ms: u128,
}

/// The results of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The conditions of the run.
    pub settings: Settings,
    /// From the start of three processes on empty disks until every node is ready and knows every leader, in ms.
    pub cold_start_ms: Option<f64>,
    /// The leader of each user partition of the gRPC cluster during the measurement, in partition order.
    pub grpc_leaders: Vec<u64>,
    /// The results, one for each line of the table.
    pub cells: Vec<Cell>,
    /// The write outage after each killed leader.
    pub stalls: Vec<Stall>,
    /// How long the whole run took, in ms.
    pub took_ms: u128,
}

impl Report {
    /// Formats the report as text.
    pub fn text(&self) -> String {
        let s = &self.settings;
        let mut out = s.machine.text();
        let _ = writeln!(
            out,
            "load: closed loop, keys of {} B at random, values of {} B, {} ms counted after {} ms of warm-up",
            s.key_bytes, s.value_bytes, s.window_ms, s.warm_up_ms
        );
        let _ = writeln!(out, "gets are linearizable (read index confirmed by a majority)");
        if let Some(ms) = self.cold_start_ms {
            let _ = writeln!(out, "cold start of three processes until every node is ready: {ms:.0} ms");
        }
        if !self.grpc_leaders.is_empty() {
            let _ = writeln!(out, "gRPC cluster: leaders of the user partitions are nodes {:?}", self.grpc_leaders);
        }
        out.push_str(&self.table().to_string());
        out.push('\n');
        let _ =
            writeln!(out, "CPU us/op: gRPC counts the three server processes; embedded counts all nodes and the load generator");
        self.write_stalls(&mut out);
        self.write_errors(&mut out);
        out
    }

    fn table(&self) -> Table {
        let mut table = Table::new();
        table.load_preset(presets::ASCII_MARKDOWN);
        table.set_header(["callers", "op", "clients", "conns/node", "parts", "ops/s", "p50 us", "p99 us", "CPU us/op", "errors"]);
        for cell in &self.cells {
            table.add_row([
                cell.place.name().to_owned(),
                cell.operation.name().to_owned(),
                cell.clients.to_string(),
                cell.connections_per_node.to_string(),
                cell.partitions.to_string(),
                format!("{:.0}", cell.per_second),
                microseconds(cell.p50_us),
                microseconds(cell.p99_us),
                cell.cpu_us.map_or_else(|| "-".to_owned(), microseconds),
                cell.errors.to_string(),
            ]);
        }
        for column in table.column_iter_mut().skip(2) {
            column.set_cell_alignment(CellAlignment::Right);
        }
        table
    }

    fn write_stalls(&self, out: &mut String) {
        for stall in &self.stalls {
            let others = stall.others_gap_ms.map_or_else(|| "none".to_owned(), |ms| format!("longest gap {ms:.0} ms"));
            let _ = writeln!(
                out,
                "SIGKILL of node {}, leader of partitions {:?}: longest gap between acknowledged writes {:.0} ms (stated limit 2000 ms), \
                 first write after {:.0} ms; other partitions: {others}; failed writes {}",
                stall.node, stall.partitions, stall.gap_ms, stall.first_write_ms, stall.errors
            );
        }
    }

    fn write_errors(&self, out: &mut String) {
        let failed = self.cells.iter().filter_map(|cell| Some((cell, cell.first_error.as_ref()?)));
        for (cell, error) in failed {
            let _ = writeln!(
                out,
                "{} {} with {} clients: {} failed, first: {error}",
                cell.place.name(),
                cell.operation.name(),
                cell.clients,
                cell.errors
            );
        }
        for stall in &self.stalls {
            if let Some(error) = &stall.first_error {
                let _ = writeln!(out, "kill of node {}: first failed write: {error}", stall.node);
            }
        }
    }

    /// Writes the report to a JSON file.
    pub fn write_json(&self, path: &Path) -> Result<(), Failure> {
        let json = serde_json::to_string_pretty(self).map_err(Failure::doing("encoding the report"))?;
        std::fs::write(path, json + "\n").map_err(Failure::doing(format!("writing {}", path.display())))
    }
}

/// Formats microseconds, with one decimal place for values below 20.
fn microseconds(us: f64) -> String {
    if us < 20.0 { format!("{us:.1}") } else { format!("{us:.0}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report() -> Report {
        let settings = Settings { machine: Machine::bad(), key_bytes: 16, value_bytes: 256, window_ms: 3000, warm_up_ms: 700 };
        let cell = Cell {
            place: CallerSite::Grpc,
            operation: Operation::Put,
            clients: 16,
            connections_per_node: 12,
            partitions: 3,
            operations: 30,
            per_second: 10.0,
            p50_us: 12.34,
            p99_us: 99.9,
            max_us: 100.0,
            cpu_us: None,
            cpu_counted: "x",
            load_process_cpu_us: None,
            errors: 2,
            first_error: Some("no quorum".into()),
        };

        let stall = Stall {
            node: 3,
            partitions: vec![4],
            gap_ms: 1100.4,
            first_write_ms: 1000.0,
            others_gap_ms: None,
            errors: 0,
            first_error: None,
        };
        Report { settings, cold_start_ms: None, grpc_leaders: vec![], cells: vec![cell], stalls: vec![stall], took_ms: 1 }
    }

    #[test]
    fn the_text_warns_where_figures_mean_little_and_tells_failures() {
        let text = report().text();
        for expected in [
            "data lies in memory",
            "load average was 3.0",
            " 12.3 |",
            "2 failed, first: no quorum",
            "gap between acknowledged writes 1100 ms",
        ] {
            assert!(text.contains(expected), "`{expected}` is missing in:\n{text}");
        }
        assert!(!text.contains("other partitions: longest"), "it led them all");
    }

    #[test]
    fn the_json_holds_every_cell() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("report.json");
        report().write_json(&path).expect("written");
        let json: serde_json::Value = serde_json::from_slice(&std::fs::read(&path).expect("there")).expect("parses");
        assert_eq!(json["cells"][0]["place"], "grpc");
        assert_eq!(json["stalls"][0]["gap_ms"], 1100.4);
        let error = report().write_json(Path::new("/nowhere/report.json")).expect_err("no such directory");
        assert!(error.to_string().contains("/nowhere/report.json"), "{error}");
    }
}
