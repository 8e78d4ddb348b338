//! Tests the identity of a data directory, including every way in which it can be foreign, damaged
//! or partly initialized.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use kontiki_storage::disk::{Disk, SimulatedDisk};
use kontiki_storage::engine::{Engine, MemoryEngine, RocksOptions};
use kontiki_types::{ErrorKind, Fault, Incarnation, Level, NodeInfo};

use super::*;
use crate::base::env::Env;
use crate::base::layout::STARTS_FILE;

/// A directory on a disk that loses what was not synced.
struct SimulatedDir {
    path: PathBuf,
    disk: SimulatedDisk,
}

impl SimulatedDir {
    fn new(seed: u64) -> Self {
        Self { path: "/simulated".into(), disk: SimulatedDisk::new(seed) }
    }

    fn open(&self, options: &NodeOptions) -> Result<Identity, Error> {
        open_or_found(self, options, 1)
    }
}

/// Does what a first start does, without contacting other nodes.
fn open_or_found(dir: &dyn DataDir, options: &NodeOptions, seed: u64) -> Result<Identity, Error> {
    if let Some(known) = Identity::open(dir, options)? {
        return Ok(known);
    }
    let identity = Identity::founder(options, new_store(dir, seed)?, seed);
    identity.keep(dir)?;
    Ok(identity)
}

impl DataDir for SimulatedDir {
    fn path(&self) -> &Path {
        &self.path
    }

    fn entries(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }

    fn root(&self) -> io::Result<Arc<dyn Disk>> {
        Ok(Arc::new(self.disk.clone()))
    }

    fn log(&self) -> io::Result<Arc<dyn Disk>> {
        self.root()
    }

    fn engine(&self, _: &RocksOptions) -> Result<Arc<dyn Engine>, Fault> {
        Ok(MemoryEngine::new())
    }
}

fn lone() -> NodeOptions {
    NodeOptions { data_dir: "/simulated".into(), ..NodeOptions::default() }
}

fn three() -> NodeOptions {
    let members =
        vec![(NodeId(2), "b:1".into()), (NodeId(1), "a:1".into()), (NodeId(3), "c:1".into())];
    NodeOptions { listen: "a:1".into(), members, ..lone() }
}

#[track_caller]
fn refused(result: Result<Identity, Error>, words: &[&str]) {
    let error = result.expect_err("refused");
    assert_eq!(error.kind(), ErrorKind::Storage, "{error}");
    for word in words {
        assert!(error.to_string().contains(word), "`{word}` is missing in: {error}");
    }
}

#[test]
fn a_new_directory_gets_an_identity_that_stays() {
    let dir = SimulatedDir::new(1);
    let first = dir.open(&three()).expect("new");
    assert_eq!(first, dir.open(&three()).expect("known"));
    assert_eq!(
        first,
        dir.open(&NodeOptions { members: vec![], ..three() }).expect("the members are remembered")
    );
    assert_eq!(
        first.cluster,
        cluster_id("kontiki", &three().members),
        "every member computes the same id, in any order"
    );
    assert_ne!(first.cluster, cluster_id("kontiki", &three().members[..2]));
    assert_ne!(first.cluster, cluster_id("other", &three().members));
}

#[test]
fn lone_nodes_are_clusters_of_their_own() {
    let a = SimulatedDir::new(1);
    let b = SimulatedDir::new(2);
    let first = open_or_found(&a, &lone(), 1).expect("new");
    let second = open_or_found(&b, &lone(), 2).expect("new");
    assert_ne!(first.cluster, second.cluster);
    assert_ne!(first.store, second.store);
    assert_eq!(first.members_or("x:1"), [(NodeId(1), "x:1".to_owned())]);
}

#[test]
fn a_foreign_directory_is_refused_with_both_sides_named() {
    let dir = SimulatedDir::new(1);
    dir.open(&three()).expect("new");
    refused(
        dir.open(&NodeOptions { node_id: NodeId(2), ..three() }),
        &["/simulated belongs to node n1, this is node n2"],
    );
    refused(
        dir.open(&NodeOptions { cluster_name: "other".into(), ..three() }),
        &["cluster `kontiki`", "name `other`"],
    );
    let named = SimulatedDir::new(3);
    let identity = named.open(&NodeOptions { cluster_name: "prod".into(), ..lone() }).expect("new");
    assert_eq!(named.open(&lone()).expect("its name is remembered"), identity);
    refused(
        named.open(&NodeOptions { cluster_name: "kontiki".into(), ..lone() }),
        &["cluster `prod`", "name `kontiki`"],
    );
    let second = SimulatedDir::new(2);
    let identity = second.open(&NodeOptions { node_id: NodeId(2), ..three() }).expect("new");
    assert_eq!(second.open(&lone()).expect("its number is remembered"), identity);
    refused(
        second.open(&NodeOptions { node_id: NodeId(3), ..lone() }),
        &["belongs to node n2, this is node n3"],
    );
}

