//! The metrics of encryption and access control.

use kontiki_types::Denial;
use kontiki_types::access::Mode;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::{Registry, Unit};

use super::{HealthMetrics, Label};

/// The labels of a refused call. Callers that are not users count as `anonymous`, so that they
/// cannot add label values.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct RefusalLabels {
    user: String,
    method: &'static str,
    reason: &'static str,
}

#[derive(Default)]
pub(crate) struct AccessMetrics {
    refusals: Family<RefusalLabels, Counter>,
}

impl AccessMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "refusals",
            "Calls refused for lack of authentication or permission",
            self.refusals.clone(),
        );
    }

    pub(crate) fn refusal(&self, user: &str, method: &'static str, reason: Denial) {
        self.refusals
            .get_or_create(&RefusalLabels { user: user.to_owned(), method, reason: reason.name() })
            .inc();
    }
}

/// Adds the current gauges to the registry of one scrape.
pub(super) fn register(registry: &mut Registry, health: &HealthMetrics, now_ms: u64) {
    let status = &health.status.access;
    let seconds = |ms: u64| (ms / 1000).cast_signed();

    let closed = ConstGauge::new(i64::from(status.mode == Mode::Closed));
    registry.register("access_closed", "1 if the node enforces access control", closed);
    let help = "Time since this node last confirmed that its access rules are current";
    let age = ConstGauge::new(seconds(status.rules_age_ms.unwrap_or(health.status.uptime_ms)));
    registry.register_with_unit("rules_age", help, Unit::Seconds, age);

    // A node without a certificate has no sample, so that an expiry alert does not fire.
    let Some(expires_ms) = status.certificate_expires_ms else { return };
    let source = if status.certificate_key.is_some() { "file" } else { "secret" };
    let until = |ms: u64| {
        let family = Family::<Label, Gauge>::default();
        family.get_or_create(&[("source", source)]).set(seconds(ms) - seconds(now_ms));
        family
    };

    let help =
        "Time until the certificate of this node or its authority expires; negative afterwards";
    registry.register_with_unit("certificate_expires", help, Unit::Seconds, until(expires_ms));
    let help = "Time until the certificate of this node or its authority should be replaced; \
                negative afterwards";
    let due = until(health.certificate_due_ms.unwrap_or(expires_ms));
    registry.register_with_unit("certificate_due", help, Unit::Seconds, due);
}
