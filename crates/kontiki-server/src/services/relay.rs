//! Forwards calls that are addressed to another node. A client that cannot reach a node directly,
//! because of a tunnel or a partial network failure, sends the call here with that node's id in the
//! metadata. This node forwards the call and the response without reading them. It adds the
//! caller's identity, so that the receiver does not authorize the call as this node's own.
//!
//! ```text
//!   caller ── Kv.Write, kontiki-node: 2 ──> n1 ── Kv.Write ──> n2
//! ```
//!
//! **Invariant:** a call is forwarded at most once. The forwarded call no longer names a node, so
//! its receiver serves it.
//!
//! **Invariant:** a forwarded call holds its admission slot only until its response begins. The
//! number of responses that callers have stopped reading is limited separately, because unread data
//! fills the flow control window of the one connection that all forwarded calls to a node share.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, stream};
use http::{HeaderMap, Request, Response};
use http_body::Body as _;
use http_body_util::{BodyExt as _, StreamBody};
use kontiki_proto::{CALLER_METADATA, NODE_METADATA, error};
use kontiki_types::{CallError, NodeId, Reject, Retry};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::failed;
use super::routes::{Answer, refuse};
use crate::state::paused::PausedStreams;
use crate::state::this_node::ThisNode;
use crate::transport::Peers;

/// A caller that reads nothing of its response for this long counts as paused.
const PAUSED_AFTER: Duration = Duration::from_secs(1);

/// Forwards a call that is addressed to another node, and passes any other to `here`.
pub(super) fn serve(
    this: &ThisNode,
    peers: &Arc<Peers>,
    request: Request<Body>,
    here: impl FnOnce(Request<Body>) -> Answer,
) -> Answer {
    match meant_for(request.headers()) {
        Ok(Some(to)) if to != this.node => pass_on(this.clone(), peers.clone(), to, request)
            .map(|answer| Ok(answer.unwrap_or_else(|error| failed(error).into_http())))
            .boxed(),
        Ok(_) => here(request),
        Err(reject) => refuse(failed(reject)),
    }
}

/// Forwards a call and returns its response.
async fn pass_on(
    this: ThisNode,
    peers: Arc<Peers>,
    to: NodeId,
    mut request: Request<Body>,
) -> Result<Response<Body>, CallError> {
    this.standing.check_verified(&this.map.current())?;
    let _place = this.admission.forward()?;
    request.headers_mut().remove(NODE_METADATA);
    let origin = super::origin(request.extensions());
    if super::names_caller(&this, &origin) {
        let mut metadata = MetadataMap::from_headers(std::mem::take(request.headers_mut()));
        metadata.insert_bin(
            CALLER_METADATA,
            MetadataValue::from_bytes(&this.authorizer.forwarded(&origin).encode()),
        );
        *request.headers_mut() = metadata.into_headers();
    }
    let told = |why: String| format!("{} cannot forward the call to {to}: {why}", this.node);
    let mut node =
        peers.calls(to).map_err(|error| CallError::unavailable(told(error.to_string())))?;
    let answer = async {
        poll_fn(|cx| node.poll_ready(cx)).await?;
        node.call(request).await
    };
    // The request is not decoded here, so assume that it may be a write.
    let answer = answer.await.map_err(|error| {
        match error::from_status(&Status::from_error(Box::new(error)), true) {
            CallError::Retry(Retry::Unavailable { reason }) => CallError::unavailable(told(reason)),
            CallError::Denied(denied) => CallError::unavailable(told(denied.message)),
            error => error,
        }
    })?;
    Ok(answer.map(|body| {
        if body.is_end_stream() { body } else { relayed(body, peers.paused_relays.clone()) }
    }))
}

/// Reads a response body in its own task. The response is aborted if too many callers have stopped
/// reading.
fn relayed(mut body: Body, paused: Arc<PausedStreams>) -> Body {
    // `None` marks the end of the response. If the channel closes without that marker, the response
    // was aborted because too many callers had stopped reading.
    let (sender, mut frames) = mpsc::channel(1);
    let reading = tokio::spawn(async move {
        loop {
            let evicted = async {
                sleep(PAUSED_AFTER).await;
                paused.evicted().await;
            };
            let room = tokio::select! {
                biased;
                Ok(room) = sender.reserve() => room,
                () = evicted => return,
            };
            let frame = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await;
            let is_last = !matches!(frame, Some(Ok(_)));
            room.send(frame);
            if is_last {
                return;
            }
        }
    });
    let reading = AbortOnDropHandle::new(reading);

    // A body error resets the HTTP/2 stream. Sending a gRPC status would claim that the call had no
    // effect, which is not known here.
    let evicted = || {
        Some(Err(Status::unavailable("too many callers of forwarded calls have stopped reading")))
    };
    Body::new(StreamBody::new(stream::poll_fn(move |cx| {
        let _reading = &reading;
        frames.poll_recv(cx).map(|frame| frame.unwrap_or_else(evicted))
    })))
}

/// Wraps a response so that it holds a permit until it ends.
pub(super) fn holding(answer: Response<Body>, place: OwnedSemaphorePermit) -> Response<Body> {
    let holder = move |status| {
        let _held = &place;
        status
    };
    answer.map(|body| Body::new(body.map_err(holder)))
}

/// Returns the node that a call's metadata names as the recipient, if any.
fn meant_for(headers: &HeaderMap) -> Result<Option<NodeId>, Reject> {
    let Some(said) = headers.get(NODE_METADATA) else { return Ok(None) };
    let number = said.to_str().ok().and_then(|number| number.parse().ok());
    let wrong = || {
        Reject::invalid(format!(
            "the metadata {NODE_METADATA} is {said:?}; give the number of a node, or leave it out"
        ))
    };
    number.map(|number| Some(NodeId(number))).ok_or_else(wrong)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_answer_that_was_paused_longest_is_reset_and_the_others_arrive_whole() {
        let paused = Arc::new(PausedStreams::new(2));
        let mut answers = Vec::new();
        for _ in 0..3 {
            answers.push(relayed(Body::new("an answer".to_owned()), paused.clone()));
            sleep(2 * PAUSED_AFTER).await;
        }
        let mut whole = Vec::new();
        for answer in answers {
            let read = axum::body::to_bytes(axum::body::Body::new(answer), usize::MAX).await;
            whole.push(read.ok());
        }
        assert_eq!(whole, [None, Some("an answer".into()), Some("an answer".into())]);
    }

    #[test]
    fn a_call_says_for_whom_it_is_or_is_for_this_node() {
        let said = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(NODE_METADATA, value.parse().expect("a value"));
            meant_for(&headers)
        };
        assert_eq!(meant_for(&HeaderMap::new()), Ok(None));
        assert_eq!(said("7"), Ok(Some(NodeId(7))));
        for wrong in ["", "n7", "-1", "7.0"] {
            let error = said(wrong).expect_err("no number").to_string();
            assert!(error.contains(wrong) && error.contains("kontiki-node"), "{error}");
        }
    }
}
