//! A file system of a few MiB that a test can fill, without filling the machine's disk. It lives in
//! memory.

use std::path::Path;
use std::process::Command;

use nix::sys::statvfs::statvfs;
use tempfile::TempDir;

use crate::skip::skip;

/// A small file system that stays mounted until this value is dropped.
#[derive(Debug)]
pub struct SmallDisk {
    folder: TempDir,
}

impl SmallDisk {
    /// Mounts a file system of `mib` MiB. If this process may not mount anything, it [skips](skip)
    /// the test and returns `None`.
    ///
    /// # Panics
    ///
    /// If no temporary folder can be made.
    pub fn mount(mib: u32) -> Option<Self> {
        let folder =
            tempfile::Builder::new().prefix("kontiki-disk-").tempdir().expect("a temporary folder");
        if mount(&["-t", "tmpfs", "-o", &format!("size={mib}m"), "tmpfs"], folder.path()) {
            return Some(Self { folder });
        }
        skip("this process may not mount a file system");
        None
    }

    /// Resizes the file system to `mib` MiB.
    ///
    /// # Panics
    ///
    /// If that fails.
    pub fn resize(&self, mib: u32) {
        assert!(
            mount(&["-o", &format!("remount,size={mib}m")], self.path()),
            "it cannot be made {mib} MiB large"
        );
    }

    /// Returns the total and the free size, in MiB.
    ///
    /// # Panics
    ///
    /// If they cannot be queried.
    pub fn mib(&self) -> (u64, u64) {
        let about = statvfs(self.path()).expect("it can be asked");
        #[allow(clippy::useless_conversion, reason = "the count has 32 bits on macOS")]
        let mib = |blocks: nix::libc::fsblkcnt_t| {
            u64::from(blocks) * about.fragment_size() / (1024 * 1024)
        };
        (mib(about.blocks()), mib(about.blocks_available()))
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        self.folder.path()
    }
}

fn mount(args: &[&str], at: &Path) -> bool {
    Command::new("mount").args(args).arg(at).status().is_ok_and(|status| status.success())
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, so that a process with an open file keeps the file system until it closes
        // the file.
        let _ = Command::new("umount").arg("-l").arg(self.path()).status();
    }
}
