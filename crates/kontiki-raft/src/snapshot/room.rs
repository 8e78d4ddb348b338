//! Reserves the last free space of the disk for the Raft log. If the log cannot be written, the
//! node stops with all its replicas, whereas a refused snapshot only has to be retried.

use std::io;
use std::sync::Arc;

use kontiki_storage::disk::Disk;
use kontiki_types::Fault;

/// Checks for free space beyond the Raft log's reserve.
pub(crate) struct Room {
    /// The disk of the Raft log, which usually holds the data too.
    pub(crate) disk: Arc<dyn Disk>,
    /// The space reserved for the log.
    pub(crate) reserve_bytes: u64,
}

impl Room {
    /// Fails if less than the reserve is free. It queries the disk, so call it on a blocking
    /// thread. A chunk or two may be written between two checks, which is small compared with the
    /// reserve.
    pub(crate) fn check(&self) -> Result<(), Fault> {
        let free = self
            .disk
            .free_bytes()
            .map_err(|error| Fault::io("asking how much room the disk has", error))?;
        let Some(free) = free.filter(|free| *free < self.reserve_bytes) else { return Ok(()) };
        let at = self.disk.place("");
        let kept = self.reserve_bytes;
        let why = format!(
            "{free} bytes are free at {at}, and the last {kept} are kept for the raft log; make \
             room on that disk"
        );
        Err(Fault::io(
            "looking for room on the disk",
            io::Error::new(io::ErrorKind::StorageFull, why),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kontiki_storage::disk::{FileDisk, SimulatedDisk};

    #[test]
    fn what_is_kept_is_refused_with_what_there_is() {
        let folder = tempfile::tempdir().expect("a folder");
        let disk: Arc<dyn Disk> = Arc::new(FileDisk::open(folder.path()).expect("opens"));
        let free = disk.free_bytes().expect("answers").expect("a file system has a size");
        assert!(free > 0);
        let room = |reserve_bytes| Room { disk: disk.clone(), reserve_bytes };
        room(0).check().expect("nothing is kept");
        let why = room(u64::MAX).check().expect_err("everything is kept").to_string();
        for word in [
            &folder.path().display().to_string(),
            "bytes are free",
            "kept for the raft log",
            "make room",
        ] {
            assert!(why.contains(word), "`{word}` is missing in: {why}");
        }
        let unbounded: Arc<dyn Disk> = Arc::new(SimulatedDisk::new(1));
        Room { disk: unbounded, reserve_bytes: u64::MAX }
            .check()
            .expect("it says nothing of its size");
    }
}
