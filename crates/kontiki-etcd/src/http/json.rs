//! Converts between the JSON of the gateway and encoded messages.

use std::sync::LazyLock;

use bytes::{Buf as _, Bytes, BytesMut};
use kontiki_types::pinned::Refusal;
use prost::Message as _;
use prost_reflect::{
    DescriptorPool, DynamicMessage, MessageDescriptor, MethodDescriptor, SerializeOptions,
};
use serde::de::IgnoredAny;
use tonic::Status;

use super::lenient;
use crate::error::{refused, too_large};
use crate::host::Tuning;
use crate::pb::FILE_DESCRIPTOR_SET;

/// A streamed request up to this size is parsed as soon as it is complete. Parsing a longer one may
/// be delayed, but no reasonable streamed request is that long.
const EAGER_BYTES_MAX: usize = 16 * 1024;
/// The byte order mark that some editors put at the start of UTF-8 text.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(FILE_DESCRIPTOR_SET).expect("invariant: the generated descriptors parse")
});

/// Looks up a method by its gRPC path.
pub(super) fn method(name: &str) -> Option<MethodDescriptor> {
    let (service, method) = name.split_once('/')?;
    POOL.get_service_by_name(service)?.methods().find(|known| known.name() == method)
}

/// Serializes a message as etcd does: with the field names of the proto files, with 64-bit integers
/// as strings, and without default values.
pub(super) fn text(kind: MessageDescriptor, message: Bytes) -> Result<Vec<u8>, Status> {
    let unwritten = |why: String| {
        Status::internal(format!("kontiki: the response cannot be written as JSON: {why}"))
    };
    let message =
        DynamicMessage::decode(kind, message).map_err(|error| unwritten(error.to_string()))?;
    let mut text = Vec::new();
    let options = SerializeOptions::new().use_proto_field_name(true);
    message
        .serialize_with_options(&mut serde_json::Serializer::new(&mut text), &options)
        .map_err(|error| unwritten(error.to_string()))?;
    Ok(text)
}

/// Returns the number of objects, and the number of commas plus arrays, in the first JSON value of
/// `text`, which may be incomplete. These counts are limited because a parsed item can take a
/// hundred times more memory than its text.
fn count_values(text: &[u8]) -> (usize, usize) {
    let mut objects = 0;
    let mut values = 0;
    let mut depth = 0_usize;
    let mut is_in_string = false;
    let mut is_escaped = false;
    for byte in text {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'"' => is_in_string = !is_in_string,
            _ if is_in_string => is_escaped = *byte == b'\\',
            b'{' => {
                objects += 1;
                depth += 1;
            }
            b'[' => {
                values += 1;
                depth += 1;
            }
            b',' => values += 1,
            b'}' | b']' => depth = depth.saturating_sub(1),
            _ => {}
        }

        if depth == 0 {
            break;
        }
    }

    (objects, values)
}

/// The limits of one JSON request.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    /// The size of the request as a protobuf message.
    message_bytes: usize,
    /// The size of the JSON text: enough for the largest message in base64, plus its field names.
    text_bytes: usize,
    /// The number of JSON objects. Each transaction operation consists of two objects.
    objects: usize,
    /// The number of commas and arrays, which approximates the number of values.
    values: usize,
}

impl Limits {
    pub(super) fn new(tuning: &Tuning, is_stream: bool) -> Self {
        let message_bytes = tuning.message_bytes_max(is_stream);
        let items = tuning.items_max();
        // In JSON, an operation is up to 256 bytes larger than in protobuf, because of its field
        // names.
        let names_bytes = 256 * tuning.txn_ops_max;
        let text_bytes = (2 * message_bytes)
            .max(message_bytes / 3 * 4 + if is_stream { 0 } else { names_bytes });
        Self { message_bytes, text_bytes, objects: 2 * items, values: (8 * items).max(512 * 1024) }
    }
}

