//! A single node in memory, for ordinary tests. All its work runs in tasks of the test's runtime
//! and never waits for another thread, so a paused clock advances only when the node is idle.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kontiki_raft::{Exec, LogWriter};
use kontiki_server::env::{DataDir, DataDirs, Env};
use kontiki_server::{LogOptions, Node, RocksOptions};
use kontiki_storage::disk::{Disk, SimulatedDisk};
use kontiki_storage::engine::{Engine, MemoryEngine};
use kontiki_types::{Error, Fault, Level};
use tokio::time::{Instant, sleep, timeout};

/// The name of the data directory in messages.
const PATH: &str = "(memory)";
/// A start takes milliseconds. This limit turns a bug into a failure of the test.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts an empty single-node store in memory, and returns once it is ready and has all features.
/// It uses no files, ports or threads, and ends with the test's runtime.
///
/// It follows tokio's clock. With paused time, `sleep` therefore expires keys and leases, at most a
/// second after their TTL. `tokio::time::advance` expires no lease, because a node takes a jump of
/// its clock for a pause of its process.
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), kontiki_client::Error> {
/// let node = kontiki_testing::node().await;
/// node.client().put("user/7", "Anna").await?;
/// # Ok(())
/// # }
/// ```
///
/// # Panics
///
/// If it is called outside a tokio runtime that has time enabled.
#[must_use = "the store stops when the node is dropped"]
pub async fn node() -> Node {
    let real = Env::production();
    let began_ms = (real.wall_ms)();
    let began = Instant::now();
    let env = Env {
        wall_ms: Arc::new(move || began_ms + began.elapsed().as_millis() as u64),
        data_dirs: Arc::new(Memory {
            root: SimulatedDisk::new(0),
            log: SimulatedDisk::new(0),
            engine: MemoryEngine::new(),
        }),
        exec: Arc::new(Tasks),
        ..real
    };

    // Large or preallocated log segments would only cost time and memory.
    let log = LogOptions { segment_bytes: 64 * 1024, spare_segments: 0, ..LogOptions::default() };
    let options = Node::builder(PATH).log(log);
    let node =
        options.start_in(env).await.expect("invariant: a node in memory has nothing that can fail");
    let is_ready = || {
        let status = node.status();
        status.ready && status.cluster_level == Level::NEWEST
    };

    let ready = async {
        while !is_ready() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(START_TIMEOUT, ready).await.expect("invariant: a single node becomes ready by itself");
    node
}

/// Runs the work that would block on a real disk in tasks.
struct Tasks;

impl Exec for Tasks {
    fn spawn_log_writer(&self, writer: LogWriter) -> io::Result<()> {
        tokio::spawn(writer.run_inline_with(|| std::future::ready(())));
        Ok(())
    }

    fn blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        tokio::spawn(async move { work() }).map(drop).boxed()
    }
}

/// The node's data directory.
#[derive(Clone)]
struct Memory {
    root: SimulatedDisk,
    log: SimulatedDisk,
    engine: Arc<MemoryEngine>,
}

impl DataDirs for Memory {
    fn open(&self, _: &Path) -> Result<Arc<dyn DataDir>, Error> {
        Ok(Arc::new(self.clone()))
    }
}

impl DataDir for Memory {
    fn path(&self) -> &Path {
        Path::new(PATH)
    }

    fn entries(&self) -> io::Result<Vec<String>> {
        self.root.list()
    }

    fn root(&self) -> io::Result<Arc<dyn Disk>> {
        Ok(Arc::new(self.root.clone()))
    }

    fn log(&self) -> io::Result<Arc<dyn Disk>> {
        Ok(Arc::new(self.log.clone()))
    }

    fn engine(&self, _: &RocksOptions) -> Result<Arc<dyn Engine>, Fault> {
        Ok(self.engine.clone())
    }
}
