//! Tests a power failure at every disk call of a log, and other disk faults. After any crash, the
//! log must hold exactly the result of a prefix of the writes, and that prefix must include
//! everything that was synced. So a recovered vote implies the appends before it, no record is
//! invented, and no write is recovered partially.

#[path = "log/restarts.rs"]
mod restarts;

use bytes::Bytes;
use kontiki_storage::disk::{Disk, FileDisk, SimulatedDisk};
use kontiki_storage::log::{Log, LogOptions, Record, Recovered};
use kontiki_types::{Fault, PartitionId};

use crate::log_reference::{Model, Random, open};

/// A workload that runs until it completes or the disk fails.
struct Run {
    disk: SimulatedDisk,
    options: LogOptions,
    random: Random,
    /// The states that the log may hold after a crash: one after each write that was started, or
    /// after each record if a write spans several frames.
    prefixes: Vec<Model>,
    /// The index of the earliest of `prefixes` that may be recovered: the last one synced.
    synced: usize,
}

fn options(seed: u64) -> LogOptions {
    let frame_bytes_max = if seed.is_multiple_of(3) { 200 } else { 1 << 20 };
    LogOptions {
        segment_bytes: 1024 + 512 * (seed % 3 % 2),
        spare_segments: (seed % 5).min(3) as usize,
        frame_bytes_max,
    }
}

impl Run {
    fn new(seed: u64) -> Self {
        Self {
            disk: SimulatedDisk::new(seed),
            options: options(seed),
            random: Random(seed),
            prefixes: vec![Model::default()],
            synced: 0,
        }
    }

    fn newest(&self) -> Model {
        self.prefixes.last().expect("there is always one").clone()
    }

    fn write(&mut self, log: &mut Log) -> Result<(), Fault> {
        let mut model = self.newest();
        let records = self.random.records(&mut model);
        if self.options.frame_bytes_max < 1000 {
            let mut partial = self.newest();
            for record in &records {
                partial.apply(record);
                self.prefixes.push(partial.clone());
            }
        }
        self.prefixes.push(model);
        log.write(&records)
    }

    /// Writes one record that starts a frame of its own.
    fn write_one(&mut self, log: &mut Log, record: Record) -> Result<(), Fault> {
        let mut model = self.newest();
        model.apply(&record);
        self.prefixes.push(model);
        log.write(&[record])
    }

    fn sync(&mut self, log: &mut Log) -> Result<(), Fault> {
        log.sync()?;
        self.synced = self.prefixes.len() - 1;
        Ok(())
    }

    fn steps(&mut self, log: &mut Log, count: u64) -> Result<(), Fault> {
        for _ in 0..count {
            match self.random.below(11) {
                0..6 => self.write(log)?,
                6..9 => self.sync(log)?,
                9 => log.relocate(|fault| panic!("{fault}"))?,
                _ => log.prepare_spare()?,
            }
        }
        Ok(())
    }

    fn whole(&mut self, count: u64) -> Result<Log, Fault> {
        let (mut log, _) = open(&self.disk, &self.options)?;
        self.steps(&mut log, count)?;
        Ok(log)
    }

    /// Asserts that the recovered state is one of the prefixes, no earlier than the synced one.
    /// Then makes that state the starting point for further writes.
    fn check(&mut self, log: &Log, recovered: &Recovered, context: &str) {
        let reader = log.reader();
        let found = (self.synced..self.prefixes.len())
            .find(|at| self.prefixes[*at].equals(&reader, recovered));
        let Some(found) = found else {
            let anywhere =
                self.prefixes.iter().position(|prefix| prefix.equals(&reader, recovered));
            panic!(
                "{context}: recovered no prefix from {} on, but {anywhere:?}: {recovered:#?}",
                self.synced
            );
        };
        // A successful open promises that what it returned is durable.
        self.prefixes = vec![self.prefixes[found].clone()];
        self.synced = 0;
    }

    fn reopen(&mut self, context: &str) -> Log {
        let (log, recovered) =
            open(&self.disk, &self.options).unwrap_or_else(|fault| panic!("{context}: {fault}"));
        self.check(&log, &recovered, context);
        log
    }
}

const STEPS: u64 = 60;

