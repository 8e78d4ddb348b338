//! Counts the list items (elements of repeated fields) of a large request before it is decoded. A
//! request with too many items is rejected. Any other is charged for the memory that its decoded
//! items will take.

use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use http_body::{Body as HttpBody, Frame};
use kontiki_proto::wire::{ITEM_BYTES, Lists, Schema};
use kontiki_proto::{FILE_DESCRIPTOR_SET, error};
use kontiki_types::limits::{self, MESSAGE_BYTES_MAX, REQUEST_ITEMS_MAX};
use kontiki_types::{CallError, Reject};
use tonic::Status;
use tonic::body::Body;

use super::{PREFIX_BYTES, Upload};
use crate::state::buffers::SMALL_REQUEST_BYTES_MAX;

pub(super) static SCHEMA: LazyLock<Schema> = LazyLock::new(|| Schema::new(FILE_DESCRIPTOR_SET));

/// Checks the number of items in an encoded message, and charges its decoded size to `upload`.
pub(super) fn admit(
    lists: Lists<'_>,
    message: &[u8],
    upload: Option<&Arc<Upload>>,
) -> Result<(), CallError> {
    let items = lists.count(message).map_err(Reject::from)?;
    limits::at_most("list items of one request", items, REQUEST_ITEMS_MAX)?;
    upload.map_or(Ok(()), |upload| upload.charge(message.len() + items * ITEM_BYTES))
}

/// Returns the size of the gRPC message at the start of `bytes`, including its length prefix, if
/// the prefix is complete.
fn announced(bytes: &[u8]) -> Option<usize> {
    Some(PREFIX_BYTES.saturating_add(bytes.get(1..PREFIX_BYTES)?.get_u32() as usize))
}

/// A request body that withholds each message from the decoder until [`admit`] has accepted it.
pub(super) struct Checked {
    body: Body,
    lists: Lists<'static>,
    upload: Option<Arc<Upload>>,
    buffer: BytesMut,
}

impl Checked {
    pub(super) fn wrap(body: Body, lists: Lists<'static>, upload: Option<Arc<Upload>>) -> Body {
        Body::new(Self { body, lists, upload, buffer: BytesMut::new() })
    }

    /// Takes the next message from the buffer, if it is complete.
    fn take(&mut self) -> Result<Option<Bytes>, CallError> {
        let Some(size) = announced(&self.buffer) else { return Ok(None) };
        if size > PREFIX_BYTES + MESSAGE_BYTES_MAX {
            // Pass an oversized message on without waiting for the rest. The decoder rejects it
            // because of its length prefix.
            return Ok(Some(std::mem::take(&mut self.buffer).freeze()));
        }
        if self.buffer.len() < size {
            self.buffer.reserve(size - self.buffer.len());
            return Ok(None);
        }
        let message = self.buffer.split_to(size).freeze();
        if self.buffer.is_empty() {
            self.buffer = BytesMut::new();
        }
        if size > SMALL_REQUEST_BYTES_MAX {
            admit(self.lists, &message[PREFIX_BYTES..], self.upload.as_ref())?;
        }
        Ok(Some(message))
    }
}

impl HttpBody for Checked {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        loop {
            if let Some(message) = this.take().map_err(|error| error::to_status(&error)).transpose()
            {
                return Poll::Ready(Some(message.map(Frame::data)));
            }
            let data = match ready!(Pin::new(&mut this.body).poll_frame(cx)) {
                Some(Ok(frame)) if frame.is_data() => frame.into_data().unwrap_or_default(),
                None | Some(Ok(_)) if !this.buffer.is_empty() => {
                    return Poll::Ready(Some(Err(Status::internal(
                        "the request ends in the middle of a message",
                    ))));
                }
                end => return Poll::Ready(end),
            };
            if this.buffer.is_empty()
                && data.len() <= SMALL_REQUEST_BYTES_MAX
                && announced(&data) == Some(data.len())
            {
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
            this.buffer.extend_from_slice(&data);
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::v1;
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::super::tests::{framed, in_pieces};
    use super::*;

    fn batch_get(keys: usize) -> Vec<u8> {
        framed(&v1::BatchGetRequest { keys: vec![Bytes::new(); keys], ..Default::default() })
    }

    #[tokio::test]
    async fn every_message_is_checked_wherever_the_frames_end() {
        for seed in 0..100 {
            let mut random = SmallRng::seed_from_u64(seed);
            let sizes: Vec<_> = (0..3)
                .map(|_| {
                    [0, 5, 3000, REQUEST_ITEMS_MAX, REQUEST_ITEMS_MAX + 1]
                        [random.random_range(0..5)]
                })
                .collect();
            let sent: Vec<u8> = sizes.iter().flat_map(|keys| batch_get(*keys)).collect();
            let lists = SCHEMA.lists("kontiki.v1.Kv/BatchGet").expect("it has lists");
            let body = Checked::wrap(in_pieces(&sent, &mut random), lists, None);
            let passed = axum::body::to_bytes(axum::body::Body::new(body), usize::MAX).await;
            let is_valid = sizes.iter().all(|keys| *keys <= REQUEST_ITEMS_MAX);
            assert!(passed.ok() == is_valid.then(|| Bytes::from(sent)), "seed {seed}: {sizes:?}");
        }
    }
}