#[test]
fn members_may_be_elsewhere_now_but_must_be_of_this_cluster() {
    let dir = SimulatedDir::new(1);
    let none = PartitionMap::default();
    let identity = dir.open(&three()).expect("new");
    let at = |members: &[(u64, &str)]| {
        let members = members.iter().map(|(id, addr)| (NodeId(*id), (*addr).to_owned())).collect();
        NodeOptions { members, ..three() }
    };
    let moved = at(&[(1, "x:1"), (2, "y:1"), (3, "z:1")]);
    assert_eq!(dir.open(&moved).expect("known"), identity);
    identity.check_members(&moved, &none).expect("the same, elsewhere");
    assert_eq!(identity.members_now("a:1", &moved), moved.members);
    assert_eq!(identity.members_now("a:1", &at(&[]))[1], (NodeId(2), "b:1".to_owned()));
    let refused =
        |identity: &Identity, options: &NodeOptions, map: &PartitionMap, words: &[&str]| {
            refused(identity.check_members(options, map).map(|()| identity.clone()), words);
        };
    let four = at(&[(1, "x:1"), (4, "y:1")]);
    refused(
        &identity,
        &four,
        &none,
        &["/simulated belongs", "of n1, n2, n3", "list n4 as a member", "or with none"],
    );
    let info = |id| NodeInfo { id: NodeId(id), ..NodeInfo::default() };
    let grown = PartitionMap::new(vec![], vec![info(1), info(2), info(3), info(4)]);
    identity.check_members(&four, &grown).expect("it has joined since");
    let alone = SimulatedDir::new(2).open(&lone()).expect("new");
    refused(&alone, &three(), &none, &["of n1, the options list n2"]);
}

fn joined(dir: &SimulatedDir, former: Option<NodeId>) -> Identity {
    let info =
        |id, addr: &str| NodeInfo { id: NodeId(id), addr: addr.to_owned(), ..NodeInfo::default() };
    let nodes = vec![info(1, "a:1"), info(2, "b:1"), info(4, "d:1")];
    let answer = Joined {
        cluster: ClusterId([9; 16]),
        cluster_name: "kontiki".to_owned(),
        node: NodeId(4),
        nodes,
    };
    let store = new_store(dir, 1).expect("made");
    assert_eq!(new_store(dir, 2).expect("kept"), store, "whoever asks twice is one store");
    let identity = Identity::member(answer, store, former);
    identity.keep(dir).expect("kept");
    identity
}

#[test]
fn a_node_that_joined_keeps_its_number_whatever_the_options_still_say() {
    let dir = SimulatedDir::new(1);
    let identity = joined(&dir, None);
    assert_eq!(dir.disk.list().expect("listed"), [IDENTITY_FILE]);
    assert_eq!(identity.members_or("d:2")[2], (NodeId(4), "d:2".to_owned()));
    assert_eq!(dir.open(&lone()).expect("no number is stated"), identity);
    refused(dir.open(&three()), &["belongs to node n4, this is node n1"]);
    let dir = SimulatedDir::new(2);
    let identity = joined(&dir, Some(NodeId(3)));
    assert_eq!(
        dir.open(&NodeOptions { node_id: NodeId(3), ..three() }).expect("it was n3"),
        identity
    );
    refused(
        dir.open(&NodeOptions { node_id: NodeId(2), ..three() }),
        &["belongs to node n4, this is node n2"],
    );
}

#[test]
fn each_start_is_counted_and_a_copy_is_told_from_it() {
    let dir = SimulatedDir::new(1);
    let next = |dir: &SimulatedDir, seed| {
        crate::directory::incarnation::next(dir, Level::FIRST, seed).map(|lineage| lineage.newest())
    };
    let first = next(&dir, 7).expect("counted");
    dir.disk.lose_unsynced();
    let second = next(&dir, 8).expect("counted");
    assert_eq!((first.starts, second.starts), (1, 2));
    assert!(first.is_older_copy_of(second) && !second.is_older_copy_of(first));
    // Simulate a copy of the directory that was taken after the first start, and is started again
    // elsewhere.
    let copy = SimulatedDir::new(2);
    small_file::write(&copy, STARTS_FILE, &first).expect("copied");
    let other = next(&copy, 9).expect("counted");
    assert!(
        other.is_older_copy_of(second) && second.is_older_copy_of(other),
        "{other:?} {second:?}"
    );
    dir.disk.flip_bit(STARTS_FILE, 12).expect("there");
    let error = next(&dir, 10).expect_err("damaged");
    assert!(
        error.to_string().contains("/simulated/STARTS is damaged")
            && error.to_string().contains("empty the directory"),
        "{error}"
    );
}

