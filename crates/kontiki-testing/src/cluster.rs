//! The cluster as a test uses it: clients, the state of the nodes, and faults. Each method takes
//! effect between two steps of simulated time, before its future resolves.
//!
//! ```text
//!   cluster         clients, status, waiting
//!     network       partitions, delays, losses          between machines
//!     nodes         crashes, disks, clocks              of one machine
//! ```

mod network;
mod nodes;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use kontiki_client::admin::NodeStatus;
use kontiki_client::{Client, ClientOptions};
use kontiki_server::Node;
use kontiki_types::{Error, ErrorKind, NamespaceId, NodeId, key};
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::clock;
use crate::dice::mix;
use crate::env::SimulatedDial;
use crate::host::Host;
use crate::look::Seen;
use crate::machines::PORT;
use crate::stage::{Shared, Stage};

pub use network::Machine;
pub use nodes::DiskFault;

/// The timeout of the methods that wait for the cluster to reach a state.
const WAIT_WITHIN: Duration = Duration::from_secs(30);
/// The interval at which the nodes are polled.
const LOOK_EVERY: Duration = Duration::from_millis(5);
/// The interval between two comparisons of all replicas' contents.
const COMPARE_EVERY: Duration = Duration::from_millis(100);

/// A cluster under test. Clones are handles of the same cluster.
///
/// Methods that take a node fail with `ErrorKind::Config` if the cluster has no such node.
#[derive(Clone)]
pub struct Cluster {
    pub(crate) shared: Arc<Shared>,
    /// Counts the clients, so that each gets a different seed.
    clients: Arc<AtomicU64>,
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster")
            .field("seed", &self.seed())
            .field("nodes", &self.shared.hosts.len())
            .finish_non_exhaustive()
    }
}

/// Properties of the run.
impl Cluster {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, clients: Arc::default() }
    }

    /// The seed of the run.
    pub fn seed(&self) -> u64 {
        self.shared.seed
    }

    /// The ids of all nodes, including those that are down.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.shared.hosts[..self.shared.members].iter().map(|host| host.node).collect()
    }

    /// Returns all nodes except `node`.
    pub fn others(&self, node: impl Into<NodeId>) -> Vec<NodeId> {
        let node = node.into();
        self.nodes().into_iter().filter(|other| *other != node).collect()
    }

    /// Returns the simulated time since the run began. In a test, `tokio::time` agrees with it to
    /// the millisecond.
    pub fn now(&self) -> Duration {
        Duration::from_micros(clock::now_us())
    }

    /// Adds a line to the run's event log, which is shown if the test fails. It keeps the first 500
    /// and the last 1,500 of these lines.
    pub fn tell(&self, text: impl Into<String>) {
        self.shared.story.note(&text.into());
    }
}

/// Creating clients, and running code inside a node's process.
impl Cluster {
    /// Returns an ordinary client that connects to all nodes from the test's machine, through the
    /// simulated network.
    ///
    /// # Errors
    /// The same as `Client::connect`, which returns `Unavailable` if no node responds within 10 s
    /// of simulated time.
    pub async fn client(&self) -> Result<Client, Error> {
        self.client_with(ClientOptions::default()).await
    }

    /// Like [`Cluster::client`], with options. If the options have no seed, the client's seed is
    /// derived from the run's seed.
    ///
    /// # Errors
    /// The same as `Client::connect_with`.
    pub async fn client_with(&self, options: ClientOptions) -> Result<Client, Error> {
        let number = self.clients.fetch_add(1, Ordering::Relaxed);
        let seed = options.seed.unwrap_or_else(|| mix(self.seed(), &format!("client {number}")));
        Client::connect_by(
            Arc::new(SimulatedDial),
            self.addresses(),
            ClientOptions { seed: Some(seed), ..options },
        )
        .await
    }

    /// The number of clients that were connected so far.
    pub(crate) fn clients_connected(&self) -> u64 {
        self.clients.load(Ordering::Relaxed)
    }

    /// The addresses of all nodes in the simulated network, for your own clients over
    /// [`SimulatedDial`].
    pub fn addresses(&self) -> Vec<String> {
        self.shared.hosts[..self.shared.members]
            .iter()
            .map(|host| format!("{}:{PORT}", host.name))
            .collect()
    }

    /// Runs `work` in a node's process and returns its result. Like a service that embeds the node,
    /// the work runs on the node's machine and is subject to its network faults. `node.client()` is
    /// the embedded client. Do not return the node itself, because it would then outlive its
    /// process and a crash would not be realistic.
    ///
    /// # Errors
    /// `Unavailable` if the node is not running, or if its process dies before the work finishes.
    pub async fn on<T, F, R>(&self, node: impl Into<NodeId>, work: F) -> Result<T, Error>
    where
        T: Send + 'static,
        F: FnOnce(Arc<Node>) -> R + Send + 'static,
        R: Future<Output = T> + Send + 'static,
    {
        let host = self.host(node)?;
        let (done, ended) = oneshot::channel();
        let asked = host.ask(Box::new(move |node| {
            async move {
                // The caller may have stopped waiting.
                let _ = done.send(work(node).await);
            }
            .boxed()
        }));
        if !asked {
            return Err(not_running(&host));
        }
        let died = || format!("the process of {} died before the work in it had ended", host.node);
        ended.await.map_err(|_| Error::new(ErrorKind::Unavailable, died()))
    }
}

/// Reading the status of nodes, and waiting for a state. Methods that wait fail with `Unavailable`
/// after 30 s of simulated time, and the error lists the state of every replica.
impl Cluster {
    /// Returns the status that a node reports, or `None` while it is not running.
    pub fn status(&self, node: impl Into<NodeId>) -> Result<Option<NodeStatus>, Error> {
        Ok(self.host(node)?.running().map(|node| node.status()))
    }