/// For each disk call of a workload, cuts the power at that call, cuts the power again during the
/// recovery, and then continues the workload.
fn cut_everywhere(seed: u64) -> u64 {
    let mut complete = Run::new(seed);
    complete.whole(STEPS).expect("nothing fails without faults");

    let calls = complete.disk.operations();
    for at in 0..calls {
        let context = format!("seed {seed}, power cut at call {at} of {calls}");
        let mut run = Run::new(seed);
        run.disk.cut_power_after(at);
        assert!(run.whole(STEPS).is_err(), "{context}: the cut is noticed");

        // Either the power fails, or only the process dies and the page cache survives until the
        // next power failure.
        let killed = run.random.below(3) == 0;
        let again = run.random.below(16);
        if killed {
            run.disk.restart();
        } else {
            run.disk.crash();
        }

        // Cut the power again during or just after recovery. If the log opened, the state that it
        // recovered must survive from now on.
        run.disk.cut_power_after(again);
        if let Ok((log, recovered)) = open(&run.disk, &run.options) {
            run.check(&log, &recovered, &format!("{context}, then opened with a cut ahead"));
        }
        run.disk.crash();
        let mut log = run.reopen(&format!("{context}, then {again} in the recovery"));

        // Continue. Whatever is synced now must survive the loss of all unsynced data.
        run.steps(&mut log, 30).unwrap_or_else(|fault| panic!("{context}, going on: {fault}"));
        run.sync(&mut log).unwrap_or_else(|fault| panic!("{context}, going on: {fault}"));
        run.disk.lose_unsynced();
        let log = run.reopen(&format!("{context}, in the end"));
        run.newest().check_entries(&log.reader(), &context);
    }
    calls
}

#[test]
fn power_may_fail_at_every_call() {
    let calls: u64 = (0..40).map(cut_everywhere).sum();
    assert!(calls > 5000, "only {calls} calls were cut");
}

/// The page cache survives a killed process, so nothing that was written is lost, even if the power
/// fails after the recovery.
#[test]
fn a_killed_process_loses_nothing_that_it_wrote() {
    for seed in 0..300 {
        let mut run = Run::new(seed);
        drop(run.whole(STEPS).expect("nothing fails without faults"));
        run.synced = run.prefixes.len() - 1;
        drop(run.reopen(&format!("seed {seed}, killed")));
        run.disk.crash();
        run.reopen(&format!("seed {seed}, killed, opened, power cut"));
    }
}

/// After a failed fsync, every call fails permanently. Data synced earlier is present after a
/// restart, with or without a power failure.
#[test]
fn a_failed_sync_ends_the_log_and_loses_nothing_that_was_synced() {
    for seed in 0..300 {
        let context = format!("seed {seed}");
        let mut run = Run::new(seed);
        let mut log = run.whole(20 + seed % 30).expect("nothing fails without faults");
        run.write(&mut log).expect("writes");
        run.disk.fail_next_sync();
        assert!(log.sync().is_err(), "{context}");
        for _ in 0..3 {
            assert!(log.sync().is_err() && log.write(&[]).is_err(), "{context}: the log has ended");
        }
        drop(log);
        if seed % 2 == 0 {
            run.disk.crash();
        }
        drop(run.reopen(&context));
        run.disk.crash();
        run.reopen(&format!("{context}, and a power cut after the restart"));
    }
}

/// On a full disk, a write fails before any of it is written. The log is unchanged, and continues
/// once there is room.
#[test]
fn a_full_disk_ends_nothing_that_it_refused_whole() {
    let mut refused = 0;
    let mut ended = 0;
    for seed in 0..300 {
        let context = format!("seed {seed}");
        let mut run = Run::new(seed);
        let mut log = run.whole(20).expect("nothing fails without faults");
        run.disk.full(Some(run.disk.used_bytes() + seed % 20 * 512));

        for _ in 0..30 {
            let before = (run.prefixes.clone(), run.options.frame_bytes_max);
            match run.write(&mut log) {
                Ok(()) => {}
                Err(fault) => {
                    assert!(fault.is_disk_full(), "{context}: {fault}");
                    if log.sync().is_err() {
                        assert!(
                            run.options.frame_bytes_max < 1000,
                            "{context}: a write of one frame is refused whole"
                        );
                        ended += 1;
                        break;
                    }

                    refused += 1;
                    run.prefixes = before.0;
                    run.newest().check_entries(&log.reader(), &context);
                    if run.random.below(4) == 0 {
                        run.disk.full(None);
                    }
                }
            }
        }

        run.disk.full(None);
        if run.sync(&mut log).is_ok() {
            run.newest().check_entries(&log.reader(), &context);
        }
        drop(log);
        run.disk.lose_unsynced();
        run.reopen(&context);
    }
    assert!(refused > 100, "only {refused} writes were refused");
    assert!(ended < refused, "{ended} logs ended, {refused} writes were refused");
}

