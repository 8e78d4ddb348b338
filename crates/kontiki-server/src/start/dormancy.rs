//! Decides when a node is dormant. `kontiki_raft::Dormancy` says what that means for its loops.

use std::time::Duration;

use kontiki_raft::Group;
use tokio::time::sleep;

use crate::state::this_node::ThisNode;

/// A node becomes dormant one to two of these periods after its last call.
const REVIEW_EVERY: Duration = Duration::from_secs(30);

/// Runs until the node stops. A node that was given the addresses of others keeps asking them, and
/// so is never dormant.
pub(super) async fn run(this: ThisNode, configured_addrs: Vec<String>) {
    while configured_addrs.is_empty() {
        sleep(REVIEW_EVERY).await;
        let is_at_rest = this.map.others(this.node).is_empty()
            && this.standing.is_ready()
            && this.replicas.all().iter().all(Group::is_resting);
        this.dormancy.review(is_at_rest);
    }
}
