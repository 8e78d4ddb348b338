//! A node's interfaces to the outside world: its clock, network, disks and threads. A simulation
//! builds a different [`Env`], and runs the same code.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this is the seam: the production half of the environment"
)]

//   wall clock ─┐
//   seed ───────┤
//   Dial ───────┼──> Env ──> NodeBuilder::start_in(env)
//   Listen ─────┤
//   DataDirs ───┤     (timers use tokio's clock, which a simulation pauses)
//   Exec ───────┘
//
// Invariant: this is the only module of the crate that touches the standard library's clock,
// threads, files or network.

mod memory_limit;
pub(crate) mod process;
pub(crate) mod threads;

use std::fs::{self, File, TryLockError};
use std::io;
use std::net::Shutdown;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::FutureExt;
use futures::future::BoxFuture;
use kontiki_client::Dial;
use kontiki_client::dial::{Io, TcpDial};
pub use kontiki_placement::load::Periods;
use kontiki_raft::{Exec, LogWriter};
pub use kontiki_storage::disk::create_dir;
use kontiki_storage::disk::{Disk, FileDisk, FileLock, create_private_dir};
use kontiki_storage::engine::{Engine, RocksOptions};
use kontiki_storage::open_files;
use kontiki_types::{Error, ErrorKind, Fault};
use rand::RngExt as _;
use rand::rand_core::UnwrapErr;
use rand::rngs::SysRng;
use tokio::net::TcpListener;

pub use self::memory_limit::MemoryLimit;
use crate::base::layout::FORMER_PREFIX;

/// The node's clock, randomness, network, disk and executor, passed in when the node is built.
#[derive(Clone)]
pub struct Env {
    /// The wall clock, in ms since the Unix epoch. It is a hint for choosing versions and is never
    /// trusted.
    pub wall_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// The seed from which all of the node's randomness derives.
    pub seed: u64,
    /// Opens outgoing connections.
    pub dial: Arc<dyn Dial>,
    /// Accepts incoming connections.
    pub listen: Arc<dyn Listen>,
    /// Opens data directories.
    pub data_dirs: Arc<dyn DataDirs>,
    /// Runs blocking work.
    pub exec: Arc<dyn Exec>,
}

impl Env {
    /// Returns the environment that uses the real clock, network and disk.
    pub fn production() -> Self {
        Self {
            wall_ms: Arc::new(|| {
                SystemTime::now()
                    .duration_since(UNIX_EPOCH)
                    .map_or(0, |since| since.as_millis() as u64)
            }),
            seed: UnwrapErr(SysRng).random(),
            dial: Arc::new(TcpDial),
            listen: Arc::new(TcpListen),
            data_dirs: Arc::new(LocalDirs),
            exec: Arc::new(ThreadExec),
        }
    }
}

/// Binds addresses to accept connections.
pub trait Listen: Send + Sync + 'static {
    /// Binds the address `host:port`. Port 0 selects any free port.
    fn listen(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Listener>>>;

    /// Whether strangers may be able to reach an address that is not on loopback.
    fn is_shared(&self) -> bool {
        true
    }

    /// How many files and connections the process may have open.
    fn descriptors_max(&self) -> u64 {
        u64::MAX
    }
}

/// A bound address. Dropping the listener releases it.
pub trait Listener: Send + 'static {
    /// Returns the local address, with the port that was actually bound.
    fn local_addr(&self) -> io::Result<String>;

    /// Waits for the next connection.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>>;
}

/// A connection that another process has made to this one.
pub struct Accepted {
    /// The byte stream.
    pub io: Box<dyn Io>,
    /// The address of the remote end, `host:port`.
    pub peer: String,
}

