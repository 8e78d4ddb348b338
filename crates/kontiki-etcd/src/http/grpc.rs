//! Serves the gRPC methods in the method table, and the standard health service.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use hyper::body::Incoming;
use prost::Message as _;
use tonic::body::Body;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder};
use tonic::{Code, Status, Streaming};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use super::connection::Connection;
use crate::error::too_large;
use crate::services::{Handler, METHODS, Messages};

/// The initial buffer size for a request. A typical request fits, and the allocator serves this
/// size from its per-thread cache.
const BUFFER_BYTES: usize = 1024;
/// Responses that are ready together are batched into one write until they reach this size.
const WRITE_BYTES: usize = 64 * 1024;
/// The size of the prefix of each message: the compression flag and the length.
const PREFIX_BYTES: usize = 5;

/// A decoder that passes messages through in their encoded form.
struct Encoded;

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        // Copy the message, so that keys and values that a replica retains do not keep the stream's
        // whole buffer alive.
        let mut message = BytesMut::with_capacity(buffer.remaining());
        message.put(buffer);
        Ok(Some(message.freeze()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, WRITE_BYTES)
    }
}

/// Converts tonic's `OutOfRange` for an oversized message to `ResourceExhausted`, which Go uses and
/// etcd clients expect.
fn as_in_go(status: Status, bytes_max: usize) -> Status {
    match status.code() {
        Code::OutOfRange => too_large(bytes_max),
        _ => status,
    }
}

async fn only(requests: &mut Streaming<Bytes>, bytes_max: usize) -> Result<Bytes, Status> {
    let request = requests.message().await.map_err(|status| as_in_go(status, bytes_max))?;
    request.ok_or_else(|| Status::internal("grpc: the call has no request"))
}

pub(super) async fn answer(connection: Connection, request: Request<Incoming>) -> Response<Body> {
    let (head, body) = request.map(Body::new).into_parts();
    let name = head.uri.path().trim_start_matches('/');
    let method = METHODS.iter().find(|method| method.name == name);
    let bytes_max = connection
        .current
        .host
        .tuning()
        .message_bytes_max(method.is_none_or(|method| method.handler.is_stream()));
    let messages = |body: Body| Streaming::new_request(Encoded, body, None, Some(bytes_max));
    let Some(method) = method else {
        let mut requests = messages(connection.metered(false, body, true).0);
        return response(Box::pin(other(name, &mut requests, bytes_max)).await);
    };

    let is_stream = method.handler.is_stream();
    let (body, meter) = connection.metered(is_stream, body, true);
    let mut requests = messages(body);
    let needs_leader = head.headers.get("hasleader").is_some_and(|value| value == "true");
    let Connection { current, caller } = connection;
    let mut handling = current.calls.start(method);
    let answered = async {
        if head.headers.get("grpc-encoding").is_some_and(|encoding| encoding != "identity") {
            return Err(Status::unimplemented(
                "kontiki: compressed requests are not supported; send them uncompressed",
            ));
        }

        let call = current.begin(caller, method.name, needs_leader, &head.headers).await?;
        Ok(match method.handler {
            Handler::Unary(answer) => {
                let request = only(&mut requests, bytes_max).await?;
                // Free the decoder's buffer before handling the call, because it is as large as the
                // request.
                drop(requests);
                let response =
                    answer(call.metered(meter.clone()), handling.received(request)).await?;
                Answers::one(&handling.sent(response))
            }
            Handler::Stream(answer) => {
                let requests = requests.map_err(move |status| as_in_go(status, bytes_max)).boxed();
                Answers::many(handling.stream(requests, |requests| answer(call, requests)))
            }
        })
    };

    let answered = answered.await;
    handling.end(answered.as_ref().err());
    current.host.count(method.name, &answered.as_ref().map(drop).map_err(Status::clone));
    response(answered).map(|body| match meter.filter(|_| !is_stream) {
        Some(meter) => meter.response(body),
        None => body,
    })
}

/// Handles methods that are not in the method table. The health service reports a node as serving
/// as long as it responds at all.
async fn other(
    name: &str,
    requests: &mut Streaming<Bytes>,
    bytes_max: usize,
) -> Result<Answers, Status> {
    let Some(method @ ("Check" | "Watch")) = name.strip_prefix("grpc.health.v1.Health/") else {
        return Err(Status::unimplemented(format!(
            "kontiki: the method {name} is not supported (docs/etcd/differences.md)"
        )));
    };
    let asked = HealthCheckRequest::decode(only(requests, bytes_max).await?)
        .map_err(|error| Status::internal(error.to_string()))?;
    let status = if asked.service.is_empty() {
        ServingStatus::Serving
    } else {
        ServingStatus::ServiceUnknown
    };
    let health_response =
        Bytes::from(HealthCheckResponse { status: status.into() }.encode_to_vec());
    match method {
        "Watch" => {
            Ok(Answers::many(stream::iter([Ok(health_response)]).chain(stream::pending()).boxed()))
        }
        _ if status == ServingStatus::Serving => Ok(Answers::one(&health_response)),
        _ => Err(Status::not_found("unknown service")),
    }
}

fn response(answered: Result<Answers, Status>) -> Response<Body> {
    answered.map_or_else(Status::into_http, |answers| {
        let mut response = Response::new(Body::new(answers));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        response
    })
}

/// A response body: the messages, followed by the status. Messages that are ready together share a
/// frame.
struct Answers {
    buffer: BytesMut,
    coming: Option<Messages>,
    /// The final status, or `None` once it has been sent.
    end: Option<Result<(), Status>>,
}

impl Answers {
    fn one(message: &[u8]) -> Self {
        let mut answers = Self { buffer: BytesMut::new(), coming: None, end: Some(Ok(())) };
        answers.push(message);
        answers
    }

    fn many(messages: Messages) -> Self {
        Self { buffer: BytesMut::new(), coming: Some(messages), end: Some(Ok(())) }
    }

    fn push(&mut self, message: &[u8]) {
        let Ok(length) = u32::try_from(message.len()) else {
            self.coming = None;
            self.end =
                Some(Err(Status::resource_exhausted("grpc: the response has more than 4 GiB")));
            return;
        };
        self.buffer.reserve(PREFIX_BYTES + message.len());
        self.buffer.put_u8(0);
        self.buffer.put_u32(length);
        self.buffer.put_slice(message);
    }
}

impl http_body::Body for Answers {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let this = &mut *self;
        while let Some(coming) = this.coming.as_mut().filter(|_| this.buffer.len() < WRITE_BYTES) {
            match coming.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(message))) => this.push(&message),
                Poll::Ready(end) => {
                    this.coming = None;
                    this.end = Some(end.transpose().map(drop));
                }
                Poll::Pending if this.buffer.is_empty() => return Poll::Pending,
                Poll::Pending => break,
            }
        }

        if !this.buffer.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut this.buffer).freeze()))));
        }

        Poll::Ready(this.end.take().map(|end| {
            let mut trailers = HeaderMap::with_capacity(2);
            match end {
                Ok(()) => drop(trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"))),
                // This fails only for text that is not a valid header value, and tonic escapes all
                // text.
                Err(status) => drop(status.add_header(&mut trailers)),
            }
            Ok(Frame::trailers(trailers))
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.end.is_none()
    }
}
