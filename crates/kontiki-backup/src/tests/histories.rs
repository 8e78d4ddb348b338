//! Puts a real node through seeded histories of writes, backups, reverts, wipes, restores, clock
//! jumps and pruning. Each restore must give the state that was asked for, or be refused.
#![allow(
    clippy::disallowed_methods,
    reason = "a test that copies data directories and sets clocks"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures::TryStreamExt as _;
use kontiki::env::Env;
use kontiki::{LogOptions, Node};
use kontiki_client::{Client, ScanOptions};
use kontiki_types::namespace::QuotaChange;
use kontiki_types::{Error, ErrorKind};
use proptest::prelude::*;
use tokio::sync::watch;

use crate::backup::contents::ELECTIONS;
use crate::format::chain::Chain;
use crate::format::merge;
use crate::report::{millis, time_of};
use crate::schedule::worker::Worker;
use crate::{Backup, Listed, Location, Restore, Schedule, Summary, list};

const MINUTE: Duration = Duration::from_secs(60);
/// The true time that each event takes. No wrong clock is off by a multiple of it.
const STEP_MS: u64 = 187_000;

type State = BTreeMap<Bytes, Bytes>;

#[derive(Clone, Copy, Debug)]
enum Event {
    Put(u8),
    Delete(u8),
    Scheduled,
    /// A manual backup, which builds on the previous manual one if it may.
    Manual,
    /// Copies the disk.
    Snapshot,
    /// Goes back to one of the copies.
    Revert(usize),
    Wipe,
    /// Replaces the cluster with one of the scheduled backups.
    RestoreOne(usize),
    /// Sets the error of the clock, in hours.
    Clock(i64),
}

/// What the cluster holds, and the scheduled backups that it has passed through.
#[derive(Clone, Default)]
struct Model {
    state: State,
    past: Vec<Location>,
}

struct Taken {
    dir: Location,
    model: Model,
    /// The true time, if the clock was right.
    at_ms: Option<u64>,
}

struct World {
    root: PathBuf,
    running: Option<(Node, Worker)>,
    wall_ms: Arc<AtomicU64>,
    true_ms: u64,
    was_clock_wrong: bool,
    model: Model,
    snapshots: Vec<(PathBuf, Model)>,
    taken: Vec<Taken>,
    manual: Option<Location>,
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).expect("made");
    for entry in fs::read_dir(from).expect("listed").map(|entry| entry.expect("listed")) {
        if entry.path().is_dir() {
            copy(&entry.path(), &to.join(entry.file_name()));
        } else {
            fs::copy(entry.path(), to.join(entry.file_name())).expect("copied");
        }
    }
}

fn rows_of(dir: &Location) -> State {
    let chain = Chain::open(dir, &[]).expect("a chain");
    let rows = merge::rows(&chain, chain.newest().manifest.namespace_ids(), None, &|| true, |_| {})
        .expect("read");
    rows.map(|row| row.expect("read").1).map(|row| (row.key, row.value)).collect()
}

async fn chosen(restore: Restore) -> Result<Location, Error> {
    Ok(restore.verify().await?.pop().expect("a backup").location)
}

impl World {
    /// Plays the events in an empty folder, and checks all restores after each scheduled backup.
    async fn after(root: &Path, events: &[Event]) -> Self {
        // A restore reads the real clock, and no partition may be over 30 days ahead of its node.
        // So this starts 12 days ago.
        let true_ms = millis(UNIX_EPOCH.elapsed().expect("after 1970") - 12 * 24 * 60 * MINUTE);
        let root = root.to_owned();
        let model = Model::default();
        fs::create_dir(root.join("scheduled")).expect("made");

        let wall_ms = Arc::new(AtomicU64::new(true_ms));
        let mut world = Self {
            root,
            running: None,
            wall_ms,
            true_ms,
            was_clock_wrong: false,
            model,
            snapshots: Vec::new(),
            taken: Vec::new(),
            manual: None,
        };

        for event in events {
            world.true_ms += STEP_MS;
            world.wall_ms.fetch_add(STEP_MS, SeqCst);
            world.play(*event).await;
            world.was_clock_wrong |= world.wall_ms.load(SeqCst) != world.true_ms;
        }

        world.stop().await;
        world
    }

