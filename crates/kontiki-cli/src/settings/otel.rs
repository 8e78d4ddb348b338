//! Combines `--otlp` and `--trace-ratio` with OpenTelemetry's standard variables, which they override.
//!
//! **Invariant:** no `OTEL_` variable stops a node, because a platform may set them for all of its programs. A value that cannot
//! be used causes a warning. Warnings never quote endpoints or headers, which may hold credentials.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::header::{HeaderName, HeaderValue};
use hyper::{HeaderMap, Uri};
use percent_encoding::percent_decode_str;

use crate::text::bare;
use crate::values::{addresses, amounts};

/// The default port of OTLP over gRPC.
pub(super) const OTLP_PORT: u16 = 4317;
/// The default share of the requests without a `traceparent` that are traced.
const RATIO: f64 = 0.01;
/// The default port of OTLP over HTTP.
const HTTP_PORT: u16 = 4318;
/// The default path of OTLP over HTTP.
const TRACES_PATH: &str = "/v1/traces";

/// Where spans are sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Destination {
    /// The collector's `HOST:PORT`.
    pub address: String,
    /// The path for OTLP over HTTP, or `None` for gRPC.
    pub http_path: Option<String>,
}

/// The settings of the export of traces.
#[derive(Clone, Debug, PartialEq)]
pub struct TraceExport {
    /// The collector.
    pub destination: Destination,
    /// The headers of each request to the collector.
    pub headers: HeaderMap,
    /// The timeout of one batch.
    pub timeout: Duration,
    /// Attributes that replace or add to those of the node.
    pub resource: BTreeMap<String, String>,
    /// The share of the requests without a `traceparent` that are traced, from 0 to 1.
    pub ratio: f64,
    /// The capacity of the queue. Spans that do not fit are dropped.
    pub queued_spans_max: usize,
    /// The maximum number of spans in one request to the collector.
    pub batch_spans_max: usize,
    /// How long spans wait for a batch to fill.
    pub batch_delay: Duration,
}

/// Returns the export, if there is to be one, and the warnings. `lookup` returns a variable unless it is unset or empty.
pub fn export(
    otlp: Option<&str>,
    ratio: Option<f64>,
    lookup: &dyn Fn(&str) -> Option<String>,
) -> (Option<TraceExport>, Vec<String>) {
    let mut variables = Variables { lookup, warnings: Vec::new() };
    (variables.export(otlp, ratio), variables.warnings)
}

struct Variables<'a> {
    lookup: &'a dyn Fn(&str) -> Option<String>,
    warnings: Vec<String>,
}

