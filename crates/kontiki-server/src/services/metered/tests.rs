//! Request bodies for the tests of this folder.

use std::convert::Infallible;

use bytes::{BufMut as _, Bytes};
use futures::{Stream, StreamExt as _, stream};
use rand::RngExt as _;
use rand::rngs::SmallRng;
use tonic::body::Body;

/// Encodes a message with its gRPC prefix.
pub(super) fn framed(message: &impl prost::Message) -> Vec<u8> {
    let mut bytes = vec![0];
    bytes.put_u32(message.encoded_len() as u32);
    bytes.extend(message.encode_to_vec());
    bytes
}

pub(super) fn body_of(frames: impl Stream<Item = Bytes> + Send + 'static) -> Body {
    Body::new(axum::body::Body::from_stream(frames.map(Ok::<_, Infallible>)))
}

/// Returns a body with frames of random sizes, many of them tiny.
pub(super) fn in_pieces(bytes: &[u8], random: &mut SmallRng) -> Body {
    seed_fuzzer(bytes);
    let mut rest = Bytes::copy_from_slice(bytes);
    let mut frames = Vec::new();
    while !rest.is_empty() {
        let most = [2_usize, 2, 16, 16, 16, 200, 16_384][random.random_range(0..7)];
        frames.push(rest.split_to(random.random_range(0..=most).min(rest.len())));
    }
    body_of(stream::iter(frames))
}

/// Saves a body as an input for `tests/fuzz`, if that asks for it.
#[allow(clippy::disallowed_methods, reason = "the fuzzer names a folder in the environment")]
fn seed_fuzzer(body: &[u8]) {
    if let Some(seeds) = std::env::var_os("KONTIKI_FUZZ_SEEDS") {
        let file = std::path::Path::new(&seeds)
            .join(format!("stream_calls/{:08x}", crc32fast::hash(body)));
        std::fs::write(file, body).expect("the folder exists");
    }
}