    /// Returns the node that leads a key's partition, waiting until there is one. If several
    /// running nodes claim to lead, it returns the node with the newest term. An isolated leader
    /// still counts until the others have elected a new leader (see [`Cluster::next_leader_of`]).
    ///
    /// # Errors
    /// No node became leader in time.
    pub async fn leader_of(&self, key: impl AsRef<[u8]>) -> Result<NodeId, Error> {
        self.leader(key.as_ref(), None).await
    }

    /// Like [`Cluster::leader_of`], but waits until the leader is a node other than `old`.
    ///
    /// # Errors
    /// No other node became leader in time.
    pub async fn next_leader_of(
        &self,
        key: impl AsRef<[u8]>,
        old: impl Into<NodeId>,
    ) -> Result<NodeId, Error> {
        self.leader(key.as_ref(), Some(old.into())).await
    }

    async fn leader(&self, user_key: &[u8], not: Option<NodeId>) -> Result<NodeId, Error> {
        let internal = key::internal(NamespaceId::DEFAULT, user_key);
        let hosts = self.shared.hosts.clone();
        let what = format!("a leader of the partition of {}", String::from_utf8_lossy(user_key));
        self.wait(&what, LOOK_EVERY, move |_| {
            leader(&hosts, &internal).filter(|leader| Some(*leader) != not)
        })
        .await
    }

    /// Waits until every running node is ready and knows a leader for each of its replicas.
    ///
    /// # Errors
    /// A node was not ready in time.
    pub async fn ready(&self) -> Result<(), Error> {
        let hosts = self.shared.hosts.clone();
        let ready = move |stage: &mut Stage| {
            let mut alive = hosts.iter().enumerate().filter(|(at, _)| stage.machines.is_alive(*at));
            let serves = |status: NodeStatus| {
                status.ready && status.partitions.iter().all(|replica| replica.leader.is_some())
            };
            alive
                .all(|(_, host)| host.running().is_some_and(|node| serves(node.status())))
                .then_some(())
        };
        self.wait("all nodes are ready", LOOK_EVERY, ready).await
    }

    /// Waits until all replicas of each partition have applied the same entries and have the same
    /// contents, byte for byte. All nodes must be running, and no client may write meanwhile.
    ///
    /// # Errors
    /// The replicas still differed at the timeout, or a replica was not running.
    pub async fn converged(&self) -> Result<(), Error> {
        let same = |stage: &mut Stage| Seen::look(&stage.machines).converged().then_some(());
        self.wait("all replicas hold the same", COMPARE_EVERY, same).await
    }

    /// The state of every replica, as text.
    pub async fn situation(&self) -> String {
        self.order(|stage| stage.situation()).await
    }

    /// Polls `look` until it returns a value.
    async fn wait<T: Send + 'static>(
        &self,
        what: &str,
        every: Duration,
        look: impl Fn(&mut Stage) -> Option<T> + Send + Sync + 'static,
    ) -> Result<T, Error> {
        let look = Arc::new(look);
        let until = self.now() + WAIT_WITHIN;
        loop {
            let look = Arc::clone(&look);
            if let Some(found) = self.order(move |stage| look(stage)).await {
                return Ok(found);
            }
            if self.now() > until {
                let message =
                    format!("not within {WAIT_WITHIN:?}: {what}\n{}", self.situation().await);
                return Err(Error::new(ErrorKind::Unavailable, message));
            }
            sleep(every).await;
        }
    }
}

/// Communication between the test and the simulation driver.
impl Cluster {
    /// Asks the simulation driver to run the closure `order` between two steps of simulated time,
    /// and returns its result.
    pub(crate) async fn order<T: Send + 'static>(
        &self,
        order: impl FnOnce(&mut Stage) -> T + Send + 'static,
    ) -> T {
        let (done, ended) = oneshot::channel();
        self.shared.orders.lock().push(Box::new(move |stage| {
            // The closure runs even if the test has stopped waiting for its result.
            let _ = done.send(order(stage));
        }));
        match ended.await {
            Ok(value) => value,
            // The run is over, so this future is never polled again.
            Err(_) => std::future::pending().await,
        }
    }

    /// The index of a node.
    fn index(&self, node: impl Into<NodeId>) -> Result<usize, Error> {
        let node = node.into();
        let index = self.shared.hosts.iter().position(|host| host.node == node);
        let count = self.shared.hosts.len();
        index.ok_or_else(|| {
            Error::new(
                ErrorKind::Config,
                format!("there is no node {node}: the cluster has n1 to n{count}"),
            )
        })
    }

    /// Returns a node's simulated machine. For Kontiki's own tests.
    #[doc(hidden)]
    pub fn host(&self, node: impl Into<NodeId>) -> Result<Arc<Host>, Error> {
        Ok(Arc::clone(&self.shared.hosts[self.index(node)?]))
    }
}

fn not_running(host: &Host) -> Error {
    Error::new(ErrorKind::Unavailable, format!("{} does not run; restart it first", host.node))
}

/// Returns the leader of an internal key's partition, according to the nodes' status.
fn leader(hosts: &[Arc<Host>], internal: &[u8]) -> Option<NodeId> {
    let led = hosts.iter().filter_map(|host| Some((host.node, host.running()?.status())));
    let terms = led.flat_map(|(node, status)| {
        let mine = status.partitions.into_iter().filter(|partition| {
            partition
                .descriptor
                .as_ref()
                .is_some_and(|descriptor| descriptor.range.contains(internal))
        });
        mine.map(move |partition| (partition.term, node)).collect::<Vec<_>>()
    });
    terms.max().map(|(_, node)| node)
}
