//! A pin is refused if its namespace has keys, however a replica batches the entries.

use kontiki_storage::engine::MemoryEngine;
use kontiki_storage::machine::{Entry, Machine};
use kontiki_types::reshape::{Reshape, Split};
use kontiki_types::{
    Bytes, Command, Descriptor, KeyRange, NamespaceId, NodeId, Op, PartitionId, ReplicaId, Write,
    encoding, key,
};

#[test]
fn a_pin_sees_a_blind_put_in_its_own_batch() {
    let namespace = NamespaceId(7);
    let pinned = KeyRange::namespace(namespace);
    let range = KeyRange::new(KeyRange::namespace(NamespaceId::DEFAULT).start, pinned.end);
    let descriptor = Descriptor::new(PartitionId(2), range, &[NodeId(1)]);
    let epoch = descriptor.epoch;

    let ops = vec![Op::Put { key: key::internal(namespace, b"k"), value: Bytes::new() }];
    let put = Command::Writes {
        stamp_ms: 1,
        writes: vec![Write { epoch, request: None, conditions: vec![], ops }],
    };
    let split = Split {
        epoch,
        at: pinned.start,
        child_is_left: false,
        child: PartitionId(3),
        first: NodeId(1),
    };
    let pin: Command<Bytes> = Command::Reshape(Box::new(Reshape::Pin {
        split,
        position: "p".into(),
        membership: "m".into(),
    }));
    let commands = [encoding::encode(&put), encoding::encode(&pin)];
    let entry = |at: usize| Entry {
        index: at as u64 + 1,
        position: b"p",
        membership: None,
        command: Some(&commands[at]),
    };

    for batch_entries in [1, 2] {
        let mut machine = Machine::create(MemoryEngine::new(), descriptor.clone(), ReplicaId(1))
            .expect("creates");
        let entries = [entry(0), entry(1)];
        let replies: Vec<_> = entries
            .chunks(batch_entries)
            .flat_map(|batch| machine.apply(batch).expect("applies").replies)
            .collect();
        assert!(
            format!("{:?}", replies[1]).contains("has keys"),
            "in batches of {batch_entries}: {replies:?}"
        );
    }
}
