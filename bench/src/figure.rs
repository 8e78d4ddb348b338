//! A benchmark result (a figure) and the limit that it is compared with.

use comfy_table::{CellAlignment, Table, presets};
use serde::Serialize;

use crate::rounds::{Spread, rounded};

/// What a figure is compared with. A missed limit never fails the run, and is only shown in the
/// table.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Limit {
    /// A maximum, in the figure's unit.
    AtMost(f64),
    /// A minimum.
    AtLeast(f64),
    /// A maximum that was measured in the same run.
    AtMostMeasured(f64),
    /// No limit. The result is reported only to help explain another one.
    None,
}

/// One benchmark result, which is a line of the report's table.
#[derive(Clone, Debug, Serialize)]
pub struct Figure {
    /// The name of the experiment.
    pub experiment: &'static str,
    /// What was measured.
    pub name: String,
    /// The measured value.
    pub value: f64,
    /// The value's unit.
    pub unit: &'static str,
    /// What the value is compared with.
    pub limit: Limit,
    /// Details on how it was measured.
    pub note: String,
}

impl Figure {
    /// Creates a figure without a limit from the median of several rounds, with their range as its
    /// note.
    pub fn of(experiment: &'static str, name: &str, rounds: Spread, unit: &'static str) -> Self {
        let name = name.to_owned();
        let note = rounds.to_string();
        Self { experiment, name, value: rounds.median, unit, limit: Limit::None, note }
    }

    /// Whether the limit is met; `None` if there is none.
    pub fn is_met(&self) -> Option<bool> {
        match self.limit {
            Limit::AtMost(most) | Limit::AtMostMeasured(most) => Some(self.value <= most),
            Limit::AtLeast(least) => Some(self.value >= least),
            Limit::None => None,
        }
    }

    /// The figure with its unit.
    pub fn shown(&self) -> String {
        self.with_unit(self.value)
    }

    /// The limit in words.
    pub fn limit_shown(&self) -> String {
        match self.limit {
            Limit::AtMost(most) => format!("at most {}", self.with_unit(most)),
            Limit::AtLeast(least) => format!("at least {}", self.with_unit(least)),
            Limit::AtMostMeasured(most) => format!("at most {} (measured)", self.with_unit(most)),
            Limit::None => "-".to_owned(),
        }
    }

    /// Returns the result of [`Figure::is_met`] as one word.
    pub fn verdict(&self) -> &'static str {
        match self.is_met() {
            Some(true) => "met",
            Some(false) => "MISSED",
            None => "-",
        }
    }

    /// Formats the figure as one line.
    pub fn line(&self) -> String {
        format!("{} = {} [{}: {}]", self.name, self.shown(), self.limit_shown(), self.verdict())
    }

    fn with_unit(&self, value: f64) -> String {
        format!("{} {}", rounded(value), self.unit)
    }
}

/// Formats figures and their limits as a table.
pub fn table(figures: &[Figure]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header(["experiment", "what", "figure", "limit", "met", "details"]);
    for figure in figures {
        let shown = figure.shown();
        let limit = figure.limit_shown();
        table.add_row([
            figure.experiment,
            &figure.name,
            &shown,
            &limit,
            figure.verdict(),
            &figure.note,
        ]);
    }
    if let Some(column) = table.column_mut(2) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figure(value: f64, limit: Limit) -> Figure {
        Figure {
            experiment: "x",
            name: "stop".into(),
            value,
            unit: "ms",
            limit,
            note: String::new(),
        }
    }

    #[test]
    fn a_figure_says_whether_its_limit_is_met() {
        assert_eq!(figure(99.9, Limit::AtMost(100.0)).is_met(), Some(true));
        assert_eq!(figure(100.1, Limit::AtMost(100.0)).verdict(), "MISSED");
        assert_eq!(figure(0.79, Limit::AtLeast(0.8)).is_met(), Some(false));
        assert_eq!(figure(1.0, Limit::None).is_met(), None);
        assert_eq!(
            figure(12.34, Limit::AtMost(100.0)).line(),
            "stop = 12.3 ms [at most 100 ms: met]"
        );
    }
}
