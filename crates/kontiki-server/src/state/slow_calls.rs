//! Keeps the reports of a node's most recent slow calls, and logs at most one per second.

use std::collections::VecDeque;
use std::time::Duration;

use kontiki_types::report::CallReport;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The default threshold: a call that takes at least this long counts as slow.
pub(crate) const SLOW_FROM_DEFAULT: Duration = Duration::from_millis(250);
/// How many reports are kept.
const KEPT_MAX: usize = 128;
/// The minimum interval between two log lines.
const LOG_EVERY: Duration = Duration::from_secs(1);

pub(crate) struct SlowCalls {
    /// A call that takes this long is slow.
    pub(crate) threshold: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    recent: VecDeque<CallReport>,
    logged_at: Option<Instant>,
    /// The number of slow calls since the last log line.
    not_logged: u64,
}

impl SlowCalls {
    pub(crate) fn new(threshold: Duration) -> Self {
        Self { threshold, state: Mutex::default() }
    }

    /// Keeps the report of a slow call, and logs it unless another was logged just now.
    pub(crate) fn add(&self, report: &CallReport) {
        let due = self.state.lock().add(report.clone(), Instant::now());
        match due {
            Some(0) => tracing::warn!("slow call: {report}"),
            Some(not_logged) => tracing::warn!(not_logged, "slow call: {report}"),
            None => {}
        }
    }

    /// Returns the reports, the oldest first.
    pub(crate) fn recent(&self) -> Vec<CallReport> {
        self.state.lock().recent.iter().cloned().collect()
    }
}

impl State {
    /// Keeps a report. If it is to be logged, returns the number of reports that were not logged
    /// since the last one.
    fn add(&mut self, report: CallReport, now: Instant) -> Option<u64> {
        if self.recent.len() == KEPT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(report);
        if self.logged_at.is_some_and(|at| now - at < LOG_EVERY) {
            self.not_logged += 1;
            return None;
        }
        self.logged_at = Some(now);
        Some(std::mem::take(&mut self.not_logged))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_slow_calls_leaves_one_line_a_second_and_the_latest_reports() {
        let mut state = State::default();
        let start = Instant::now();
        let times = (0..2500).map(Duration::from_millis);
        let lines: Vec<_> = times
            .filter_map(|time| state.add(CallReport::new("write", time), start + time))
            .collect();
        assert_eq!(lines, [0, 999, 999]);
        assert!(state.recent.iter().map(|report| report.took.as_millis()).eq(2372..2500));
    }
}
