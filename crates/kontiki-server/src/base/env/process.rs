//! Reads the process's resource usage from Linux's `/proc`, which involves no disk I/O.
#![cfg_attr(
    not(feature = "etcd"),
    allow(dead_code, reason = "only the port for etcd's clients reports these figures")
)]

use std::fs;

use kontiki_storage::open_files;

/// The unit of processor time in `/proc`, which is the same on all supported architectures.
const TICKS_PER_SECOND: f64 = 100.0;

/// The resources that the process uses.
#[derive(Debug)]
pub(crate) struct Process {
    pub resident_bytes: u64,
    pub cpu_seconds: f64,
    pub open_files: u64,
    pub open_files_max: u64,
}

impl Process {
    /// Returns `None` on a system without `/proc`.
    pub(crate) fn now() -> Option<Self> {
        let status = fs::read_to_string("/proc/self/status").ok()?;
        let stat = fs::read_to_string("/proc/self/stat").ok()?;
        let resident = status
            .lines()
            .find_map(|line| line.strip_prefix("VmRSS:"))?
            .split_whitespace()
            .next()?;
        // The user time and the system time are the 12th and the 13th field after the program's
        // name, which may contain spaces.
        let times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
        let ticks = times.map(|field| field.parse::<u64>().ok()).sum::<Option<u64>>()?;
        // Newer kernels report the number of entries as the size of `/proc/self/fd`, which saves
        // listing the entries.
        let open_files = match fs::metadata("/proc/self/fd").ok()?.len() {
            0 => fs::read_dir("/proc/self/fd").ok()?.count() as u64,
            count => count,
        };
        Some(Self {
            resident_bytes: resident.parse::<u64>().ok()? * 1024,
            cpu_seconds: ticks as f64 / TICKS_PER_SECOND,
            open_files,
            open_files_max: open_files::limit(),
        })
    }
}
