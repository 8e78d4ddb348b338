//! Gives each invariant a violation that it must detect. `Identities` and `Flushed` are instead
//! tested by planting bugs in the production code.

use std::sync::Arc;

use kontiki_raft::GroupStatus;
use kontiki_storage::disk::SimulatedDisk;
use kontiki_storage::engine::{Batch, Engine as _, MemoryEngine};
use kontiki_storage::log::{Log, LogOptions, Record};
use kontiki_storage::machine::{self, Machine};
use kontiki_storage::{schema, system};
use kontiki_testing::look;
use kontiki_types::check::{CheckState, Finding};
use kontiki_types::{
    Bytes, ClusterLevel, Command, Descriptor, Epoch, Fault, KeyRange, Level, NamespaceId, NodeId,
    Op, PartitionId, PartitionMap, ReplicaId, StoreId, Version, Write, encoding, key,
};

use super::Invariant;
use super::bounds::Bounds;
use super::checks::NoFinding;
use super::committed::Committed;
use super::content::SameContent;
use super::durable::Durable;
use super::flapping::{Asked, Flapping};
use super::leaders::OneLeader;
use super::levels::Levels;
use super::matching::LogMatching;
use super::progress::Progress;
use super::ranges::Ranges;
use super::sound::Sound;
use super::tiles::Tiles;
use super::voters::Voters;
use crate::faults::Lost;
use crate::situations;
use crate::watch::{NodeSeen, Seen};

const PARTITION: PartitionId = PartitionId(2);

/// An entry: its leader's term, and its payload.
type Entry = (u64, &'static str);

/// A node with a replica that has applied all of its log.
fn node(number: u64, entries: &[Entry]) -> NodeSeen {
    node_with(number, entries.iter().map(|(term, body)| (*term, body.as_bytes())))
}

fn node_with<'a>(number: u64, entries: impl ExactSizeIterator<Item = (u64, &'a [u8])>) -> NodeSeen {
    let next = entries.len() as u64;
    let disk = SimulatedDisk::new(number);
    let store = StoreId([7; 16]);
    let options = LogOptions { segment_bytes: 64 * 1024, ..LogOptions::default() };
    let (mut log, _) =
        Log::open(Arc::new(disk.clone()), store, options.clone()).expect("a new log");

    let records = entries.zip(0..).map(|((term, body), index)| {
        // The entry header of kontiki-raft's codec: format, kind, term, and the leader's replica
        // id.
        let head = [&[1, 1][..], &term.to_be_bytes(), &1_u64.to_be_bytes()].concat();
        Record::Entry {
            group: PARTITION,
            index,
            head: head.into(),
            body: Bytes::copy_from_slice(body),
        }
    });
    log.write(&records.collect::<Vec<_>>()).expect("written");
    log.sync().expect("synced");

    let group = GroupStatus {
        partition: PARTITION,
        replica: ReplicaId(number),
        term: 1,
        leader: None,
        leads: false,
        applied_next: next,
        committed_next: next,
        last_next: next,
        snapshot_next: 0,
        purged_next: 0,
        clock: Version(9),
        voters: vec![NodeId(1), NodeId(2), NodeId(3)],
        caught_up: vec![],
        reverted: vec![],
        fault: None,
    };

    NodeSeen {
        node: NodeId(number),
        start: 1,
        store: Some(store),
        level: None,
        groups: vec![group],
        first_contents: vec![],
        map: None,
        log: Some(log.reader()),
        engine: MemoryEngine::new(),
        disk,
        replicas_max: 3,
        log_options: options,
    }
}

fn seen(nodes: impl IntoIterator<Item = NodeSeen>) -> Seen {
    Seen::of(look::Seen { nodes: nodes.into_iter().collect() }, Lost::default())
}

/// Returns the state of a single node after applying `change` to it.
fn changed(change: impl FnOnce(&mut NodeSeen)) -> Seen {
    let mut node = node(1, &[(1, "a"), (1, "b")]);
    change(&mut node);
    seen([node])
}

fn finds(mut invariant: impl Invariant, looks: impl IntoIterator<Item = Seen>, words: &str) {
    let found = looks.into_iter().find_map(|seen| invariant.check(&seen).err());
    let found = found.unwrap_or_else(|| panic!("`{}` has found nothing", invariant.name()));
    assert!(found.contains(words), "{found}");
}

