//! Authorizes a call again once its request is complete. A caller can send the headers early, and
//! hold back the rest until the cluster is closed or its rights are revoked.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::Frame;
use kontiki_proto::error;
use kontiki_types::access::Need;
use tonic::Status;
use tonic::body::Body;

use crate::state::origin::Origin;
use crate::state::this_node::ThisNode;

/// A request's body, which ends with an error if the call is no longer allowed. tonic reads a unary
/// request to its end before it calls the service.
pub(super) struct Reauthorized {
    pub body: Body,
    pub this: ThisNode,
    /// Taken by the check, because tonic polls a body again after its end.
    pub origin: Option<Origin>,
    pub method: &'static str,
    pub need: Need<'static>,
}

impl http_body::Body for Reauthorized {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        // Trailers end a request too, and tonic takes a cancellation for its end.
        let is_data = matches!(&frame, Some(Ok(frame)) if frame.is_data());
        if !is_data
            && let Some(origin) = self.origin.take()
            && let Err(refusal) = self.this.authorizer.authorize(&origin, self.method, self.need)
        {
            return Poll::Ready(Some(Err(error::to_status(&refusal))));
        }
        Poll::Ready(frame)
    }
}