/// A log with segments of 64 KiB, in which one group is never purged and another is purged after
/// each entry.
struct Stuck {
    run: Run,
    log: Log,
    next: u64,
}

impl Stuck {
    const GROUP: PartitionId = PartitionId(1);
    const BUSY: PartitionId = PartitionId(2);

    /// Fills about four segments, in which the stuck group has every `every`th entry.
    fn new(every: u64) -> Self {
        let mut run = Run::new(1);
        run.options =
            LogOptions { segment_bytes: 64 << 10, spare_segments: 0, ..LogOptions::default() };
        let log = run.whole(0).expect("opens");
        let mut stuck = Self { run, log, next: 0 };
        for index in 0..60 / every {
            stuck.append(Self::GROUP, index);
            stuck.write_others(every - 1);
        }
        stuck
    }

    fn append(&mut self, group: PartitionId, index: u64) {
        let entry = Record::Entry {
            group,
            index,
            head: Bytes::new(),
            body: vec![index as u8; 4000].into(),
        };
        self.run.write_one(&mut self.log, entry).expect("writes");
    }

    fn write_others(&mut self, count: u64) {
        for _ in 0..count {
            let purge = self.next.checked_sub(1).map(|upto| Record::Purge {
                group: Self::BUSY,
                upto,
                state: Bytes::new(),
            });
            self.append(Self::BUSY, self.next);
            purge
                .into_iter()
                .for_each(|purge| self.run.write_one(&mut self.log, purge).expect("purges"));
            self.next += 1;
        }
        self.run.sync(&mut self.log).expect("syncs");
    }

    /// Writes forty segments beside relocations. Returns the most segments that one left, and the
    /// damage that they reported.
    fn work(&mut self) -> (usize, Vec<Fault>) {
        let mut damage = Vec::new();
        let mut most = 0;
        for _ in 0..20 {
            self.write_others(32);
            self.log.relocate(|fault| damage.push(fault)).expect("relocates");
            most = most.max(self.log.reader().segments());
        }
        (most, damage)
    }

    fn check_after_crash(mut self) {
        self.run.disk.crash();
        let log = self.run.reopen("after the relocations");
        self.run.newest().check_entries(&log.reader(), "after the relocations");
    }
}

#[test]
fn a_relocation_copies_scattered_entries() {
    let mut stuck = Stuck::new(10);
    assert_eq!(stuck.work().0, 1);
    assert!(!stuck.log.reader().has_unreadable_segment());
    stuck.check_after_crash();
}

#[test]
fn a_relocation_leaves_segments_that_are_mostly_live() {
    let mut stuck = Stuck::new(1);
    assert_eq!(stuck.work().0, 5);
    assert_eq!(stuck.log.reader().segment_range().map(|(oldest, _)| oldest), Some(1));
    stuck.check_after_crash();
}

#[test]
fn a_relocation_keeps_an_unreadable_segment_and_frees_the_later_ones() {
    // The byte is in the header, or in the first entry.
    for byte in [20, 2000] {
        let mut stuck = Stuck::new(10);
        let flip =
            |disk: &SimulatedDisk| disk.flip_bit("0000000001.segment", 8 * byte).expect("flips");
        flip(&stuck.run.disk);

        let (most, damage) = stuck.work();
        assert!(matches!(damage[..], [Fault::Corrupt { .. }]), "{damage:?}");
        assert_eq!(most, 2);
        assert!(stuck.log.reader().has_unreadable_segment());
        flip(&stuck.run.disk);
        stuck.check_after_crash();
    }
}

