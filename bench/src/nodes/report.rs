//! The results of `bench nodes`: a table for people, JSON for programs.

use std::fmt::Write as _;
use std::path::Path;

use serde::Serialize;

use super::Plan;
use crate::Failure;
use crate::figure::{self, Figure};
use crate::machine::Machine;

/// The results of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The conditions of the run.
    #[serde(flatten)]
    pub machine: Machine,
    /// The size in bytes of the replica that was wiped.
    pub bytes: u64,
    /// How many leaders were stopped, and how many restarts of each kind were measured.
    pub rounds: usize,
    /// User partitions of the cluster that grew.
    pub partitions: u32,
    /// The results, one for each line of the table.
    pub figures: Vec<Figure>,
    /// How long the whole run took, in ms.
    pub took_ms: u128,
}

impl Report {
    pub(super) fn new(plan: &Plan, machine: Machine) -> Self {
        Self { machine, bytes: plan.bytes, rounds: plan.rounds, partitions: plan.partitions, figures: Vec::new(), took_ms: 0 }
    }

    /// Formats the report as text.
    pub fn text(&self) -> String {
        let mut out = self.machine.text();
        let _ = writeln!(
            out,
            "data set {:.2} GB, {} rounds, {} partitions while nodes come and go",
            self.bytes as f64 / 1e9,
            self.rounds,
            self.partitions
        );
        out.push_str(&figure::table(&self.figures).to_string());
        out.push('\n');
        for figure in self.figures.iter().filter(|figure| !figure.note.is_empty()) {
            let _ = writeln!(out, "{}, {}: {}", figure.experiment, figure.name, figure.note);
        }
        out
    }

    /// Formats the report as JSON.
    pub fn json(&self) -> Result<String, Failure> {
        serde_json::to_string_pretty(self).map_err(Failure::doing("encoding the report"))
    }

    /// Writes the report to a JSON file.
    pub fn write_json(&self, path: &Path) -> Result<(), Failure> {
        std::fs::write(path, self.json()? + "\n").map_err(Failure::doing(format!("writing {}", path.display())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::figure::Limit;

    fn report() -> Report {
        let plan = Plan {
            server: "kontiki".into(),
            directory: ".".into(),
            experiments: vec![],
            bytes: 200_000_000,
            rounds: 2,
            partitions: 64,
            overwrites: 1,
            seed: 1,
        };
        let mut report = Report::new(&plan, Machine::bad());
        report.figures.push(Figure {
            experiment: "hand-over",
            name: "longest stall".into(),
            value: 120.0,
            unit: "ms",
            limit: Limit::AtMost(100.0),
            note: "round 2".into(),
        });
        report
    }

    #[test]
    fn the_text_holds_each_figure_with_its_limit_and_warns() {
        let text = report().text();
        for expected in ["lies in memory", "load average was 3.0", "at most 100 ms", "MISSED", "longest stall: round 2"] {
            assert!(text.contains(expected), "`{expected}` is missing in:\n{text}");
        }
    }

    #[test]
    fn the_json_holds_the_limits() {
        let json: serde_json::Value = serde_json::from_str(&report().json().expect("encodes")).expect("parses");
        assert_eq!(json["figures"][0]["limit"]["at_most"], 100.0);
        assert_eq!(json["bytes"], 200_000_000);
    }
}
