//! Measures the load of a partition on its leader. Load is CPU time estimated by a cost model
//! (`price`) rather than measured with a clock, so that it is the same on every machine and in a
//! simulation.
//!
//! ```text
//!   request ── cost model ──> a sum, and sometimes a Sample ── once a second ──> Gauge ──> load, peak, hot spot
//! ```

pub mod price;
mod split_key;

use std::collections::VecDeque;
use std::time::Duration;

use kontiki_types::partitioning::{Hot, PartitionSettings};

pub use self::split_key::Sample;
use self::split_key::{Finding, SplitKeyFinder};
use crate::limits;

/// The number of ticks over which the load is averaged.
const TICKS_AVERAGED: usize = 10;
/// The number of buckets into which `Periods::peak` is divided. The reported peak load may date
/// from up to one bucket before the start of that period.
const PEAK_PARTS: u32 = 10;

/// The measurement periods. Only simulations change the defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Periods {
    /// The interval between ticks. Default 1 s.
    pub tick: Duration,
    /// The sampling window. A split key must be good in two consecutive windows. Default 30 s.
    pub window: Duration,
    /// The period over which the peak load is tracked. A partition's load must stay low for this
    /// long before it is merged. Default 10 min.
    pub peak: Duration,
}

impl Default for Periods {
    fn default() -> Self {
        Self {
            tick: Duration::from_secs(1),
            window: Duration::from_secs(30),
            peak: Duration::from_secs(600),
        }
    }
}

/// Measures the load of one partition, for one leader and one key range. Loads are in us per
/// second.
#[derive(Clone, Debug, Default)]
pub struct Gauge {
    periods: Periods,
    /// The most recent ticks, each with its duration and its cost in ns.
    ticks: VecDeque<(Duration, u64)>,
    /// The peak load of each completed bucket of the peak period. `open_peak` is the current
    /// bucket's age and peak.
    peaks: VecDeque<u64>,
    open_peak: (Duration, u64),
    /// Present while the load is high enough to look for a split key.
    finder: Option<SplitKeyFinder>,
}

impl Gauge {
    /// Creates a gauge with no measurements.
    pub fn new(periods: Periods) -> Self {
        Self { periods, ..Self::default() }
    }

    /// Records the total cost and the samples of the requests since the last tick.
    pub fn tick(
        &mut self,
        elapsed: Duration,
        cost_ns: u64,
        samples: Vec<Sample>,
        settings: &PartitionSettings,
    ) {
        if self.ticks.len() == TICKS_AVERAGED {
            self.ticks.pop_front();
        }
        self.ticks.push_back((elapsed, cost_ns));
        let load_us = self.load_us().unwrap_or(0);
        self.note_peak(elapsed, load_us);
        // The threshold is lowered by a quarter, because the planner's smoothed load may be a
        // quarter higher than the measured load.
        if load_us < limits::watched_load_us(settings) / 4 * 3 {
            self.finder = None;
        } else if let Some(finder) = &mut self.finder {
            finder.tick(elapsed, samples);
        } else {
            self.finder = Some(SplitKeyFinder::new(self.periods.window));
        }
    }

    fn note_peak(&mut self, elapsed: Duration, load_us: u64) {
        let age = self.open_peak.0 + elapsed;
        let peak = self.open_peak.1.max(load_us);
        self.open_peak = (age, peak);
        if age >= self.periods.peak / PEAK_PARTS {
            if self.peaks.len() == PEAK_PARTS as usize {
                self.peaks.pop_front();
            }
            self.peaks.push_back(peak);
            self.open_peak = (Duration::ZERO, 0);
        }
    }

    /// The mean load of the last ten ticks; `None` before the first tick.
    pub fn load_us(&self) -> Option<u64> {
        let elapsed: Duration = self.ticks.iter().map(|(elapsed, _)| *elapsed).sum();
        let cost_ns: u128 = self.ticks.iter().map(|(_, cost_ns)| u128::from(*cost_ns)).sum();
        (cost_ns * 1000)
            .checked_div(elapsed.as_micros())
            .map(|load| u64::try_from(load).unwrap_or(u64::MAX))
    }

    /// Returns the highest load in the peak period, or `None` until the gauge has run for a full
    /// period.
    pub fn peak_load_us(&self) -> Option<u64> {
        (self.peaks.len() == PEAK_PARTS as usize)
            .then(|| self.peaks.iter().fold(self.open_peak.1, |high, peak| high.max(*peak)))
    }

    /// Returns whether the next tick needs samples.
    pub fn wants_samples(&self) -> bool {
        self.finder.is_some()
    }

    /// Returns where the load is concentrated. A split key is reported from about a quarter of the
    /// load limit upwards. A hot key that cannot be split is reported only once the load reaches
    /// the limit.
    pub fn hot(&self, settings: &PartitionSettings) -> Option<Hot> {
        let load_us = self.load_us()?;
        match self.finder.as_ref()?.finding()? {
            Finding::Split { at, left_percent } => Some(Hot::Cut {
                at: at.clone(),
                left_load_us: load_us.saturating_mul(*left_percent) / 100,
            }),
            Finding::Key(key) => {
                (load_us >= limits::hot_load_us(settings)).then(|| Hot::Key(key.clone()))
            }
        }
    }
}
