//! A node with a slow network link or a slow disk leads nothing, and leads again once it has
//! recovered.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use kontiki_client::Dial;
use kontiki_client::dial::{Io, TcpDial};
use kontiki_raft::{Exec, LogWriter};
use kontiki_server::env::{DataDir, DataDirs, Env};
use kontiki_server::{Node, NodeBuilder};
use kontiki_types::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::sleep;

use crate::{all_ready, eventually, leading, stop, three_options};

/// The one-way delay of a slow link. A round trip takes twice as long, which is far above the
/// minimum latency at which a node can count as slow.
const DELAY: Duration = Duration::from_millis(30);

/// Makes connections that are slow while the flag is set.
struct SlowDial(Arc<AtomicBool>);

impl Dial for SlowDial {
    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        let slow = self.0.clone();
        let dialling = TcpDial.dial(addr);
        Box::pin(async move {
            let near = dialling.await?;
            let far = tokio::io::duplex(1 << 20);
            let (from_far, to_far) = tokio::io::split(far.0);
            let (from_near, to_near) = tokio::io::split(near);
            tokio::spawn(carry(from_far, to_near, slow.clone()));
            tokio::spawn(carry(from_near, to_far, slow));
            Ok(Box::new(far.1) as Box<dyn Io>)
        })
    }
}

async fn carry(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    slow: Arc<AtomicBool>,
) {
    let mut bytes = vec![0; 1 << 16];
    while let Ok(count @ 1..) = from.read(&mut bytes).await {
        if slow.load(Ordering::Relaxed) {
            sleep(DELAY).await;
        }
        if to.write_all(&bytes[..count]).await.is_err() {
            return;
        }
    }
}

/// Makes a node spread leaders, so that it shows when a slow node counts as healthy again.
struct Spreading(Arc<dyn DataDirs>);

impl DataDirs for Spreading {
    fn open(&self, path: &Path) -> Result<Arc<dyn DataDir>, Error> {
        self.0.open(path)
    }

    fn spreads_leaders(&self) -> bool {
        true
    }
}

fn spreading() -> Env {
    let env = Env::production();
    Env { data_dirs: Arc::new(Spreading(env.data_dirs)), ..env }
}

async fn start(options: NodeBuilder, slow: Option<Arc<AtomicBool>>) -> Node {
    let mut env = spreading();
    if let Some(slow) = slow {
        env.dial = Arc::new(SlowDial(slow));
    }
    options.start_in(env).await.expect("starts")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_behind_a_slow_line_leads_nothing_until_the_line_is_good() {
    let root = tempfile::tempdir().expect("a folder");
    let slow = Arc::new(AtomicBool::new(false));
    let mut nodes = Vec::new();
    for (at, options) in three_options(root.path()).into_iter().enumerate() {
        nodes.push(start(options, (at == 2).then(|| slow.clone())).await);
    }
    all_ready(&nodes).await;
    leading("each node leads something", &nodes, |led| led.iter().all(|count| *count > 0)).await;
    slow.store(true, Ordering::Relaxed);
    leading("the node behind the slow line leads nothing", &nodes, |led| led[2] == 0).await;
    let told = nodes[2].status().round_trips_us;
    assert!(
        told.len() == 2 && told.values().all(|took_us| *took_us > 20_000),
        "it says how slow its lines are: {told:?}"
    );
    slow.store(false, Ordering::Relaxed);
    leading("it leads again", &nodes, |led| led[2] > 0).await;
    stop(nodes).await;
}

/// Runs the log writer with the given number of ms added to each fsync.
struct SlowDisk(Arc<AtomicU64>, Arc<dyn Exec>);

impl Exec for SlowDisk {
    fn spawn_log_writer(&self, writer: LogWriter) -> io::Result<()> {
        let slower_ms = self.0.clone();
        tokio::spawn(writer.run_inline_with(move || {
            tokio::time::sleep(Duration::from_millis(slower_ms.load(Ordering::Relaxed)))
        }));
        Ok(())
    }

    fn blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        self.1.blocking(work)
    }
}

/// There are no writes, so the disk's latency is not measured again as a side effect.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_disk_was_slow_leads_again_though_nothing_is_written() {
    let root = tempfile::tempdir().expect("a folder");
    let slower_ms = Arc::new(AtomicU64::new(0));
    let mut nodes = Vec::new();
    for (at, options) in three_options(root.path()).into_iter().enumerate() {
        let mut env = spreading();
        if at == 2 {
            env.exec = Arc::new(SlowDisk(slower_ms.clone(), env.exec));
        }
        nodes.push(options.start_in(env).await.expect("starts"));
    }

    all_ready(&nodes).await;

    leading("each node leads something", &nodes, |led| led.iter().all(|count| *count > 0)).await;
    slower_ms.store(60, Ordering::Relaxed);

    // A fixed number of writes would not do, because they can all share one slow fsync.
    eventually("the slow node has measured its disk", async || {
        nodes[0].client().put("k", "v").await.expect("put");
        nodes[2].status().fsync_us >= 60_000
    })
    .await;

    leading("the node on the slow disk leads nothing", &nodes, |led| led[2] == 0).await;
    slower_ms.store(0, Ordering::Relaxed);
    leading("it leads again", &nodes, |led| led[2] > 0).await;
    stop(nodes).await;
}
