//! Measures in rounds, and compares within them.
//!
//! ```text
//!   round 1   turn A   turn B   turn C        a turn is one case on one store
//!   round 2   turn A   turn B   turn C
//!             └ Series ÷ Series ┘ ── Spread: the median and range of the rounds' ratios
//! ```
//!
//! The speed of a shared machine varies over time, so a ratio only ever divides two measurements of
//! the same round.

use std::fmt;

use serde::Serialize;

/// Measures every turn in each round, in order. Rounds are numbered from 1. `measure` returns
/// `None` for a turn that does not apply.
pub async fn in_turns<T: Copy + PartialEq, V, E>(
    rounds: u32,
    turns: &[T],
    mut measure: impl AsyncFnMut(u32, T) -> Result<Option<V>, E>,
) -> Result<Results<T, V>, E> {
    let mut results = Results::default();
    for round in 1..=rounds {
        for &turn in turns {
            if let Some(value) = measure(round, turn).await? {
                results.add(turn, round, value);
            }
        }
    }
    Ok(results)
}

/// What each turn has measured in each round.
pub struct Results<T, V = f64>(Vec<(T, u32, V)>);

impl<T, V> Default for Results<T, V> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T: Copy + PartialEq, V> Results<T, V> {
    /// Adds one measurement.
    pub fn add(&mut self, turn: T, round: u32, value: V) {
        self.0.push((turn, round, value));
    }

    /// Adds the measurements of further turns.
    pub fn append(&mut self, more: Self) {
        self.0.extend(more.0);
    }

    /// Returns the turns that were measured in the first round, in order.
    pub fn turns(&self) -> impl Iterator<Item = (T, &V)> {
        self.0.iter().filter(|(_, round, _)| *round == 1).map(|(turn, _, value)| (*turn, value))
    }

    /// Returns one number from each measurement of a turn.
    pub fn series_of(&self, turn: T, number: impl Fn(&V) -> f64) -> Series {
        let own = self.0.iter().filter(|(measured, _, _)| *measured == turn);
        own.map(|(_, round, value)| (*round, number(value))).collect()
    }
}

impl<T: Copy + PartialEq> Results<T> {
    /// Returns the measurements of a turn.
    pub fn series(&self, turn: T) -> Series {
        self.series_of(turn, |value| *value)
    }
}

/// One quantity, in each round in which it was measured.
pub struct Series(Vec<(u32, f64)>);

impl FromIterator<(u32, f64)> for Series {
    fn from_iter<I: IntoIterator<Item = (u32, f64)>>(rounds: I) -> Self {
        Self(rounds.into_iter().collect())
    }
}

impl Series {
    /// Summarizes the rounds, if there are any.
    pub fn spread(&self) -> Option<Spread> {
        let values: Vec<_> = self.0.iter().map(|(_, value)| *value).collect();
        (!values.is_empty()).then(|| Spread::of(&values))
    }

    /// Divides by `other` round by round, and summarizes the ratios. A round is left out if either
    /// value is missing, or if the divisor is zero.
    pub fn times(&self, other: &Self) -> Option<Spread> {
        let ratios = self.0.iter().filter_map(|(round, ours)| {
            let (_, theirs) = other.0.iter().find(|(same, _)| same == round)?;
            (*theirs > 0.0).then(|| (*round, ours / theirs))
        });
        ratios.collect::<Self>().spread()
    }
}

/// The median and range of repeated measurements. It is displayed as its range.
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

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}", rounded(self.least), rounded(self.most))
    }
}

/// Formats a whole number as it is, and any other with about three digits.
pub fn rounded(value: f64) -> String {
    let digits = if value.abs() >= 100.0 || value == value.trunc() {
        0
    } else if value.abs() >= 10.0 {
        1
    } else {
        2
    };
    format!("{value:.digits$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_lies_between_the_two_in_the_middle() {
        let spread = |median, least, most| Spread { median, least, most };
        assert_eq!(Spread::of(&[3.0, 1.0, 2.0]), spread(2.0, 1.0, 3.0));
        assert_eq!(Spread::of(&[4.0, 1.0, 2.0, 3.0]), spread(2.5, 1.0, 4.0));
        assert_eq!(Spread::of(&[]), spread(0.0, 0.0, 0.0));
    }

    #[tokio::test]
    async fn turns_alternate_and_ratios_are_those_of_rounds_not_of_medians() {
        // The second round lacks their value.
        let values = [100.0, 50.0, 7.0, 0.0, 40.0, 10.0, 90.0, 90.0];
        let mut values = values.into_iter().map(|value| (value > 0.0).then_some(value));
        let measure = async |_, _| values.next().ok_or("too many turns");
        let results = in_turns(4, &["ours", "theirs"], measure).await.expect("measured");

        let ours = results.series("ours");
        let ratio = ours.times(&results.series("theirs"));
        assert_eq!(ratio, Some(Spread { median: 2.0, least: 1.0, most: 4.0 }));
        assert_eq!(ours.times(&results.series("absent")), None);
    }
}
