//! Decides which cluster a node belongs to. [`decide`] is a pure function of what the node holds and of what the nodes at its
//! members' addresses answer. The node asks before it opens its data (`start::joining`), while it waits for a new cluster
//! (`founding`), and for as long as it runs (`rivals`).
//!
//! ```text
//!   it holds nothing
//!       its cluster has registered another directory under its id ───────────────> it joins in that member's place
//!       the list has no ids, and a member is in a cluster of this name ──────────> it joins
//!       a member has a restored cluster ─────────────────────────────────────────> it joins that one
//!       enough members know of no cluster ───────────────────────────────────────> they create one
//!   it holds data
//!       the same directory runs elsewhere, with a newer write, or else longer ───> this process stops
//!       another cluster does not count it as a member (a stranger) ──────────────> reported
//!       another cluster has the same members (a rival)
//!           this cluster was created without that member, and never written ─────> it sets its data aside, and joins
//!           this node is restored and alone, and that cluster is new and written > it stops
//!           otherwise ───────────────────────────────────────────────────────────> reported; the operator chooses
//! ```
//!
//! **Invariant:** a cluster yields only for a member that has never been part of it. A leftover of a replaced cluster therefore
//! cannot stop a cluster that was created with all its members, or one that has been written to.

mod answer;
#[cfg(test)]
mod tests;

use kontiki_types::address::canonical;
use kontiki_types::{ClusterId, NodeId, StoreId};

pub(crate) use self::answer::{Answer, Content, Stage, ask, ask_all};
use crate::directory::cluster_ids::{began_alone, may_be_same};
use crate::state::SNAPSHOT_RECIPES;

