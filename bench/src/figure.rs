//! A benchmark result (a figure) and the limit that it is compared with.

use comfy_table::{CellAlignment, Table, presets};
use serde::Serialize;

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
        let digits = if value.abs() >= 100.0 || value == value.trunc() {
            0
        } else if value.abs() >= 10.0 {
            1
        } else {
            2
        };
        format!("{value:.digits$} {}", self.unit)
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

/// The median and range of repeated measurements.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Spread {
    /// The median.
    pub median: f64,
    /// The minimum.
    pub least: f64,
    /// The maximum.
    pub most: f64,
}

impl Spread {
    /// Summarizes these values. All fields are 0 if there are none.
    pub fn of(values: &[f64]) -> Self {
        let mut sorted = values.to_vec();
        sorted.sort_by(f64::total_cmp);
        let middle = sorted.len() / 2;
        let median = match sorted.len() {
            0 => 0.0,
            even if even % 2 == 0 => f64::midpoint(sorted[middle - 1], sorted[middle]),
            _ => sorted[middle],
        };
        Self {
            median,
            least: sorted.first().copied().unwrap_or_default(),
            most: sorted.last().copied().unwrap_or_default(),
        }
    }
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

    #[test]
    fn the_median_lies_between_the_two_in_the_middle() {
        let spread = |median, least, most| Spread { median, least, most };
        assert_eq!(Spread::of(&[3.0, 1.0, 2.0]), spread(2.0, 1.0, 3.0));
        assert_eq!(Spread::of(&[4.0, 1.0, 2.0, 3.0]), spread(2.5, 1.0, 4.0));
        assert_eq!(Spread::of(&[]), spread(0.0, 0.0, 0.0));
    }
}