#[test]
fn a_start_names_those_that_it_descends_from_until_it_is_registered() {
    let dir = SimulatedDir::new(1);
    let copy = SimulatedDir::new(2);
    let next = |dir: &SimulatedDir, seed| {
        crate::directory::incarnation::next(dir, Level::OLDEST, seed).expect("counted")
    };
    let first = next(&dir, 1).newest();
    crate::directory::incarnation::note_registered(&dir).expect("forgotten");
    small_file::write(&copy, STARTS_FILE, &first).expect("copied");
    let second = next(&dir, 2);
    let third = next(&dir, 3);
    assert_eq!(third.starts().collect::<Vec<_>>(), [first, second.newest(), third.newest()]);
    // The copy is started repeatedly, and stops each time before it has contacted another node.
    for seed in 10..20 {
        assert!(next(&copy, seed).is_older_copy_of(third.newest()));
    }
    // An older program increments the counter without knowing about LINEAGE.
    let other = Incarnation { starts: 4, nonce: 44 };
    small_file::write(&dir, STARTS_FILE, &other).expect("counted");
    assert_eq!(next(&dir, 4).starts().next(), Some(other));
}

#[test]
fn a_power_cut_during_a_start_forgets_no_ancestor() {
    for cut in 0.. {
        let dir = SimulatedDir::new(cut);
        let registered =
            crate::directory::incarnation::next(&dir, Level::OLDEST, 1).expect("counted").newest();
        crate::directory::incarnation::next(&dir, Level::OLDEST, 2).expect("counted");
        dir.disk.cut_power_after(cut);
        let cut_off = crate::directory::incarnation::next(&dir, Level::OLDEST, 3);
        dir.disk.crash();
        let next = crate::directory::incarnation::next(&dir, Level::OLDEST, 4).expect("whole");
        assert_eq!(next.starts().next(), Some(registered), "cut {cut}");
        if cut_off.is_ok() {
            return;
        }
    }
}

#[test]
fn a_directory_of_something_else_is_left_alone() {
    let dir = SimulatedDir::new(1);
    dir.disk.open("holiday.jpg", true).expect("made");
    refused(dir.open(&lone()), &["holds `holiday.jpg` but no IDENTITY", "give an empty directory"]);
    assert_eq!(dir.disk.list().expect("listed"), ["holiday.jpg"]);
}

#[test]
fn a_first_member_that_held_nothing_can_be_made_new_at_any_moment() {
    for cut in 0.. {
        let dir = SimulatedDir::new(cut);
        let identity = dir.open(&three()).expect("new");
        dir.disk.open("log", true).expect("made");
        dir.disk.sync_dir().expect("synced");
        dir.disk.cut_power_after(cut);
        let forgotten = identity.forget(&dir);
        dir.disk.crash();
        let now = Identity::open(&dir, &three()).expect("one or the other");
        assert!(now.as_ref() == Some(&identity) || now.is_none());
        if forgotten.is_ok() {
            assert_eq!((now, new_store(&dir, 99).expect("kept")), (None, identity.store));
            return;
        }
    }
}

#[test]
fn a_directory_that_has_lost_its_identity_does_not_pass_for_a_new_one() {
    let dir = SimulatedDir::new(1);
    let identity = dir.open(&three()).expect("new");
    small_file::write(&dir, JOINING_FILE, &identity.store).expect("as a crash leaves it");
    assert_eq!(dir.open(&three()).expect("known"), identity);
    dir.disk.open("log", true).expect("made");
    dir.disk.remove(IDENTITY_FILE).expect("there");
    refused(dir.open(&three()), &["holds `log` but no IDENTITY"]);
}

#[test]
fn an_interrupted_restore_is_no_new_directory() {
    let dir = SimulatedDir::new(1);
    dir.disk.open("restoring", true).expect("made");
    refused(dir.open(&lone()), &["/simulated is not complete", "run it again"]);
}

/// Returns the length of the file IDENTITY, which ends with a checksum of four bytes.
fn file_bytes(identity: &Identity) -> u64 {
    kontiki_types::encoding::encode(identity).len() as u64 + 4
}

#[test]
fn a_newer_format_and_every_flipped_bit_are_noticed() {
    let dir = SimulatedDir::new(1);
    let identity = dir.open(&three()).expect("new");
    let bits = 8 * file_bytes(&identity);
    for bit in 0..bits {
        dir.disk.flip_bit(IDENTITY_FILE, bit).expect("there");
        refused(dir.open(&three()), &["/simulated/IDENTITY"]);
        dir.disk.flip_bit(IDENTITY_FILE, bit).expect("there");
    }
    for bit in [1, 20] {
        dir.disk.flip_bit(IDENTITY_FILE, bit).expect("there");
        refused(dir.open(&three()), &["is damaged", "checksum"]);
        dir.disk.flip_bit(IDENTITY_FILE, bit).expect("there");
    }
    let newer = |sum: fn(&[u8]) -> u32| {
        let mut bytes = vec![255, 1, 2, 3];
        bytes.extend(sum(&bytes).to_le_bytes());
        dir.disk.remove(IDENTITY_FILE).expect("there");
        dir.disk.open(IDENTITY_FILE, true).expect("made").write_at(0, &bytes).expect("written");
        Identity::load(&dir)
    };
    refused(newer(crc32fast::hash), &["has format 255, this program knows ", "start that version"]);
    refused(newer(|_| 0), &["is damaged", "checksum"]);
}

