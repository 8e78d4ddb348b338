//! Batches calls, or their responses, into one message of a multiplexed stream. Client and server
//! use the same rule.

use kontiki_types::limits::STREAM_PACK_BYTES_MAX;

/// The maximum overhead in bytes of one call or response: its sequence number, its deadline and its
/// framing.
const FRAME_BYTES: usize = 32;

/// The calls or responses batched into one message.
#[derive(Clone, Debug)]
pub struct Pack<T> {
    items: Vec<T>,
    bytes: usize,
}

impl<T> Default for Pack<T> {
    fn default() -> Self {
        Self { items: Vec::new(), bytes: 0 }
    }
}

impl<T> Pack<T> {
    /// Returns whether an item of size `bytes` fits. An item larger than the limit fits only into
    /// an empty batch.
    pub fn has_room_for(&self, bytes: usize) -> bool {
        self.items.is_empty() || self.bytes + bytes + FRAME_BYTES <= STREAM_PACK_BYTES_MAX
    }

    /// Adds an item of `bytes`, for which there must be room.
    pub fn add(&mut self, item: T, bytes: usize) {
        debug_assert!(self.has_room_for(bytes), "{} bytes, and another {bytes}", self.bytes);
        self.bytes += bytes + FRAME_BYTES;
        self.items.push(item);
    }

    /// The items, in the order in which they were added.
    pub fn into_items(self) -> Vec<T> {
        self.items
    }
}

#[cfg(test)]
mod tests {
    use kontiki_types::limits::MESSAGE_BYTES_MAX;
    use prost::Message;

    use super::*;
    use crate::v1;

    fn put(value: usize) -> v1::StreamCall {
        let put =
            v1::PutRequest { key: "k".into(), value: vec![7; value].into(), ..Default::default() };
        v1::StreamCall {
            id: u64::MAX,
            timeout_ms: u32::MAX,
            request: Some(v1::stream_call::Request::Put(put)),
            ..Default::default()
        }
    }

    #[test]
    fn a_message_is_filled_up_to_its_bound_and_its_bytes_are_not_underrated() {
        for value in [0, 1, 100, 10_000, STREAM_PACK_BYTES_MAX / 2] {
            let mut pack = Pack::default();
            let call = put(value);
            let mut packed = 0;
            let bytes = call.request.as_ref().map_or(0, v1::stream_call::Request::encoded_len);
            while pack.has_room_for(bytes) {
                pack.add(call.clone(), bytes);
                packed += 1;
            }
            let message = v1::StreamRequest { calls: pack.into_items() };
            assert!(
                message.encoded_len() <= STREAM_PACK_BYTES_MAX,
                "{value}: {}",
                message.encoded_len()
            );
            assert!(packed > 1 || value == STREAM_PACK_BYTES_MAX / 2, "{value}: {packed}");
        }
    }

    #[test]
    fn what_is_too_large_for_company_travels_alone() {
        let mut pack = Pack::default();
        assert!(pack.has_room_for(MESSAGE_BYTES_MAX));
        pack.add("large", MESSAGE_BYTES_MAX);
        assert!(!pack.has_room_for(0));
        assert_eq!(pack.into_items(), ["large"]);
    }
}
