//! Combines the samples of Kontiki and etcd into results. Ratios compare samples of the same round,
//! and each result is the median over the rounds.

use std::fmt;

use crate::figure::{Figure, Limit};
use crate::rounds::{Results, Series};

/// One of the compared systems.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Side {
    Kontiki,
    Etcd,
}

/// The target of a measurement.
#[derive(Clone, Copy, Debug)]
pub(super) enum Target {
    /// A multiple of etcd's result.
    TimesEtcd(Limit),
    /// An absolute limit in the measurement's unit.
    Own(Limit),
}

/// One measurement in one round. Both systems produce the same samples in the same order.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    name: String,
    value: f64,
    unit: &'static str,
    target: Target,
}

impl Sample {
    pub(super) fn new(
        name: impl Into<String>,
        value: f64,
        unit: &'static str,
        target: Target,
    ) -> Self {
        Self { name: name.into(), value, unit, target }
    }

    fn figure(&self, experiment: &'static str, value: f64, limit: Limit) -> Figure {
        Figure {
            experiment,
            name: self.name.clone(),
            value,
            unit: self.unit,
            limit,
            note: String::new(),
        }
    }
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.name, self.figure("", self.value, Limit::None).shown())
    }
}

/// Computes an experiment's results from the samples of each round. Without etcd's samples, targets
/// relative to etcd are omitted.
pub(super) fn figures(experiment: &'static str, all: &Results<Side, Vec<Sample>>) -> Vec<Figure> {
    let figure = |(at, sample): (usize, &Sample)| {
        let ours = all.series_of(Side::Kontiki, |turn| turn[at].value);
        let theirs = all.series_of(Side::Etcd, |turn| turn[at].value);
        let median = |series: &Series, limit| {
            series.spread().map(|rounds| sample.figure(experiment, rounds.median, limit))
        };

        let limit = if let Target::Own(limit) = sample.target { limit } else { Limit::None };
        let own = median(&ours, limit)?;
        let Some(etcd) = median(&theirs, Limit::None).map(|etcd| etcd.shown()) else {
            return Some(Figure { note: "not compared".to_owned(), ..own });
        };
        let (Target::TimesEtcd(limit), Some(ratio)) = (sample.target, ours.times(&theirs)) else {
            return Some(Figure { note: format!("etcd {etcd}"), ..own });
        };
        let name = format!("{}: {}, etcd {etcd}", own.name, own.shown());
        Some(Figure { limit, ..Figure::of(experiment, &name, ratio, "x") })
    };
    let first = all.turns().take(1).flat_map(|(_, samples)| samples);
    first.enumerate().filter_map(figure).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_is_taken_within_each_round_and_only_if_etcd_ran() {
        let turn = |value| {
            let times = Target::TimesEtcd(Limit::AtLeast(3.0));
            let own = Target::Own(Limit::AtMost(25.0));
            vec![Sample::new("events", value, "/s", times), Sample::new("growth", value, "MB", own)]
        };
        let lines = |theirs: &[f64]| {
            let mut all = Results::default();
            for (side, values) in [(Side::Kontiki, &[10.0, 20.0, 90.0][..]), (Side::Etcd, theirs)] {
                (1..).zip(values).for_each(|(round, value)| all.add(side, round, turn(*value)));
            }
            figures("x", &all).iter().map(Figure::line).collect::<Vec<_>>()
        };
        let growth = "growth = 20 MB [at most 25 MB: met]";
        assert_eq!(
            lines(&[5.0, 1.0, 45.0]),
            ["events: 20 /s, etcd 5 /s = 2 x [at least 3 x: MISSED]", growth]
        );
        assert_eq!(lines(&[]), ["events = 20 /s [-: -]", growth]);
    }
}
