//! The metrics of leases and keys with a TTL.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

use super::{Durations, Label};

#[derive(Default)]
pub(crate) struct LeaseMetrics {
    pub(crate) leases: Gauge,
    pub(crate) renewals: Counter,
    pub(crate) stood: Counter<f64, AtomicU64>,
    ended: Family<Label, Counter>,
    keys_expired: Counter,
    /// The buckets span 50 ms to 6 s.
    late: Durations<50_000, 2, 8>,
}

impl LeaseMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "leases",
            "Leases whose home key is in a partition that this node leads",
            self.leases.clone(),
        );
        registry.register(
            "lease_renewals",
            "Renewals answered, counted for each lease",
            self.renewals.clone(),
        );
        let help = "Leases that this node has removed: on expiry, or from a partition that only \
                    held keys attached to them";
        registry.register("lease_ended", help, self.ended.clone());
        registry.register(
            "keys_expired",
            "Keys with a TTL that this node has expired",
            self.keys_expired.clone(),
        );
        let help = "Lease clock time from a lease's deadline to the log entry that expired it, for \
                    the earliest lease of each entry";
        registry.register_with_unit("lease_late", help, Unit::Seconds, self.late.0.clone());
        let help = "Time for which the lease clock stopped while this node was leader: the process \
                    was paused, or had no quorum";
        registry.register_with_unit("led_time_stood", help, Unit::Seconds, self.stood.clone());
    }

    pub(crate) fn expired(&self, leases: u64, keys: u64, late: Option<Duration>) {
        self.ended.get_or_create(&[("how", "expired")]).inc_by(leases);
        self.keys_expired.inc_by(keys);
        late.iter().for_each(|late| self.late.0.observe(late.as_secs_f64()));
    }

    pub(crate) fn followed(&self, remote_leases: u64) {
        self.ended.get_or_create(&[("how", "followed")]).inc_by(remote_leases);
    }
}
