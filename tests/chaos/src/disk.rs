//! A node's disk: an ext4 file system in a file, mounted through a loop device. It can be filled,
//! and its power can be cut. Only synced data survives a power cut, and ext4 then replays its
//! journal, as after a real power failure.
//!
//! ```text
//!   kontiki server ── ext4 ── loop device ── disk-1.img
//!              cut_power: ext4 is shut down between two instructions; dirty pages are lost
//! ```

use std::fs::File;
use std::path::{Path, PathBuf};

use nix::fcntl::posix_fallocate;
use nix::sys::statvfs::statvfs;

use crate::kernel;
use crate::room;

/// The name of the file that fills a disk.
const BALLAST: &str = "ballast";
/// The free space left on a full disk, which is less than any write needs.
const LEFT_BYTES: u64 = 16 * 1024;

/// A node's disk.
#[derive(Debug)]
pub struct Disk {
    folder: PathBuf,
    /// The image file. `None` for a plain directory on the host's disk, which supports only wiping.
    image: Option<PathBuf>,
    size_mib: u64,
    mounted: bool,
}

impl Disk {
    /// Creates an empty file system of `size_mib` and mounts it at `folder`. The image is sparse.
    ///
    /// # Errors
    /// If `mkfs.ext4` or `mount` fails.
    pub fn create(folder: PathBuf, size_mib: u64) -> Result<Self, String> {
        std::fs::create_dir_all(&folder)
            .map_err(|error| format!("{}: {error}", folder.display()))?;
        let mut disk =
            Self { image: Some(folder.with_extension("img")), folder, size_mib, mounted: false };
        disk.format()?;
        Ok(disk)
    }

    /// Uses a plain directory instead of a separate file system.
    ///
    /// # Errors
    /// If the directory cannot be created.
    pub fn plain(folder: PathBuf) -> Result<Self, String> {
        std::fs::create_dir_all(&folder)
            .map_err(|error| format!("{}: {error}", folder.display()))?;
        Ok(Self { folder, image: None, size_mib: 0, mounted: false })
    }

    /// Returns the data directory. It is not the root of the file system, because ext4 keeps
    /// `lost+found` there.
    pub fn data(&self) -> PathBuf {
        self.folder.join("data")
    }

    /// Returns whether the disk can be filled and its power can be cut.
    pub fn is_real(&self) -> bool {
        self.image.is_some()
    }

    /// Erases the disk. No process may be using it.
    ///
    /// # Errors
    /// If formatting or deleting fails.
    pub fn wipe(&mut self) -> Result<(), String> {
        if self.image.is_some() {
            self.unmount()?;
            return self.format();
        }
        std::fs::remove_dir_all(self.data()).map_err(|error| error.to_string())
    }

    fn format(&mut self) -> Result<(), String> {
        let Some(image) = &self.image else { return Ok(()) };
        let file = File::create(image).map_err(|error| format!("{}: {error}", image.display()))?;
        file.set_len(self.size_mib * 1024 * 1024).map_err(|error| error.to_string())?;
        room::run("mkfs.ext4", &["-q", "-F", "-m", "0", &image.to_string_lossy()])?;
        self.mount()
    }

    /// Mounts the disk, which replays its journal.
    ///
    /// # Errors
    /// If `mount` fails.
    pub fn mount(&mut self) -> Result<(), String> {
        if let (Some(image), false) = (&self.image, self.mounted) {
            room::run(
                "mount",
                &["-o", "loop", &image.to_string_lossy(), &self.folder.to_string_lossy()],
            )?;
            self.mounted = true;
        }
        Ok(())
    }

    /// Unmounts the disk. No process may be using it.
    ///
    /// # Errors
    /// If `umount` fails.
    pub fn unmount(&mut self) -> Result<(), String> {
        if std::mem::take(&mut self.mounted) {
            room::run("umount", &[&self.folder.to_string_lossy()])?;
        }
        Ok(())
    }

    /// Simulates a power cut. No further write reaches the disk, and processes that use it get
    /// errors.
    ///
    /// # Errors
    /// If the system call fails.
    pub fn cut_power(&self) -> Result<(), String> {
        kernel::cut_power(&self.folder)
            .map_err(|error| format!("cutting the power of {}: {error}", self.folder.display()))
    }

    /// Fills the remaining free space.
    ///
    /// # Errors
    /// If a system call fails.
    pub fn fill(&self) -> Result<(), String> {
        let trouble = |error: String| format!("filling {}: {error}", self.folder.display());
        let free = statvfs(&self.folder).map_err(|error| trouble(error.to_string()))?;
        let bytes = (free.blocks_available() * free.fragment_size()).saturating_sub(LEFT_BYTES);
        let ballast =
            File::create(self.folder.join(BALLAST)).map_err(|error| trouble(error.to_string()))?;
        posix_fallocate(&ballast, 0, bytes as i64).map_err(|error| trouble(error.to_string()))
    }

    /// Frees the space that `fill` took.
    ///
    /// # Errors
    /// If the ballast file cannot be removed.
    pub fn empty(&self) -> Result<(), String> {
        match std::fs::remove_file(self.folder.join(BALLAST)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.to_string()),
            _ => Ok(()),
        }
    }

    /// Returns the mount point.
    pub fn folder(&self) -> &Path {
        &self.folder
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Destroying the mount namespace would also unmount the disk, but a run without a mount
        // namespace must free its loop devices itself.
        let _ = self.unmount();
        if let Some(image) = &self.image {
            let _ = std::fs::remove_file(image);
        }
    }
}