#[test]
fn a_leader_that_died_leads_again_under_its_old_id() {
    let leads_in = |start| {
        changed(|node| {
            node.start = start;
            node.groups[0].leads = true;
        })
    };
    OneLeader::default().check(&leads_in(1)).expect("the first life");
    finds(
        OneLeader::default(),
        [leads_in(1), leads_in(2)],
        "in its start 1, and again on n1 in its start 2",
    );
}

#[test]
fn a_log_lets_go_of_what_was_not_applied() {
    let bounds = |purged, snapshot| {
        changed(|node| {
            node.groups[0].purged_next = purged;
            node.groups[0].snapshot_next = snapshot;
        })
    };
    Bounds::default().check(&bounds(1, 2)).expect("in order");
    finds(Bounds::default(), [bounds(3, 0)], "purged before 3");
    finds(Bounds::default(), [bounds(2, 1)], "purged before 2, snapshot before 1");
    finds(Bounds::default(), [bounds(0, 3)], "snapshot before 3, applied before 2");
}

#[test]
fn a_replica_goes_back() {
    let back: [fn(&mut GroupStatus); 3] =
        [|group| group.applied_next -= 1, |group| group.clock = Version(8), |group| group.term = 0];
    for back in back {
        finds(
            Progress::default(),
            [changed(|_| ()), changed(|node| back(&mut node.groups[0]))],
            "p2 of n1",
        );
    }
    // After a restart, a replica may have to reapply entries that were not flushed.
    let restarted = changed(|node| {
        node.start = 2;
        node.groups[0].applied_next = 0;
    });
    let mut progress = Progress::default();
    progress.check(&changed(|_| ())).and_then(|()| progress.check(&restarted)).expect("a new life");
}

#[test]
fn two_logs_differ_in_an_entry_of_one_leader_or_before_it() {
    let logs = |one: &[Entry], other: &[Entry]| [seen([node(1, one), node(2, other)])];
    let equal = logs(&[(1, "a"), (2, "b")], &[(1, "a"), (2, "b"), (3, "c")]);
    LogMatching::default().check(&equal[0]).expect("one is longer");
    finds(
        LogMatching::default(),
        logs(&[(1, "a"), (2, "b")], &[(1, "a"), (2, "x")]),
        "entry 1 of leader",
    );
    finds(
        LogMatching::default(),
        logs(&[(1, "a"), (3, "b")], &[(2, "a"), (3, "b")]),
        "entry 1 of leader",
    );
}

#[test]
fn two_replicas_have_applied_different_entries() {
    let mut committed = Committed::default();
    committed
        .check(&seen([node(1, &[(1, "a"), (1, "b")]), node(2, &[(1, "a")])]))
        .expect("one is behind");
    finds(
        committed,
        [seen([node(3, &[(1, "a"), (2, "x")])])],
        "entry 1 of p2: n1 has applied one of leader (1, 1); n3 has applied as far, and its log \
         holds",
    );
}

#[test]
fn what_was_committed_before_the_members_changed_counts_by_the_members_of_then() {
    let alone = |voters: &[NodeId], applied| {
        changed(|node| {
            node.groups[0].voters = voters.to_vec();
            node.groups[0].applied_next = applied;
        })
    };
    let three = [NodeId(1), NodeId(2), NodeId(3)];
    let mut durable = Durable::default();
    durable.check(&alone(&three[..1], 1)).expect("the only voter has it");
    durable.check(&alone(&three, 1)).expect("the change is in the log, and not committed");
    finds(durable, [alone(&three, 2)], "entry 1 of p2, which is durable on 1 of its 3 voters");
}