#[test]
fn a_relocation_on_a_full_disk_changes_nothing() {
    let mut stuck = Stuck::new(10);
    stuck.run.disk.full(Some(stuck.run.disk.used_bytes() + (12 << 10)));
    assert!(stuck.log.relocate(drop).expect_err("it does not fit").is_disk_full());

    stuck.run.disk.full(None);
    stuck.write_others(1);
    stuck.check_after_crash();
}

/// The copies are the only ones, so their loss must not pass for a torn write.
#[test]
fn damage_to_relocated_entries_is_found() {
    let mut stuck = Stuck::new(10);
    stuck.log.relocate(drop).expect("relocates");
    let (_, newest) = stuck.log.reader().segment_range().expect("has a segment");

    // This is in the last of the seven entries.
    stuck.run.disk.flip_bit(&format!("{newest:010}.segment"), 8 * 27_000).expect("flips");
    drop(stuck.log);
    assert!(matches!(open(&stuck.run.disk, &stuck.run.options), Err(Fault::Corrupt { .. })));
}

/// If any single bit of any file flips while the log is closed, the log either fails to open or
/// holds the right contents. Only a flip in the last frame is indistinguishable from a torn write.
#[test]
fn a_flipped_bit_is_found_or_harms_nothing() {
    for seed in [1, 2] {
        let build = || {
            let mut run = Run::new(seed);
            let mut log = run.whole(25).expect("nothing fails without faults");
            run.sync(&mut log).expect("syncs");
            run.write(&mut log).expect("writes");
            run.sync(&mut log).expect("syncs");
            // The last frame proves that the one before it was durable, so only the last write may
            // be lost.
            run.synced = run.prefixes.len() - 2;
            run
        };

        let names = build().disk.list().expect("lists");
        let mut found = 0;
        for name in names.iter().filter(|name| name.ends_with(".segment")) {
            let run = build();
            let bytes = run.disk.open(name, false).and_then(|file| file.len()).expect("length");
            for byte in 0..bytes {
                let mut run = build();
                let context = format!("seed {seed}, {name}, byte {byte}");
                run.disk.flip_bit(name, byte * 8 + byte % 8).expect("flips");
                match open(&run.disk, &run.options) {
                    Ok((log, recovered)) => run.check(&log, &recovered, &context),
                    Err(fault) => {
                        found += 1;
                        assert!(
                            fault.to_string().contains(name.as_str()),
                            "{context}: the message names the file: {fault}"
                        );
                        assert!(
                            matches!(fault, Fault::Corrupt { .. } | Fault::Format { .. }),
                            "{context}: {fault:?}"
                        );
                    }
                }
            }
        }
        assert!(found > 500, "only {found} flips were found");
    }
}

/// The search for valid frames after an invalid one reads in chunks, and must not miss a frame at a
/// chunk boundary.
#[test]
fn damage_is_found_wherever_the_next_frame_starts() {
    let options = LogOptions { segment_bytes: 256 * 1024, ..LogOptions::default() };
    for length in (65_300..65_600).step_by(8) {
        let disk = SimulatedDisk::new(1);
        let (mut log, _) = open(&disk, &options).expect("opens");
        for (index, length) in [(1, length), (2, 10)] {
            let body = vec![7; length].into();
            log.write(&[Record::Entry { group: PartitionId(1), index, head: Bytes::new(), body }])
                .expect("writes");
            log.sync().expect("syncs");
        }
        drop(log);
        disk.flip_bit("0000000001.segment", 8 * 1000).expect("flips");
        let fault = open(&disk, &options).err().unwrap_or_else(|| {
            panic!("the damage is found, with {length} bytes before the next frame")
        });
        assert!(fault.to_string().contains("frame 1 is bad"), "{fault}");
    }
}

/// Real files behave as simulated ones do.
#[test]
fn the_log_works_on_real_files() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let options = LogOptions { segment_bytes: 4096, ..LogOptions::default() };
    let mut model = Model::default();
    let mut random = Random(1);
    for _ in 0..10 {
        let disk = FileDisk::open(&dir.path().join("log")).expect("opens");
        let (mut log, recovered) = Log::open(
            std::sync::Arc::new(disk),
            kontiki_types::StoreId::default(),
            options.clone(),
        )
        .expect("opens");
        assert!(model.equals(&log.reader(), &recovered), "{recovered:?}");
        for _ in 0..40 {
            let records = random.records(&mut model);
            log.write(&records)
                .and_then(|()| log.sync())
                .and_then(|()| log.prepare_spare())
                .expect("writes");
        }
        model.check_entries(&log.reader(), "on real files");
    }
}

