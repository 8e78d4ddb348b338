//! Tests which keys are reported when entries are replayed or repeated on incomplete data.

use kontiki_types::{
    Command, Condition, Epoch, NamespaceId, Op, PartitionId, RequestId, SessionId, Version, Write,
    encoding,
};

use super::*;
use crate::engine::{Batch, Engine as _, MemoryEngine};
use crate::mvcc;
use crate::schema::Key;

fn key(user: &str) -> Bytes {
    key::internal(NamespaceId::DEFAULT, user.as_bytes())
}

fn keys(users: &[&str]) -> Vec<KeyRange> {
    users.iter().map(|user| KeyRange::of_key(&key(user))).collect()
}

fn write(op: Op<Bytes>) -> Write<Bytes> {
    Write {
        epoch: Epoch { conf: 1, bounds: 1 },
        request: None,
        conditions: Vec::new(),
        ops: vec![op],
    }
}

fn put(user: &str, value: &'static str) -> Write<Bytes> {
    write(Op::Put { key: key(user), value: value.into() })
}

fn put_if(exists: &str, user: &str, value: &'static str) -> Write<Bytes> {
    Write { conditions: vec![Condition::Exists { key: key(exists) }], ..put(user, value) }
}

fn encoded(stamp_ms: u64, writes: Vec<Write<Bytes>>) -> Vec<u8> {
    encoding::encode(&Command::Writes { stamp_ms, writes })
}

#[test]
fn conditional_writes_are_in_doubt_from_the_first_read_of_a_lost_key() {
    let command = encoded(
        1,
        vec![put_if("a", "b", "1"), put_if("lost", "c", "1"), put("d", "1"), put_if("a", "e", "1")],
    );
    let mut divergence = Divergence::new(keys(&["lost"]));
    divergence.note(
        &KeyRange::namespace(NamespaceId::DEFAULT),
        &encoding::decode(&command).expect("decodes"),
    );
    assert_eq!(divergence.affected(), keys(&["c", "e"]));
}

#[test]
fn unconditional_writes_are_repeated_and_others_are_reported_unless_they_show() {
    let engine = MemoryEngine::new();
    let mut batch = Batch::new();
    for (user, ms) in [
        ("applied", 5),
        ("deleted", 1),
        ("locked", 9),
        ("overwritten", 1),
        ("range/1", 1),
        ("unapplied", 1),
    ] {
        let record = Key::Data { key: key(user), version: Version::from_ms(ms) };
        batch.put_with(|out| record.encode_into(out), |out| mvcc::put_into(b"stored", out));
    }
    engine.write(&batch).expect("writes");

    let session = SessionId { partition: PartitionId(2), opened: Version(1) };
    let retried = Write {
        request: Some(RequestId { session, sequence: 1, acknowledged_below: 1 }),
        ..put("retried", "first")
    };
    let writes = vec![
        put_if("a", "applied", "stored"),
        put_if("a", "unapplied", "new"),
        write(Op::Delete { key: key("deleted") }),
        write(Op::DeleteRange { start: key("range/"), end: key("range0") }),
        put("locked", "new"),
        put("overwritten", "older"),
        put("overwritten", "new"),
        retried.clone(),
        put("retried", "second"),
        retried,
    ];
    let mut redo = Redo::default();
    redo.note(PartitionId(2), &encoding::decode(&encoded(5, writes)).expect("decodes"), &[]);

    let mut namespaces = Namespaces::read(&*engine).expect("reads");
    let affected = redo.finish(&*engine, &mut namespaces).expect("writes");
    assert_eq!(affected, keys(&["locked", "range/1", "retried", "unapplied"]));
    let value = |user| {
        mvcc::value_at(&*engine, &key(user), Version::MAX).expect("reads").map(|(_, value)| value)
    };
    assert_eq!(
        ["deleted", "locked", "overwritten"].map(value),
        [None, Some("stored".into()), Some("new".into())]
    );
}

#[test]
fn a_long_list_is_shortened_and_still_covers_every_key() {
    let written: Vec<KeyRange> =
        (0..1001).map(|number| KeyRange::of_key(&key(&format!("{number:04}")))).collect();
    let shortened = summary(written.clone());
    assert!(shortened.len() <= WRITTEN_RANGES_MAX);
    assert!(written.iter().all(|keys| shortened.iter().any(|range| range.contains_range(keys))));
}
