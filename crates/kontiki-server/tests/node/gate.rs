//! Simulates a disk that hangs for as long as a test wants, under an in-memory engine, and tests
//! what must keep working meanwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kontiki_client::rpc::request::ChangeCluster;
use kontiki_client::rpc::{ClusterChange, EndpointExt as _, Join};
use kontiki_storage::engine::{
    Batch, CacheBudget, Cursor, Engine, EngineStats, Health, Horizons, MemoryEngine, Part, Stage,
    View,
};
use kontiki_types::{Fault, Level, NodeId, StoreId};
use parking_lot::{Condvar, Mutex};
use tokio::time::timeout;

use crate::disks::{Simulated, options};
use crate::{PATIENCE, eventually};

/// A barrier that blocks disk calls while it is closed.
#[derive(Default)]
pub(crate) struct Gate {
    is_closed: Mutex<bool>,
    opened: Condvar,
    waiting: AtomicUsize,
}

impl Gate {
    fn pass(&self) {
        let mut is_closed = self.is_closed.lock();
        self.waiting.fetch_add(1, Ordering::SeqCst);
        self.opened.wait_while(&mut is_closed, |is_closed| *is_closed);
        self.waiting.fetch_sub(1, Ordering::SeqCst);
    }

    fn close(&self) {
        *self.is_closed.lock() = true;
    }

    fn open(&self) {
        *self.is_closed.lock() = false;
        self.opened.notify_all();
    }

    async fn until_waited_for(&self) {
        eventually("something asks the disk", async || self.waiting.load(Ordering::SeqCst) > 0)
            .await;
    }
}

/// An engine whose flushes and other disk calls go through a gate.
pub(crate) struct Gated {
    pub(crate) engine: Arc<MemoryEngine>,
    pub(crate) gate: Arc<Gate>,
}

impl Engine for Gated {
    fn write(&self, batch: &Batch) -> Result<(), Fault> {
        self.engine.write(batch)
    }

    fn flush(&self) -> Result<(), Fault> {
        self.gate.pass();
        self.engine.flush()
    }

    fn health(&self) -> Health {
        self.gate.pass();
        self.engine.health()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        self.engine.get(key)
    }

    fn newest(&self, from: &[u8]) -> Result<Option<(Bytes, Bytes)>, Fault> {
        self.engine.newest(from)
    }

    fn cursor<'a>(&'a self, from: &[u8], to: &[u8]) -> Result<Box<dyn Cursor + 'a>, Fault> {
        self.engine.cursor(from, to)
    }

    fn view(&self) -> Arc<dyn View> {
        self.engine.view()
    }

    fn stage(&self) -> Result<Box<dyn Stage>, Fault> {
        self.engine.stage()
    }

    fn horizons(&self) -> &Horizons {
        self.engine.horizons()
    }

    fn cache_budget(&self) -> &Arc<CacheBudget> {
        self.engine.cache_budget()
    }

    fn parts(&self, from: &[u8], to: &[u8], part_bytes: u64) -> Result<Vec<Part>, Fault> {
        self.engine.parts(from, to, part_bytes)
    }

    fn compact(&self, from: &[u8], to: &[u8]) -> Result<(), Fault> {
        self.engine.compact(from, to)
    }

    fn stats(&self) -> EngineStats {
        self.engine.stats()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_follows_the_map_while_its_disk_is_asked_whether_a_fault_has_passed() {
    let disks = Simulated::new();
    let node = options().start_in(disks.env()).await.expect("starts");
    node.ready(PATIENCE).await.expect("ready");
    disks.gate.close();
    disks.engine.fail_next(std::io::ErrorKind::StorageFull);
    node.client()
        .with_timeout(Duration::from_secs(1))
        .put("refused", "1")
        .await
        .expect_err("the disk is full");
    disks.engine.fail_no_more();
    disks.gate.until_waited_for().await;

    let join = Join {
        addr: "127.0.0.1:1".to_owned(),
        store: StoreId([7; 16]),
        zone: String::new(),
        cluster_name: "kontiki".to_owned(),
        former: None,
        level: Level::NEWEST,
    };
    let joined = node
        .endpoint()
        .send(ChangeCluster { change: ClusterChange::Join(join) }, PATIENCE)
        .await
        .expect("taken in");
    assert_eq!(joined.map(|joined| joined.node), Some(NodeId(2)));
    let knows =
        async || node.client().refresh_map().await.is_ok_and(|map| map.node(NodeId(2)).is_some());
    eventually("the node knows of the new one", knows).await;

    disks.gate.open();
    eventually("its replica is open again", async || node.client().put("after", "1").await.is_ok())
        .await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stop_waits_for_what_still_uses_the_data() {
    let disks = Simulated::new();
    let node = options().start_in(disks.env()).await.expect("starts");
    node.ready(PATIENCE).await.expect("ready");
    disks.gate.close();
    let mut stopping = tokio::spawn(async move { node.stop().await });
    disks.gate.until_waited_for().await;
    // This timeout is longer than a whole stop takes when the disk responds.
    let ended = timeout(Duration::from_secs(2), &mut stopping).await;
    assert!(ended.is_err(), "its last flush is under way");
    disks.gate.open();
    stopping.await.expect("ends");
    assert_eq!(Arc::strong_count(&disks.engine), 1, "nothing uses the engine any more");
}