#[test]
fn after_a_move_between_two_checks_the_new_voters_must_hold_the_entry() {
    let entries = [(1, "a"), (1, "b")];
    let after_move = |on_new_voter: &[Entry]| {
        let mut durable = Durable::default();
        durable.check(&seen([node(1, &entries), node(2, &entries)])).expect("two of three have it");
        let mut nodes = [node(1, &[]), node(2, &entries), node(4, on_new_voter)];
        nodes.iter_mut().for_each(|node| node.groups.clear());
        let mut moved = partition(2, "", "", 1);
        moved.replicas[0].node = NodeId(4);
        moved.epoch.conf = 3;
        nodes[0].map = Some(PartitionMap::new(vec![moved], vec![]));
        durable.check(&seen(nodes))
    };
    after_move(&entries).expect("n1 has deleted its log, but n4 has the entry");
    let found = after_move(&entries[..1]).expect_err("only n2 has it");
    assert!(found.contains("durable on 1 of its 3 voters"), "{found}");
}

#[test]
fn a_command_is_in_a_log_before_its_level_was_reached() {
    let command = |op| {
        let write =
            Write { epoch: Epoch::default(), request: None, conditions: vec![], ops: vec![op] };
        encoding::encode(&Command::Writes { stamp_ms: 1, writes: vec![write] })
    };
    let new = command(Op::Delete { key: Bytes::from_static(b"k") });
    let rise = command(Op::Put { key: system::level_key(), value: system::encode_level(Level(3)) });
    let holds = |commands: &[&Vec<u8>]| {
        seen([node_with(1, commands.iter().map(|command| (1, command.as_slice())))])
    };
    let levels = || Levels::of(|command| if deletes(command) { Level(3) } else { Level::FIRST });
    levels().check(&holds(&[&rise, &new])).expect("it was reached before");
    finds(
        levels(),
        [holds(&[&new, &rise])],
        "entry 0 came with level 3, and the cluster has reached 1",
    );
    let too_new = ClusterLevel::new(Level(3), Level(2));
    finds(
        Levels::default(),
        [changed(|node| node.level = Some(too_new))],
        "n1 uses level 3, and knows only 2",
    );
}

/// A user partition from `start` to `end`, on three nodes.
fn partition(id: u64, start: &str, end: &str, bounds: u64) -> Descriptor {
    let bound = |key: &str| {
        if key.is_empty() {
            Bytes::new()
        } else {
            key::internal(NamespaceId::DEFAULT, key.as_bytes())
        }
    };
    let new = Descriptor::new(
        PartitionId(id),
        KeyRange::new(bound(start), bound(end)),
        &[NodeId(1), NodeId(2), NodeId(3)],
    );
    Descriptor { epoch: Epoch { conf: 1, bounds }, ..new }
}

/// A node whose engine holds these replicas, each with the given number of entries applied.
fn holding(number: u64, replicas: &[(Descriptor, u64)]) -> NodeSeen {
    let node = node(number, &[]);
    for (descriptor, applied) in replicas {
        let mut machine =
            Machine::create(node.engine.clone(), descriptor.clone(), ReplicaId(number))
                .expect("created");
        let blank =
            |index| machine::Entry { index, position: b"p", membership: None, command: None };
        machine.apply(&(1..=*applied).map(blank).collect::<Vec<_>>()).expect("applied");
    }
    node
}

#[test]
fn two_partitions_hold_one_key() {
    let whole = partition(2, "", "", 1);
    let left = partition(2, "", "m", 2);
    let right = partition(3, "m", "", 2);
    let behind =
        seen([holding(1, &[(whole.clone(), 1)]), holding(2, &[(left, 2), (right.clone(), 1)])]);
    Ranges::default().check(&behind).expect("n1 has not applied the split yet");
    finds(
        Ranges::default(),
        [seen([holding(1, &[(whole, 2)]), holding(2, &[(right, 1)])])],
        "on n1 overlaps p3",
    );
}

#[test]
fn a_voter_is_missing_from_the_descriptor() {
    let leader = |last_next| {
        let mut node = holding(1, &[(partition(2, "", "", 1), 2)]);
        let group = &mut node.groups[0];
        group.leads = true;
        group.last_next = last_next;
        group.voters = vec![NodeId(1), NodeId(2), NodeId(4)];
        seen([node])
    };
    Voters.check(&leader(4)).expect("the entry that is not applied yet may be the descriptor");
    finds(Voters, [leader(3)], "n4 votes in p2");
}