    /// Returns a client, and starts the node if it is stopped.
    async fn client(&mut self) -> Client {
        if let Some((node, _)) = &self.running {
            return node.client();
        }
        let clock = Arc::clone(&self.wall_ms);
        let log = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
        let env = Env { wall_ms: Arc::new(move || clock.load(SeqCst)), ..Env::production() };
        let options = Node::builder(self.root.join("data")).log(log);
        let node = options.start_in(env).await.expect("starts");
        node.ready(MINUTE).await.expect("ready");
        let client = node.client();
        let rows = client.scan(ScanOptions::all()).map_ok(|row| (row.key, row.value));
        assert_eq!(rows.try_collect::<State>().await.expect("scan"), self.model.state);
        if client.namespace(ELECTIONS).await.is_err() {
            client.create_namespace(ELECTIONS, QuotaChange::default()).await.expect("created");
        }
        let schedule = Schedule::new(&client, self.root.join("scheduled"))
            .every(MINUTE)
            .full_every(30 * MINUTE);
        self.running =
            Some((node, Worker::new(schedule.keep_for(40 * MINUTE), watch::channel(None).0)));
        client
    }

    async fn stop(&mut self) {
        if let Some((node, _)) = self.running.take() {
            node.stop().await;
        }
    }

    async fn wipe(&mut self) {
        self.stop().await;
        let _ = fs::remove_dir_all(self.root.join("data"));
        self.model = Model::default();
    }

    async fn listed(&self) -> Vec<Listed> {
        list(self.root.join("scheduled")).await.expect("listed")
    }

    fn restore(&self) -> Restore {
        Restore::new(self.root.join("scheduled"))
    }

    fn taken(&self, listed: &Listed) -> &Taken {
        self.taken.iter().find(|taken| taken.dir == listed.location).expect("it was taken")
    }

    async fn play(&mut self, event: Event) {
        let data = self.root.join("data");
        let unique = self.true_ms.to_string();
        match event {
            Event::Put(key) => {
                self.client().await.put(key.to_string(), unique.clone()).await.expect("put");
                self.model.state.insert(key.to_string().into(), unique.into());
            }
            Event::Delete(key) => {
                self.client().await.delete(key.to_string()).await.expect("delete");
                self.model.state.remove(key.to_string().as_bytes());
            }
            Event::Scheduled => self.scheduled().await,
            Event::Manual => {
                let backup = Backup::new(&self.client().await, self.root.join(unique));
                match self.manual.take().into_iter().fold(backup, Backup::base).run().await {
                    Ok(made) => {
                        assert_eq!(rows_of(self.manual.insert(made.location)), self.model.state)
                    }
                    Err(error) => assert!(error.message().contains("a full"), "{error}"),
                }
            }
            Event::Snapshot => {
                self.client().await;
                self.stop().await;
                copy(&data, &self.root.join(&unique));
                self.snapshots.push((self.root.join(unique), self.model.clone()));
            }
            Event::Revert(which) if !self.snapshots.is_empty() => {
                self.wipe().await;
                let (snapshot, model) = &self.snapshots[which % self.snapshots.len()];
                copy(snapshot, &data);
                self.model = model.clone();
            }
            Event::RestoreOne(which) if !self.taken.is_empty() => {
                self.wipe().await;
                let listed = self.listed().await;
                let one = &listed[which % listed.len()];
                self.restore()
                    .named(one.location.to_string())
                    .into_directory(data)
                    .run()
                    .await
                    .expect("restored");
                self.model.state = self.taken(one).model.state.clone();
                // The rows get their versions from the real clock, which is ahead of the node's.
                self.was_clock_wrong = true;
            }
            Event::Wipe | Event::Revert(_) | Event::RestoreOne(_) => self.wipe().await,
            Event::Clock(hours) => {
                self.wall_ms.store(self.true_ms.saturating_add_signed(hours * 3_600_000), SeqCst)
            }
        }
    }

