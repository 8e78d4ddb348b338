//! Tests how the log gives back disk space, and how it meets a disk quota.

use bytes::Bytes;
use kontiki_types::{PartitionId, StoreId};

use super::*;
use crate::disk::SimulatedDisk;
use crate::log::{Log, LogOptions, Record};

const GROUP: PartitionId = PartitionId(2);
const SEGMENT_BYTES: u64 = 64 * 1024;

fn open(disk: Arc<dyn Disk>) -> Log {
    let options = LogOptions { segment_bytes: SEGMENT_BYTES, ..LogOptions::default() };
    Log::open(disk, StoreId::default(), options).expect("opens").0
}

fn entry(index: u64, bytes: usize) -> [Record; 1] {
    [Record::Entry { group: GROUP, index, head: Bytes::new(), body: vec![7; bytes].into() }]
}

#[test]
fn an_idle_log_gives_back_its_large_segments_and_spares() {
    let disk = SimulatedDisk::new(1);
    let mut log = open(Arc::new(disk.clone()));
    log.write(&entry(0, 40_000)).expect("writes");
    log.write(&[Record::Purge { group: GROUP, upto: 0, state: Bytes::new() }]).expect("purges");
    log.prepare_spare().expect("prepares");
    assert_eq!(disk.used_bytes(), 2 * SEGMENT_BYTES);

    log.preallocation().limit_segments(4096).expect("removes the spare");
    log.write(&[]).expect("rolls");
    // The simulated disk keeps a removed file for as long as a crash could bring it back.
    disk.sync_dir().expect("syncs");
    assert!(disk.used_bytes() <= 4096, "{}", disk.used_bytes());

    log.write(&entry(1, 40_000)).and_then(|()| log.sync()).expect("an entry may exceed a segment");
    drop(log);
    assert_eq!(open(Arc::new(disk)).reader().last_index(GROUP), Some(1));
}

#[test]
fn a_quota_is_noticed_and_does_not_end_the_log() {
    let disk = Arc::new(SimulatedDisk::new(1));
    let mut log = open(disk.clone());
    log.write(&entry(0, 40_000)).expect("writes");

    disk.set_quota(Some(disk.used_bytes()));
    log.prepare_spare().expect_err("no spare fits");
    assert!(log.preallocation().take_met_quota());
    assert!(log.write(&entry(1, 40_000)).expect_err("no segment fits").is_disk_full());

    disk.set_quota(None);
    log.write(&entry(1, 40_000)).expect("the log goes on");
}
