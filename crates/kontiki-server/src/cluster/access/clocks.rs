//! Reads the members' wall clocks, so that one wrong clock cannot shorten the time in which a
//! namespace can be undeleted.

use std::time::Duration;

use futures::future::join_all;
use kontiki_client::rpc::request::GetProblems;

use crate::state::this_node::ThisNode;

/// The timeout of a request to a member.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(300);

/// Returns the time from which a grace period counts: this node's, unless most clocks that can be
/// read are ahead of it.
pub(crate) async fn period_start_ms(this: &ThisNode) -> u64 {
    let clocks = read(this).await;
    clocks[clocks.len() / 2].max(this.wall_ms())
}

/// Returns the latest time that this node's clock and those of a majority of the members that
/// answer have reached.
pub(crate) async fn reached_ms(this: &ThisNode) -> u64 {
    let clocks = read(this).await;
    clocks[(clocks.len() - 1) / 2].min(this.wall_ms())
}

/// Returns the clocks of the members that answer, in ascending order. This node's is always among
/// them.
async fn read(this: &ThisNode) -> Vec<u64> {
    let map = this.map.current();
    let within = this.network.allow(REQUEST_TIMEOUT, 3);
    let mut asked = Vec::new();
    for node in map.nodes.iter().filter(|node| node.state.is_member() && node.id != this.node) {
        asked.push(async move {
            Some(this.network.ask(&node.addr, GetProblems, within).await.ok()?.wall_ms)
        });
    }

    let mut clocks: Vec<u64> = join_all(asked).await.into_iter().flatten().collect();
    clocks.push(this.wall_ms());
    clocks.sort_unstable();
    clocks
}