#[test]
fn a_child_is_empty_on_all_nodes() {
    let whole = partition(2, "", "", 1);
    let left = partition(2, "", "m", 2);
    let right = partition(3, "m", "", 2);
    let jumped = || holding(1, &[(left.clone(), 5), (right.clone(), 0)]);
    Ranges::default().check(&seen([jumped(), holding(2, &[(whole, 1)])])).expect("n2 will bear it");
    finds(Ranges::default(), [seen([jumped()])], "no node holds the data of p3");
}

#[test]
fn a_map_has_a_hole_or_goes_back() {
    let knows = |partitions: &[Descriptor]| {
        changed(|node| node.map = Some(PartitionMap::new(partitions.to_vec(), vec![])))
    };
    let whole = [partition(2, "", "", 1)];
    let halves = [partition(2, "", "m", 2), partition(3, "m", "", 2)];
    let mut tiles = Tiles::default();
    tiles.check(&knows(&whole)).and_then(|()| tiles.check(&knows(&halves))).expect("a split");
    finds(tiles, [knows(&whole)], "a bounds number falls");
    finds(Tiles::default(), [knows(&halves[..1])], "n1 has the map p2");
}

#[test]
fn a_bound_goes_right_after_it_came() {
    let halves = vec![partition(2, "", "m", 2), partition(3, "m", "", 2)];
    let history = |asked: &[Bytes]| {
        let mut flapping = Flapping::default();
        let asked = Asked { merges: asked.iter().cloned().collect(), ..Asked::default() };
        for partitions in
            [vec![partition(2, "", "", 1)], halves.clone(), vec![partition(2, "", "", 3)]]
        {
            flapping.check(partitions.iter(), &asked, 1000)?;
        }
        Ok::<_, String>(flapping.counts())
    };
    assert_eq!(history(&[halves[1].range.start.clone()]), Ok((1, 1)));
    assert!(history(&[]).is_err_and(|why| why.contains("is merged away 0 ms after")));
}

#[test]
fn children_begin_with_different_contents() {
    let begins = |number, hash| NodeSeen {
        first_contents: vec![(PartitionId(3), hash)],
        ..node(number, &[])
    };
    SameContent::default().check(&seen([begins(1, 7), begins(2, 7)])).expect("the same");
    finds(
        SameContent::default(),
        [seen([begins(1, 7), begins(2, 8)])],
        "p3 up to entry 0, and differ",
    );
}

#[test]
fn a_replica_stops_over_a_defect() {
    let stopped = |fault: Fault| changed(|node| node.groups[0].fault = Some(fault.to_string()));
    Sound
        .check(&stopped(Fault::io("writing", std::io::ErrorKind::Other.into())))
        .expect("disks may fail");
    finds(Sound, [stopped(Fault::Invariant("x".to_owned()))], "p2 of n1");
}

fn deletes(command: &Command<&[u8]>) -> bool {
    matches!(
        command,
        Command::Writes { writes, .. }
            if writes.iter().any(|write| matches!(write.ops[..], [Op::Delete { .. }]))
    )
}

#[test]
fn a_finding_of_a_replica_check_is_a_false_alarm() {
    let with = |state: &CheckState| {
        let node = node(1, &[]);
        let mut batch = Batch::new();
        batch.put(
            &schema::Key::<&[u8]>::Check { partition: PARTITION }.encode(),
            &encoding::encode(state),
        );
        node.engine.write(&batch).expect("written");
        Seen::of(look::Seen { nodes: vec![node] }, Lost::default())
    };

    situations::begin(None);
    let count = |name: &str| situations::counts().get(name).copied().unwrap_or(0);
    let mut invariant = NoFinding::default();
    let mut begun = CheckState::default();
    begun.begun = 3;

    let mut partly = begun.clone();
    let mut complete = begun.clone();
    partly.started_ms = 7;
    partly.next = "k".into();
    complete.started_ms = 7;
    complete.completed_ms = 7;

    for (state, counts) in
        [(&begun, (0, 0)), (&partly, (1, 0)), (&complete, (2, 1)), (&complete, (2, 1))]
    {
        assert_eq!(invariant.check(&with(state)), Ok(()));
        assert_eq!(
            (count("replica-check-span"), count("replica-check-round")),
            counts,
            "{state:?}"
        );
    }

    let mut found = complete;
    found.finding = Some((Finding::default(), Bytes::new()));
    assert!(invariant.check(&with(&found)).is_err());
}
