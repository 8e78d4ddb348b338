//! Keeps a node from serving until its cluster has reached the floor (`Level::OLDEST`), so that no
//! other code checks an older level.
//!
//! ```text
//!   an older data directory opens as it is ── replays its log, votes, reports its status, lets members be removed
//!        ├─ all members know the floor ──> the level rises through Raft (`level`) ──> calls and background writes begin
//!        ├─ a member is silent ──────────> the node waits until that member is started or removed
//!        └─ a member is too old ─────────> the node stops
//! ```
//!
//! **Invariant:** until the level has risen, the node stores nothing that keeps its former program
//! from opening the directory. Marking the directory at the start would lock that program out, and
//! could stop a cluster that was healthy.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki_client::admin::NodeStatus;
use kontiki_types::{CallError, Level, PartitionMap};
use tokio::time::{sleep, timeout};

use crate::cluster::members::changes;
use crate::state::Cause;
use crate::state::this_node::ThisNode;

/// The pause between two rounds of asking the members.
const ASK_EVERY: Duration = Duration::from_millis(250);
/// How long a call waits for this node to record a level that its cluster has reached.
const RECORDED_WITHIN: Duration = Duration::from_millis(400);

/// Says why a node with this map does not use the floor yet.
pub(crate) fn why_not_reached(map: &PartitionMap) -> String {
    if map.partitions.is_empty() {
        "the node has no map yet".to_owned()
    } else if map.level < Level::OLDEST {
        map.level.below_floor()
    } else {
        format!("the node has not recorded cluster level {} in its data directory", map.level)
    }
}

/// Says that a node does not know the floor, and what to do.
pub(crate) fn too_old(status: &NodeStatus) -> String {
    let NodeStatus { node, version, known_level, .. } = status;
    let floor = Level::OLDEST;
    format!(
        "{} at {} (version {version}) knows only cluster level {known_level}, and this version \
         needs {floor}; stop all nodes and start them with this version, or upgrade one release at \
         a time, without a level_max, until the cluster is at level {floor}",
        node.id, node.addr
    )
}

/// Refuses a call to a node below the floor, unless the node is about to reach it.
pub(crate) async fn admit(this: &ThisNode, within: Duration) -> Result<(), CallError> {
    let map = this.map.current();
    let is_due = map.level >= Level::OLDEST && !this.standing.is_excluded();
    if is_due && timeout(within.min(RECORDED_WITHIN), this.own.floor_reached()).await.is_ok() {
        return Ok(());
    }
    Err(CallError::unavailable(this.standing.fault().unwrap_or_else(|| why_not_reached(&map))))
}

/// Stops this node if a member keeps the cluster below the floor. Returns once the node has reached
/// the floor, or is excluded.
pub(crate) async fn stop_beside_old_members(this: ThisNode) {
    while !this.level.allows(Level::OLDEST) && !this.standing.is_excluded() {
        let map = this.map.current();
        // A cluster that has reached the floor refuses the old member instead.
        let mut answers = FuturesUnordered::new();
        for member in
            map.nodes.iter().filter(|node| node.state.is_member() && map.level < Level::OLDEST)
        {
            answers.push(changes::answer(&this, member));
        }

        while let Some(answer) = answers.next().await {
            if let Some(old) = answer.filter(|status| status.known_level < Level::OLDEST) {
                let why = format!(
                    "{}; the former version can still open this data directory",
                    too_old(&old)
                );
                return this.standing.exclude(Cause::Lost, why);
            }
        }
        sleep(ASK_EVERY).await;
    }
}