/// Splits a body into requests as its bytes arrive.
pub(super) struct Requests {
    kind: MessageDescriptor,
    limits: Limits,
    text: BytesMut,
    /// The length of `text` when it was last found to be incomplete.
    tried: usize,
}

impl Requests {
    pub(super) fn new(kind: MessageDescriptor, limits: Limits) -> Self {
        Self { kind, limits, text: BytesMut::new(), tried: 0 }
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.text.extend_from_slice(bytes);
    }

    /// Returns the number of bytes that have arrived but have not been parsed into a request yet.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.text.len()
    }

    /// Returns the next request in encoded form, or `None` if it has not fully arrived. `is_over`
    /// means that the body has ended.
    pub(super) fn next(&mut self, is_over: bool) -> Result<Option<Bytes>, Status> {
        let unmarked = self.text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&self.text);
        self.text.advance(self.text.len() - unmarked.trim_ascii_start().len());

        // A request begins as an object, as `null`, or with a byte order mark that has not fully
        // arrived.
        if let Some(first) = self.text.first().filter(|first| !b"{n\xef".contains(first)) {
            return Err(no_object(*first));
        }

        // Only a closing brace can complete an object. To avoid quadratic work, a long text that
        // arrives in small chunks is parsed again only when its size has doubled.
        let is_worth_it = self.tried < EAGER_BYTES_MAX || self.text.len() >= 2 * self.tried;
        let may_be_whole = is_over
            || (is_worth_it && self.text.get(self.tried..).is_some_and(|new| new.contains(&b'}')));
        if may_be_whole && self.text.len() > self.limits.objects {
            let (objects, values) = count_values(&self.text);
            if objects > self.limits.objects || values > self.limits.values {
                return Err(refused(Refusal::RequestTooLarge));
            }
        }

        // Stop at the last closing brace, because the parser would report a truncated number as a
        // syntax error.
        let brace = if may_be_whole && !is_over {
            self.text.iter().rposition(|byte| *byte == b'}')
        } else {
            None
        };
        let closed = brace.map_or(self.text.len(), |at| at + 1);
        let mut values =
            serde_json::Deserializer::from_slice(&self.text[..closed]).into_iter::<IgnoredAny>();
        match may_be_whole.then(|| values.next()).flatten() {
            Some(Ok(_)) => {
                let used = values.byte_offset();
                let request = self.encoded(&self.text[..used]);
                self.text.advance(used);
                self.tried = 0;
                request.map(Some)
            }
            Some(Err(error)) if is_over || !error.is_eof() => {
                Err(Status::invalid_argument(format!("the body is not valid JSON: {error}")))
            }
            _ if self.text.len() > self.limits.text_bytes => {
                Err(too_large(self.limits.message_bytes))
            }
            tried => {
                self.tried = if tried.is_some() { self.text.len() } else { self.tried };
                Ok(None)
            }
        }
    }

    fn encoded(&self, text: &[u8]) -> Result<Bytes, Status> {
        let message = lenient::message(&self.kind, text).map_err(Status::invalid_argument)?;
        if message.encoded_len() > self.limits.message_bytes {
            Err(too_large(self.limits.message_bytes))
        } else {
            Ok(message.encode_to_vec().into())
        }
    }
}