#[test]
fn a_file_that_was_cut_off_is_damaged_at_every_length() {
    let identity = SimulatedDir::new(1).open(&three()).expect("new");
    for length in 0..file_bytes(&identity) {
        let dir = SimulatedDir::new(1);
        dir.open(&three()).expect("new");
        dir.disk.truncate(IDENTITY_FILE, length).expect("there");
        refused(dir.open(&three()), &["is damaged"]);
    }
}

#[test]
fn a_power_cut_at_any_call_leaves_a_directory_that_starts() {
    for seed in 0..20 {
        let whole = SimulatedDir::new(seed);
        whole.open(&three()).expect("new");
        for cut in 0..whole.disk.operations() {
            let dir = SimulatedDir::new(seed);
            dir.disk.cut_power_after(cut);
            dir.open(&three()).expect_err("the power was cut");
            dir.disk.crash();
            let after = dir.open(&three()).expect("starts again");
            dir.disk.lose_unsynced();
            assert_eq!(
                dir.open(&three()).expect("it was durable"),
                after,
                "seed {seed}, cut {cut}"
            );
        }
    }
}

#[test]
fn a_power_cut_leaves_a_directory_closed_to_older_programs_or_open_to_them_but_whole() {
    let newest = Level::NEWEST;
    for cut in 0.. {
        let dir = SimulatedDir::new(cut);
        let identity = dir.open(&three()).expect("new");
        assert_eq!(
            small_file::level(&dir, IDENTITY_FILE).expect("there"),
            Level::FIRST,
            "what the first release reads"
        );
        dir.disk.cut_power_after(cut);
        let raised = small_file::raise(&dir, IDENTITY_FILE, newest);
        dir.disk.crash();
        let level = small_file::level(&dir, IDENTITY_FILE).expect("whole");
        assert_eq!(dir.open(&three()).expect("whole"), identity, "cut {cut}");
        assert!(
            level == newest || raised.is_err() && level == Level::FIRST,
            "cut {cut}: {raised:?}, {level}"
        );
        if raised.is_ok() {
            return;
        }
    }
}

#[test]
fn a_full_disk_is_said_so() {
    let dir = SimulatedDir::new(1);
    dir.disk.full(Some(10));
    refused(dir.open(&lone()), &["/simulated cannot be given an identity", "free space"]);
    dir.disk.full(None);
    dir.open(&lone()).expect("there is room now");
}

#[test]
#[allow(
    clippy::disallowed_methods,
    reason = "a test that plays operator: it makes a directory of somebody else's"
)]
fn real_directories_are_made_locked_and_refused() {
    let scratch = tempfile::tempdir().expect("a folder");
    let dirs = Env::production().data_dirs;
    let path = scratch.path().join("a/b");
    let held = dirs.open(&path).expect("made, with its parents");
    assert_eq!(
        held.entries().expect("listed"),
        Vec::<String>::new(),
        "the lock file is ours, not data"
    );
    let error = dirs.open(&path).err().expect("locked");
    assert!(
        error.to_string().contains("is in use") && error.kind() == ErrorKind::Storage,
        "{error}"
    );
    let identity = open_or_found(held.as_ref(), &lone(), 1).expect("new");
    drop(held);
    let again = dirs.open(&path).expect("the lock is free");
    assert_eq!(open_or_found(again.as_ref(), &lone(), 2).expect("known"), identity);
    let foreign = scratch.path().join("photos");
    std::fs::create_dir(&foreign).expect("made");
    std::fs::write(foreign.join("holiday.jpg"), "x").expect("made");
    let error = dirs.open(&foreign).err().expect("not ours");
    assert!(error.to_string().contains("holds `holiday.jpg` but no IDENTITY"), "{error}");
    assert_eq!(
        std::fs::read_dir(&foreign).expect("listed").count(),
        1,
        "nothing was left behind in it"
    );
    let file = path.join(IDENTITY_FILE);
    let error = dirs.open(&file).err().expect("a file");
    assert!(error.to_string().contains("is a file"), "{error}");
    let error = dirs.open(&file.join("below")).err().expect("below a file");
    assert!(error.to_string().contains("a part of the path is a file"), "{error}");
}