    async fn scheduled(&mut self) {
        self.client().await;
        let before = self.listed().await;
        let (_, worker) = self.running.as_mut().expect("it runs");
        worker.run_round(true).await.expect("a backup");
        worker.settle().await;
        let after = self.listed().await;
        let lacks =
            |all: &[Listed], one: &Listed| all.iter().all(|other| other.location != one.location);
        let is_full =
            |one: &Listed| one.summary.as_ref().is_some_and(|summary| summary.base.is_none());
        let new = after.iter().find(|one| lacks(&before, one)).expect("a new backup");
        let pruned: Vec<_> = before.iter().filter(|one| lacks(&after, one)).collect();
        assert!(
            pruned.iter().filter(|one| is_full(one)).count() <= usize::from(is_full(new)),
            "{pruned:?}"
        );
        assert!(
            pruned.iter().all(|one| self.model.past.contains(&one.location)),
            "another history is pruned: {pruned:?}"
        );
        self.model.past.push(new.location.clone());
        let at_ms = (self.wall_ms.load(SeqCst) == self.true_ms).then_some(self.true_ms);
        assert!(
            at_ms
                .is_none_or(|ms| new.summary.as_ref().and_then(Summary::time) == Some(time_of(ms))),
            "{new:?} is misdated"
        );
        self.taken.push(Taken { dir: new.location.clone(), model: self.model.clone(), at_ms });
        self.check(&after, new).await;
    }

    async fn check(&self, listed: &[Listed], new: &Listed) {
        let clusters: BTreeSet<_> =
            listed.iter().flat_map(|one| &one.summary).map(|summary| summary.cluster.0).collect();
        let is_one_history = listed.iter().all(|one| self.model.past.contains(&one.location));
        match chosen(self.restore().latest()).await {
            Ok(dir) => assert!(dir == new.location && clusters.len() == 1, "{dir} is chosen"),
            Err(error) => {
                assert!(!is_one_history && error.message().contains("--history"), "{error}")
            }
        }
        let restore = self.restore().history(new.history.clone().expect("a history"));
        assert_eq!(chosen(restore.clone()).await.expect("the newest"), new.location);
        let own: Vec<_> = listed
            .iter()
            .filter(|one| one.history == new.history)
            .map(|one| self.taken(one))
            .collect();
        for Taken { dir, model, at_ms } in &own {
            assert_eq!(rows_of(dir), model.state, "{dir}");
            assert!(self.model.past.contains(dir), "{dir} is of another history");
            let Some(at_ms) = at_ms else { continue };
            match chosen(restore.clone().at(time_of(at_ms + 1000))).await {
                Ok(found) => assert_eq!(&found, dir),
                Err(error) => {
                    assert!(self.was_clock_wrong && error.message().contains("clock"), "{error}")
                }
            }
        }
    }
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        8 => (0..5_u8).prop_map(Event::Put),
        3 => (0..5_u8).prop_map(Event::Delete),
        12 => Just(Event::Scheduled),
        4 => Just(Event::Manual),
        2 => Just(Event::Snapshot),
        2 => (0..9_usize).prop_map(Event::Revert),
        1 => prop_oneof![Just(Event::Wipe), (0..99_usize).prop_map(Event::RestoreOne)],
        3 => prop::sample::select(vec![0, 0, 0, 8, -8, 240]).prop_map(Event::Clock),
    ];
    prop::collection::vec(event, 30..50)
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 0, ..ProptestConfig::with_cases(5) })]

    #[test]
    fn each_restore_gives_a_state_that_the_chosen_cluster_had_or_is_refused(events in events()) {
        let folder = tempfile::tempdir().expect("a folder");
        tokio::runtime::Runtime::new()
            .expect("a runtime")
            .block_on(World::after(folder.path(), &events));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revert_ends_every_chain_and_a_restore_asks_unless_the_store_was_empty() {
    use Event::{Delete, Manual, Put, Revert, Scheduled, Snapshot};
    for (undone, is_asked) in [(Delete(1), false), (Put(1), true), (Put(2), true)] {
        let folder = tempfile::tempdir().expect("a folder");
        let events =
            [Put(1), Scheduled, Snapshot, undone, Scheduled, Manual, Revert(0), Scheduled, Manual];
        let world = World::after(folder.path(), &events).await;
        let is_increment =
            |one: &Listed| one.summary.as_ref().is_some_and(|summary| summary.base.is_some());
        assert_eq!(
            world.listed().await.iter().map(is_increment).collect::<Vec<_>>(),
            [false, true, false]
        );
        assert!(world.manual.is_none(), "the manual increment is refused");
        assert_eq!(
            chosen(world.restore().latest()).await.err().map(|error| error.kind()),
            is_asked.then_some(ErrorKind::Invalid)
        );
    }
}
