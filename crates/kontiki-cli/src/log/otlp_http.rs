//! Sends spans by OTLP over HTTP, with one connection for each batch. The HTTP exporter of `opentelemetry-otlp` is not used,
//! because it cannot be compiled without the SDK for metrics.

use std::error::Error;
use std::time::Duration;

use axum::body::Body;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{HeaderMap, Request};
use hyper_util::rt::TokioIo;
use kontiki::{Dial as _, TcpDial};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::transform::common::tonic::ResourceAttributesWithSchema;
use opentelemetry_proto::transform::trace::tonic::group_spans_by_resource_and_scope;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use prost::Message as _;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use crate::settings::TraceExport;

type Sent = Result<(), Box<dyn Error + Send + Sync>>;

/// Posts batches of spans as protobuf.
#[derive(Debug)]
pub struct HttpExporter {
    address: String,
    path: String,
    headers: HeaderMap,
    timeout: Duration,
    resource: ResourceAttributesWithSchema,
    runtime: Handle,
}

impl HttpExporter {
    /// Creates an exporter whose connections run on the current runtime.
    pub fn new(export: &TraceExport, path: &str) -> Self {
        Self {
            address: export.destination.address.clone(),
            path: path.to_owned(),
            headers: export.headers.clone(),
            timeout: export.timeout,
            resource: ResourceAttributesWithSchema::default(),
            runtime: Handle::current(),
        }
    }

    async fn send(&self, batch: Vec<SpanData>) -> Sent {
        let spans = ExportTraceServiceRequest { resource_spans: group_spans_by_resource_and_scope(batch, &self.resource) };
        let request = Request::post(&self.path).header(HOST, &self.address).header(CONTENT_TYPE, "application/x-protobuf");
        let mut request = request.body(Body::from(spans.encode_to_vec()))?;
        request.headers_mut().extend(self.headers.clone());
        let timeout = self.timeout;
        let posted = post(self.address.clone(), request);
        self.runtime.spawn(async move { tokio::time::timeout(timeout, posted).await }).await??
    }
}

async fn post(address: String, request: Request<Body>) -> Sent {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(TcpDial.dial(address).await?)).await?;
    // Dropping the set closes the connection, also after a timeout.
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    let status = sender.send_request(request).await?.status();
    if status.is_success() { Ok(()) } else { Err(format!("the response is {status}").into()) }
}

impl SpanExporter for HttpExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        self.send(batch).await.map_err(|error| OTelSdkError::InternalFailure(error.to_string()))
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.resource = resource.into();
    }
}
