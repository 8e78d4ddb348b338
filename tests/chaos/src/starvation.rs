//! Measures whether the machine gave a run enough processor time. A starved run makes few calls
//! during each fault, and misses deadlines through no fault of the cluster.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::record::Record;

const TICK: Duration = Duration::from_millis(50);
/// A run is starved if its clients stood still for this long at once, which is enough to cause an
/// election.
const STALL_US_MAX: u64 = 2_000_000;
/// A run is also starved if they waited for this share of the time.
const LATE_PERCENT_MAX: u64 = 33;
/// A smaller share is enough if the run never reached half of its rate. The nodes may be short of
/// processors before the clients are.
const SLOW_LATE_PERCENT_MAX: u64 = 10;

/// How late a timer fired on the threads that run the clients.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Lateness {
    /// The length of the measurement.
    pub measured_us: u64,
    /// The sum of all delays.
    pub total_us: u64,
    /// The longest delay.
    pub longest_us: u64,
    /// The calls of the busiest second, as a share of the rate that was asked for.
    pub peak_rate_percent: u64,
}

impl Lateness {
    /// The share of the time that was spent in delays.
    pub fn percent(&self) -> u64 {
        100 * self.total_us / self.measured_us.max(1)
    }

    /// Whether the delays are too long for the run to count.
    pub fn is_starved(&self) -> bool {
        let percent_max =
            if self.peak_rate_percent < 50 { SLOW_LATE_PERCENT_MAX } else { LATE_PERCENT_MAX };
        self.longest_us > STALL_US_MAX || self.percent() > percent_max
    }
}

/// A measurement, which ends when it is dropped.
#[derive(Debug)]
pub struct Probe {
    lateness: Arc<Mutex<Lateness>>,
    _task: JoinSet<()>,
}

impl Probe {
    /// Starts measuring on the current runtime. The clients aim at `rate` calls per second.
    pub fn start(record: &Record, rate: u64) -> Self {
        let lateness = Arc::default();
        let mut task = JoinSet::new();
        task.spawn(measure(Arc::clone(&lateness)));
        task.spawn(measure_rate(Arc::clone(&lateness), record.clone(), rate));
        Self { lateness, _task: task }
    }

    /// Ends the measurement.
    pub fn finish(self) -> Lateness {
        *self.lateness.lock()
    }
}

async fn measure_rate(lateness: Arc<Mutex<Lateness>>, record: Record, rate: u64) {
    loop {
        let (before, _) = record.counts();
        sleep(Duration::from_secs(1)).await;
        let (after, _) = record.counts();

        let mut lateness = lateness.lock();
        lateness.peak_rate_percent =
            lateness.peak_rate_percent.max(100 * (after - before) / rate.max(1));
    }
}

async fn measure(lateness: Arc<Mutex<Lateness>>) {
    loop {
        let before = Instant::now();
        sleep(TICK).await;
        let slept = before.elapsed();
        let late_us = slept.saturating_sub(TICK).as_micros() as u64;

        let mut lateness = lateness.lock();
        lateness.measured_us += slept.as_micros() as u64;
        lateness.total_us += late_us;
        lateness.longest_us = lateness.longest_us.max(late_us);
    }
}
