//! Time series charts in SVG: lines or bars, with the faults shaded behind them.
//!
//! **Invariant:** all charts have the same time scale, so that simultaneous events line up
//! vertically.

use maud::{Html, html};

use super::series::{Bucket, Series, quantile};
use crate::nemesis::Window;

/// The drawing's width and height, and its margins.
const WIDTH: f64 = 1120.0;
const HEIGHT: f64 = 220.0;
const LEFT: f64 = 62.0;
const RIGHT: f64 = 20.0;
const TOP: f64 = 24.0;
const BOTTOM: f64 = 26.0;
/// The width of a digit in a fault's label, and the space between labels. A label that would touch
/// the previous one is omitted.
const DIGIT: f64 = 6.0;
const NUMBERS_APART: f64 = 8.0;
/// The bottom of the logarithmic latency axis.
const LATENCY_MIN_US: f64 = 100.0;

/// The time axis and faults that all charts of a page share.
pub(super) struct Time<'a> {
    /// The end of the history.
    pub end_us: u64,
    /// The faults.
    pub windows: &'a [Window],
    /// When all faults were healed.
    pub healed_us: u64,
}

impl Time<'_> {
    fn x(&self, us: u64) -> f64 {
        LEFT + (WIDTH - LEFT - RIGHT) * us as f64 / self.end_us.max(1) as f64
    }

    /// Shades the time span of each fault. Environment faults (links, clocks and leader transfers)
    /// are styled differently from node faults, so that overlapping faults can be told apart.
    fn shades(&self) -> Html {
        let height = HEIGHT - TOP - BOTTOM;
        let mut last = f64::MIN;
        let mut numbered = |x: f64, number: usize| {
            let has_room = x - last >= NUMBERS_APART + DIGIT * number.to_string().len() as f64;
            last = if has_room { x } else { last };
            has_room
        };
        html! {
            @for (at, window) in self.windows.iter().enumerate() {
                @let (from, to) = (self.x(window.from_us), self.x(window.to_us));
                @let width = (to - from).max(1.5);
                @let class = if window.is_around { "around" } else { "fault" };
                rect class=(class) x=(px(from)) y=(px(TOP)) width=(px(width)) height=(px(height)) {
                    title {
                        "#" (at + 1) " " (window.name) " (" (window.detail) "), " (format!(
                            "{:.1} s to {:.1} s",
                            window.from_us as f64 / 1e6,
                            window.to_us as f64 / 1e6
                        ))
                    }
                }
                @if numbered(from + width / 2.0, at + 1) {
                    text class="number" x=(px(from + width / 2.0)) y=(px(TOP - 5.0)) { (at + 1) }
                }
            }
            line class="healed" x1=(px(self.x(self.healed_us))) x2=(px(self.x(self.healed_us)))
                y1=(px(TOP)) y2=(px(HEIGHT - BOTTOM))
            {
                title { "everything was repaired" }
            }
        }
    }

    fn axis(&self) -> Html {
        let step = nice(self.end_us as f64 / 1e6 / 12.0).max(1.0);
        let ticks = (0..)
            .map(|at| f64::from(at) * step)
            .take_while(|second| *second * 1e6 <= self.end_us as f64);
        html! {
            @for second in ticks {
                text class="tick" x=(px(self.x((second * 1e6) as u64))) y=(px(HEIGHT - 8.0)) {
                    (second) " s"
                }
            }
        }
    }

    fn frame(&self, name: &str, levels: &[(f64, String)], inside: &Html) -> Html {
        html! {
            svg class="chart" viewBox=(format!("0 0 {WIDTH} {HEIGHT}")) role="img"
                aria-label=(name)
            {
                (self.shades())
                @for (y, label) in levels {
                    line class="grid" x1=(px(LEFT)) x2=(
                        px(WIDTH - RIGHT)
                    ) y1=(px(*y)) y2=(px(*y)) {}
                    text class="level" x=(px(LEFT - 6.0)) y=(px(*y + 3.5)) { (label) }
                }
                (inside)
                (self.axis())
            }
        }
    }
}

fn px(number: f64) -> String {
    format!("{number:.1}")
}

/// Rounds up to 1, 2 or 5 times a power of ten.
fn nice(least: f64) -> f64 {
    let power = 10_f64.powf(least.max(1e-9).log10().floor());
    [1.0, 2.0, 5.0, 10.0]
        .into_iter()
        .map(|factor| factor * power)
        .find(|step| *step >= least * 0.999)
        .unwrap_or(10.0 * power)
}

