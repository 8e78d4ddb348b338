//! Tests of several interrupted recoveries in a row. All frames here have the same length, so stale
//! frames after the end of a log line up as if they belonged to it, and only the checksums can tell
//! the difference.

use bytes::Bytes;
use kontiki_storage::disk::{Disk, SimulatedDisk};
use kontiki_storage::log::{Log, LogOptions, Record};
use kontiki_types::PartitionId;

use super::Run;
use crate::log_reference::open;

const GROUP: PartitionId = PartitionId(7);

/// The kind of record with which a test fills the log.
#[derive(Clone, Copy, Debug)]
enum Kind {
    Votes,
    Entries,
}

/// An upper bound on the number of disk calls that a recovery makes.
const CALLS: u64 = 14;
const KINDS: [Kind; 2] = [Kind::Votes, Kind::Entries];

/// How the power fails.
#[derive(Clone, Copy, Debug)]
enum Cut {
    /// No unsynced data survives.
    Clean,
    /// Unsynced data survives at random.
    Torn,
}

/// A log that goes through several restarts, and the number of records written to it. All records
/// are distinct.
struct Lives {
    run: Run,
    kind: Kind,
    written: u32,
}

impl Lives {
    fn new(seed: u64, kind: Kind) -> Self {
        let mut run = Run::new(seed);
        run.options =
            LogOptions { segment_bytes: 2048, spare_segments: 2, ..LogOptions::default() };
        Self { run, kind, written: 0 }
    }

    fn write(&mut self, log: &mut Log, count: u64) {
        for _ in 0..count {
            self.written += 1;
            let bytes = Bytes::from(self.written.to_be_bytes().repeat(4));
            let record = match self.kind {
                Kind::Votes => Record::Vote { group: GROUP, vote: bytes },
                Kind::Entries => {
                    let next = self
                        .run
                        .newest()
                        .groups
                        .get(&GROUP)
                        .and_then(|group| group.next)
                        .unwrap_or(1);
                    Record::Entry { group: GROUP, index: next, head: bytes.clone(), body: bytes }
                }
            };
            self.run.write_one(log, record).expect("writes");
        }
    }

    /// Simulates one process until it is killed. It writes `synced` durable records, and `unsynced`
    /// more that reach only the page cache.
    fn live(&mut self, synced: u64, unsynced: u64, context: &str) {
        let mut log = self.run.reopen(context);
        log.prepare_spare().expect("a spare");
        // A real file system makes directory changes durable by itself every few seconds.
        self.run.disk.sync_dir().expect("the journal is committed");
        self.write(&mut log, synced);
        self.run.sync(&mut log).expect("syncs");
        self.write(&mut log, unsynced);
        drop(log);
        self.run.disk.restart();
    }

    /// Runs a recovery that loses power at disk call `at`. Returns whether the recovery completed
    /// before that call.
    fn start_cut(&mut self, at: u64, cut: Cut, context: &str) -> bool {
        self.run.disk.cut_power_after(at);
        let opened = open(&self.run.disk, &self.run.options);
        let complete = opened.is_ok();
        if let Ok((log, recovered)) = opened {
            self.run.check(&log, &recovered, context);
        }
        match cut {
            Cut::Clean => self.run.disk.lose_unsynced(),
            Cut::Torn => self.run.disk.crash(),
        }
        complete
    }

    /// Checks that a record written now survives the next power failure, and that no dropped record
    /// reappears.
    fn go_on(&mut self, context: &str) {
        let mut log = self.run.reopen(context);
        self.write(&mut log, 1);
        self.run.sync(&mut log).expect("syncs");
        drop(log);
        self.run.disk.crash();
        drop(self.run.reopen(&format!("{context}, written to, and another power cut")));
    }
}

/// Runs two recoveries after the process is killed, and interrupts each at every possible disk
/// call.
#[test]
fn what_interrupted_starts_have_written_never_comes_back() {
    let mut interrupted = 0;
    for (kind, cut) in
        KINDS.into_iter().flat_map(|kind| [Cut::Clean, Cut::Torn].map(|cut| (kind, cut)))
    {
        for (first, second) in (0..CALLS * CALLS).map(|cuts| (cuts / CALLS, cuts % CALLS)) {
            let context = format!("{kind:?}, {cut:?}, starts cut at calls {first} and {second}");
            let mut lives = Lives::new(first * 100 + second, kind);
            lives.live(1, 3, &context);
            let complete = [first, second].map(|at| lives.start_cut(at, cut, &context));
            interrupted += complete.iter().filter(|complete| !**complete).count();
            lives.go_on(&context);
        }
    }
    assert!(interrupted > 500, "only {interrupted} starts were interrupted");
}

/// Many restarts of one log, with varying numbers of records, kills and power failures.
#[test]
fn no_record_comes_back_in_many_lives() {
    for seed in 0..400 {
        let mut lives = Lives::new(seed, KINDS[seed as usize % 2]);
        for life in 0..6 {
            let context = format!("seed {seed}, life {life}");
            let [synced, unsynced, starts] = [3, 6, 4].map(|most| lives.run.random.below(most));
            lives.live(synced, unsynced, &context);
            for _ in 0..starts {
                let at = lives.run.random.below(CALLS);
                let torn = lives.run.random.below(2) == 0;
                lives.start_cut(at, if torn { Cut::Torn } else { Cut::Clean }, &context);
            }
            lives.go_on(&context);
        }
    }
}

/// An older Kontiki version may have written a log over the frames of an interrupted recovery,
/// under the same segment id. Such a log opens, and holds what was written last.
#[test]
fn frames_of_an_earlier_attempt_behind_the_end_are_left_out() {
    for kind in KINDS {
        let context = format!("{kind:?}");
        let mut lives = Lives::new(1, kind);
        lives.live(1, 4, &context);
        // Run a recovery on a copy of the disk. This builds the segment with all five records that
        // an interrupted recovery would have left behind.
        let abandoned = lives.run.disk.copy();
        drop(open(&abandoned, &lives.run.options).expect("opens"));
        // The next recovery finds one record, and uses the same segment id.
        lives.run.disk.lose_unsynced();
        let mut log = lives.run.reopen(&context);
        let name = segment(&lives.run.disk);
        assert_eq!(name, segment(&abandoned), "{context}: one number for both");
        for _ in 0..2 {
            lives.write(&mut log, 1);
            lives.run.sync(&mut log).expect("syncs");
        }
        drop(log);
        lay_behind(&lives.run.disk, &abandoned, &name);
        drop(lives.run.reopen(&context));
    }
}

/// Returns the file name of the newest segment.
fn segment(disk: &SimulatedDisk) -> String {
    let names = disk.list().expect("lists");
    names.into_iter().filter(|name| name.ends_with(".segment")).max().expect("there is one")
}

/// Appends to a file on `disk` the bytes that the same file on `other` holds beyond its end.
fn lay_behind(disk: &SimulatedDisk, other: &SimulatedDisk, name: &str) {
    let read = |disk: &SimulatedDisk| {
        let file = disk.open(name, false).expect("opens");
        let mut bytes = vec![0; file.len().expect("length") as usize];
        file.read_at(0, &mut bytes).expect("reads");
        (file, bytes)
    };
    let (file, bytes) = read(disk);
    let (_, behind) = read(other);
    let end =
        bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| (last + 1).next_multiple_of(8));
    assert!(behind[end..].iter().any(|byte| *byte != 0), "there is something behind the end");
    file.write_at(end as u64, &behind[end..]).and_then(|()| file.sync_data()).expect("writes");
}
