//! Decides whether this node may give callers its map, or forward their calls. A copy of a data
//! directory holds the addresses of the original's cluster, so a copy that did either would lead
//! its callers to that cluster.
//!
//! ```text
//!   the directory is new ────────────────────────────────────────────────> verified
//!   this node's address in the map leads to this process ────────────────> verified
//!                                  to another process on the same store ─> rejected
//!                                  nowhere, as after a move or behind NAT ─> verified once the cluster has registered this start
//! ```
//!
//! The check needs no quorum unless the node has moved, so `doctor` works during an outage.
//!
//! A node also withholds its map from other processes while its replica of the system partition may
//! hold a minority's history.

use std::sync::Arc;
use std::time::Duration;

use kontiki_types::{CallError, PartitionId, PartitionMap};
use tokio::time::timeout;

use super::{Cause, Standing};

/// The end of every message about a copy of a data directory.
pub(crate) const SNAPSHOT_RECIPES: &str = "to go back to volume snapshots, follow \
    docs/operate/backup.md#restore-volume-snapshots; to make a second cluster of them, \
    docs/operate/backup.md#clone-volume-snapshots";
/// How long a request for the map waits for the first probe. It is shorter than the timeouts of the
/// other nodes' requests.
const PROBE_WAIT_MAX: Duration = Duration::from_millis(500);

impl Standing {
    /// Waits until this node is rejected.
    pub(crate) async fn rejected(&self) {
        // The wait cannot fail, because `self` holds the sender.
        let _ =
            self.verification.subscribe().wait_for(|()| self.has(Cause::Rejected)).await.map(drop);
    }

    /// Returns whether this process is known to be the node that `map` lists.
    pub(crate) fn is_verified(&self, map: &PartitionMap) -> bool {
        if self.own.start.is_new || map.partitions.is_empty() {
            return true;
        }
        let Some(addr) = self.own.listed_addr(map) else { return false };
        if addr == self.own.start.listening {
            return true;
        }

        // A recent copy can register its start too, so a registration counts only once a probe has
        // not found the original.
        let is_registered = map
            .node(self.own.node())
            .is_some_and(|listed| listed.incarnation.nonce == self.own.incarnation().nonce);
        match &self.state.read().probe {
            Some((probed, leads_here)) if probed == addr => {
                *leads_here || is_registered || self.own.is_sole_node(map)
            }
            _ => false,
        }
    }

    /// Fails unless this node may lead callers to the addresses in `map`.
    pub(crate) fn check_verified(&self, map: &PartitionMap) -> Result<(), CallError> {
        let is_rejected = self.has(Cause::Rejected);
        if !is_rejected && self.is_verified(map) {
            return Ok(());
        }

        let why = self.exclusion().unwrap_or_else(|| {
            format!(
                "its cluster knows it at {}, and has not confirmed this process yet; if the node \
                 has moved, start a majority of the members; {SNAPSHOT_RECIPES}",
                self.own.listed_addr(map).unwrap_or("no address")
            )
        });
        Err(CallError::unavailable(format!("{} serves no clients: {why}", self.own.node())))
    }

    /// Fails if this node's map may be of another history than the majority's. The other nodes
    /// would merge it into theirs, and delete the replicas that were moved or merged away in that
    /// history.
    pub(super) fn check_map_history(&self) -> Result<(), CallError> {
        let why = match self.replicas.get(PartitionId::SYSTEM) {
            Some(system) if system.has_diverged() => {
                "has diverged from the majority; run `kontiki doctor` at another node"
            }
            Some(system) if system.refuses_leader() => {
                "and its leader have committed different writes; start the missing nodes, so that \
                 a majority decides"
            }
            _ => return Ok(()),
        };
        Err(CallError::unavailable(format!(
            "{} gives out no map: its replica of the system partition {why}; see \
             docs/operate/repair.md#a-replica-has-diverged",
            self.own.node()
        )))
    }

    /// Returns the map for callers, with at least the cluster level that this node has reached.
    /// After a power cut, the system partition's state can show a lower level, and clients would
    /// then refuse calls that the cluster supports.
    pub(crate) fn advertised_map(&self) -> Arc<PartitionMap> {
        let mut map = self.map.current();
        let reached = self.own.level.now();
        if map.level < reached {
            Arc::make_mut(&mut map).level = reached;
        }
        map
    }

    /// Returns the map for a caller in another process.
    pub(crate) async fn verified_map(&self) -> Result<Arc<PartitionMap>, CallError> {
        let map = self.map_once_verified(PROBE_WAIT_MAX).await?;
        self.check_map_history()?;
        Ok(map)
    }

    async fn map_once_verified(&self, wait: Duration) -> Result<Arc<PartitionMap>, CallError> {
        // A caller that does not wait may have no runtime, which a timer needs.
        if !wait.is_zero() && !self.is_verified(&self.map.current()) {
            let mut verification = self.verification.subscribe();
            let probed = verification
                .wait_for(|()| self.has(Cause::Rejected) || self.state.read().probe.is_some());
            // After a timeout, the check below fails.
            let _ = timeout(wait, probed).await.map(drop);
        }

        let mut map = self.advertised_map();
        self.check_verified(&map)?;

        // A sole node needs no confirmation, so its map may still have the address of the directory
        // that it was copied from.
        let addr = &self.own.start.addr;
        let stale =
            map.nodes.iter().position(|node| node.id == self.own.node() && node.addr != *addr);
        if let Some(at) = stale.filter(|_| self.own.is_sole_node(&map)) {
            Arc::make_mut(&mut map).nodes[at].addr.clone_from(addr);
        }
        Ok(map)
    }

    /// Returns the map for a client in this process, which calls this node without using its
    /// address. A map of another history is good enough, because a client takes it only as a hint.
    pub(crate) async fn embedded_map(
        &self,
        time: Duration,
    ) -> Result<Arc<PartitionMap>, CallError> {
        let map = self.advertised_map();
        let is_rejected = self.has(Cause::Rejected);
        if self.own.is_sole_node(&map) && !is_rejected {
            Ok(map)
        } else {
            self.map_once_verified(time.min(PROBE_WAIT_MAX)).await
        }
    }
}