/// Opens data directories. Its methods block, so call them through [`Exec`].
pub trait DataDirs: Send + Sync + 'static {
    /// Creates the directory if it is missing, and locks it. No other node can open it until the
    /// result is dropped.
    fn open(&self, path: &Path) -> Result<Arc<dyn DataDir>, Error>;

    /// Returns the periods over which partition sizes and loads are measured. A simulation shortens
    /// them because it cannot wait ten minutes.
    fn measuring(&self) -> Periods {
        Periods::default()
    }

    /// Returns the default period of replica checks in the background. A simulation shortens it
    /// because it cannot wait a week.
    fn check_period(&self) -> Duration {
        Duration::from_secs(7 * 24 * 60 * 60)
    }

    /// Returns the default of [`NodeBuilder::spread_leaders`](crate::NodeBuilder::spread_leaders),
    /// for a simulated node, which has no builder.
    fn spreads_leaders(&self) -> bool {
        false
    }

    /// Returns the memory that the process may use, in bytes, if known. The default memory budget
    /// is derived from it. A simulation leaves it unknown, so that no run depends on the machine.
    fn memory_bytes(&self) -> Option<usize> {
        None
    }

    /// Returns the number of CPU cores that the node may use, in thousandths, if known. The `auto`
    /// load limit for splitting partitions is derived from it. Called once at each start.
    fn millicores(&self) -> Option<u32> {
        let cores = std::thread::available_parallelism().ok()?;
        Some(u32::try_from(cores.get()).unwrap_or(u32::MAX).saturating_mul(1000))
    }
}

/// A data directory that this process has locked. Its methods block, so call them through [`Exec`].
pub trait DataDir: Send + Sync + 'static {
    /// Its path, for messages.
    fn path(&self) -> &Path;

    /// Lists the directory's entries, except the lock file.
    fn entries(&self) -> io::Result<Vec<String>>;

    /// Opens the top level of the directory, which holds small files such as IDENTITY.
    fn root(&self) -> io::Result<Arc<dyn Disk>>;

    /// Opens the directory of the Raft log.
    fn log(&self) -> io::Result<Arc<dyn Disk>>;

    /// Opens the storage engine that holds the replicas' state machines.
    fn engine(&self, options: &RocksOptions) -> Result<Arc<dyn Engine>, Fault>;

    /// Moves the log, the engine's files and then `files` into the subdirectory `folder`. Each move
    /// is durable before the next begins. Skips missing files, and deletes the folders that earlier
    /// calls have filled. The log and the engine must be closed.
    #[doc(hidden)]
    fn set_aside(&self, _folder: &str, _files: &[String]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

struct TcpListen;

impl Listen for TcpListen {
    fn listen(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        async move { Ok(Box::new(TcpAccept(TcpListener::bind(addr).await?)) as Box<dyn Listener>) }
            .boxed()
    }

    fn descriptors_max(&self) -> u64 {
        open_files::limit()
    }
}

struct TcpAccept(TcpListener);

impl Drop for TcpAccept {
    /// Frees the port at once. A child process of the host shares the socket from its fork until it
    /// executes its program.
    fn drop(&mut self) {
        // The standard library offers `shutdown` only on streams. Linux applies it to listening
        // sockets too.
        let socket = self.0.as_fd().try_clone_to_owned().map(std::net::TcpStream::from);
        let _ = socket.and_then(|socket| socket.shutdown(Shutdown::Read));
    }
}

impl Listener for TcpAccept {
    fn local_addr(&self) -> io::Result<String> {
        self.0.local_addr().map(|addr| addr.to_string())
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        async move {
            let (stream, from) = self.0.accept().await?;
            // Disable Nagle's algorithm, which would delay small responses.
            stream.set_nodelay(true)?;
            let peer = from.to_string();
            Ok(Accepted { io: Box::new(stream), peer })
        }
        .boxed()
    }
}

struct ThreadExec;

impl Exec for ThreadExec {
    fn spawn_log_writer(&self, writer: LogWriter) -> io::Result<()> {
        std::thread::Builder::new()
            .name("kontiki-log".to_owned())
            .spawn(move || writer.run())
            .map(drop)
    }

    fn blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        let running = tokio::task::spawn_blocking(work);
        async move {
            if let Err(error) = running.await {
                tracing::error!(%error, "a blocking task did not finish");
            }
        }
        .boxed()
    }

    fn spawn_read(&self, work: Box<dyn FnOnce() + Send>) {
        drop(tokio::task::spawn_blocking(work));
    }

    /// Waiting for the thread would wake the runtime a second time for each apply.
    fn blocking_apply(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        drop(tokio::task::spawn_blocking(work));
        std::future::ready(()).boxed()
    }
}

