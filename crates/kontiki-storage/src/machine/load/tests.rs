//! Tests that a bulk load has the same result as writes through the Raft log, and tests interrupted
//! loads.

use kontiki_types::lease::Life;
use kontiki_types::partition::initial_partitions;
use kontiki_types::txn::Step;
use kontiki_types::{Bytes, Command, NodeId, Op, ReplicaId, Write, encoding};

use super::*;
use crate::engine::MemoryEngine;
use crate::machine::Entry;

const ABOVE: Version = Version(1000);
const USERS: PartitionId = PartitionId(2);

/// Returns an engine with the empty replicas of a new cluster.
fn founded() -> Arc<MemoryEngine> {
    let engine = MemoryEngine::new();
    for descriptor in initial_partitions(&[], &[NodeId(1)]) {
        Machine::create(engine.clone(), descriptor, ReplicaId(1)).expect("creates");
    }
    engine.flush().expect("flushes");
    engine
}

fn users(engine: &Arc<MemoryEngine>) -> Machine {
    Machine::open(engine.clone(), USERS).expect("opens").expect("a replica")
}

/// Returns the records and the clock that a replica check compares.
fn compared(engine: &MemoryEngine) -> String {
    Machine::export(engine.view(), USERS).expect("reads").expect("a replica").page_as_text(
        &[],
        &[],
        usize::MAX,
    )
}

#[test]
fn a_load_stores_what_a_write_stores() {
    let rows = [
        (1, "a\0b", None),
        (1, "c", Some(5000)),
        (1, "d", Some(900)),
        (3, "a", None),
        (3, "b", Some(700)),
    ];
    let loaded = founded();
    let written = founded();
    let mut load = Load::begin(loaded.clone(), ABOVE).expect("begins");
    let mut ops = Vec::new();
    for (namespace, user, ttl_ms) in rows {
        load.put(NamespaceId(namespace), user.as_bytes(), b"value", ttl_ms).expect("a row");
        let key = key::internal(NamespaceId(namespace), user.as_bytes());
        let value = Bytes::from("value");
        ops.push(match ttl_ms {
            Some(ttl_ms) => Op::PutFor { key, value, life: Box::new(Life::Ms(ttl_ms)) },
            None => Op::Put { key, value },
        });
    }
    load.finish().expect("finishes");
    loaded.crash(0);

    let mut machine = users(&written);
    let write = Write { epoch: machine.descriptor().epoch, request: None, conditions: vec![], ops };
    let command = encoding::encode(&Command::Led {
        led_ms: 0,
        stamp_ms: 0,
        after: ABOVE,
        steps: vec![Step::Write(write)],
    });
    machine
        .apply(&[Entry { index: 1, position: b"p", membership: None, command: Some(&command) }])
        .expect("applies");
    assert_eq!(machine.reader().clock(), Version(ABOVE.0 + 1));
    assert_eq!(compared(&loaded), compared(&written));
}

#[test]
fn a_version_has_a_bounded_number_of_rows_and_bytes() {
    for (rows, value_bytes) in [(2 * VERSION_ROWS_MAX + 1, 0), (5, VERSION_BYTES_MAX / 2)] {
        let engine = founded();
        let mut load = Load::begin(engine.clone(), ABOVE).expect("begins");
        for row in 0..rows {
            load.put(NamespaceId::DEFAULT, &row.to_be_bytes(), &vec![0; value_bytes], None)
                .expect("a row");
        }
        load.finish().expect("finishes");
        assert_eq!(users(&engine).reader().clock(), Version(ABOVE.0 + 3));
    }
}

#[test]
fn a_load_that_fails_or_is_dropped_can_be_repeated() {
    let engine = founded();
    let empty = compared(&engine);
    let begin = || Load::begin(engine.clone(), ABOVE).expect("begins");
    let with_row = || {
        let mut load = begin();
        load.put(NamespaceId::DEFAULT, b"k", b"v", Some(1000)).expect("a row");
        load
    };
    drop(with_row());
    let load = with_row();
    engine.fail_next(std::io::ErrorKind::StorageFull);
    assert!(load.finish().expect_err("the disk is full").is_disk_full());
    assert_eq!(compared(&engine), empty);
    with_row().finish().expect("finishes");
    let refused =
        begin().put(NamespaceId::DEFAULT, b"other", b"v", None).expect_err("it has a row");
    assert!(refused.to_string().contains("already has rows"), "{refused}");
}

#[test]
fn an_engine_that_lacks_a_partition_is_refused() {
    let engine = MemoryEngine::new();
    for descriptor in initial_partitions(&[Bytes::from("m")], &[NodeId(1)]).into_iter().rev() {
        let refused = Load::begin(engine.clone(), ABOVE).err().expect("some keys have no replica");
        assert!(refused.to_string().contains("no replica here"), "{refused}");
        Machine::create(engine.clone(), descriptor, ReplicaId(1)).expect("creates");
    }
    Load::begin(engine, ABOVE).expect("begins");
}