impl Variables<'_> {
    /// Returns a variable's name and value. An option of the exporter has a variant for traces, which takes precedence.
    fn get(&self, name: &str) -> Option<(String, String)> {
        let names = [name.replace("_OTLP_", "_OTLP_TRACES_"), name.to_owned()];
        names.into_iter().find_map(|name| (self.lookup)(&name).map(|value| (name, bare(&value).to_owned())))
    }

    fn parse<T>(&mut self, name: &str, parser: impl Fn(&str) -> Result<T, String>) -> Option<T> {
        let (name, value) = self.get(name)?;
        parser(&value.to_lowercase())
            .map_err(|why| self.warnings.push(format!("{name} is `{value}`, which is ignored: {why}")))
            .ok()
    }

    fn choice(&mut self, name: &str, known: &[&'static str]) -> Option<&'static str> {
        self.parse(name, |value| {
            known.iter().copied().find(|one| *one == value).ok_or_else(|| format!("give {}", known.join(" or ")))
        })
    }

    /// The upper limit keeps the queue, which is allocated at once, from exhausting the memory.
    fn spans(&mut self, name: &str, default: u32) -> usize {
        self.parse(name, amounts::within::<1, 65_536>).unwrap_or(default) as usize
    }

    fn time(&mut self, name: &str, default_ms: u32) -> Duration {
        let ms = |value: &str| amounts::within::<1, 3_600_000>(value).map_err(|why| format!("{why}, in milliseconds"));
        Duration::from_millis(self.parse(name, ms).unwrap_or(default_ms).into())
    }

    /// Parses `KEY=VALUE,...` with percent-encoded values.
    fn pairs<T>(&mut self, name: &str, convert: impl Fn(&str, &str) -> Option<T>) -> Vec<T> {
        let Some((name, list)) = self.get(name) else { return Vec::new() };
        let pair = |item: &str| {
            let (key, value) = item.split_once('=').filter(|(key, _)| !key.trim().is_empty())?;
            convert(key.trim(), &percent_decode_str(value.trim()).decode_utf8().ok()?)
        };
        let mut pairs = Vec::new();
        for (number, item) in (1..).zip(list.split(',')).filter(|(_, item)| !item.trim().is_empty()) {
            match pair(item) {
                Some(pair) => pairs.push(pair),
                None => self
                    .warnings
                    .push(format!("item {number} of {name} is ignored: give KEY=VALUE, with a percent-encoded value")),
            }
        }
        pairs
    }

    fn export(&mut self, otlp: Option<&str>, ratio: Option<f64>) -> Option<TraceExport> {
        let destination = match (otlp, self.turned_off_by()) {
            (Some(address), off) => {
                self.warnings.extend(off.map(|name| format!("{name} has no effect, because --otlp overrides it")));
                let is_http = addresses::port_of(address) == Some(HTTP_PORT) && !self.asks_for_grpc();
                Destination { address: address.to_owned(), http_path: is_http.then(|| TRACES_PATH.to_owned()) }
            }
            (None, Some(_)) => return None,
            (None, None) => self.destination()?,
        };

        let ratio = ratio.or_else(|| self.sampler())?;
        self.choice("OTEL_EXPORTER_OTLP_COMPRESSION", &["none"]);
        self.parse("OTEL_PROPAGATORS", |list| names(list, "tracecontext"));

        let attributes = self.pairs("OTEL_RESOURCE_ATTRIBUTES", |key, value| Some((key.to_owned(), value.to_owned())));
        let service = self.get("OTEL_SERVICE_NAME").map(|(_, name)| ("service.name".to_owned(), name));
        Some(TraceExport {
            destination,
            headers: self.pairs("OTEL_EXPORTER_OTLP_HEADERS", header).into_iter().collect(),
            timeout: self.time("OTEL_EXPORTER_OTLP_TIMEOUT", 10_000),
            resource: attributes.into_iter().chain(service).collect(),
            ratio,
            queued_spans_max: self.spans("OTEL_BSP_MAX_QUEUE_SIZE", 8192),
            batch_spans_max: self.spans("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", 512),
            batch_delay: self.time("OTEL_BSP_SCHEDULE_DELAY", 1000),
        })
    }

    fn asks_for_grpc(&self) -> bool {
        self.get("OTEL_EXPORTER_OTLP_PROTOCOL").is_some_and(|(_, protocol)| protocol.eq_ignore_ascii_case("grpc"))
    }

    fn turned_off_by(&mut self) -> Option<String> {
        if self.choice("OTEL_SDK_DISABLED", &["true", "false"]) == Some("true") {
            return Some("OTEL_SDK_DISABLED".to_owned());
        }
        let (name, list) = self.get("OTEL_TRACES_EXPORTER")?;
        let why = names(&list, "otlp").err()?;
        if !list.eq_ignore_ascii_case("none") {
            self.warnings.push(format!("{name} is `{list}`, which counts as none: {why}"));
        }
        Some(name)
    }

    fn destination(&mut self) -> Option<Destination> {
        let given = self.get("OTEL_EXPORTER_OTLP_ENDPOINT");
        if given.is_none() && self.get("OTEL_TRACES_EXPORTER").is_none() {
            return None;
        }
        // A collector that accepts JSON accepts protobuf at the same URL.
        let protocol = self.get("OTEL_EXPORTER_OTLP_PROTOCOL").map(|(_, value)| value.to_lowercase().starts_with("http"));
        self.choice("OTEL_EXPORTER_OTLP_PROTOCOL", &["grpc", "http/protobuf"]);
        let port = if protocol == Some(true) { HTTP_PORT } else { OTLP_PORT };
        let (name, mut url) = given.unwrap_or_else(|| (String::new(), format!("http://localhost:{port}")));
        if !url.contains("://") && self.choice("OTEL_EXPORTER_OTLP_INSECURE", &["true", "false"]) == Some("true") {
            url.insert_str(0, "http://");
        }
        let destination = destination(&url, protocol, name.contains("_TRACES_"));
        if destination.is_none() {
            self.warnings.push(format!(
                "no traces are sent, because {name} is not of the form http://HOST:PORT/PATH; for TLS, run a collector on this \
                 machine that forwards them, and give http://127.0.0.1:{port}"
            ));
        }
        destination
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
            self.warnings
                .push(format!("OTEL_TRACES_SAMPLER counts as parentbased_{sampler}, because a node follows its callers"));
        }
        match sampler {
            "always_off" => None,
            "parentbased_always_off" => Some(0.0),
            "always_on" | "parentbased_always_on" => Some(1.0),
            _ => Some(self.parse("OTEL_TRACES_SAMPLER_ARG", ratio).unwrap_or(1.0)),
        }
    }
}

/// Checks that a list names the only item that is supported.
fn names(list: &str, supported: &str) -> Result<(), String> {
    let is_named = list.split(',').any(|item| item.trim().eq_ignore_ascii_case(supported));
    if is_named { Ok(()) } else { Err(format!("only {supported} is supported")) }
}

fn header(name: &str, value: &str) -> Option<(HeaderName, HeaderValue)> {
    let mut value = HeaderValue::from_str(value).ok()?;
    value.set_sensitive(true);
    Some((name.parse().ok()?, value))
}

/// Parses an endpoint. OpenTelemetry's SDKs differ in their default protocol, so the URL decides unless `is_http` does.
fn destination(url: &str, is_http: Option<bool>, has_whole_path: bool) -> Option<Destination> {
    let url = url.parse::<Uri>().ok().filter(|url| url.scheme_str() == Some("http"))?;
    let base = url.path().trim_end_matches('/');
    let is_http = is_http.unwrap_or_else(|| url.port_u16() == Some(HTTP_PORT) || !base.is_empty());
    let address = addresses::called(url.authority()?.as_str(), Some(if is_http { 80 } else { OTLP_PORT })).ok()?;
    let path = if has_whole_path { url.path().to_owned() } else { format!("{base}{TRACES_PATH}") };
    let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
    Some(Destination { address, http_path: is_http.then(|| path + &query) })
}

pub(super) fn ratio(typed: &str) -> Result<f64, String> {
    let ratio = bare(typed).parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
    ratio.ok_or_else(|| "give a number from 0 to 1, such as 0.01 for one call in a hundred".to_owned())
}

#[cfg(test)]
mod tests;
