//! The metrics of watches.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use kontiki_storage::machine::MachineReader;
use kontiki_types::{CallError, Reject};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

use super::{Durations, Label};

#[derive(Default)]
pub(crate) struct WatchMetrics {
    pub(crate) watches: Gauge,
    pub(crate) events: Counter,
    pub(crate) pages: Counter,
    /// The buckets span 1 ms to a minute.
    lag: Durations<1000, 4, 9>,
    ended: Family<Label, Counter>,
    event_buffer_bytes: Gauge,
    closed_behind: Gauge<f64, AtomicU64>,
}

impl WatchMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "watches",
            "Watches that the replicas of this node serve",
            self.watches.clone(),
        );
        registry.register(
            "watch_events",
            "Events delivered, counted for each watch",
            self.events.clone(),
        );
        registry.register(
            "watch_pages",
            "Pages of events that were read from the engine, not from memory",
            self.pages.clone(),
        );
        let help = "Time from the version of a page's last event to its reading, by wall clocks";
        registry.register_with_unit("watch_lag", help, Unit::Seconds, self.lag.0.clone());
        registry.register(
            "watch_ended",
            "Watches that a replica has ended, by reason",
            self.ended.clone(),
        );
        registry.register(
            "tail_bytes",
            "Bytes of the newest rows that are kept in the in-memory event buffer for watches",
            self.event_buffer_bytes.clone(),
        );
        let help = "How far a transaction holds the events of a watched replica back, at most";
        registry.register_with_unit(
            "closed_behind",
            help,
            Unit::Seconds,
            self.closed_behind.clone(),
        );
    }

    pub(crate) fn lag(&self, lag: Duration) {
        self.lag.0.observe(lag.as_secs_f64());
    }

    pub(crate) fn ended(&self, why: &CallError) {
        let reason = match why {
            CallError::Reject(Reject::VersionTooOld { .. }) => "horizon",
            CallError::Reject(Reject::StaleEpoch { .. }) => "bounds",
            CallError::Denied(_) => "denied",
            _ => "unavailable",
        };
        self.ended.get_or_create(&[("reason", reason)]).inc();
    }

    /// Sets the gauges from the watched replicas.
    pub(crate) fn look<'a>(&self, watched: impl Iterator<Item = &'a MachineReader>) {
        let mut bytes = 0;
        let mut behind_ms = 0;
        for reader in watched {
            bytes += reader.tail_bytes();
            behind_ms = reader.clock().ms().saturating_sub(reader.closed().ms()).max(behind_ms);
        }
        self.event_buffer_bytes.set(bytes as i64);
        self.closed_behind.set(Duration::from_millis(behind_ms).as_secs_f64());
    }
}
