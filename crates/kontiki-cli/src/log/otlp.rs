//! Sends spans to an OpenTelemetry collector, by OTLP over gRPC or HTTP. If the collector is down or slow, spans may be lost, but
//! nothing else may be affected.
//!
//! ```text
//!   ended spans ──> queue of bounded size ──> one thread ──> connection, on a runtime of its own ──> collector
//! ```

use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_otlp::tonic_types::metadata::MetadataMap;
use opentelemetry_otlp::{WithExportConfig as _, WithTonicConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{BatchConfigBuilder, BatchSpanProcessor, Sampler, SdkTracerProvider, SpanData, SpanExporter};
use tokio::runtime::Runtime;

use super::otlp_http::HttpExporter;
use super::propagator::TraceContext;
use super::sampling::Traces;
use crate::failure::Failure;
use crate::settings::{ServerSettings, TraceExport};

/// How long the program waits at exit for the last spans to be exported.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum interval between two warnings about the collector.
const WARN_EVERY: Duration = Duration::from_secs(600);

/// The export, if it has been started. Its runtime is never shut down, because an export in progress would then panic.
static EXPORT: OnceLock<(SdkTracerProvider, Runtime)> = OnceLock::new();

/// Starts the export if the settings name a collector. The connection is made when the first spans are sent.
pub fn start(settings: &ServerSettings) -> Result<Option<Traces>, Failure> {
    let Some(export) = &settings.diagnostics.export else { return Ok(None) };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).thread_name("otlp").enable_all().build();
    let runtime = runtime.map_err(|error| Failure::file("starting the export of traces", &error))?;
    let processor = {
        let _entered = runtime.enter();
        match &export.destination.http_path {
            Some(path) => in_batches(export, HttpExporter::new(export, path)),
            None => in_batches(export, grpc_exporter(export)?),
        }
    };

    let resource = Resource::builder_empty().with_service_name("kontiki").with_attributes([
        KeyValue::new("service.version", env!("PROGRAM_VERSION")),
        KeyValue::new("service.instance.id", settings.address().to_owned()),
    ]);
    let resource = resource.with_attributes(export.resource.clone().into_iter().map(|(key, value)| KeyValue::new(key, value)));
    let provider = SdkTracerProvider::builder()
        // Every span that arrives here has been sampled already.
        .with_sampler(Sampler::AlwaysOn)
        .with_resource(resource.build())
        .with_span_processor(processor)
        .build();

    let (provider, _) = EXPORT.get_or_init(|| (provider, runtime));
    kontiki::set_propagator(TraceContext);
    Ok(Some(Traces { tracer: provider.tracer("kontiki"), ratio: export.ratio }))
}

fn grpc_exporter(export: &TraceExport) -> Result<opentelemetry_otlp::SpanExporter, Failure> {
    let url = format!("http://{}", export.destination.address);
    let exporter = opentelemetry_otlp::SpanExporter::builder().with_tonic().with_endpoint(&url).with_timeout(export.timeout);
    let exporter = exporter.with_metadata(MetadataMap::from_headers(export.headers.clone())).build();
    exporter.map_err(|error| Failure::config(format!("traces cannot be sent to {url}: {error}")))
}

fn in_batches(export: &TraceExport, exporter: impl SpanExporter + 'static) -> BatchSpanProcessor {
    let batches = BatchConfigBuilder::default()
        .with_max_queue_size(export.queued_spans_max)
        .with_max_export_batch_size(export.batch_spans_max)
        .with_scheduled_delay(export.batch_delay);
    let collector = Collector { exporter, url: format!("http://{}", export.destination.address), warned_at: Mutex::default() };
    BatchSpanProcessor::builder(collector).with_batch_config(batches.build()).build()
}

/// Waits a bounded time for queued spans to be exported.
pub fn finish() {
    if let Some((provider, _)) = EXPORT.get() {
        // Ignore a failure, which loses only the last spans.
        let _ = provider.shutdown_with_timeout(EXPORT_TIMEOUT);
    }
}

/// An exporter that logs a warning periodically while exports fail. OpenTelemetry itself would drop the spans silently.
#[derive(Debug)]
struct Collector<E> {
    exporter: E,
    url: String,
    warned_at: Mutex<Option<Instant>>,
}

impl<E: SpanExporter> SpanExporter for Collector<E> {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        self.exporter.export(batch).await.inspect_err(|error| {
            let mut warned_at = self.warned_at.lock().unwrap_or_else(PoisonError::into_inner);
            if warned_at.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
                *warned_at = Some(Instant::now());
                tracing::warn!(%error, "spans are lost, because no collector accepts them at {}; calls are not affected", self.url);
            }
        })
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}
