//! A running three-node cluster of one of the compared systems, loaded with keys. Each group of
//! benchmark configurations (`Block`) starts one on empty disks and removes it afterwards.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kontiki::ClientOptions;
use tokio::time::{Instant, sleep, timeout};

use super::cell::{Cell, Home, Way};
use super::{Block, Plan};
use crate::cluster::{Cluster, Protocol, System};
use crate::connection::Connection;
use crate::keys::Keyspace;
use crate::load::{self, SCAN_ROWS};
use crate::processes::Layout;
use crate::workload::{self, Source};
use crate::{Failure, Harness, leaders};

/// The timeout for an attempt at the first put, and the pause before the next attempt.
const PUT_WITHIN: Duration = Duration::from_millis(250);
const PUT_EVERY: Duration = Duration::from_millis(5);
/// The time limit for a cluster to accept its first put.
const SERVES_WITHIN: Duration = Duration::from_secs(30);
/// The default number of keys, and the limit on their total size. With large values there are fewer
/// keys.
pub(super) const KEYS: u64 = 20_000;
const LOADED_BYTES_MAX: u64 = 128 * 1024 * 1024;
/// The number of connections used to write the keys.
const FILL_CONNECTIONS: usize = 12;

/// A cluster that is ready for measurement.
pub(super) struct Store {
    pub(super) cluster: Cluster,
    seed: u64,
    pub(super) keyspace: Arc<Keyspace>,
    /// The time from starting three processes on empty disks to the first acknowledged put. It is
    /// measured only for Kontiki's servers and etcd.
    pub(super) first_put_ms: Option<f64>,
}

impl Store {
    /// Starts a cluster and writes its keys.
    pub(super) async fn start(
        plan: &Plan,
        harness: &Harness<'_>,
        block: &Block,
    ) -> Result<Self, Failure> {
        let row_bytes = (workload::KEY_BYTES + block.value_bytes) as u64;
        let keys = plan
            .keys
            .unwrap_or(KEYS.min(LOADED_BYTES_MAX / row_bytes))
            .max(2 * u64::from(SCAN_ROWS));
        let keyspace = Arc::new(Keyspace::new(keys, block.value_bytes));
        let system = system(plan, harness, block)
            .ok_or_else(|| Failure::new(format!("there is no program for {:?}", block.home)))?;

        let start = Instant::now();
        let cluster = Cluster::launch(harness, system).await?;
        let mut store = Self { cluster, seed: plan.seed, keyspace, first_put_ms: None };
        if let Err(failure) = store.prepare(block.home, start).await {
            store.cluster.stop().await;
            return Err(failure);
        }
        Ok(store)
    }

    async fn prepare(&mut self, home: Home, start: Instant) -> Result<(), Failure> {
        let cluster = &mut self.cluster;
        match home {
            Home::Servers | Home::Baseline | Home::Etcd => {
                self.first_put_ms = Some(first_put(cluster, start).await?)
            }
            // The floor has no elections and no store to open, so its startup time is meaningless.
            Home::Floor => drop(first_put(cluster, start).await?),
            Home::Embedded | Home::Zookeeper => {}
        }

        cluster.wait_until_served().await?;
        if home == Home::Embedded {
            leaders::lead(&cluster.client().await?, 1).await?;
        } else if cluster.protocol == Protocol::Kontiki {
            leaders::wait_until_gathered(&cluster.client().await?).await?;
        }

        let way = if home == Home::Embedded { Way::Embedded } else { Way::Grpc };
        let connections = self.open(way, FILL_CONNECTIONS).await?;
        load::fill(&connections, &self.keyspace, self.seed).await
    }

    /// Opens new connections to the current leaders, for one benchmark configuration.
    pub(super) async fn connect(&mut self, cell: &Cell) -> Result<Vec<Connection>, Failure> {
        self.open(cell.way, cell.connections.min(cell.clients)).await
    }

    async fn open(&mut self, way: Way, count: usize) -> Result<Vec<Connection>, Failure> {
        match way {
            Way::Embedded => Ok(vec![Connection::Library(self.cluster.client().await?)]),
            Way::Client | Way::Baseline => {
                let options = ClientOptions { seed: Some(self.seed), ..ClientOptions::default() };
                let mut connections = Vec::new();
                for _ in 0..count {
                    connections.push(Connection::Library(self.cluster.connect(&options).await?));
                }
                Ok(connections)
            }
            Way::Grpc | Way::Etcd | Way::Zookeeper | Way::Floor => {
                self.cluster.at_leaders(count).await
            }
        }
    }

    /// Returns how many of Kontiki's servers lead user partitions.
    pub(super) async fn leading_nodes(&mut self) -> Option<usize> {
        if self.cluster.protocol != Protocol::Kontiki || !self.cluster.embedded.is_empty() {
            return None;
        }
        let client = self.cluster.client().await.ok()?;
        Some(leaders::node_count(&leaders::of_user_partitions(&client).await.ok()?))
    }
}

/// Returns the system that a block measures, if the run has its program.
fn system<'a>(plan: &'a Plan, harness: &'a Harness<'_>, block: &Block) -> Option<System<'a>> {
    let servers = |program: &'a PathBuf| {
        let mut layout =
            Layout { partitions: block.partitions, serves_metrics: true, ..Layout::of(program) };
        if block.cells.iter().any(|cell| cell.is_sustained) {
            // This halves the memtables, so that compactions begin within the turn.
            layout.flags.push("--memory=512MiB".to_owned());
        }
        System::Kontiki(layout)
    };
    Some(match block.home {
        Home::Servers => servers(&harness.server),
        Home::Baseline => servers(plan.baseline.as_ref()?),
        Home::Embedded => System::Kontiki(Layout { embedded: 1, ..Layout::of(&harness.server) }),
        Home::Etcd => System::Etcd(harness.etcd.as_ref()?),
        Home::Zookeeper => System::ZooKeeper(plan.zookeeper.as_ref()?),
        Home::Floor => System::Floor(block.value_bytes),
    })
}

/// Retries a put against a starting node until it is acknowledged. Returns the milliseconds since
/// `start`.
async fn first_put(cluster: &mut Cluster, start: Instant) -> Result<f64, Failure> {
    let value = Source::pool(0).slice(..workload::VALUE_BYTES);
    loop {
        cluster.children.check()?;
        let put = async {
            cluster
                .connection(1)
                .await
                .map_err(|error| error.to_string())?
                .put(workload::key(0), value.clone())
                .await
        };
        let answer = timeout(PUT_WITHIN, put)
            .await
            .unwrap_or_else(|_| Err(format!("no answer within {PUT_WITHIN:?}")));
        match answer {
            Ok(()) => return Ok(start.elapsed().as_secs_f64() * 1000.0),
            Err(error) if start.elapsed() > SERVES_WITHIN => {
                return Err(Failure::new(format!(
                    "the cluster took no put within {SERVES_WITHIN:?}: {error}"
                )));
            }
            Err(_) => sleep(PUT_EVERY).await,
        }
    }
}
