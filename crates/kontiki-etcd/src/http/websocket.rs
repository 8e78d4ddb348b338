//! Runs a call of the JSON gateway over a WebSocket. As in etcd, the caller's messages are the body
//! of the request, and each line of the response is one message.

use std::convert::Infallible;
use std::error::Error;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures::{SinkExt, StreamExt as _, stream};
use http::header::{
    AUTHORIZATION, CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
    SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use sha1_smol::Sha1;
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tonic::body::Body;

use super::connection::Connection;
use super::gateway;
use super::response::refusal;
use crate::services::Messages;

/// The text that a server appends to the caller's key before hashing the key (RFC 6455, section
/// 1.3).
const KEY_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// The maximum size of one message from the caller. The memory budget counts a message only once it
/// is complete.
const RECEIVED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The initial size of a connection's read buffer.
const BUFFER_BYTES: usize = 4096;

/// Holds a connection's accepted handshake until the HTTP server has released the connection.
pub(super) type Accepted = Arc<Mutex<Option<Request<()>>>>;

/// Returns the items of a header that holds a list.
fn items(headers: &HeaderMap, name: HeaderName) -> Vec<&str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim).collect()
}

fn has_item(headers: &HeaderMap, name: HeaderName, wanted: &str) -> bool {
    items(headers, name).iter().any(|item| item.eq_ignore_ascii_case(wanted))
}

pub(super) fn is_requested(request: &Request<Incoming>) -> bool {
    request.method() == Method::GET
        && request.version() == Version::HTTP_11
        && has_item(request.headers(), CONNECTION, "upgrade")
        && has_item(request.headers(), UPGRADE, "websocket")
}

/// Responds to a handshake. If the handshake succeeds, it is stored in `accepted`.
pub(super) fn accept(mut request: Request<Incoming>, accepted: &Accepted) -> Response<Body> {
    let headers = request.headers();
    let key = headers
        .get(SEC_WEBSOCKET_KEY)
        .filter(|key| !key.is_empty() && has_item(headers, SEC_WEBSOCKET_VERSION, "13"));
    let proof = key
        .map(|key| Sha1::from([key.as_bytes(), KEY_SUFFIX.as_bytes()].concat()).digest().bytes());
    let Some(proof) =
        proof.and_then(|proof| HeaderValue::from_str(&BASE64_STANDARD.encode(proof)).ok())
    else {
        let mut response = refusal(StatusCode::BAD_REQUEST, "Bad Request");
        response.headers_mut().insert(SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
        return response;
    };

    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    response.headers_mut().insert(UPGRADE, HeaderValue::from_static("websocket"));
    response.headers_mut().insert(SEC_WEBSOCKET_ACCEPT, proof);

    // A browser cannot set the header `Authorization` of a WebSocket, so it sends its token as a
    // subprotocol.
    let token = match items(headers, SEC_WEBSOCKET_PROTOCOL).as_slice() {
        ["Bearer", token, ..] => HeaderValue::from_str(token).ok(),
        _ => None,
    };
    if let Some(token) = token {
        request.headers_mut().insert(AUTHORIZATION, token);
        response.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
    }
    *accepted.lock() = Some(request.map(drop));
    response
}

/// Turns a handshake into a call of the gateway. Returns the sender for the request body, and the
/// stream of response bytes.
fn call(connection: Connection, mut handshake: Request<()>) -> (mpsc::Sender<Bytes>, Messages) {
    let (sender, mut receiver) = mpsc::channel::<Bytes>(1);
    let body = stream::poll_fn(move |cx| receiver.poll_recv(cx))
        .map(|text| Ok::<_, Infallible>(Frame::data(text)));
    *handshake.method_mut() = Method::POST;
    handshake.extensions_mut().insert(gateway::EndlessBody);
    let response =
        gateway::answer(connection, handshake.map(|()| Body::new(StreamBody::new(body))));
    (
        sender,
        stream::once(response).flat_map(|response| response.into_body().into_data_stream()).boxed(),
    )
}

/// Serves an upgraded connection until the response ends or the caller closes the connection.
/// Backpressure applies in both directions.
pub(super) async fn serve(
    connection: Connection,
    mut handshake: Request<()>,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let io = TokioIo::new(hyper::upgrade::on(&mut handshake).await?);
    let config = WebSocketConfig::default().read_buffer_size(BUFFER_BYTES).write_buffer_size(0);
    let config =
        config.max_message_size(Some(RECEIVED_BYTES_MAX)).max_frame_size(Some(RECEIVED_BYTES_MAX));
    let mut socket = WebSocketStream::from_raw_socket(io, Role::Server, Some(config)).await;
    let (sender, mut response) = call(connection, handshake);

    let mut received = None::<Bytes>;
    let mut line = Vec::<u8>::new();
    loop {
        tokio::select! {
            biased;
            permit = sender.reserve(), if received.is_some() => {
                // If the call has stopped reading its request body, further messages are dropped.
                if let (Ok(permit), Some(text)) = (permit, received.take()) {
                    permit.send(text);
                }
            }
            message = socket.next(), if received.is_none() => match message.transpose()? {
                Some(message @ (Message::Text(_) | Message::Binary(_))) => {
                    received = Some(Bytes::from([&message.into_data()[..], &b"\n"[..]].concat()));
                }
                // Flush the pong. Otherwise pongs would pile up if the caller sent pings without
                // reading.
                Some(Message::Ping(_)) => socket.flush().await?,
                Some(Message::Pong(_) | Message::Frame(_)) => {}
                Some(Message::Close(_)) | None => break,
            },
            data = response.next() => {
                let Some(data) = data.transpose()? else {
                    if !line.is_empty() {
                        socket.send(Message::text(String::from_utf8(line)?)).await?;
                    }
                    break;
                };
                line.extend_from_slice(&data);
                if line.pop_if(|last| *last == b'\n').is_some() {
                    socket
                        .send(Message::text(String::from_utf8(std::mem::take(&mut line))?))
                        .await?;
                }
            }
        }
    }

    // End the call first, because a caller that does not read delays the closing handshake.
    drop(response);
    SinkExt::<Message>::close(&mut socket).await?;
    Ok(())
}
