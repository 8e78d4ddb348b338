//! Parses a text as each request of etcd's API. Whatever is accepted must be a message that the
//! services can decode.
#![cfg_attr(fuzzing, no_main)]
#![allow(
    warnings,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "it uses a part of the included files"
)]

#[path = "../../../crates/kontiki-etcd/src/http/lenient.rs"]
mod lenient;

use std::sync::LazyLock;

use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor};

static REQUESTS: LazyLock<Vec<MessageDescriptor>> = LazyLock::new(|| {
    let descriptors = include_bytes!("../../../crates/kontiki-etcd/src/generated/etcd.bin");
    let pool = DescriptorPool::decode(&descriptors[..]).expect("the descriptors parse");
    let mut requests = Vec::new();
    for service in pool.services() {
        requests.extend(service.methods().map(|method| method.input()));
    }
    requests
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    // Most requests would only skip the text as unknown fields.
    let text = String::from_utf8_lossy(input);
    let is_meant = |kind: &&MessageDescriptor| {
        kind.fields().any(|field| text.contains(field.name()) || text.contains(field.json_name()))
    };

    for kind in REQUESTS.iter().filter(is_meant) {
        let Ok(message) = lenient::message(kind, input) else { continue };
        let encoded = message.encode_to_vec();
        let decoded = DynamicMessage::decode(kind.clone(), encoded.as_slice())
            .expect("an accepted request decodes");
        assert_eq!(decoded.encode_to_vec(), encoded);
    }
});
