//! The operator is the harness's administrator: it starts, stops, kills and repairs nodes, and
//! looks up leaders. Network faults never affect its address, because it is not one of the clients
//! under test.
//!
//! **Invariant:** the `Cluster` mutex is held only briefly and never during a wait, because faults
//! of different kinds run concurrently. A node may therefore leave the cluster while another fault
//! targets it. Operations on such a node succeed immediately and do nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kontiki_client::Client;
use kontiki_tests::processes;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::dice::Dice;
use crate::node::Node;

/// The time limit for a node to become ready or to exit.
const WITHIN: Duration = Duration::from_secs(60);
/// The text that follows a partition's name in the `/readyz` response while the node has yet to
/// receive its replica of that partition.
const LACKS_REPLICA: &str = "lacks a replica";
/// How long a node may fail its liveness probe after its fault is healed, before the node is
/// restarted.
const UNWELL_MAX: Duration = Duration::from_secs(5);
/// The polling interval.
const ASK_EVERY: Duration = Duration::from_millis(20);
/// The time limit for looking up leaders.
const ASK_WITHIN: Duration = Duration::from_millis(1500);

/// A handle to the operator. Clones share the same cluster.
#[derive(Clone, Debug)]
pub struct Operator {
    cluster: Arc<Mutex<Cluster>>,
    client: Client,
}

impl Operator {
    /// Creates the operator of a cluster. `client` must be unaffected by faults.
    pub fn new(cluster: Arc<Mutex<Cluster>>, client: Client) -> Self {
        Self { cluster, client }
    }

    /// Locks and returns the cluster.
    pub async fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.cluster.lock().await
    }

    /// Returns the operator's client.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the numbers of all nodes.
    pub async fn numbers(&self) -> Vec<u64> {
        self.cluster().await.nodes.keys().copied().collect()
    }

    /// Returns the node that leads the most partitions, or `None` if the nodes do not respond in
    /// time.
    pub async fn leader(&self, dice: &mut Dice) -> Option<u64> {
        let client = self.client.with_timeout(ASK_WITHIN);
        let leaders =
            tokio::time::timeout(ASK_WITHIN, async { self.cluster().await.leaders(&client).await })
                .await;
        let mut led: Vec<u64> = leaders.ok()?.ok()?.into_values().collect();
        dice.shuffle(&mut led);
        led.iter().copied().max_by_key(|node| led.iter().filter(|other| *other == node).count())
    }

    /// Calls `act` on each of these nodes.
    ///
    /// # Errors
    /// The first error that `act` returns.
    pub async fn each(
        &self,
        numbers: &[u64],
        mut act: impl FnMut(&mut Node) -> Result<(), String>,
    ) -> Result<(), String> {
        let mut cluster = self.cluster().await;
        for number in numbers {
            cluster.nodes.get_mut(number).map_or(Ok(()), &mut act)?;
        }
        Ok(())
    }

    /// Waits until the processes of these nodes have exited.
    ///
    /// # Errors
    /// If one is still running at the deadline.
    pub async fn ended(&self, numbers: &[u64]) -> Result<(), String> {
        let until = Instant::now() + WITHIN;
        for number in numbers {
            loop {
                let mut cluster = self.cluster().await;
                let Some(node) = cluster.nodes.get_mut(number) else { break };
                if !node.is_running() {
                    break;
                }
                if Instant::now() > until {
                    return Err(format!(
                        "node {number} has not ended after {WITHIN:?}\n{}",
                        node.log_tail(20)
                    ));
                }
                drop(cluster);
                sleep(ASK_EVERY / 4).await;
            }
        }
        Ok(())
    }

    /// Sends SIGKILL to all these nodes at once, and waits until they have exited.
    ///
    /// # Errors
    /// If a signal cannot be sent or a process does not exit.
    pub async fn kill(&self, numbers: &[u64]) -> Result<(), String> {
        self.each(numbers, Node::kill).await?;
        self.ended(numbers).await
    }

    /// Waits until a node reports that it is ready. The deadline is reset whenever the node reports
    /// a different missing replica, because a wiped node receives its replicas one at a time, and a
    /// long run has over a hundred partitions.
    ///
    /// # Errors
    /// If its process exits first or the deadline passes. The message includes the end of its log.
    pub async fn ready(&self, number: u64) -> Result<(), String> {
        let mut until = Instant::now() + WITHIN;
        let mut reasons = BTreeSet::new();
        loop {
            let Some(http) = self.cluster().await.nodes.get(&number).map(|node| node.http.clone())
            else {
                return Ok(());
            };
            let said = match processes::get(&http, "/readyz").await {
                Ok((200, _)) => return Ok(()),
                Ok((code, body)) => format!("/readyz said {code}: {body}"),
                Err(error) => format!("/readyz: {error}"),
            };
            if said.contains(LACKS_REPLICA) && reasons.insert(said.clone()) {
                until = Instant::now() + WITHIN;
            }
            let mut cluster = self.cluster().await;
            let Some(node) = cluster.nodes.get_mut(&number) else { return Ok(()) };
            let ended = !node.is_running();
            if ended || Instant::now() > until {
                let what = if ended {
                    "has ended".to_owned()
                } else {
                    format!("is not ready after {WITHIN:?}: {said}")
                };
                return Err(format!("node {number} {what}\n{}", node.log_tail(20)));
            }
            drop(cluster);
            sleep(ASK_EVERY).await;
        }
    }

    /// Starts these nodes, and waits until they are ready.
    ///
    /// # Errors
    /// If a node cannot be started or does not become ready.
    pub async fn start(&self, numbers: &[u64]) -> Result<(), String> {
        self.each(numbers, Node::start).await?;
        for number in numbers {
            self.ready(*number).await?;
        }
        Ok(())
    }

    /// Restarts a node if it has exited or keeps failing its liveness probe, as an operator would
    /// once the cause is fixed. Returns whether a restart was necessary.
    ///
    /// # Errors
    /// If the node does not become ready.
    pub async fn mend(&self, number: u64) -> Result<bool, String> {
        let until = Instant::now() + UNWELL_MAX;
        loop {
            let (runs, http) = {
                let mut cluster = self.cluster().await;
                let Some(node) = cluster.nodes.get_mut(&number) else { return Ok(false) };
                (node.is_running(), node.http.clone())
            };
            if runs && matches!(processes::get(&http, "/livez").await, Ok((200, _))) {
                return self.ready(number).await.map(|()| false);
            }
            if !runs || Instant::now() > until {
                self.kill(&[number]).await?;
                return self.start(&[number]).await.map(|()| true);
            }
            sleep(ASK_EVERY).await;
        }
    }
}
