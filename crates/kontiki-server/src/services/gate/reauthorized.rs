//! Authorizes a call again once its request is complete. A caller can send the headers early, and
//! hold back the rest until the cluster is closed or its rights are revoked.

use std::pin::Pin;
use std::task::{Poll, ready};

use http_body::Body as _;
use http_body_util::StreamBody;
use kontiki_proto::error;
use kontiki_types::access::Need;
use tonic::body::Body;

use crate::state::origin::Origin;
use crate::state::this_node::ThisNode;

/// Wraps a request's body, so that it ends with an error if the call is no longer allowed. tonic
/// reads a unary request to its end before it calls the service.
pub(super) fn reauthorized(
    mut body: Body,
    this: ThisNode,
    origin: Origin,
    (method, need): (&'static str, Need<'static>),
) -> Body {
    // The check takes the origin, because tonic polls a body again after its end.
    let mut origin = Some(origin);
    Body::new(StreamBody::new(futures::stream::poll_fn(move |cx| {
        let frame = ready!(Pin::new(&mut body).poll_frame(cx));

        // Trailers end a request too, and tonic takes a cancellation for its end.
        let is_data = matches!(&frame, Some(Ok(frame)) if frame.is_data());
        if !is_data
            && let Some(origin) = origin.take()
            && let Err(refusal) = this.authorizer.authorize(&origin, method, need)
        {
            return Poll::Ready(Some(Err(error::to_status(&refusal))));
        }
        Poll::Ready(frame)
    })))
}
