//! Decides whether traces are exported, and how many, from `--otlp`, `--trace-ratio` and
//! OpenTelemetry's standard variables, which the flags override. OpenTelemetry's exporter reads the
//! other variables itself.
//!
//! **Invariant:** a value that cannot be used only causes a warning, because a platform may set it
//! for all of its programs.

use std::time::Duration;

use crate::text::bare;
use crate::values::addresses;

/// The default port of OTLP over gRPC.
pub(super) const OTLP_PORT: u16 = 4317;
/// The default share of the requests without a `traceparent` that are traced.
const RATIO: f64 = 0.01;
/// The default timeout of one export.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq)]
pub struct TraceExport {
    /// The collector's `HOST:PORT`, unless the variables name it.
    pub collector: Option<String>,
    /// Whether the variables name gRPC's port and no protocol. The exporter would choose HTTP.
    pub implies_grpc: bool,
    /// The settings of TLS, if the variables name an `https://` endpoint and a file for it.
    pub tls: Option<CollectorTls>,
    /// The share of the requests without a `traceparent` that are traced, from 0 to 1.
    pub ratio: f64,
}

/// The variables that OpenTelemetry's exporter does not apply to an HTTP client.
#[derive(Clone, Debug, PartialEq)]
pub struct CollectorTls {
    /// The file with the only authorities that are trusted.
    pub authorities: Option<String>,
    /// The files with the node's certificate and its key.
    pub identity: Vec<String>,
    /// The timeout of one export.
    pub timeout: Duration,
}

/// Returns the export, if there is to be one, and the warnings. `lookup` returns a variable unless
/// it is unset or empty.
pub fn export(
    collector: Option<String>,
    ratio: Option<f64>,
    lookup: &dyn Fn(&str) -> Option<String>,
) -> (Option<TraceExport>, Vec<String>) {
    let mut variables = Variables { lookup, warnings: Vec::new() };
    let is_wanted = collector.is_some() || variables.ask_for_traces();
    let ratio = if is_wanted { ratio.or_else(|| variables.sampler()) } else { None };
    let implies_grpc = variables.imply_grpc();
    let tls = variables.tls().filter(|_| collector.is_none() && !implies_grpc);
    (ratio.map(|ratio| TraceExport { collector, implies_grpc, tls, ratio }), variables.warnings)
}

struct Variables<'a> {
    lookup: &'a dyn Fn(&str) -> Option<String>,
    warnings: Vec<String>,
}

impl Variables<'_> {
    fn get(&self, name: &str) -> Option<String> {
        (self.lookup)(name).map(|value| bare(&value).to_lowercase())
    }

    fn parse<T>(&mut self, name: &str, parser: impl Fn(&str) -> Result<T, String>) -> Option<T> {
        let value = self.get(name)?;
        parser(&value)
            .map_err(|why| {
                self.warnings.push(format!("{name} is `{value}`, which is ignored: {why}"))
            })
            .ok()
    }

    fn choice(&mut self, name: &str, known: &[&'static str]) -> Option<&'static str> {
        self.parse(name, |value| {
            known
                .iter()
                .copied()
                .find(|one| *one == value)
                .ok_or_else(|| format!("give {}", known.join(" or ")))
        })
    }

    /// Returns an option of the exporter. Its variant for traces takes precedence.
    fn exact_option(&self, name: &str) -> Option<String> {
        let get = |signal: &str| (self.lookup)(&format!("OTEL_EXPORTER_OTLP_{signal}{name}"));
        get("TRACES_").or_else(|| get("")).map(|value| bare(&value).to_owned())
    }

    fn option(&self, name: &str) -> Option<String> {
        self.exact_option(name).map(|value| value.to_lowercase())
    }

    fn tls(&self) -> Option<CollectorTls> {
        let authorities = self.exact_option("CERTIFICATE");
        let identity = ["CLIENT_CERTIFICATE", "CLIENT_KEY"].map(|name| self.exact_option(name));
        let identity: Vec<_> = identity.into_iter().flatten().collect();
        let timeout_ms = self.option("TIMEOUT").and_then(|ms| ms.parse().ok());
        let timeout = timeout_ms.map_or(TIMEOUT, Duration::from_millis);

        let is_https = addresses::asks_for_tls(&self.option("ENDPOINT")?)
            && self.option("PROTOCOL").is_none_or(|protocol| protocol != "grpc");
        (is_https && (authorities.is_some() || !identity.is_empty())).then_some(CollectorTls {
            authorities,
            identity,
            timeout,
        })
    }

    fn imply_grpc(&self) -> bool {
        let endpoint = self.option("ENDPOINT").unwrap_or_default();
        let port = addresses::port_of(endpoint.trim_end_matches('/'));
        port == Some(OTLP_PORT) && self.option("PROTOCOL").is_none()
    }

    fn ask_for_traces(&mut self) -> bool {
        if self.choice("OTEL_SDK_DISABLED", &["true", "false"]) == Some("true") {
            return false;
        }
        let Some(exporters) = self.get("OTEL_TRACES_EXPORTER") else {
            return self.option("ENDPOINT").is_some();
        };

        let names_otlp = exporters.split(',').any(|exporter| exporter.trim() == "otlp");
        if !names_otlp && exporters != "none" {
            self.warnings.push(format!(
                "OTEL_TRACES_EXPORTER is `{exporters}`, which counts as none: only otlp is \
                 supported"
            ));
        }
        names_otlp
    }

    /// Returns the sampling ratio, or `None` if nothing is to be traced.
    fn sampler(&mut self) -> Option<f64> {
        let known = [
            "parentbased_traceidratio",
            "parentbased_always_on",
            "parentbased_always_off",
            "traceidratio",
            "always_on",
            "always_off",
        ];
        let Some(sampler) = self.choice("OTEL_TRACES_SAMPLER", &known) else { return Some(RATIO) };
        if matches!(sampler, "traceidratio" | "always_on") {
            self.warnings.push(format!(
                "OTEL_TRACES_SAMPLER counts as parentbased_{sampler}, because a node follows its \
                 callers"
            ));
        }
        match sampler {
            "always_off" => None,
            "parentbased_always_off" => Some(0.0),
            "always_on" | "parentbased_always_on" => Some(1.0),
            _ => Some(self.parse("OTEL_TRACES_SAMPLER_ARG", ratio).unwrap_or(1.0)),
        }
    }
}

pub(super) fn ratio(typed: &str) -> Result<f64, String> {
    let ratio = bare(typed).parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
    ratio.ok_or_else(|| {
        "give a number from 0 to 1, such as 0.01 for one call in a hundred".to_owned()
    })
}

#[cfg(test)]
mod tests;
