//! Turns the measurements of all rounds into figures: a median for each case and store, and the
//! ratios that have targets.

use super::kind::Kind;
use super::{CACHED_GET, DISK, FIND, LIMITED_SCAN, SCAN, TWO_THREADS};
use crate::figure::{Figure, Limit, Spread};

/// The measurements of one case on one store, one for each round.
struct Series {
    case: &'static str,
    kind: Kind,
    unit: &'static str,
    values: Vec<f64>,
}

/// All measurements, in the order in which they were first made.
#[derive(Default)]
pub(super) struct Results(Vec<Series>);

impl Results {
    pub(super) fn add(&mut self, case: &'static str, kind: Kind, unit: &'static str, value: f64) {
        match self.0.iter_mut().find(|series| series.case == case && series.kind == kind) {
            Some(series) => series.values.push(value),
            None => self.0.push(Series { case, kind, unit, values: vec![value] }),
        }
    }

    pub(super) fn figures(&self) -> Vec<Figure> {
        let mut figures: Vec<_> = self
            .0
            .iter()
            .map(|one| figure(one.case, one.kind.name(), &one.values, one.unit, Limit::None))
            .collect();
        figures.sort_by_key(|figure| {
            self.0.iter().position(|series| series.case == figure.experiment)
        });

        let targets = [
            (LIMITED_SCAN.name, Kind::Node, Kind::Sqlite, 1.2),
            (SCAN.name, Kind::Node, Kind::Sqlite, 1.2),
            (FIND.name, Kind::Node, Kind::Sqlite, 1.8),
            (CACHED_GET.name, Kind::Node, Kind::RocksDb, 0.85),
            (DISK, Kind::Node, Kind::RocksDb, 1.3),
            (CACHED_GET.name, Kind::SharedRuntime, Kind::Node, 1.1),
        ];
        for (case, ours, theirs, most) in targets {
            let name = format!("{}, times {}", ours.name(), theirs.name());
            let ratios = self.ratios((case, ours), (case, theirs));
            figures.extend(
                ratios.map(|ratios| figure(case, &name, &ratios, "times", Limit::AtMost(most))),
            );
        }

        // The other stores show how much the machine gains from a second thread.
        for kind in Kind::all() {
            let name = format!("rate of {}, times one thread's", kind.name());
            let limit = if kind == Kind::Node { Limit::AtLeast(1.8) } else { Limit::None };
            let ratios = self.ratios((CACHED_GET.name, kind), (TWO_THREADS.name, kind));
            figures.extend(
                ratios.map(|ratios| figure(TWO_THREADS.name, &name, &ratios, "times", limit)),
            );
        }
        figures
    }

    /// Divides two series round by round, if both were measured.
    fn ratios(&self, dividend: (&str, Kind), divisor: (&str, Kind)) -> Option<Vec<f64>> {
        let values = |wanted| {
            self.0
                .iter()
                .find(|series| (series.case, series.kind) == wanted)
                .map(|series| &series.values)
        };
        Some(
            values(dividend)?
                .iter()
                .zip(values(divisor)?)
                .map(|(dividend, divisor)| dividend / divisor)
                .collect(),
        )
    }
}

fn figure(
    case: &'static str,
    name: &str,
    values: &[f64],
    unit: &'static str,
    limit: Limit,
) -> Figure {
    let Spread { median, least, most } = Spread::of(values);
    let name = if values.len() > 1 {
        format!("{name} ({least:.2} to {most:.2})")
    } else {
        name.to_owned()
    };
    Figure { experiment: case, name, value: median, unit, limit, note: String::new() }
}