/// The file whose lock keeps a second process out. Only the lock matters: the file remains after it
/// is released.
const LOCK_FILE: &str = "LOCK";
const LOG_DIR: &str = "log";
const ENGINE_DIR: &str = "data";

struct LocalDirs;

impl DataDirs for LocalDirs {
    fn memory_bytes(&self) -> Option<usize> {
        MemoryLimit::of_process().map(|limit| limit.bytes)
    }

    fn open(&self, path: &Path) -> Result<Arc<dyn DataDir>, Error> {
        crate::base::full_sync::check()?;
        make_dir(path)?;
        // Check the directory before creating anything in it, even the lock file.
        let entries = names_in(path).map_err(|error| refused(path, "cannot be read", error))?;
        crate::base::layout::check_ours(path, &entries)?;
        let lock_path = path.join(LOCK_FILE);
        let lock = File::options().create(true).truncate(false).write(true).open(&lock_path);
        let lock = lock.map_err(|error| refused(path, "cannot be written to", error))?;
        match FileLock::try_new(lock) {
            Ok(lock) => Ok(Arc::new(LocalDir { path: path.to_owned(), lock: Arc::new(lock) })),
            Err(TryLockError::WouldBlock) => Err(Error::new(
                ErrorKind::Storage,
                format!(
                    "data directory {} is in use: another node holds the lock on {}; stop it, or \
                     give this node a directory of its own",
                    path.display(),
                    lock_path.display()
                ),
            )),
            Err(TryLockError::Error(error)) => Err(refused(path, "cannot be locked", error)),
        }
    }
}

/// Creates the directory durably, or checks that the path is a readable directory.
fn make_dir(path: &Path) -> Result<(), Error> {
    match fs::metadata(path) {
        Ok(found) if !found.is_dir() => {
            let message = format!(
                "data directory {} is a file; give the path of a directory",
                path.display()
            );
            return Err(Error::new(ErrorKind::Storage, message));
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(refused(path, "cannot be inspected", error));
        }
        _ => create_private_dir(path).map_err(|error| refused(path, "cannot be created", error))?,
    }
    fs::read_dir(path).map(drop).map_err(|error| refused(path, "cannot be read", error))
}

fn refused(path: &Path, what: &str, error: io::Error) -> Error {
    let advice = match error.kind() {
        io::ErrorKind::PermissionDenied => {
            "give this process the right to read and write it, or choose another directory"
        }
        io::ErrorKind::NotADirectory => "a part of the path is a file; correct the path",
        _ if Fault::is_out_of_space(&error) => Fault::DISK_FULL_ADVICE,
        io::ErrorKind::ReadOnlyFilesystem => {
            "that file system is read-only; choose another directory"
        }
        _ => "check that disk and path",
    };
    let message = format!("data directory {} {what}: {error}; {advice}", path.display());
    Error::with_source(ErrorKind::Storage, message, error)
}

struct LocalDir {
    path: PathBuf,
    /// The log's `Disk` also holds the lock, so a log writer that outlives its node keeps the
    /// directory locked. A new node would otherwise write to the same log files.
    lock: Arc<FileLock>,
}

impl DataDir for LocalDir {
    fn path(&self) -> &Path {
        &self.path
    }

    fn entries(&self) -> io::Result<Vec<String>> {
        names_in(&self.path)
    }

    fn root(&self) -> io::Result<Arc<dyn Disk>> {
        Ok(Arc::new(FileDisk::open(&self.path)?))
    }

    fn log(&self) -> io::Result<Arc<dyn Disk>> {
        let path = self.path.join(LOG_DIR);
        create_private_dir(&path)?;
        Ok(Arc::new(FileDisk::open(&path)?.locked_by(self.lock.clone())))
    }