/// Returns the error for a request that begins with this byte. A body that is not JSON at all gets
/// Go's error message, because that is what people search for.
fn no_object(first: u8) -> Status {
    Status::invalid_argument(match first {
        b'[' | b'"' => "a request must be a JSON object".to_owned(),
        _ => format!("invalid character '{}' looking for beginning of value", first.escape_ascii()),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::Value;

    use super::*;

    /// Parses a body that arrives in chunks of the given size, and returns all requests up to the
    /// first error.
    fn all(body: &[u8], piece: usize) -> Result<Vec<Bytes>, String> {
        let kind = method("etcdserverpb.KV/Txn").unwrap().input();
        let limits = Limits::new(&Tuning::default(), false);
        let mut requests = Requests::new(kind, limits);
        let mut found = Vec::new();
        for (bytes, is_over) in
            body.chunks(piece).map(|bytes| (bytes, false)).chain([(&[][..], true)])
        {
            requests.push(bytes);
            while let Some(request) =
                requests.next(is_over).map_err(|status| format!("{:?}", status.code()))?
            {
                found.push(request);
            }
        }
        Ok(found)
    }

    #[test]
    fn both_spellings_of_names_and_numbers_are_one_request() {
        let body = br#"{"compare":[{"key":"YQ==","target":"MOD","modRevision":7}]} {"x":"}","compare":[{"key":"YQ","target":2,"mod_revision":"7"}]}"#;
        let found = all(&[BYTE_ORDER_MARK, body, b"\r\n"].concat(), 1000).unwrap();
        assert!(found.len() == 2 && found[0] == found[1] && found[0].len() > 5, "{found:?}");
    }

    #[test]
    fn a_piece_may_end_inside_a_number() {
        let body = br#"{"success":[{}],"x":[-1.5e+3,{}],"y":-2}"#;
        for piece in 1..=body.len() {
            assert_eq!(all(body, piece).map(|found| found.len()), Ok(1), "pieces of {piece} bytes");
        }
    }

    #[test]
    fn a_text_of_tiny_values_is_rejected_before_it_is_parsed() {
        let body = |item: &str, count: usize| format!(r#"{{"unknown":[{}0]}}"#, item.repeat(count));
        for (item, most) in [("{},", 98_304), ("0,", 524_288)] {
            assert_eq!(all(body(item, most - 1).as_bytes(), 1 << 20), Ok(vec![Bytes::new()]));
            assert_eq!(
                all(body(item, most).as_bytes(), 1 << 20),
                Err("InvalidArgument".to_owned())
            );
        }
    }

    fn values() -> impl Strategy<Value = Value> {
        const TEXT: &str = r#"[a{}\[\],"\\]{0,4}"#;
        prop_oneof![any::<u8>().prop_map(Value::from), TEXT.prop_map(Value::from)].prop_recursive(
            4,
            32,
            4,
            |inner| {
                let object = prop::collection::vec((TEXT, inner.clone()), 0..4);
                let object = object.prop_map(|fields| Value::Object(fields.into_iter().collect()));
                prop_oneof![object, prop::collection::vec(inner, 0..4).prop_map(Value::Array)]
            },
        )
    }

    fn parsed_counts(value: &Value) -> (usize, usize) {
        let (own, inner): (_, Vec<_>) = match value {
            Value::Object(fields) => {
                ((1, fields.len().saturating_sub(1)), fields.values().collect())
            }
            Value::Array(items) => ((0, items.len().max(1)), items.iter().collect()),
            _ => ((0, 0), Vec::new()),
        };
        inner.into_iter().map(parsed_counts).fold(own, |sum, more| (sum.0 + more.0, sum.1 + more.1))
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(7),
            ..ProptestConfig::default()
        })]

        #[test]
        fn the_count_of_values_agrees_with_the_parser(first in values(), second in values()) {
            let text = format!("{first} {second}");
            prop_assert_eq!(count_values(text.as_bytes()), parsed_counts(&first));
        }
    }

    proptest! {
        #[test]
        fn the_pieces_of_a_body_do_not_matter(
            body in r#"(\{\}|\{"success":\[\{"request_put":\{"key":"[A-Za-z}]{0,4}"\}\}\]\}|[ \n]|[{}\[\]":,x1]){0,8}"#,
            piece in 1..9_usize,
        ) {
            prop_assert_eq!(all(body.as_bytes(), piece), all(body.as_bytes(), 1000));
        }

        #[test]
        fn any_bytes_have_an_answer(body: Vec<u8>) {
            prop_assert!(all(&body, 3).err().is_none_or(|code| code == "InvalidArgument"));
        }
    }
}