/// What a node holds.
#[derive(Clone, Copy)]
pub(crate) enum Holding<'a> {
    Nothing(&'a Applicant),
    /// A directory with an identity, which the starting node has not opened yet.
    Unopened(&'a Unopened),
    /// The node's own answer. It must be from before the others were asked, so that of two copies at least one stops.
    Data(&'a Answer),
}

/// A listed member whose directory has never had a replica.
#[derive(Clone, Debug, Default)]
pub(crate) struct Applicant {
    pub id: NodeId,
    /// The id that is derived from the list, or the final id once that is known.
    pub cluster: ClusterId,
    pub cluster_name: String,
    pub members: Vec<(NodeId, String)>,
    /// The members that would hold the system partition. Empty as long as this node is not ready to create a cluster.
    pub voters: Vec<NodeId>,
    /// Whether the list has no ids. It may then have grown, so that the silent members make up the whole existing cluster.
    pub is_list_plain: bool,
    /// Whether another member has had a cluster to join, even in an earlier run.
    pub has_seen_cluster: bool,
    /// Whether the silent members have had their time to start.
    pub is_late: bool,
}

/// What a starting node knows before it opens its data. All addresses are canonical.
pub(crate) struct Unopened {
    pub addr: String,
    pub cluster: ClusterId,
    pub store: StoreId,
    pub is_restored: bool,
    /// Whether the directory remembers other members. It then finds its cluster whatever runs at the addresses in the options.
    pub has_peers: bool,
    /// Whether empty members may report another cluster id, which they give up once this node serves.
    pub expects_applicants: bool,
}

/// What a node does.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Decision<'a> {
    /// Wait for more answers, or for the map of the cluster that has kept a place for this node.
    Wait,
    /// Create a cluster with these members.
    Create(Vec<&'a Answer>),
    /// Join as a new node, and have the member that this one was removed.
    Replace,
    /// Join a cluster that was created from another list.
    Join,
    JoinRestored(&'a Answer),
    Serve {
        rivals: Vec<&'a Answer>,
        strangers: Vec<&'a Answer>,
    },
    /// Stop, because this is a second process on one store.
    StopAsCopy(&'a Answer),
    /// Stop, because the others have gone on without this restored node.
    StopAsRestored(&'a Answer),
    /// Do not start, because the options name a node of another cluster, and this node would serve alone.
    StopAsMisdirected(&'a Answer),
    /// Set the data aside, and join the other node's cluster.
    Yield(&'a Answer),
}

impl Decision<'_> {
    /// Returns the message with which a second process or a restored node stops.
    pub(crate) fn why_stop(&self) -> Option<String> {
        match self {
            Self::StopAsCopy(Answer { addr, .. }) => Some(format!(
                "the node at {addr} runs on a copy of this data directory, or on its original; keep one of the two; move the other \
                 away, because it may hold writes of its own, and start that machine with an empty directory; {SNAPSHOT_RECIPES}"
            )),
            Self::StopAsRestored(Answer { addr, .. }) => Some(format!(
                "this node was restored, but the other members have created a new cluster without it, which has taken writes at \
                 {addr}; to keep the restored data, stop the other members, empty their data directories, and start this node \
                 before them; to keep the new cluster, empty the data directory of this node"
            )),
            _ => None,
        }
    }
}

/// Decides what a node does. `others` has at most one answer for each address.
pub(crate) fn decide<'a>(holding: Holding<'_>, others: &'a [Answer]) -> Decision<'a> {
    match holding {
        Holding::Nothing(own) => as_applicant(own, others),
        Holding::Unopened(own) => before_opening(own, others),
        Holding::Data(own) => as_member(own, others),
    }
}

fn as_applicant<'a>(own: &Applicant, others: &'a [Answer]) -> Decision<'a> {
    let addr_of = |id: NodeId| own.members.iter().find(|member| member.0 == id).map(|(_, addr)| canonical(addr));
    let (peers, foreign): (Vec<_>, Vec<_>) = others.iter().partition(|other| may_be_same(other.cluster, own.cluster));
    if peers.iter().any(|peer| peer.stage == Stage::HasMap && !peer.vacant.contains(&own.id)) {
        return Decision::Replace;
    }

    let has_name = |other: &Answer| other.cluster_name == own.cluster_name;
    if own.is_list_plain && foreign.iter().any(|other| other.stage == Stage::HasMap && has_name(other)) {
        return Decision::Join;
    }

    // A restore may have changed the name.
    let own_addr = addr_of(own.id).unwrap_or_default();
    let restored = foreign.into_iter().filter(|other| began_alone(other.cluster) && (has_name(other) || other.lacks(&own_addr)));
    if let Some(largest) = restored.max_by_key(|other| other.members.len()) {
        return Decision::JoinRestored(largest);
    }

    // Only the first voter writes the first entry. If there are entries while its directory is new, it has lost its disk.
    let begun = if own.voters.iter().min() == Some(&own.id) { Stage::HasEntries } else { Stage::HadMap };
    if !own.voters.contains(&own.id) || peers.iter().any(|peer| peer.stage >= Stage::HadMap) {
        return Decision::Wait;
    }

    let is_willing = |peer: &&Answer| peer.stage < begun && addr_of(peer.id).as_ref() == Some(&peer.addr);
    let willing: Vec<_> = peers.into_iter().filter(is_willing).collect();
    let members = willing.len() + 1;
    let voters = willing.iter().filter(|peer| own.voters.contains(&peer.id)).count() + 1;
    let has_voters = voters == own.voters.len() || (own.is_late && voters * 2 > own.voters.len());

    // The number of replicas may have been raised, so the voters of a new cluster can be a minority of an existing one.
    let needed = if own.is_list_plain || own.has_seen_cluster { own.members.len() } else { own.members.len() / 2 + 1 };
    if has_voters && members >= needed { Decision::Create(willing) } else { Decision::Wait }
}

fn before_opening<'a>(own: &Unopened, others: &'a [Answer]) -> Decision<'a> {
    let others = || others.iter().filter(|other| !own.expects_applicants || other.stage > Stage::Waiting);
    if let Some(original) = others().find(|other| other.serves_from(Some(own.store))) {
        return Decision::StopAsCopy(original);
    }
    let is_restored_alone = own.is_restored && others().all(|other| other.cluster != own.cluster);
    let is_rival = |other: &&Answer| {
        let is_being_created = other.stage < Stage::HasMap && other.content != Content::Written;
        is_restored_alone
            && !began_alone(other.cluster)
            && (other.lacks(&own.addr) || other.former.contains(&own.addr) || is_being_created)
    };
    let (rivals, strangers): (Vec<_>, Vec<_>) =
        others().filter(|other| !may_be_same(other.cluster, own.cluster)).partition(is_rival);
    if let Some(written) = rivals.iter().find(|rival| rival.content == Content::Written) {
        return Decision::StopAsRestored(written);
    }
    if let Some(stranger) = strangers.first().filter(|_| !own.has_peers) {
        return Decision::StopAsMisdirected(stranger);
    }
    Decision::Serve { rivals, strangers }
}

fn as_member<'a>(own: &Answer, others: &'a [Answer]) -> Decision<'a> {
    let others = || others.iter().filter(|other| other.stage >= Stage::HadMap);
    let is_copy = |other: &&Answer| {
        other.serves_from(own.store)
            && other.nonce != own.nonce
            && (other.written, other.uptime_ms) >= (own.written, own.uptime_ms)
    };
    if let Some(original) = others().find(is_copy) {
        return Decision::StopAsCopy(original);
    }

    let (peers, foreign): (Vec<_>, Vec<_>) = others().partition(|other| may_be_same(other.cluster, own.cluster));
    let (rivals, strangers): (Vec<_>, Vec<_>) = foreign.into_iter().partition(|other| other.claims(own));
    let registered = || own.members.iter().filter(|(addr, is_ours)| **is_ours && **addr != own.addr).map(|(addr, _)| addr);

    // A silent member may hold a write.
    let have_all_answered = registered().all(|addr| others().any(|other| other.addr == *addr));
    let is_empty = have_all_answered && own.content == Content::Empty && peers.iter().all(|peer| peer.content == Content::Empty);
    for rival in rivals.iter().filter(|rival| own.lacks(&rival.addr)) {
        let is_written = rival.content == Content::Written;
        if began_alone(own.cluster) {
            if is_written && !began_alone(rival.cluster) && rival.lacks(&own.addr) && registered().next().is_none() {
                return Decision::StopAsRestored(rival);
            }
            continue;
        }

        // Two empty clusters that each lack a member of the other must not both yield.
        let may_yield_too =
            !is_written && !began_alone(rival.cluster) && own.members.iter().any(|(addr, is_ours)| *is_ours && rival.lacks(addr));
        if is_empty && !may_yield_too {
            return Decision::Yield(rival);
        }
    }

    Decision::Serve { rivals, strangers }
}
