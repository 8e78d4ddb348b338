//! The settings for slow calls, replica checks and traces.

use std::time::Duration;

use super::credentials::variable;
use super::given::Sources;
use super::otel::{self, OTLP_PORT, TraceExport, ratio};
use crate::failure::Failure;
use crate::text::bare;
use crate::values::{addresses, amounts};

/// The shortest period of replica checks that a node accepts.
const CHECK_PERIOD_MIN: Duration = Duration::from_secs(1);

/// The settings for slow calls, replica checks and traces.
#[derive(Clone, Debug, PartialEq)]
pub struct Diagnostics {
    /// A call that takes this long is slow. `Duration::MAX` means that no call is slow, and `None`
    /// uses the default.
    pub slow_call: Option<Duration>,
    /// The period of replica checks in the background. `Duration::MAX` turns them off, and `None`
    /// uses the default.
    pub check_period: Option<Duration>,
    /// The export of traces. Without one, nothing is traced.
    pub export: Option<TraceExport>,
    /// The value of `--trace-ratio`, if it is given.
    pub trace_ratio: Option<f64>,
    /// Warnings about `OTEL_` variables.
    pub warnings: Vec<String>,
}

impl Diagnostics {
    pub fn merge(from: &Sources<'_>) -> Result<Self, Failure> {
        let otlp = from.read("otlp", collector)?;
        let trace_ratio = from.read("trace_ratio", ratio)?;
        let (export, warnings) = otel::export(otlp, trace_ratio, &variable);
        Ok(Self {
            slow_call: from.read("slow_call", time_or_off)?,
            check_period: from.read("check_period", check_period)?,
            export,
            trace_ratio,
            warnings,
        })
    }
}

fn time_or_off(typed: &str) -> Result<Duration, String> {
    if bare(typed).eq_ignore_ascii_case("off") {
        return Ok(Duration::MAX);
    }
    amounts::duration(typed).map_err(|why| format!("{why}, or off"))
}

fn check_period(typed: &str) -> Result<Duration, String> {
    let period = time_or_off(typed).ok().filter(|period| *period >= CHECK_PERIOD_MIN);
    period
        .ok_or_else(|| format!("give a time of at least {CHECK_PERIOD_MIN:?}, such as 7d, or off"))
}

fn collector(typed: &str) -> Result<String, String> {
    if addresses::asks_for_tls(typed) {
        return Err("this option sends traces without TLS; give an https:// URL in \
                    OTEL_EXPORTER_OTLP_ENDPOINT instead"
            .to_owned());
    }
    addresses::called(typed, Some(OTLP_PORT)).map_err(|why| {
        format!("{why} (a collector usually receives OTLP/gRPC at http://HOST:{OTLP_PORT})")
    })
}
