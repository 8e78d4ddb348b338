//! Keeps asking who runs at the addresses of this node's options and of its cluster's members, and acts on [`decide`]. Members
//! that start without their volumes can create a second cluster, and a copied directory can be started twice. Neither need be
//! visible when a node starts.
//!
//! A member that answers pings has proved its identity, so a healthy cluster asks nothing.
//!
//! **Invariant:** nothing is deleted. A node that yields moves its data aside.

mod decision;
mod reverted;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki_client::{ClientOptions, Dial, Endpoint, NodeStatus};
use kontiki_types::address::canonical;
use kontiki_types::problem::{Problem, Severity, code};
use kontiki_types::{Level, PartitionId, PartitionMap, Version};
use tokio::time::sleep;

use self::decision::{Answer, Content, Decision, decide};
use crate::base::remote::remote;
use crate::cluster::restored::{began_alone, expects};
use crate::directory::readmitted::Readmitted;
use crate::state::this_node::ThisNode;

/// The timeout of a request to a member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between rounds.
const ASK_EVERY: Duration = Duration::from_secs(2);
/// The pause while some member has never been part of the cluster. Each write until then makes it harder to undo an accident.
const ASK_SOON: Duration = Duration::from_millis(500);

/// What a restored node has found at the address of another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rival {
    /// A cluster that was created without the restored node, or is being created, and has taken no write. It will stop.
    Empty,
    /// A cluster that was created without the restored node, and has accepted writes.
    Written,
}

/// Asks the member at `addr` whether it is in a cluster that was created without the member at `own`.
pub(crate) async fn rival_at(dial: &Arc<dyn Dial>, addr: &str, own: &str) -> Option<Rival> {
    let member = remote(dial, addr, None, &ClientOptions::default()).ok()?;
    let status = member.status(REQUEST_TIMEOUT).await.ok().filter(|status| !began_alone(status.cluster))?;
    let map = member.map(REQUEST_TIMEOUT).await.ok()?;
    if is_written(&status) {
        return expects(&map, own).then_some(Rival::Written);
    }
    (map.partitions.is_empty() || expects(&map, own)).then_some(Rival::Empty)
}

/// Returns the message of a restored node that refuses to serve alongside the cluster at `addr`.
pub(crate) fn written_at(addr: &str) -> String {
    format!(
        "this node was restored, but the other members have created a new cluster without it, which has taken writes at {addr}; to \
         keep the restored data, stop the other members, empty their data directories, and start this node before them; to keep the \
         new cluster, empty the data directory of this node"
    )
}

/// Returns the message of a process whose data directory is in use at `addr`.
pub(crate) fn copy_at(addr: &str) -> String {
    format!(
        "the node at {addr} runs on a copy of this data directory, or on its original; keep one of the two; move the other away, \
         because it may hold writes of its own, and start that machine with an empty directory"
    )
}

/// Runs until the node stops, or no longer takes part in its cluster.
pub(crate) async fn watch(this: ThisNode, configured: Vec<String>) {
    let watching = async {
        while !this.is_excluded() {
            look(&this, &configured).await;
            let map = this.map_copy().current();
            let is_complete = map.nodes.iter().all(|node| node.store.is_some() || !node.state.is_member());
            sleep(if is_complete { ASK_EVERY } else { ASK_SOON }).await;
        }
    };
    let watching_copies = async {
        let mut reverted = reverted::Reverted::default();
        while !this.is_excluded() {
            sleep(ASK_EVERY).await;
            reverted.look(&this).await;
        }
        this.note_problems("reverted", None);
    };
    this.stopping().run_until_cancelled(futures::future::join(watching, watching_copies)).await;
}

async fn look(this: &ThisNode, configured: &[String]) {
    let (map, pinged) = (this.map_copy().current(), this.round_trips().answered());
    let members = || map.nodes.iter().filter(|node| node.state.is_member() && node.id != this.node());
    let proven: BTreeSet<_> = members().filter(|node| pinged.get(&node.id) == Some(&true)).map(|node| &node.addr).collect();
    let doubtful: BTreeSet<_> =
        members().map(|node| &node.addr).chain(configured).filter(|addr| !proven.contains(addr)).collect();
    let own = if doubtful.is_empty() { None } else { answer(&this.info().addr, this.now(), &map) };
    let Some(own) = own else { return this.note_problems("rivals", None) };
    let mut others = ask(this, doubtful).await;
    if others.iter().any(|other| other.cluster != own.cluster) {
        others.extend(ask(this, proven.clone()).await);
    }
    match decide(&own, &others) {
        Decision::Serve { rivals, strangers } => this.note_problems("rivals", problems(&own, &rivals, &strangers)),
        Decision::StopAsCopy(original) => this.note_lost(copy_at(&original.addr)),
        Decision::StopAsRestored(rival) => this.note_lost(written_at(&rival.addr)),
        Decision::Yield(rival) => {
            // The other members decide only while all respond, so stay until they have asked too.
            sleep(3 * ASK_SOON).await;
            if ask(this, proven).await.iter().all(|peer| peer.cluster != own.cluster || peer.content != Content::Written) {
                yield_to(this, rival).await;
            }
        }
    }
}

