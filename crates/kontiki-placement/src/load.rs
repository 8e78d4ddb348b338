//! Measures the load of a partition on its leader. Load is processor time by a price list and not by a clock, so that
//! it is the same on every machine and in a simulation.
//!
//! ```text
//!   request ── price ──> a sum, and now and then a Sample ── once a second ──> Gauge ──> load, peak, where it is hot
//! ```

mod cut;
pub mod price;

use std::collections::VecDeque;
use std::time::Duration;

use kontiki_types::partitioning::{Hot, PartitionSettings};

pub use self::cut::Sample;
use self::cut::{CutFinder, Finding};
use crate::limits;

/// The load is the mean of so many ticks.
const TICKS_AVERAGED: usize = 10;
/// The peak is kept for so many parts of its period, and is up to one part older than the period.
const PEAK_PARTS: u32 = 10;

/// The periods of measuring. Only simulations have others than the default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Periods {
    /// Between two ticks. Default 1 s.
    pub tick: Duration,
    /// A cut must be good in two such windows in a row. Default 30 s.
    pub window: Duration,
    /// A partition must be cold for so long to be merged. Default 10 min.
    pub peak: Duration,
}

impl Default for Periods {
    fn default() -> Self {
        Self { tick: Duration::from_secs(1), window: Duration::from_secs(30), peak: Duration::from_secs(600) }
    }
}

/// The load of one partition under one leader and one pair of bounds. Loads are in us per second.
#[derive(Clone, Debug)]
pub struct Gauge {
    periods: Periods,
    /// The newest ticks: how long each was, and its price in ns.
    ticks: VecDeque<(Duration, u64)>,
    /// The highest load of each finished part of the peak's period, and of the open one with its age.
    peaks: VecDeque<u64>,
    open_peak: (Duration, u64),
    /// There while the load is high enough to look for a cut.
    finder: Option<CutFinder>,
}

impl Gauge {
    /// A gauge that has seen nothing.
    pub fn new(periods: Periods) -> Self {
        Self { periods, ticks: VecDeque::new(), peaks: VecDeque::new(), open_peak: (Duration::ZERO, 0), finder: None }
    }

    /// Takes the price and the samples of the requests since the last tick.
    pub fn tick(&mut self, elapsed: Duration, price_ns: u64, samples: Vec<Sample>, settings: &PartitionSettings) {
        if self.ticks.len() == TICKS_AVERAGED {
            self.ticks.pop_front();
        }
        self.ticks.push_back((elapsed, price_ns));
        let load_us = self.load_us().unwrap_or(0);
        self.note_peak(elapsed, load_us);
        // The planner's judgement of the load may be a quarter higher than the load.
        if load_us < limits::watched_load_us(settings) / 4 * 3 {
            self.finder = None;
        } else if let Some(finder) = &mut self.finder {
            finder.tick(elapsed, samples);
        } else {
            self.finder = Some(CutFinder::new(self.periods.window));
        }
    }

    fn note_peak(&mut self, elapsed: Duration, load_us: u64) {
        let (age, peak) = (self.open_peak.0 + elapsed, self.open_peak.1.max(load_us));
        self.open_peak = (age, peak);
        if age >= self.periods.peak / PEAK_PARTS {
            if self.peaks.len() == PEAK_PARTS as usize {
                self.peaks.pop_front();
            }
            self.peaks.push_back(peak);
            self.open_peak = (Duration::ZERO, 0);
        }
    }

    /// The mean load of the last ten ticks; `None` before the first.
    pub fn load_us(&self) -> Option<u64> {
        let elapsed: Duration = self.ticks.iter().map(|(elapsed, _)| *elapsed).sum();
        let price_ns: u128 = self.ticks.iter().map(|(_, price_ns)| u128::from(*price_ns)).sum();
        (price_ns * 1000).checked_div(elapsed.as_micros()).map(|load| u64::try_from(load).unwrap_or(u64::MAX))
    }

    /// The highest load of the peak's period; `None` until the gauge is so old.
    pub fn peak_load_us(&self) -> Option<u64> {
        (self.peaks.len() == PEAK_PARTS as usize).then(|| self.peaks.iter().fold(self.open_peak.1, |high, peak| high.max(*peak)))
    }

    /// Whether the next tick has a use for samples.
    pub fn wants_samples(&self) -> bool {
        self.finder.is_some()
    }

    /// Where the load lies. A cut is told from a quarter of the limit on, the lack of one only above the limit.
    pub fn hot(&self, settings: &PartitionSettings) -> Option<Hot> {
        let load_us = self.load_us()?;
        match self.finder.as_ref()?.finding()? {
            Finding::Cut { at, left_percent } => {
                Some(Hot::Cut { at: at.clone(), left_load_us: load_us.saturating_mul(*left_percent) / 100 })
            }
            Finding::Key(key) => (load_us >= limits::hot_load_us(settings)).then(|| Hot::Key(key.clone())),
        }
    }
}
