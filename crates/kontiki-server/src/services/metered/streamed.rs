//! Counts the requests of a long-lived stream, such as a watch stream, against the memory budget.
//!
//! The decoder's buffer stays as large as the largest message so far, and so does the memory
//! reservation. Once that message has arrived, the stream counts as stalled: it is ended if another
//! caller needs the memory, and its client opens a new stream.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Poll, Waker};

use bytes::Buf as _;
use http_body::Body as _;
use http_body_util::StreamBody;
use kontiki_types::CallError;
use kontiki_types::limits::MESSAGE_BYTES_MAX;
use tonic::Status;
use tonic::body::Body;

use super::{PREFIX_BYTES, Upload};

/// A message up to this size is not counted. That is enough for a watch request whose range has
/// keys of the maximum length.
const UNCOUNTED_BYTES_MAX: usize = 64 * 1024;

impl Upload {
    /// Wraps the body of a stream so that it is counted against the memory budget. If it does not
    /// fit, it ends with the `status` for `Overloaded`. If the body does not use gRPC framing, its
    /// reader must call [`Upload::charge_stream`].
    pub(crate) fn count_stream(
        self: &Arc<Self>,
        mut body: Body,
        is_grpc: bool,
        status: fn(CallError) -> Status,
    ) -> Body {
        let upload = self.clone();
        let mut framing = is_grpc.then(Framing::default);
        Body::new(StreamBody::new(futures::stream::poll_fn(move |cx| {
            let polled = Pin::new(&mut body).poll_frame(cx);
            let bytes = match (&polled, &mut framing) {
                (Poll::Ready(Some(Ok(frame))), Some(framing)) => {
                    frame.data_ref().map_or(0, |data| framing.advance(data))
                }
                _ => 0,
            };
            match upload.charge_stream(bytes).and_then(|()| upload.wait(cx.waker())) {
                Ok(()) => polled,
                Err(full) => Poll::Ready(Some(Err(status(full)))),
            }
        })))
    }

    /// Records that more of a message of size `bytes` has arrived, and reserves memory for it.
    pub(crate) fn charge_stream(self: &Arc<Self>, bytes: usize) -> Result<(), CallError> {
        // Do not charge for an oversized message. The decoder refuses it with an error that, unlike
        // `Overloaded`, tells the caller not to retry.
        if bytes <= UNCOUNTED_BYTES_MAX || bytes > MESSAGE_BYTES_MAX {
            return Ok(());
        }
        self.charge(bytes)?;
        // A stream whose caller does not read is not polled again, so its stall timer must start
        // here.
        self.wait(Waker::noop())
    }
}

/// Follows the message boundaries in a gRPC body.
#[derive(Default)]
struct Framing {
    prefix: [u8; PREFIX_BYTES],
    prefix_filled: usize,
    /// The length of the current message. `left` is how many of its bytes have not arrived.
    length: usize,
    left: usize,
}

impl Framing {
    /// Advances over `data`. Returns the length of the largest message that `data` touches and
    /// whose length prefix is complete.
    fn advance(&mut self, mut data: &[u8]) -> usize {
        let mut largest = 0;
        while !data.is_empty() {
            if self.left > 0 {
                let taken = self.left.min(data.len());
                self.left -= taken;
                data = &data[taken..];
            } else {
                self.prefix[self.prefix_filled] = data.get_u8();
                self.prefix_filled = (self.prefix_filled + 1) % PREFIX_BYTES;
                if self.prefix_filled > 0 {
                    continue;
                }
                self.length = (&self.prefix[1..]).get_u32() as usize;
                self.left = self.length;
            }
            largest = largest.max(self.length);
        }
        largest
    }
}

#[cfg(test)]
mod tests {
    use bytes::BufMut as _;
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn each_piece_is_attributed_to_its_messages() {
        for seed in 0..500 {
            let mut random = SmallRng::seed_from_u64(seed);
            // `lengths[i]` is the length of the message that contains byte `i` of the body. It is 0
            // for all bytes of a message's prefix except the last, because the length is not known
            // until then.
            let mut body = Vec::<u8>::new();
            let mut lengths = Vec::<usize>::new();
            for _ in 0..5 {
                let length: usize = if random.random() {
                    random.random_range(0..3)
                } else {
                    random.random_range(0..600)
                };
                body.put_u8(0);
                body.put_u32(length as u32);
                body.extend((0..length).map(|_| random.random::<u8>()));
                lengths.resize(lengths.len() + PREFIX_BYTES - 1, 0);
                lengths.resize(body.len(), length);
            }
            let mut framing = Framing::default();
            let piece = 1_usize << random.random_range(0..10_u32);
            for (data, lengths) in body.chunks(piece).zip(lengths.chunks(piece)) {
                assert_eq!(Some(&framing.advance(data)), lengths.iter().max(), "seed {seed}");
            }
        }
    }
}
