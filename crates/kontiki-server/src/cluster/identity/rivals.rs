//! Keeps asking who runs at the addresses of this node's options and of its cluster's members, and acts on [`decide`]. Members
//! that start without their volumes can create a second cluster, and a copied directory can be started twice. Neither need be
//! visible when a node starts.
//!
//! A member that answers pings has proved its identity, so a healthy cluster asks nothing.
//!
//! **Invariant:** nothing is deleted. A node that yields moves its data aside.

mod reverted;

use std::collections::BTreeSet;
use std::time::Duration;

use kontiki_types::problem::{Problem, Severity, code};
use kontiki_types::{Level, PartitionId, Version};
use tokio::time::sleep;

use crate::cluster::identity::belonging::{Answer, Content, Decision, Holding, Stage, ask_all, decide};
use crate::directory::readmitted::Readmitted;
use crate::state::Cause;
use crate::state::status;
use crate::state::this_node::ThisNode;

/// The timeout of a request to a member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between rounds.
const ASK_EVERY: Duration = Duration::from_secs(2);
/// The pause while some member has never been part of the cluster. Each write until then makes it harder to undo an accident.
const ASK_SOON: Duration = Duration::from_millis(500);

/// Runs until the node stops, or no longer takes part in its cluster.
pub(crate) async fn watch(this: ThisNode, configured: Vec<String>) {
    let watching = async {
        while !this.standing.is_excluded() {
            look(&this, &configured).await;
            let map = this.map.current();
            let is_complete = map.nodes.iter().all(|node| node.store.is_some() || !node.state.is_member());
            sleep(if is_complete { ASK_EVERY } else { ASK_SOON }).await;
        }
    };
    let watching_copies = async {
        let mut reverted = reverted::Reverted::default();
        while !this.standing.is_excluded() {
            sleep(ASK_EVERY).await;
            reverted.look(&this).await;
        }
        this.problems.note("reverted", None);
    };
    futures::future::join(watching, watching_copies).await;
}

async fn look(this: &ThisNode, configured: &[String]) {
    let map = this.map.current();
    let pinged = this.peers.answered();
    let members = || map.nodes.iter().filter(|node| node.state.is_member() && node.id != this.node);
    let proven: Vec<_> = members().filter(|node| pinged.get(&node.id) == Some(&true)).map(|node| node.addr.clone()).collect();
    let doubtful: BTreeSet<_> =
        members().map(|node| &node.addr).chain(configured).filter(|addr| !proven.contains(addr)).cloned().collect();
    let own = (!doubtful.is_empty()).then(|| Answer::new(&this.own.info().addr, &status::now(this), &map));
    let Some(own) = own.filter(|own| own.stage >= Stage::HadMap) else { return this.problems.note("rivals", None) };

    let mut others = ask_all(&this.network.dial, &Vec::from_iter(doubtful), REQUEST_TIMEOUT).await;
    if others.iter().any(|other| other.cluster != own.cluster) {
        others.extend(ask_all(&this.network.dial, &proven, REQUEST_TIMEOUT).await);
    }

    match decide(Holding::Data(&own), &others) {
        Decision::Serve { rivals, strangers } => this.problems.note("rivals", problems(&own, &rivals, &strangers)),
        Decision::Yield(rival) => {
            // The other members decide only while all respond, so stay until they have asked too.
            sleep(3 * ASK_SOON).await;
            let peers = ask_all(&this.network.dial, &proven, REQUEST_TIMEOUT).await;
            if peers.iter().all(|peer| peer.cluster != own.cluster || peer.content != Content::Written) {
                yield_to(this, rival).await;
            }
        }
        stop => {
            if let Some(why) = stop.why_stop() {
                this.standing.exclude(Cause::Rejected, why.clone());
                this.standing.exclude(Cause::Lost, why);
            }
        }
    }
}

fn problems(own: &Answer, rivals: &[&Answer], strangers: &[&Answer]) -> Vec<Problem> {
    let of_rivals = (!rivals.is_empty()).then(|| {
        let addrs = rivals.iter().map(|rival| rival.addr.as_str()).collect::<Vec<_>>().join(", ");
        let summary =
            format!("the members form two clusters with different data: this one ({}), and another at {addrs}", own.cluster);
        let remedy = "choose one; stop the nodes of the other, move their data directories away, and start them with the volumes \
                      that they had in the chosen cluster; if those are lost, and the chosen cluster lists no-majority, follow that \
                      problem's remedy; otherwise start them with empty directories";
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
    let Some((groups, dir)) = this.replicas.groups().zip(this.disk.dir()) else { return };
    let why =
        format!("this node has created an empty cluster while the member at {} was silent, which has an older one", rival.addr);

    // The release that a lower limit keeps a rollback open for does not know the file READMITTED.
    if this.level.known() < Level::MEMBERSHIP {
        let why = format!("{why}; mount its volume, or empty the data directory of this node and start it again");
        return this.standing.exclude(Cause::Lost, why);
    }

    let replicas = groups.all();
    groups.shutdown().await;
    let data = replicas.iter().filter(|group| group.partition() != PartitionId::SYSTEM);
    // An entry that is not applied here may be an acknowledged write.
    if data.map(|group| group.status()).any(|now| now.clock > Version::ZERO || now.last_next > now.applied_next.max(1)) {
        let why = format!("{why}; a write may have arrived as it stopped, so start this node again, and choose");
        return this.standing.exclude(Cause::StartsAgain, why);
    }

    let node = this.node;
    let store = this.own.identity().store;
    let members = vec![rival.addr.clone()];
    let next = Readmitted { node, store, cluster: rival.cluster, cluster_name: rival.cluster_name.clone(), members };
    match this.disk.blocking(move || next.keep(dir.as_ref())).await.map_err(Into::into).flatten() {
        Ok(()) => this.standing.exclude(Cause::StartsAgain, format!(
            "{why}; start this node again, and it joins that cluster once that has a majority; if its volume was not mounted, mount it; \
             if most volumes are lost, follow docs/operate/repair.md#a-majority-is-lost"
        )),
        Err(error) => this.standing.exclude(Cause::Lost, format!("{why}; {error}")),
    }
}
