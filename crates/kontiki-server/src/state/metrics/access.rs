//! The metrics of encryption and access control.

use kontiki_types::Denial;
use kontiki_types::access::{AccessStatus, Mode};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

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
    closed: Gauge,
    rules_age: Gauge,
    /// The time until the certificate of the node or of its authority expires. The metric has no
    /// sample if the node has no certificate, so that an expiry alert does not fire.
    expires: Family<[(&'static str, &'static str); 1], Gauge>,
    due: Family<[(&'static str, &'static str); 1], Gauge>,
}

impl AccessMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "refusals",
            "Calls refused for lack of authentication or permission",
            self.refusals.clone(),
        );
        registry.register(
            "access_closed",
            "1 if the node enforces access control",
            self.closed.clone(),
        );
        let help = "Time since this node last confirmed that its access rules are current";
        registry.register_with_unit("rules_age", help, Unit::Seconds, self.rules_age.clone());
        let help =
            "Time until the certificate of this node or its authority expires; negative afterwards";
        registry.register_with_unit(
            "certificate_expires",
            help,
            Unit::Seconds,
            self.expires.clone(),
        );
        let help = "Time until the certificate of this node or its authority should be replaced; \
                    negative afterwards";
        registry.register_with_unit("certificate_due", help, Unit::Seconds, self.due.clone());
    }

    /// Counts one refused call.
    pub(crate) fn refusal(&self, user: &str, method: &'static str, reason: Denial) {
        self.refusals
            .get_or_create(&RefusalLabels { user: user.to_owned(), method, reason: reason.name() })
            .inc();
    }

    pub(super) fn set(
        &self,
        status: &AccessStatus,
        due_ms: Option<u64>,
        uptime_ms: u64,
        now_ms: u64,
    ) {
        let seconds = |ms: u64| (ms / 1000).cast_signed();
        self.closed.set((status.mode == Mode::Closed).into());
        self.rules_age.set(seconds(status.rules_age_ms.unwrap_or(uptime_ms)));
        if let Some(expires_ms) = status.certificate_expires_ms {
            let source = if status.certificate_key.is_some() { "file" } else { "secret" };
            self.expires
                .get_or_create(&[("source", source)])
                .set(seconds(expires_ms) - seconds(now_ms));
            self.due
                .get_or_create(&[("source", source)])
                .set(seconds(due_ms.unwrap_or(expires_ms)) - seconds(now_ms));
        }
    }
}
