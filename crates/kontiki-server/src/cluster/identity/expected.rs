//! Keeps a node from creating a cluster at an address where a living one expects a member. The
//! node's options may name no member of that cluster, as when it has grown from this node. But its
//! members keep pinging the address.
//!
//! ```text
//!   no ping from another cluster, or that cluster has another name ──> this node may create one
//!   a sender answers for its cluster ────────────────────────────────> this node starts again, and joins it
//!   no sender can be asked ──────────────────────────────────────────> this node waits, for as long as the pings go on
//! ```

use std::sync::Arc;
use std::time::Duration;

use crate::base::env::DataDir;
use crate::cluster::identity::belonging::{Answer, Stage, ask_all};
use crate::directory::readmitted::Readmitted;
use crate::state::Cause;
use crate::state::foreign_pings::ForeignSender;
use crate::state::this_node::ThisNode;

/// The timeout of a request to a sender.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Who expects a member at this node's address.
pub(super) enum Expected {
    ByNobody,
    /// The cluster of a sender that has told no address, or does not answer there.
    ByUnknown(ForeignSender),
    By(Box<Answer>),
}

/// Asks the recent senders of foreign pings about their clusters. `cluster_name` is that of the
/// options, and may be empty.
pub(super) async fn look(this: &ThisNode, cluster_name: &str) -> Expected {
    let senders = this.peers.foreign.senders();
    let answers = ask_all(&this.network.dial, &this.peers.foreign.addrs(), REQUEST_TIMEOUT).await;

    let mut expected = Expected::ByNobody;
    for sender in senders {
        let answers = answers.iter().filter(|answer| answer.cluster == sender.cluster);
        match answers.max_by_key(|answer| answer.stage) {
            None => expected = Expected::ByUnknown(sender),
            Some(answer) if answer.stage < Stage::HadMap => {}
            Some(answer) if !cluster_name.is_empty() && answer.cluster_name != cluster_name => {}
            Some(answer) => return Expected::By(Box::new(answer.clone())),
        }
    }
    expected
}

/// Stops this node, which has not opened a replica yet, so that its next start joins the cluster of
/// `member`.
pub(super) async fn join(this: &ThisNode, dir: Arc<dyn DataDir>, member: Answer) {
    let Answer { addr, cluster, cluster_name, members, .. } = member;
    let why = format!(
        "the cluster `{cluster_name}` of {addr} expects a member at this address, so no new \
         cluster is created: start this node again, and it joins that one; for a separate cluster, \
         empty the data directory, and choose another port or cluster name"
    );

    let members = [addr].into_iter().chain(members.into_keys()).collect();
    let next = Readmitted {
        node: this.node,
        store: this.own.identity().store,
        cluster,
        cluster_name,
        members,
    };
    match this.disk.blocking(move || next.keep(dir.as_ref())).await.map_err(Into::into).flatten() {
        Ok(()) => this.standing.exclude(Cause::StartsAgain, why),
        Err(error) => this.standing.exclude(Cause::Lost, error.to_string()),
    }
}
