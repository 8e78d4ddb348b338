//! Combines the samples of Kontiki and etcd into results. Ratios compare samples of the same round,
//! and each result is the median over the rounds.

use std::fmt;

use crate::figure::{Figure, Limit, Spread};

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
pub(super) fn figures(
    experiment: &'static str,
    ours: &[Vec<Sample>],
    theirs: &[Vec<Sample>],
) -> Vec<Figure> {
    let figure = |(at, sample): (usize, &Sample)| {
        let values = |turns: &[Vec<Sample>]| {
            turns.iter().filter_map(|turn| Some(turn.get(at)?.value)).collect::<Vec<_>>()
        };
        let ours = values(ours);
        let theirs = values(theirs);
        let median =
            |values: &[f64], limit| sample.figure(experiment, Spread::of(values).median, limit);
        let own =
            median(&ours, if let Target::Own(limit) = sample.target { limit } else { Limit::None });
        if theirs.is_empty() {
            return Figure { note: "not compared".to_owned(), ..own };
        }
        let etcd = median(&theirs, Limit::None).shown();
        let Target::TimesEtcd(limit) = sample.target else {
            return Figure { note: format!("etcd {etcd}"), ..own };
        };
        let ratios: Vec<_> = ours.iter().zip(&theirs).map(|(ours, theirs)| ours / theirs).collect();
        let Spread { median, least, most } = Spread::of(&ratios);
        let name = format!("{}: {}, etcd {etcd}", own.name, own.shown());
        Figure {
            experiment,
            name,
            value: median,
            unit: "x",
            limit,
            note: format!("{least:.2} to {most:.2}"),
        }
    };
    ours.first().into_iter().flatten().enumerate().map(figure).collect()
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
        let ours = [10.0, 20.0, 90.0].map(turn);
        let theirs = [5.0, 1.0, 45.0].map(turn);
        let lines =
            |theirs: &[_]| figures("x", &ours, theirs).iter().map(Figure::line).collect::<Vec<_>>();
        let growth = "growth = 20 MB [at most 25 MB: met]";
        assert_eq!(
            lines(&theirs),
            ["events: 20 /s, etcd 5 /s = 2 x [at least 3 x: MISSED]", growth]
        );
        assert_eq!(lines(&[]), ["events = 20 /s [-: -]", growth]);
    }
}
