//! Streams the pages of a scan or of a read of changes, which this node fetches from the right
//! nodes on behalf of its caller.
//!
//! **Invariant:** a caller that stops reading holds no admission slot. The pages are read by a task
//! that finishes each page it starts, and that holds its forwarding slot only while it reads.

use std::time::Duration;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, stream};
use kontiki_types::NamespaceId;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::failed;
use crate::services::{stopping, until_stopped};
use crate::state::admission::ForwardPlace;
use crate::state::this_node::ThisNode;

/// The pause between attempts to reacquire an admission slot. Under overload, a scan that has
/// already started is delayed rather than rejected.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Streams `pages` at the pace at which the connection takes them. `place` is the slot that the
/// call was admitted with.
pub(super) fn paced<T: Send + 'static>(
    this: ThisNode,
    (namespace, place): (NamespaceId, ForwardPlace),
    pages: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> BoxStream<'static, Result<T, Status>> {
    let aborting = this.aborting.clone();
    let (sender, mut receiver) = mpsc::channel(1);
    let reading = tokio::spawn(kontiki_observe::inherit(async move {
        let mut pages = pages.boxed();
        let mut place = Some(place);
        loop {
            let room = tokio::select! {
                biased;
                Ok(room) = sender.reserve() => room,
                retry = this.admission.evicted() => return Err(failed(retry)),
            };

            while place.is_none() {
                match this.admission.forward_in(this.access.tenants(), namespace) {
                    Ok(again) => place = Some(again),
                    Err(_) => sleep(RETRY_AFTER).await,
                }
            }

            let Some(page) = pages.next().await else { return Ok(()) };
            room.send(page);
            place = None;
        }
    }));

    let reading = AbortOnDropHandle::new(reading);
    // If the task stops early, end with an error, so that the caller does not mistake its pages for
    // the complete result.
    let end = async move { reading.await.unwrap_or_else(|_| Err(stopping())).err().map(Err) };
    let pages = stream::poll_fn(move |context| receiver.poll_recv(context));
    until_stopped(&aborting, pages.chain(stream::once(end).filter_map(std::future::ready)))
}
