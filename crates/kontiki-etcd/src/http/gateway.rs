//! The JSON gateway, which maps `POST /v3/...` to the gRPC methods.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use percent_encoding::percent_decode_str;
use serde_json::Value;
use tonic::body::Body;
use tonic::{Code, Status};

use super::connection::Connection;
use super::json::{self, Requests};
use super::response::{page, refusal, whole};
use crate::error::{failed, mixed_up};
use crate::host::Meter;
use crate::services::{self, Call, Handler, Handling, METHODS, Messages};

/// The prefixes of paths that etcd serves but this gateway does not implement.
const UNANSWERED: [&str; 2] = ["maintenance/hash", "maintenance/downgrade"];
/// How long to keep reading a refused request before responding. The body of a streaming request
/// may never end.
const DISCARD_TIMEOUT: Duration = Duration::from_millis(500);

/// Marks a request whose body ends only with its connection.
#[derive(Clone, Copy)]
pub(super) struct EndlessBody;

/// Returns the part of a gateway path after the API version.
pub(super) fn path_of(path: &str) -> Option<&str> {
    ["/v3/", "/v3beta/"].iter().find_map(|version| path.strip_prefix(version))
}

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// Builds an error response. It contains the message twice, because older clients read `error` and
/// newer ones read `message`.
fn failure(status: &Status) -> Response<Body> {
    let text = Value::from(status.message());
    let code = status.code() as i32;
    page(
        http_status(status.code()),
        "application/json",
        format!(r#"{{"error":{text},"code":{code},"message":{text}}}"#),
    )
}

pub(super) async fn answer(connection: Connection, request: Request<Body>) -> Response<Body> {
    let path = percent_decode_str(path_of(request.uri().path()).unwrap_or_default())
        .decode_utf8_lossy()
        .into_owned();
    let method = METHODS.iter().find(|method| method.paths.contains(&path.as_str()));
    if method.is_none() && !UNANSWERED.iter().any(|start| path.starts_with(start)) {
        return refusal(StatusCode::NOT_FOUND, "Not Found");
    }
    if request.method() != Method::POST {
        return refusal(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    }
    let Some(method) = method else {
        return failure(&Status::unimplemented(format!(
            "kontiki: {path} is not supported (docs/etcd/differences.md)"
        )));
    };
    let mut handling = connection.current.calls.start(method);
    let answered = call(&connection, method, request, &mut handling).await;
    handling.end(answered.as_ref().err());
    connection.current.host.count(method.name, &answered.as_ref().map(drop).map_err(Status::clone));
    let mut response = match answered {
        Ok(body) => Response::new(body),
        Err(status) => return failure(&status),
    };
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
        .headers_mut()
        .insert("grpc-metadata-content-type", HeaderValue::from_static("application/grpc"));
    response
}

async fn call(
    connection: &Connection,
    method: &services::Method,
    request: Request<Body>,
    handling: &mut Handling,
) -> Result<Body, Status> {
    let is_endless = request.extensions().get::<EndlessBody>().is_some();
    let needs_leader =
        request.headers().get("grpc-metadata-hasleader").is_some_and(|value| value == "true");
    let (head, body) = request.into_parts();
    let call = match connection
        .current
        .begin(connection.caller.clone(), method.name, needs_leader, &head.headers)
        .await
    {
        Ok(call) => call,
        Err(refused) if is_endless => return Err(refused),
        Err(refused) => {
            discard(body).await;
            return Err(refused);
        }
    };

    let kinds = json::method(method.name).ok_or_else(mixed_up)?;
    let is_stream = method.handler.is_stream();
    let (body, meter) = connection.metered(is_stream, body, false);
    let limits = json::Limits::new(connection.current.host.tuning(), is_stream);
    let mut requests = requests(
        Requests::new(kinds.input(), limits),
        body,
        call.clone(),
        meter.clone().filter(|_| is_stream),
    );

    // The first request determines the HTTP status. An empty body is an empty request.
    let first = requests.try_next().await?.unwrap_or_default();
    match method.handler {
        Handler::Unary(answer) => {
            // Read the rest of the request body, because hyper closes the connection if a body is
            // not read to its end.
            while !is_endless && requests.next().await.is_some_and(|request| request.is_ok()) {}
            drop(requests);
            let response = answer(call.metered(meter.clone()), handling.received(first)).await?;
            let body = whole(json::text(kinds.output(), handling.sent(response))?);
            Ok(match meter {
                Some(meter) => meter.response(body),
                None => body,
            })
        }
        Handler::Stream(answer) => {
            let requests = stream::iter([Ok(first)]).chain(until_malformed(requests)).boxed();
            let kind = kinds.output();
            let answers = handling.stream(requests, |requests| answer(call, requests));
            let lines = answers.map(move |answer| {
                line(answer.and_then(|message| json::text(kind.clone(), message)))
            });
            let until_error = lines.scan(false, |is_over, (line, is_error)| {
                std::future::ready((!std::mem::replace(is_over, is_error)).then_some(Ok::<
                    _,
                    Infallible,
                >(
                    Frame::data(line),
                )))
            });
            Ok(Body::new(StreamBody::new(until_error)))
        }
    }
}

/// Briefly reads the body of a refused request. An unread body resets the stream or the connection,
/// and clients such as curl then report the reset instead of the response.
pub(super) async fn discard(mut body: Body) {
    let reading = async { while let Some(Ok(_)) = body.frame().await {} };
    let _ = tokio::time::timeout(DISCARD_TIMEOUT, reading).await;
}

/// Ends a stream of requests at the first malformed request. As in etcd, the earlier requests are
/// still served.
fn until_malformed(requests: Messages) -> Messages {
    let goes_on = |request: &Result<Bytes, Status>| {
        let malformed =
            request.as_ref().err().filter(|status| status.code() == Code::InvalidArgument);
        if let Some(status) = malformed {
            tracing::debug!(%status, "the rest of a gateway stream's requests is ignored");
        }
        std::future::ready(malformed.is_none())
    };
    requests.take_while(goes_on).boxed()
}

/// Converts the error for a request body that did not arrive completely. A rejection by the memory
/// budget is passed on unchanged.
fn broken_off(status: Status) -> Status {
    match status.code() {
        Code::ResourceExhausted => status,
        _ => Status::cancelled(format!("the request body was cut short: {}", status.message())),
    }
}

/// Splits an HTTP body into JSON requests. For a streaming call, the buffered text of an incomplete
/// request is charged to the memory budget through `meter`.
fn requests(parser: Requests, body: Body, call: Call, meter: Option<Arc<dyn Meter>>) -> Messages {
    let next = async |(mut requests, mut body, call, meter, mut is_over): (
        Requests,
        Body,
        Call,
        Option<Arc<dyn Meter>>,
        bool,
    )| loop {
        call.check_large(requests.buffered_bytes())?;
        match requests.next(is_over)? {
            Some(request) => return Ok(Some((request, (requests, body, call, meter, is_over)))),
            None if is_over => return Ok(None),
            None => {}
        }
        if let Some(meter) = &meter {
            meter.charge(requests.buffered_bytes()).map_err(failed)?;
        }
        match body.frame().await.transpose().map_err(broken_off)? {
            Some(frame) => requests.push(frame.data_ref().map_or(&[], |data| data)),
            None => is_over = true,
        }
    };
    stream::try_unfold((parser, body, call, meter, false), next).fuse().boxed()
}

/// Formats one response of a stream as a line of JSON, and also returns whether it is an error.
/// Each line is a separate HTTP chunk, because some clients parse chunk by chunk.
fn line(answer: Result<Vec<u8>, Status>) -> (Bytes, bool) {
    match answer {
        Ok(text) => ([&br#"{"result":"#[..], &text, b"}\n"].concat().into(), false),
        Err(status) => {
            let code = status.code() as i32;
            let http = http_status(status.code());
            let text = Value::from(status.message());
            let of_http = format!(
                r#""http_code":{},"http_status":"{}""#,
                http.as_u16(),
                http.canonical_reason().unwrap_or_default()
            );
            let error =
                format!(r#"{{"grpc_code":{code},{of_http},"code":{code},"message":{text}}}"#);
            (format!("{{\"error\":{error}}}\n").into(), true)
        }
    }
}
