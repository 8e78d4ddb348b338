//! Describes the disk that holds the data: its file system, and the duration of one `fdatasync`.
//! Write benchmarks are meaningless without these, because an fsync on an in-memory file system is
//! free.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Instant;

use serde::Serialize;

use crate::Failure;

/// The number of measured rounds, which follow the same number of warm-up rounds.
const ROUNDS: usize = 200;
/// The size of each write: one page.
const WRITE_BYTES: usize = 4096;
/// The size of the file. It is written in advance, like the log's segments.
const FILE_BYTES: usize = 1024 * 1024;

/// The disk that holds the data.
#[derive(Clone, Debug, Serialize)]
pub struct Disk {
    /// The file system's name, such as `ext4`; `unknown` if it cannot be found out.
    pub file_system: String,
    /// The median time of a 4 KiB overwrite and its fdatasync.
    pub fdatasync_p50_us: u64,
    /// The 99th percentile of that time.
    pub fdatasync_p99_us: u64,
}

impl Disk {
    /// Measures the disk that holds a directory. This takes well under a second on any disk fit for
    /// a database.
    pub fn measure(directory: &Path) -> Result<Self, Failure> {
        let path = directory.join("fdatasync-probe");
        let doing = |what: &str| format!("{what} {}", path.display());
        let file = File::create(&path).map_err(Failure::doing(doing("creating")))?;
        file.write_all_at(&vec![1; FILE_BYTES], 0).map_err(Failure::doing(doing("writing")))?;
        file.sync_all().map_err(Failure::doing(doing("syncing")))?;
        let page = [2; WRITE_BYTES];
        let mut took_us = Vec::with_capacity(ROUNDS);
        for round in 0..2 * ROUNDS {
            let at = (round * WRITE_BYTES) % FILE_BYTES;
            let start = Instant::now();
            file.write_all_at(&page, at as u64).map_err(Failure::doing(doing("writing")))?;
            file.sync_data().map_err(Failure::doing(doing("syncing")))?;
            if round >= ROUNDS {
                took_us.push(u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX));
            }
        }
        std::fs::remove_file(&path).map_err(Failure::doing(doing("removing")))?;
        took_us.sort_unstable();
        let at = |percent: usize| {
            took_us.get(took_us.len() * percent / 100).copied().unwrap_or_default()
        };
        Ok(Self {
            file_system: file_system(directory),
            fdatasync_p50_us: at(50),
            fdatasync_p99_us: at(99),
        })
    }

    /// Returns whether the file system is in memory, where an fsync is free and write benchmarks
    /// are meaningless.
    pub fn is_memory(&self) -> bool {
        matches!(self.file_system.as_str(), "tmpfs" | "ramfs")
    }
}

/// The block device that holds a directory, used to count the bytes that all processes write to it.
/// The per-process counters (`/proc/PID/io`) are unsuitable, because they charge a write of 300
/// bytes with its whole page cache folio of up to 2 MiB (seen with ext4 on Linux 6.18).
#[derive(Clone, Debug)]
pub struct Device {
    /// Its statistics file, described in the kernel's `Documentation/block/stat.rst`.
    figures: PathBuf,
}

/// The unit of the kernel's statistics, regardless of the device's real sector size.
const SECTOR_BYTES: u64 = 512;

impl Device {
    /// Returns the device that holds a directory, or `None` if it is in memory, on a network or
    /// spread over several disks.
    pub fn under(directory: &Path) -> Option<Self> {
        let number = std::fs::metadata(directory).ok()?.dev();
        let device = number as nix::libc::dev_t;
        let major = nix::libc::major(device);
        let minor = nix::libc::minor(device);
        let device = Self { figures: format!("/sys/dev/block/{major}:{minor}/stat").into() };
        device.written_bytes().map(|_| device)
    }

    /// Returns the bytes written to the device since the machine started.
    pub fn written_bytes(&self) -> Option<u64> {
        written(&std::fs::read_to_string(&self.figures).ok()?)
    }
}

fn written(figures: &str) -> Option<u64> {
    figures.split_whitespace().nth(6)?.parse::<u64>().ok()?.checked_mul(SECTOR_BYTES)
}

fn file_system(directory: &Path) -> String {
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let directory = directory.canonicalize().unwrap_or_else(|_| directory.to_owned());
    file_system_in(&mounts, &directory).unwrap_or("unknown").to_owned()
}

/// Returns the file system type of the longest mount point that contains `directory`. Among equal
/// mount points, the last one hides the others.
fn file_system_in<'m>(mounts: &'m str, directory: &Path) -> Option<&'m str> {
    let fields = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(1);
        Some((Path::new(fields.next()?), fields.next()?))
    });
    let holding = fields.filter(|(point, _)| directory.starts_with(point));
    holding.max_by_key(|(point, _)| point.components().count()).map(|(_, kind)| kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_deepest_mount_point_decides() {
        let mounts = "/dev/vda / ext4 rw 0 0\n\
                      tmpfs /tmp tmpfs rw 0 0\n\
                      /dev/vdb /tmp/x xfs rw 0 0\n";
        assert_eq!(file_system_in(mounts, Path::new("/tmp/x/y")), Some("xfs"));
        assert_eq!(file_system_in(mounts, Path::new("/tmp/xy")), Some("tmpfs"));
        assert_eq!(file_system_in(mounts, Path::new("/home")), Some("ext4"));
        assert_eq!(file_system_in("", Path::new("/home")), None);
    }

    #[test]
    fn what_was_written_is_the_seventh_figure_in_sectors() {
        let figures = "  856885    34662 90400834  1758885 12262856   230485 1122497016 \
                       12390139        0  2560728\n";
        assert_eq!(written(figures), Some(1_122_497_016 * 512));
        assert_eq!(written("1 2 3"), None);
        assert!(Device::under(Path::new("/proc")).is_none(), "no device");
    }

    #[test]
    fn a_measured_disk_has_figures_and_leaves_nothing_behind() {
        let directory = tempfile::tempdir().expect("a directory");
        let disk = Disk::measure(directory.path()).expect("measured");
        assert!(disk.fdatasync_p99_us >= disk.fdatasync_p50_us);
        assert_eq!(std::fs::read_dir(directory.path()).expect("readable").count(), 0);
    }
}