/// The log's own syncs queue behind earlier writes to the device, so a spare segment must not be
/// preallocated all at once.
#[test]
fn a_spare_is_synced_a_piece_at_a_time() {
    const MIB: usize = 1024 * 1024;
    let options = LogOptions { segment_bytes: 4 * MIB as u64, ..LogOptions::default() };
    let unsynced = (0..).map_while(|operations| {
        let disk = SimulatedDisk::new(operations);
        let (log, _) = open(&disk, &options).expect("opens");
        disk.cut_power_after(operations);
        log.prepare_spare().is_err().then(|| disk.unsynced_bytes())
    });
    let unsynced: Vec<_> = unsynced.collect();
    assert!(unsynced.len() >= 8 && unsynced.iter().all(|bytes| *bytes <= MIB), "{unsynced:?}");
    assert!(unsynced.contains(&MIB), "{unsynced:?}");
}

/// Writing zeros for a segment that is not needed yet only delays the writes that callers wait for.
#[test]
fn a_spare_is_made_while_the_log_needs_it() {
    const KIB: u64 = 1024;
    let options = LogOptions { segment_bytes: 1024 * KIB, ..LogOptions::default() };
    let (mut log, _) = open(&SimulatedDisk::new(0), &options).expect("opens");
    let spares = log.preallocation();
    assert!(!spares.wanted(), "nothing was written yet");
    let ready_after = (1..1000).find(|index| {
        let body = Bytes::from(vec![7; 1024]);
        log.write(&[Record::Entry {
            group: PartitionId(1),
            index: *index,
            head: Bytes::new(),
            body,
        }])
        .expect("writes");
        while spares.wanted() {
            spares.prepare().expect("prepares");
        }
        spares.ready() > 0
    });
    assert!(ready_after.is_some_and(|kib| (400..=512).contains(&kib)), "after {ready_after:?} KiB");
}

/// Another thread preallocates spare segments while the log is written, and readers read
/// continuously, even from segments that are being recycled.
#[test]
#[allow(clippy::disallowed_methods, reason = "a test of threads needs threads")]
fn readers_and_the_preparing_thread_do_not_disturb_the_writer() {
    use std::sync::atomic::{AtomicBool, Ordering};

    let disk = SimulatedDisk::new(1);
    let options = LogOptions { segment_bytes: 4096, spare_segments: 2, ..LogOptions::default() };
    let (mut log, _) = open(&disk, &options).expect("opens");
    let group = PartitionId(1);
    let done = AtomicBool::new(false);
    let value = |index: u64| Bytes::from(vec![index as u8; 300]);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            let reader = log.reader();
            let done = &done;
            scope.spawn(move || {
                let mut read = 0;
                while !done.load(Ordering::Relaxed) || read == 0 {
                    let last = reader.last_index(group).unwrap_or_default();
                    for (index, found) in reader
                        .read(group, last.saturating_sub(60)..u64::MAX, usize::MAX)
                        .expect("reads")
                    {
                        assert_eq!(found, value(index));
                        read += 1;
                    }
                }
            });
        }

        let spares = log.preallocation();
        let done = &done;
        scope.spawn(move || {
            while !done.load(Ordering::Relaxed) {
                spares.prepare().expect("prepares");
                std::thread::yield_now();
            }
        });

        for index in 1..3000 {
            let entry = Record::Entry { group, index, head: Bytes::new(), body: value(index) };
            log.write(&[entry]).expect("writes");
            if index % 8 == 0 {
                let purge =
                    Record::Purge { group, upto: index.saturating_sub(50), state: Bytes::new() };
                log.write(&[purge]).and_then(|()| log.sync()).expect("writes");
            }
        }
        done.store(true, Ordering::Relaxed);
    });
    assert!(log.reader().segments() < 10, "{} segments are left", log.reader().segments());
}
