//! Keeps asking who runs at the addresses of this node's options and of its cluster's members, and
//! who pings it from another cluster, and acts on [`decide`]. A node that starts without its volume
//! while it is cut off can create a second cluster, and a copied directory can be started twice.
//! Neither need be visible when a node starts.
//!
//! A member that answers pings has proved its identity, so a healthy cluster asks nothing.

mod reverted;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kontiki_client::Dial;
use kontiki_types::address::canonical;
use kontiki_types::problem::{Problem, Severity, code};
use kontiki_types::{Error, ErrorKind};
use tokio::time::timeout;

use crate::cluster::identity::belonging::{Answer, Decision, Holding, Stage, ask_all, decide};
use crate::directory;
use crate::state::Cause;
use crate::state::status;
use crate::state::this_node::ThisNode;

/// The timeout of a request to a member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between rounds.
const ASK_EVERY: Duration = Duration::from_secs(2);

/// Runs until the node stops, or no longer takes part in its cluster.
pub(crate) async fn watch(this: ThisNode, configured: Vec<String>) {
    let watching = async {
        while !this.standing.is_excluded() {
            look(&this, &configured).await;
            this.dormancy.pause(ASK_EVERY).await;
        }
    };
    let watching_copies = async {
        let mut reverted = reverted::Reverted::default();
        while !this.standing.is_excluded() {
            this.dormancy.pause(ASK_EVERY).await;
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
    let proven: Vec<_> = members()
        .filter(|node| pinged.get(&node.id) == Some(&true))
        .map(|node| node.addr.clone())
        .collect();
    let doubtful: BTreeSet<_> = members()
        .map(|node| &node.addr)
        .chain(configured)
        .filter(|addr| !proven.contains(addr))
        .cloned()
        .collect();
    let mut unlisted = this.peers.foreign.addrs();
    unlisted.retain(|addr| !doubtful.contains(addr));
    let own = (!doubtful.is_empty() || !unlisted.is_empty()).then(|| Answer {
        is_restored: this.own.identity().is_restored(),
        ..Answer::new(&this.own.info().addr, &status::now(this), &map)
    });
    let Some(own) = own.filter(|own| own.stage >= Stage::HadMap) else {
        return this.problems.note("rivals", None);
    };

    let mut others = ask_all(&this.network.dial, &Vec::from_iter(doubtful), REQUEST_TIMEOUT).await;
    let senders = ask_all(&this.network.dial, &unlisted, REQUEST_TIMEOUT).await;
    others.extend(
        senders.into_iter().filter(|sender| sender.cluster != own.cluster && sender.claims(&own)),
    );

    match decide(Holding::Data(&own), &others) {
        Decision::Serve { rivals, strangers } => {
            this.problems.note("rivals", problems(&own, &rivals, &strangers))
        }
        // The process stays up, because the other cluster may be silent at its next start.
        Decision::StopAsMistaken(larger) => {
            remember(this, larger, &own.addr).await;
            this.standing.exclude(Cause::Rejected, why_mistaken(larger));
        }
        stop => {
            if let Some(why) = stop.why_stop() {
                this.standing.exclude(Cause::Rejected, why.clone());
                this.standing.exclude(Cause::Lost, why);
            }
        }
    }
}

/// Stores the addresses of a larger cluster for [`check_remembered`].
async fn remember(this: &ThisNode, larger: &Answer, own_addr: &str) {
    let Some(dir) = this.disk.dir() else { return };
    let addrs: Vec<_> = larger.members.keys().filter(|addr| *addr != own_addr).cloned().collect();
    let kept = this.disk.blocking(move || directory::rivals::keep(dir.as_ref(), &addrs));
    if !matches!(timeout(REQUEST_TIMEOUT, kept).await, Ok(Ok(Ok(())))) {
        tracing::warn!("the other cluster is not recorded, so a restart would serve for a moment");
    }
}

/// Fails if a larger cluster that has stopped this lone founder before still has a member at its
/// address. Otherwise each restart would take writes until that cluster's next ping.
pub(crate) async fn check_remembered(
    dial: &Arc<dyn Dial>,
    remembered: &[String],
    own_addr: &str,
) -> Result<(), Error> {
    let answers = ask_all(dial, remembered, REQUEST_TIMEOUT).await;
    match answers.iter().find(|other| other.is_larger_with(&canonical(own_addr))) {
        Some(larger) => Err(Error::new(ErrorKind::Storage, why_mistaken(larger))),
        None => Ok(()),
    }
}

fn why_mistaken(Answer { addr, cluster, .. }: &Answer) -> String {
    format!(
        "there are two clusters: this node has created one alone, but the larger cluster \
         {cluster} of {addr} has a member at its address, so it does not serve; start it with \
         that member's volume, or with an empty directory if that is lost; to keep this node's \
         data instead, stop the other cluster and restart this node, or start it on another port"
    )
}

fn problems(own: &Answer, rivals: &[&Answer], strangers: &[&Answer]) -> Vec<Problem> {
    let of_rivals = (!rivals.is_empty()).then(|| {
        let addrs = rivals.iter().map(|rival| rival.addr.as_str()).collect::<Vec<_>>().join(", ");
        let summary = format!(
            "the members form two clusters with different data: this one ({}), and another at \
             {addrs}",
            own.cluster
        );
        let remedy = "choose one; stop the nodes of the other, move their data directories away, \
                      and start them with the volumes that they had in the chosen cluster; if \
                      those are lost, and the chosen cluster lists no-majority, follow that \
                      problem's remedy; otherwise start them with empty directories";
        Problem::new(code::TWO_CLUSTERS, Severity::Critical, summary, remedy)
    });
    let of_stranger = |stranger: &&Answer| {
        let summary = format!(
            "{} is listed as a member, but is in the unrelated cluster {}",
            stranger.addr, stranger.cluster
        );
        Problem::new(
            code::FOREIGN_NODE,
            Severity::Warning,
            summary,
            "correct --members or --join, or stop that node",
        )
    };
    of_rivals.into_iter().chain(strangers.iter().map(of_stranger)).collect()
}
