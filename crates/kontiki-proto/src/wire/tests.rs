//! Tests that the number of list items counted in an encoded message agrees with what the decoder
//! creates.

use std::sync::LazyLock;

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use prost::Message;

use super::{Malformed, Schema};
use crate::v1::stream_call::Request;
use crate::{FILE_DESCRIPTOR_SET, v1};

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| Schema::new(FILE_DESCRIPTOR_SET));

fn counted(call: &[u8]) -> Result<usize, Malformed> {
    SCHEMA.lists(".kontiki.v1.StreamCall").expect("it has lists").count(call)
}

fn decoded(call: &v1::StreamCall) -> usize {
    match &call.request {
        Some(Request::Write(write)) => {
            let otherwise = write.else_branch.as_ref().map_or(0, |branch| branch.ops.len());
            write.conditions.len() + write.ops.len() + otherwise + write.participant_ids.len()
        }
        Some(Request::BatchGet(get)) => {
            match get.level.as_ref().and_then(|level| level.level.as_ref()) {
                Some(v1::read_level::Level::AtLeast(token)) => get.keys.len() + token.seen.len(),
                _ => get.keys.len(),
            }
        }
        _ => 0,
    }
}

fn calls() -> impl Strategy<Value = v1::StreamCall> {
    let bytes = || vec(any::<u8>(), 0..200).prop_map(bytes::Bytes::from);
    let put = |value| v1::Op { op: Some(v1::op::Op::Put(v1::PutOp { key: "k".into(), value })) };
    let ops = || vec(bytes().prop_map(put), 0..4);
    let write = (0..4_usize, ops(), ops(), vec(any::<u64>(), 0..4)).prop_map(
        |(conditions, ops, otherwise, participant_ids)| {
            let conditions = vec![v1::Condition::default(); conditions];
            let else_branch = Some(v1::ElseBranch { ops: otherwise });
            Request::Write(v1::WriteRequest {
                conditions,
                ops,
                else_branch,
                participant_ids,
                ..Default::default()
            })
        },
    );
    let get = (vec(bytes(), 0..4), btree_map(any::<u64>(), any::<u64>(), 0..4)).prop_map(
        |(keys, seen)| {
            let level =
                Some(v1::read_level::Level::AtLeast(v1::Token { seen, ..Default::default() }));
            Request::BatchGet(v1::BatchGetRequest {
                keys,
                level: Some(v1::ReadLevel { level }),
                ..Default::default()
            })
        },
    );
    (any::<u64>(), prop_oneof![write, get]).prop_map(|(id, request)| v1::StreamCall {
        id,
        request: Some(request),
        ..Default::default()
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 1000,
        rng_seed: RngSeed::Fixed(7),
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_count_of_a_valid_message_is_exact(call in calls()) {
        prop_assert_eq!(counted(&call.encode_to_vec()), Ok(decoded(&call)));
    }

    #[test]
    fn damage_never_hides_items_from_the_count(
        calls in vec(calls(), 1..3),
        damage in vec(any::<(usize, u8)>(), 0..3)
    ) {
        // Concatenated messages are merged by the decoder.
        let mut bytes: Vec<u8> = calls.iter().flat_map(Message::encode_to_vec).collect();
        for (at, byte) in damage {
            let at = at % bytes.len();
            bytes[at] = byte;
        }
        if let Ok(items) = counted(&bytes) {
            // Ignore a decoding error, but count the items that were decoded before it, because
            // they take memory too.
            let mut call = v1::StreamCall::default();
            let _ = call.merge(bytes.as_slice());
            prop_assert!(decoded(&call) <= items, "{:?}", call);
        }
    }
}

#[test]
fn fields_that_the_decoder_would_read_differently_are_malformed() {
    // A two-byte write request, whose nested else branch declares a length of four bytes and so
    // overruns it.
    assert_eq!(counted(&[0x3a, 2, 0x1a, 4, 0x0a, 0, 0x0a, 0]), Err(Malformed));
    // A map entry with the wire type of a varint.
    assert_eq!(SCHEMA.lists(".kontiki.v1.Token").expect("a map").count(&[0x08, 0]), Err(Malformed));
}

#[test]
fn only_requests_that_can_contain_lists_are_counted() {
    let has_lists = |method: &str| SCHEMA.lists(&format!("kontiki.v1.{method}")).is_some();
    assert_eq!(
        ["Kv/Write", "Kv/Get", "Leases/Renew", "Kv/Put", "Kv/Unknown"].map(has_lists),
        [true, true, true, false, false]
    );
}
