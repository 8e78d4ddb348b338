//! Decides whether one node can carry the leaders of all user partitions.
//!
//! ```text
//!   Low ── the load reaches the limit ──> Unsure ── for five ticks ──> High ── below half of it for the peak period ──> Low
//! ```
//!
//! The load is the sum over all user partitions, not that of the busiest node. Spreading the
//! leaders does not lower that sum, so it never becomes the reason to gather them again. The load
//! includes the cost of log entries, which moves with a leader.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_types::PartitionId;
use kontiki_types::partitioning::Figures;

use crate::View;
use crate::limits::CORE_US;
use crate::load::Periods;

/// The number of ticks for which the load must stay at the limit.
const TICKS_TO_SPREAD: u32 = 5;
/// The number of ticks that a new placement driver waits for missing measurements.
const TICKS_TO_AWAIT: u32 = 10;

/// What the load says about gathering leaders.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Pressure {
    /// One node can lead everything, or no other machine could relieve it.
    Low,
    /// The load is unknown, or has only just reached the limit.
    #[default]
    Unsure,
    /// A node that led everything would be busy, or would have been recently.
    High,
}

/// The recent history of the cluster's load.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoadHistory {
    /// The last known load of each user partition. A new leader reports none for a tick or two.
    loads_us: BTreeMap<PartitionId, u64>,
    first_round_at: Option<Duration>,
    busy_since: Option<Duration>,
    high_until: Duration,
}

impl LoadHistory {
    /// Adds one round of measurements, taken at the time `now`.
    pub(crate) fn add(
        &mut self,
        view: &View,
        figures: &BTreeMap<PartitionId, Figures>,
        periods: Periods,
        now: Duration,
    ) -> Pressure {
        // Nodes on one machine share its processors, so spreading would only add to their work.
        if !view.has_several_hosts() {
            return Pressure::Low;
        }

        let load_us = self.total_us(view, figures);
        // One task runs all Raft groups of a node, so further cores do not raise the limit.
        let limit_us = view
            .classes
            .values()
            .map(|class| class.limits.least_hot_us)
            .filter(|us| *us > 0)
            .fold(CORE_US, u64::min);
        self.busy_since = (load_us >= limit_us).then(|| self.busy_since.unwrap_or(now));

        let becomes_high =
            self.busy_since.is_some_and(|since| now >= since + periods.tick * TICKS_TO_SPREAD);
        let stays_high = now < self.high_until && load_us >= limit_us / 2;
        if becomes_high || stays_high {
            self.high_until = now.saturating_add(periods.peak);
        }

        let is_new = now < *self.first_round_at.get_or_insert(now) + periods.tick * TICKS_TO_AWAIT;
        let lacks_figures = is_new && self.loads_us.len() < view.user_partitions().count();
        if now < self.high_until {
            Pressure::High
        } else if lacks_figures || self.busy_since.is_some() {
            Pressure::Unsure
        } else {
            Pressure::Low
        }
    }

    fn total_us(&mut self, view: &View, figures: &BTreeMap<PartitionId, Figures>) -> u64 {
        let load_us = |id| match figures.get(&id) {
            Some(figures) => Some(figures.load_us.max(figures.calls_us)),
            None => self.loads_us.get(&id).copied(),
        };
        self.loads_us = view
            .user_partitions()
            .filter_map(|descriptor| Some((descriptor.id, load_us(descriptor.id)?)))
            .collect();
        self.loads_us.values().copied().fold(0, u64::saturating_add)
    }
}