async fn ask(this: &ThisNode, addrs: BTreeSet<&String>) -> Vec<Answer> {
    let mut asked = Vec::new();
    for addr in addrs {
        asked.push(async move {
            let node = remote(this.dial(), addr, None, &ClientOptions::default()).ok()?;
            let status = node.status(REQUEST_TIMEOUT).await.ok()?;
            // A copy that its cluster has refused serves nothing, and must not stop the original.
            if status.fault.is_some() && status.node.store == Some(this.identity().store) {
                return None;
            }
            answer(addr, status, &node.map(REQUEST_TIMEOUT).await.ok()?)
        });
    }
    join_all(asked).await.into_iter().flatten().collect()
}

/// Returns `None` for a node that is still waiting to create a cluster.
fn answer(addr: &str, status: NodeStatus, map: &PartitionMap) -> Option<Answer> {
    let data = || status.partitions.iter().filter(|replica| replica.id != PartitionId::SYSTEM);
    if map.partitions.is_empty() && data().next().is_none() && status.cluster_level == Level::FIRST {
        return None;
    }
    let placed = map.partitions.iter().filter(|one| one.replica_on(status.node.id).is_some()).count();
    let is_settled = !map.partitions.is_empty()
        && status.partitions.len() >= placed
        && data().all(|replica| replica.fault.is_none() && replica.applied_index == replica.last_index);
    let content = match (is_written(&status), is_settled) {
        (true, _) => Content::Written,
        (false, true) => Content::Empty,
        (false, false) => Content::Unknown,
    };
    let members =
        map.nodes.iter().filter(|node| node.state.is_member()).map(|node| (canonical(&node.addr), node.store.is_some()));
    let written = data().map(|replica| replica.clock).max().unwrap_or_default();
    let NodeStatus { node, cluster, cluster_name, uptime_ms, .. } = status;
    let (addr, nonce, members) = (canonical(addr), node.incarnation.nonce, members.collect());
    Some(Answer { addr, cluster, cluster_name, store: node.store, nonce, uptime_ms, written, content, members })
}

fn problems(own: &Answer, rivals: &[&Answer], strangers: &[&Answer]) -> Vec<Problem> {
    let of_rivals = (!rivals.is_empty()).then(|| {
        let addrs = rivals.iter().map(|rival| rival.addr.as_str()).collect::<Vec<_>>().join(", ");
        let summary =
            format!("the members form two clusters with different data: this one ({}), and another at {addrs}", own.cluster);
        let remedy = "choose one; stop the nodes of the other, move their data directories away, and start them with the volumes \
                      that they had in the chosen cluster, or else with empty directories";
        Problem::new(code::TWO_CLUSTERS, Severity::Critical, summary, remedy)
    });
    let of_stranger = |stranger: &&Answer| {
        let summary = format!("{} is listed as a member, but is in the unrelated cluster {}", stranger.addr, stranger.cluster);
        Problem::new(code::FOREIGN_NODE, Severity::Warning, summary, "correct --members or --join, or stop that node")
    };
    of_rivals.into_iter().chain(strangers.iter().map(of_stranger)).collect()
}

/// Stops this node, so that its next start joins the rival's cluster.
async fn yield_to(this: &ThisNode, rival: &Answer) {
    let Some((groups, dir)) = this.groups().zip(this.dir()) else { return };
    let why =
        format!("this node has created an empty cluster while the member at {} was silent, which has an older one", rival.addr);
    // The release that a lower limit keeps a rollback open for does not know the file READMITTED.
    if this.level().known() < Level::MEMBERSHIP {
        return this.note_lost(format!("{why}; mount its volume, or empty the data directory of this node and start it again"));
    }
    let replicas = groups.all();
    groups.shutdown().await;
    let data = replicas.iter().filter(|group| group.partition() != PartitionId::SYSTEM);
    // An entry that is not applied here may be an acknowledged write.
    if data.map(|group| group.status()).any(|now| now.clock > Version::ZERO || now.last_next > now.applied_next.max(1)) {
        return this
            .note_start_again(format!("{why}; a write may have arrived as it stopped, so start this node again, and choose"));
    }
    let (node, store, members) = (this.node(), this.identity().store, vec![rival.addr.clone()]);
    let next = Readmitted { node, store, cluster: rival.cluster, cluster_name: rival.cluster_name.clone(), members };
    match this.blocking(move || next.keep(dir.as_ref())).await.map_err(Into::into).flatten() {
        Ok(()) => this.note_start_again(format!(
            "{why}; start this node again, and it joins that cluster once that has a majority; if its volume was not mounted, mount it"
        )),
        Err(error) => this.note_lost(format!("{why}; {error}")),
    }
}

/// Whether a node has applied a write of a client. Reads leave the clock of a new partition at zero.
fn is_written(status: &NodeStatus) -> bool {
    status.partitions.iter().any(|partition| partition.id != PartitionId::SYSTEM && partition.clock > Version::ZERO)
}
