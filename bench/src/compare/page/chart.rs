//! SVG charts: line charts over the number of clients, bar charts, and a gauge that compares a result with its target. Line
//! charts use a logarithmic scale, because the systems' results are far apart.

use std::collections::BTreeSet;

use maud::{Markup, html};

use crate::figure::Spread;

/// The drawing's width and height, and its margins.
const WIDTH: f64 = 380.0;
const HEIGHT: f64 = 250.0;
const LEFT: f64 = 46.0;
const RIGHT: f64 = 14.0;
const TOP: f64 = 10.0;
const BOTTOM: f64 = 26.0;

/// One system on a chart.
pub(super) struct Curve {
    /// The CSS class that sets its colour.
    pub(super) class: &'static str,
    /// The number of clients and the measurement at each point, in ascending order of clients.
    pub(super) points: Vec<(usize, Spread)>,
}

/// A logarithmic scale that covers all values, and begins and ends at a power of ten.
#[derive(Debug, PartialEq)]
struct Scale {
    low: f64,
    high: f64,
}

impl Scale {
    fn of(values: impl Iterator<Item = f64>) -> Self {
        let (least, most) = values.filter(|value| *value > 0.0).fold((f64::MAX, f64::MIN), |(a, b), v| (a.min(v), b.max(v)));
        if least > most {
            return Self { low: 0.0, high: 1.0 };
        }
        let low = least.log10().floor();
        Self { low, high: most.log10().ceil().max(low + 1.0) }
    }

    fn y(&self, value: f64) -> f64 {
        let part = (value.max(1e-9).log10() - self.low) / (self.high - self.low);
        HEIGHT - BOTTOM - (HEIGHT - TOP - BOTTOM) * part.clamp(0.0, 1.0)
    }

    /// Returns the grid levels: 1, 2 and 5 times each power of ten.
    fn levels(&self) -> Vec<f64> {
        let powers = (self.low as i32..self.high as i32).map(|power| 10_f64.powi(power));
        let mut levels: Vec<f64> = powers.flat_map(|power| [power, 2.0 * power, 5.0 * power]).collect();
        levels.push(10_f64.powf(self.high));
        levels
    }
}

/// Formats 20000 as 20k.
fn short(value: f64) -> String {
    match value {
        value if value >= 1e6 => format!("{}M", value / 1e6),
        value if value >= 1e3 => format!("{}k", value / 1e3),
        value => format!("{value}"),
    }
}

fn px(number: f64) -> String {
    format!("{number:.1}")
}

/// Draws a line chart with the number of clients on the x-axis. An error bar at each point shows the range of the results over
/// all rounds.
pub(super) fn lines(name: &str, lines: &[Curve]) -> Markup {
    let points = || lines.iter().flat_map(|line| &line.points);
    let counts: Vec<usize> = points().map(|(clients, _)| *clients).collect::<BTreeSet<_>>().into_iter().collect();
    let scale = Scale::of(points().flat_map(|(_, spread)| [spread.least, spread.most]));
    let x = |clients: usize| {
        let at = counts.iter().position(|count| *count == clients).unwrap_or_default();
        LEFT + (WIDTH - LEFT - RIGHT) * (at as f64 + 0.5) / counts.len().max(1) as f64
    };
    let path = |line: &Curve| {
        let points: Vec<String> =
            line.points.iter().map(|(clients, spread)| format!("{:.1} {:.1}", x(*clients), scale.y(spread.median))).collect();
        format!("M{}", points.join(" L"))
    };
    html! {
        svg class="chart" viewBox=(format!("0 0 {WIDTH} {HEIGHT}")) role="img" aria-label=(name) {
            @for level in scale.levels() {
                line class="grid" x1=(px(LEFT)) x2=(px(WIDTH - RIGHT)) y1=(px(scale.y(level))) y2=(px(scale.y(level))) {}
                text class="level" x=(px(LEFT - 5.0)) y=(px(scale.y(level) + 3.5)) { (short(level)) }
            }
            @for count in &counts { text class="tick" x=(px(x(*count))) y=(px(HEIGHT - 8.0)) { (count) } }
            @for line in lines {
                g class=(line.class) {
                    path d=(path(line)) {}
                    @for (clients, spread) in &line.points {
                        line x1=(px(x(*clients))) x2=(px(x(*clients))) y1=(px(scale.y(spread.most))) y2=(px(scale.y(spread.least))) {}
                        circle cx=(px(x(*clients))) cy=(px(scale.y(spread.median))) r="3.5" {
                            title { (clients) " clients: " (format!("{:.1} ({:.1} to {:.1})", spread.median, spread.least, spread.most)) }
                        }
                    }
                }
            }
        }
    }
}

/// One bar.
pub(super) struct Bar {
    /// The CSS class that sets its colour.
    pub(super) class: &'static str,
    /// Its label.
    pub(super) name: String,
    /// The measurement whose median sets its length.
    pub(super) spread: Spread,
    /// The text after the bar.
    pub(super) note: String,
}

/// Draws horizontal bars that start at 0.
pub(super) fn bars(bars: &[Bar]) -> Markup {
    let most = bars.iter().map(|bar| bar.spread.median).fold(1.0, f64::max);
    html! {
        table class="bars" {
            tbody {
                @for bar in bars {
                    tr {
                        td class="name" { (bar.name) }
                        td class="drawn" { div class={ "bar " (bar.class) } style=(format!("width: {:.1}%", 100.0 * bar.spread.median / most)) {} }
                        td class="number" { (format!("{:.0}", bar.spread.median)) }
                        td class="small" { (bar.note) }
                    }
                }
            }
        }
    }
}

/// The width of a gauge. The target is in the middle, and the scale runs from a tenth of the target to ten times the target.
const GAUGE: f64 = 110.0;

/// Draws a gauge that shows a result relative to its target.
pub(super) fn gauge(value: f64, target: f64) -> Markup {
    let part = (value.max(1e-9) / target.max(1e-9)).log10().clamp(-1.0, 1.0);
    let at = GAUGE / 2.0 * (1.0 + part);
    html! {
        svg class="gauge" viewBox=(format!("0 0 {GAUGE} 14")) role="img" aria-label="figure beside target" {
            line class="grid" x1="0" x2=(px(GAUGE)) y1="7" y2="7" {}
            line class="target" x1=(px(GAUGE / 2.0)) x2=(px(GAUGE / 2.0)) y1="1" y2="13" {}
            circle cx=(px(at.clamp(4.0, GAUGE - 4.0))) cy="7" r="4" {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scale_holds_its_values_and_one_more_power_at_least() {
        assert_eq!(Scale::of([120.0, 900.0].into_iter()), Scale { low: 2.0, high: 3.0 });
        assert_eq!(Scale::of([100.0, 100.0].into_iter()), Scale { low: 2.0, high: 3.0 });
        assert_eq!(
            Scale::of([99.0, 1001.0].into_iter()).levels(),
            [10.0, 20.0, 50.0, 100.0, 200.0, 500.0, 1000.0, 2000.0, 5000.0, 10000.0]
        );
        assert_eq!(Scale::of(std::iter::empty()), Scale { low: 0.0, high: 1.0 });
    }

    #[test]
    fn more_is_higher() {
        let scale = Scale::of([1.0, 100.0].into_iter());
        assert!(scale.y(100.0) < scale.y(10.0) && scale.y(10.0) < scale.y(1.0));
        assert_eq!([short(500.0), short(20_000.0), short(2e6)], ["500", "20k", "2M"]);
    }
}
