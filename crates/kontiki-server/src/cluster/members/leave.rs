//! A node's request to be decommissioned, and its wait until the cluster no longer needs it.
//!
//! ```text
//!   Active ── asks until the others have room for its replicas ── Leaving ── the placement driver moves them ── Gone
//! ```
//!
//! The leader of the system partition decides the requests one at a time, so two nodes cannot count
//! on the same replacement.
//!
//! The node records its [`Departure`], so that a later start on its directory may join again.
//!
//! **Invariant:** only the node's state ends the wait. A map that lists no replica here may be
//! older than a move to this node.

use std::time::Duration;

use kontiki_client::Client;
use kontiki_types::{Error, ErrorKind, NodeState, PartitionMap};
use tokio::time::{sleep, timeout};

use crate::directory::departure::Departure;
use crate::state::this_node::ThisNode;

/// The pause after a refused request. Each request makes the leader poll all members.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// The timeout of one request, with its retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the node waits for its disk to record the departure. A node with a failing disk must be
/// able to leave too.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval at which the node reads its copy of the map.
const POLL_EVERY: Duration = Duration::from_millis(50);

/// One call of [`run`].
struct Leave<'a> {
    this: &'a ThisNode,
    client: Client,
    /// Why the cluster has not accepted the request, or `None` once it has.
    obstacle: Option<String>,
    has_asked: bool,
}

/// Decommissions this node, and waits until it is no longer a member.
pub(crate) async fn run(this: &ThisNode, client: &Client, within: Duration) -> Result<(), Error> {
    let client = client.with_timeout(this.network.allow(REQUEST_TIMEOUT, 6));
    let mut leave = Leave {
        this,
        client,
        obstacle: Some("the cluster has not answered its request".to_owned()),
        has_asked: false,
    };

    let waited = timeout(within, leave.until_gone()).await;
    waited.unwrap_or_else(|_| Err(leave.timed_out(within)))
}

impl Leave<'_> {
    async fn until_gone(&mut self) -> Result<(), Error> {
        let node = self.this.node;
        loop {
            let map = self.this.map.current();
            match map.node(node).map(|own| own.state) {
                Some(NodeState::Gone) => {
                    self.record(Departure::Completed { members: self.this.map.others(node) }).await;
                    return Ok(());
                }
                Some(NodeState::Lost) => return Ok(()),
                Some(NodeState::Leaving) => {
                    // The cluster may have accepted a request whose response was lost.
                    if self.obstacle.take().is_some() && self.has_asked {
                        self.record(Departure::Begun).await;
                    }
                }
                Some(NodeState::Active) | None => {}
            }
            self.check_running()?;

            if self.obstacle.is_some() {
                self.request(&map).await;
            }
            sleep(if self.obstacle.is_some() { ASK_EVERY } else { POLL_EVERY }).await;
        }
    }

    fn check_running(&self) -> Result<(), Error> {
        let node = self.this.node;
        if self.this.stopping.is_cancelled() {
            return Err(Error::new(
                ErrorKind::Stopped,
                format!("{node} was stopped before it had left; start it again first"),
            ));
        }
        if self.this.standing.is_excluded() {
            let why = self.this.standing.fault().unwrap_or_default();
            return Err(Error::new(
                ErrorKind::Storage,
                format!("{node} cannot hand over its replicas: {why}"),
            ));
        }
        Ok(())
    }

    /// Asks the cluster once, and logs the outcome if it is new.
    async fn request(&mut self, map: &PartitionMap) {
        let node = self.this.node;
        // A process on a copy of the data directory must not decommission the original.
        let obstacle = match self.this.standing.check_verified(map) {
            Ok(()) => self.client.decommission(node).await.err().map(|error| error.to_string()),
            Err(error) => Some(error.to_string()),
        };

        match &obstacle {
            None => tracing::info!(
                %node,
                "the node is leaving, and its replicas are moved to other nodes"
            ),
            Some(why) if obstacle != self.obstacle => {
                tracing::info!(%node, why, "the node cannot leave yet; retrying")
            }
            Some(_) => {}
        }
        self.obstacle = obstacle;
        self.has_asked = true;

        if self.obstacle.is_none() {
            self.record(Departure::Begun).await;
        }
    }

    /// Records the progress in the data directory. Only a departure that this node has begun is
    /// recorded as completed.
    async fn record(&self, departure: Departure) {
        let Some(dir) = self.this.disk.dir().filter(|_| !self.this.standing.is_lost()) else {
            return;
        };
        let store = self.this.own.identity().store;
        let recording = self.this.disk.blocking(move || {
            let is_own =
                departure == Departure::Begun || Departure::read(dir.as_ref(), store).is_some();
            if is_own { departure.keep(dir.as_ref(), store) } else { Ok(()) }
        });

        if !matches!(timeout(RECORD_TIMEOUT, recording).await, Ok(Ok(Ok(())))) {
            tracing::warn!(
                "the disk has not recorded that this node leaves, so its directory may need a \
                 readmission to return"
            );
        }
    }

    fn timed_out(&self, within: Duration) -> Error {
        let node = self.this.node;
        let why = self.obstacle.clone().unwrap_or_else(|| {
            let map = self.this.map.current();
            let held = map
                .partitions
                .iter()
                .filter(|partition| partition.replica_on(node).is_some())
                .count();
            format!("its decommission goes on (replicas still to move: {held}); allow more time")
        });
        Error::new(
            ErrorKind::Unavailable,
            format!("{node} has not left after {} ms: {why}", within.as_millis()),
        )
    }
}