/// Draws calls per second as stacked bars: answered, failed and unknown.
pub(super) fn throughput(time: &Time<'_>, series: &Series) -> Html {
    let per_second = 1e6 / series.length_us as f64;
    let total =
        |bucket: &Bucket| (bucket.answered + bucket.failed + bucket.unknown) as f64 * per_second;
    let most = series.buckets.iter().map(total).fold(1.0, f64::max);
    let step = nice(most / 4.0);
    let top = (most / step).ceil() * step;
    let y = |rate: f64| HEIGHT - BOTTOM - (HEIGHT - TOP - BOTTOM) * rate / top;
    let levels: Vec<(f64, String)> = (0..)
        .map(|at| f64::from(at) * step)
        .take_while(|rate| *rate <= top)
        .map(|rate| (y(rate), format!("{rate}/s")))
        .collect();

    let bars = series.buckets.iter().enumerate().map(|(at, bucket)| {
        let from = time.x(at as u64 * series.length_us);
        let width = (time.x(((at as u64 + 1) * series.length_us).min(time.end_us)) - from).max(0.5);
        let mut base = 0.0;
        let parts =
            [("answered", bucket.answered), ("failed", bucket.failed), ("unknown", bucket.unknown)];
        html! {
            @for (class, count) in parts {
                @if count > 0 {
                    @let (low, high) = (y(base), y({ base += count as f64 * per_second; base }));
                    rect class=(class) x=(px(from)) y=(px(high)) width=(px(width))
                        height=(px(low - high)) {}
                }
            }
        }
    });
    time.frame("calls per second", &levels, &html! { @for bar in bars { (bar) } })
}

/// Draws the median, 99th percentile and maximum latency on a logarithmic scale.
pub(super) fn latency(time: &Time<'_>, series: &Series, of: fn(&Bucket) -> &[u64]) -> Html {
    let worst =
        series.buckets.iter().filter_map(|bucket| of(bucket).last().copied()).max().unwrap_or(1)
            as f64;
    let decades = (worst / LATENCY_MIN_US).log10().ceil().max(1.0);
    let y = |us: f64| {
        let part = (us.max(LATENCY_MIN_US) / LATENCY_MIN_US).log10() / decades;
        HEIGHT - BOTTOM - (HEIGHT - TOP - BOTTOM) * part
    };

    let names = ["0.1 ms", "1 ms", "10 ms", "100 ms", "1 s", "10 s", "100 s"];
    let levels: Vec<(f64, String)> = (0..=decades as usize)
        .filter_map(|at| {
            Some((y(LATENCY_MIN_US * 10_f64.powi(at as i32)), (*names.get(at)?).to_owned()))
        })
        .collect();

    let line = |permille: usize| {
        let mut path = String::new();
        let mut drawn = false;
        for (at, bucket) in series.buckets.iter().enumerate() {
            // Break the line where there are no responses, so that gaps are visible.
            let Some(us) = quantile(of(bucket), permille) else {
                drawn = false;
                continue;
            };
            let x = time.x((at as u64 * series.length_us + series.length_us / 2).min(time.end_us));
            path.push_str(&format!(
                "{}{:.1} {:.1}",
                if drawn { " L" } else { " M" },
                x,
                y(us as f64)
            ));
            drawn = true;
        }
        path
    };
    let lines = html! {
        path class="worst" d=(line(1000)) {}
        path class="p99" d=(line(990)) {}
        path class="p50" d=(line(500)) {}
    };
    time.frame("latency", &levels, &lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_nice() {
        assert_eq!(
            [nice(0.9), nice(1.0), nice(1.2), nice(3.0), nice(70.0)],
            [1.0, 1.0, 2.0, 5.0, 100.0]
        );
    }

    #[test]
    fn numbers_of_faults_do_not_touch() {
        let window =
            |at: u64| Window { from_us: 1000 * at, to_us: 1000 * at + 1, ..Window::default() };
        let windows: Vec<Window> = (0..500).map(window).collect();
        let drawn =
            Time { end_us: 500_000, windows: &windows, healed_us: 500_000 }.shades().into_string();
        let numbers = drawn.split("class=\"number\" x=\"").skip(1).map(|rest| {
            let (x, rest) = rest.split_once('"').expect("a place");
            let number = rest.split(['>', '<']).nth(1).expect("a number");
            (x.parse::<f64>().expect("a place"), number.len() as f64 * DIGIT / 2.0)
        });
        let numbers: Vec<_> = numbers.collect();
        assert!(numbers.len() > 30, "{numbers:?}");
        assert!(
            numbers.windows(2).all(|pair| pair[1].0 - pair[0].0 > pair[0].1 + pair[1].1),
            "{numbers:?}"
        );
    }

    #[test]
    fn a_line_breaks_where_nobody_was_answered() {
        let bucket = |us: &[u64]| Bucket { writes_us: us.to_vec(), ..Bucket::default() };
        let series = Series {
            length_us: 100,
            buckets: vec![bucket(&[200]), bucket(&[]), bucket(&[300]), bucket(&[400])],
        };
        let time = Time { end_us: 400, windows: &[], healed_us: 400 };
        let drawn = latency(&time, &series, |bucket| &bucket.writes_us).into_string();
        let path = drawn
            .split("class=\"p50\" d=\"")
            .nth(1)
            .and_then(|rest| rest.split('"').next())
            .expect("a path");
        assert_eq!((path.matches('M').count(), path.matches('L').count()), (2, 1), "{path}");
    }
}