    #[cfg(feature = "rocksdb")]
    fn engine(&self, options: &RocksOptions) -> Result<Arc<dyn Engine>, Fault> {
        let path = self.path.join(ENGINE_DIR);
        create_private_dir(&path)
            .map_err(|error| Fault::io(format!("creating {}", path.display()), error))?;
        Ok(kontiki_storage::engine::RocksEngine::open(&path, options.clone())?)
    }

    #[cfg(not(feature = "rocksdb"))]
    fn engine(&self, _: &RocksOptions) -> Result<Arc<dyn Engine>, Fault> {
        let error = io::Error::other(
            "this program was built without RocksDB; add the crate `kontiki` to its dependencies",
        );
        Err(Fault::io(format!("opening the engine in {}", self.path.display()), error))
    }

    fn set_aside(&self, folder: &str, files: &[String]) -> io::Result<()> {
        // The directory itself may be a mount point, so only its entries are moved.
        let names = names_in(&self.path)?;
        let aside = self.path.join(folder);
        // Match the whole name, so that an operator's copy of such a folder, with another suffix,
        // is not deleted.
        let is_former = |name: &str| {
            let parts = name.strip_prefix(FORMER_PREFIX).and_then(|rest| rest.split_once('-'));
            parts.is_some_and(|(node, store)| {
                node.parse::<u64>().is_ok() && uuid::Uuid::try_parse(store).is_ok()
            })
        };
        for earlier in names.iter().filter(|name| is_former(name) && *name != folder) {
            fs::remove_dir_all(self.path.join(earlier))?;
        }
        create_private_dir(&aside)?;
        let from = FileDisk::open(&self.path)?;
        let to = FileDisk::open(&aside)?;
        for name in [LOG_DIR, ENGINE_DIR].into_iter().chain(files.iter().map(String::as_str)) {
            if names.iter().any(|there| there == name) {
                fs::rename(self.path.join(name), aside.join(name))?;
                to.sync_dir()?;
                from.sync_dir()?;
            }
        }
        Ok(())
    }
}

/// Lists the entries of a data directory, except the lock file.
fn names_in(path: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(path)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name != LOCK_FILE {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[tokio::test]
    #[cfg(target_os = "linux")]
    async fn a_port_is_freed_although_a_child_shares_its_socket() {
        let listener = TcpAccept(TcpListener::bind("127.0.0.1:0").await.expect("binds"));
        let addr = listener.local_addr().expect("has an address");
        let _inherited = listener.0.as_fd().try_clone_to_owned().expect("duplicates");

        drop(listener);
        TcpListen.listen(addr).await.expect("is free");
    }

    #[test]
    fn only_new_directories_are_closed_to_others() {
        let folder = tempfile::tempdir().expect("a folder");
        let mode = |name: &str| {
            fs::metadata(folder.path().join(name)).expect("exists").permissions().mode() & 0o777
        };
        fs::create_dir(folder.path().join("existing")).expect("is made");
        let usual = mode("existing");

        for name in ["existing", "parent/new"] {
            LocalDirs.open(&folder.path().join(name)).expect("opens").log().expect("opens");
        }
        assert_eq!(["existing", "parent"].map(mode), [usual; 2]);
        assert_eq!(["existing/log", "parent/new", "parent/new/log"].map(mode), [usual & 0o770; 3]);
    }

    #[test]
    fn a_directory_is_in_use_as_long_as_its_log_is() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("several/that/are/missing");
        let dir = LocalDirs.open(&path).expect("is made");
        let log = dir.log().expect("opens");
        File::create(path.join(crate::base::layout::IDENTITY_FILE))
            .expect("what tells that it is Kontiki's");
        drop(dir);
        let refused = LocalDirs.open(&path).map(drop).expect_err("the log may still be written");
        assert!(refused.to_string().contains("in use"), "{refused}");
        drop(log);
        LocalDirs.open(&path).expect("is free");
    }
}
