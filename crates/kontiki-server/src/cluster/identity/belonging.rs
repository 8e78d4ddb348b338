//! Decides which cluster a node belongs to. [`decide`] is a pure function of what the node holds
//! and of what the nodes at its members' addresses answer. The node asks before it opens its data
//! (`start::joining`), while it waits for a new cluster (`founding`), and for as long as it runs
//! (`rivals`).
//!
//! ```text
//!   it holds nothing
//!       its cluster has registered another directory under its id ───────────────> it joins in that member's place
//!       the list has no ids, and a member is in a cluster of this name ──────────> it joins
//!       a member has a restored cluster ─────────────────────────────────────────> it joins that one
//!       all members know of no cluster ──────────────────────────────────────────> they create one
//!   it holds data
//!       the same directory runs elsewhere, with a newer write, or else longer ───> this process stops
//!       it has founded a cluster alone, at the address of a larger one's member ─> it stops serving
//!       another cluster does not count it as a member (a stranger) ──────────────> reported
//!       another cluster has the same members (a rival) ──────────────────────────> reported; the operator chooses
//! ```
//!
//! **Invariant:** no cluster is created while a member is silent, because that member may hold the
//! data of an existing one.

mod answer;
#[cfg(test)]
mod tests;

use kontiki_types::address::canonical;
use kontiki_types::{ClusterId, NodeId, StoreId};

pub(crate) use self::answer::{Answer, Stage, ask, ask_all, ask_at};
use crate::directory::cluster_ids::{began_alone, may_be_same};
use crate::state::SNAPSHOT_RECIPES;

/// What a node holds.
#[derive(Clone, Copy)]
pub(crate) enum Holding<'a> {
    Nothing(&'a Applicant),
    /// A directory with an identity, which the starting node has not opened yet.
    Unopened(&'a Unopened),
    /// The node's own answer. It must be from before the others were asked, so that of two copies
    /// at least one stops.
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
    /// The members that would hold the system partition. Empty as long as this node is not ready to
    /// create a cluster.
    pub voters: Vec<NodeId>,
    /// Whether the list has no ids. It may then have grown, so that the existing cluster was
    /// created from another.
    pub is_list_plain: bool,
}

/// What a starting node knows before it opens its data.
pub(crate) struct Unopened {
    pub cluster: ClusterId,
    pub store: StoreId,
    /// Whether the directory remembers other members. It then finds its cluster whatever runs at
    /// the addresses in the options.
    pub has_peers: bool,
    /// Whether empty members may report another cluster id, which they give up once this node
    /// serves.
    pub expects_applicants: bool,
}

/// What a node does.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Decision<'a> {
    /// Wait for more answers, or for the map of the cluster that has kept a place for this node.
    Wait,
    /// Create a cluster with all members.
    Create,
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
    /// Stop serving, because this node has probably founded its cluster without its volume.
    StopAsMistaken(&'a Answer),
    /// Do not start, because the options name a node of another cluster, and this node would serve
    /// alone.
    StopAsMisdirected(&'a Answer),
}

impl Decision<'_> {
    /// Returns the message with which a second process stops.
    pub(crate) fn why_stop(&self) -> Option<String> {
        match self {
            Self::StopAsCopy(Answer { addr, .. }) => Some(format!(
                "the node at {addr} runs on a copy of this data directory, or on its original; \
                 keep one of the two; move the other away, because it may hold writes of its own, \
                 and start that machine with an empty directory; {SNAPSHOT_RECIPES}"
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
    let addr_of = |id: NodeId| {
        own.members.iter().find(|member| member.0 == id).map(|(_, addr)| canonical(addr))
    };
    let (peers, foreign): (Vec<_>, Vec<_>) =
        others.iter().partition(|other| may_be_same(other.cluster, own.cluster));
    if peers.iter().any(|peer| peer.stage == Stage::HasMap && !peer.vacant.contains(&own.id)) {
        return Decision::Replace;
    }

    let has_name = |other: &Answer| other.cluster_name == own.cluster_name;
    if own.is_list_plain
        && foreign.iter().any(|other| other.stage == Stage::HasMap && has_name(other))
    {
        return Decision::Join;
    }

    // A restore may have changed the name.
    let own_addr = addr_of(own.id).unwrap_or_default();
    let restored = foreign
        .into_iter()
        .filter(|other| began_alone(other.cluster) && (has_name(other) || other.lacks(&own_addr)));
    if let Some(largest) = restored.max_by_key(|other| other.members.len()) {
        return Decision::JoinRestored(largest);
    }

    // If there are entries while the first voter's directory is new, it has lost its disk, or the
    // other voters have begun without it. In both cases they can elect a leader.
    let begun =
        if own.voters.iter().min() == Some(&own.id) { Stage::HasEntries } else { Stage::HadMap };
    if !own.voters.contains(&own.id) || peers.iter().any(|peer| peer.stage >= Stage::HadMap) {
        return Decision::Wait;
    }

    let is_willing = |peer: &&Answer| {
        peer.stage < begun && !peer.is_too_old && addr_of(peer.id).as_ref() == Some(&peer.addr)
    };
    if peers.into_iter().filter(is_willing).count() + 1 == own.members.len() {
        Decision::Create
    } else {
        Decision::Wait
    }
}

fn before_opening<'a>(own: &Unopened, others: &'a [Answer]) -> Decision<'a> {
    let others =
        || others.iter().filter(|other| !own.expects_applicants || other.stage > Stage::Waiting);
    if let Some(original) = others().find(|other| other.serves_from(Some(own.store))) {
        return Decision::StopAsCopy(original);
    }
    let strangers: Vec<_> =
        others().filter(|other| !may_be_same(other.cluster, own.cluster)).collect();
    if let Some(stranger) = strangers.first().filter(|_| !own.has_peers) {
        return Decision::StopAsMisdirected(stranger);
    }
    Decision::Serve { rivals: Vec::new(), strangers }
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

    let foreign = others().filter(|other| !may_be_same(other.cluster, own.cluster));
    let (rivals, strangers): (Vec<_>, _) = foreign.partition(|other| other.claims(own));

    // A restore is deliberate, and the members of the former cluster may still run.
    let is_lone_founder = own.members.len() == 1 && own.former.is_empty() && !own.is_restored;
    let larger = rivals.iter().copied().find(|rival| rival.is_larger_with(&own.addr));
    if let Some(larger) = larger.filter(|_| is_lone_founder) {
        return Decision::StopAsMistaken(larger);
    }
    Decision::Serve { rivals, strangers }
}
