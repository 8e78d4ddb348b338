//! Judges this node's links to the other members by its pings and probes: whether each works, is too slow, or is broken.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki_types::NodeId;
use kontiki_types::problem::PeerLink;
use tokio::time::Instant;

use crate::state::connectivity::Connectivity;

/// A link is broken once this many pings or probes in a row have failed. Unlike a time, a count is not fooled by a pause of this process.
const FAILURES_MIN: u32 = 3;
/// A link is slow if this many of its last eight pings were late or lost.
const LATE_MIN: u32 = 5;
/// A peer answers promptly if this many pings in a row were in time. Only such a peer's failures are blamed on the network's
/// configuration, because overload and congestion would delay the pings too.
const TIMELY_MIN: u32 = 6;
/// No peer reaches this node if no ping has arrived during this many rounds of its own.
const UNPINGED_ROUNDS_MIN: u32 = 8;
/// A peer that runs pings more often than this.
const HEARD_WITHIN: Duration = Duration::from_secs(3);

/// What a link fails to do, although it carries pings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Defect {
    BlocksConnections,
    DropsLargePackets,
}

/// The recent pings of each peer.
#[derive(Default)]
pub(crate) struct PeerLinks {
    peers: BTreeMap<NodeId, Pings>,
    /// The number of this node's rounds of pings since it was last pinged.
    unpinged_rounds: u32,
}

#[derive(Default)]
struct Pings {
    /// When the last answered ping was sent.
    answered: Option<Instant>,
    /// The number of pings that have failed since.
    failures: u32,
    /// One bit for each of the last eight pings, set if it was late or lost.
    late: u8,
    limit: Duration,
    /// The number of the latest pings that were all in time.
    timely: u32,
    /// When the peer last pinged this node while the link to it was broken.
    heard: Option<Instant>,
    /// The members that the peer has last reported as unreached.
    unreached: BTreeSet<NodeId>,
    /// Whether the link must be probed. It stays so until a probe succeeds.
    is_suspect: bool,
    /// What the last probe found, and how many in a row have failed.
    failed_probes: Option<(Defect, u32)>,
}

impl Pings {
    fn is_broken(&self) -> bool {
        self.failures >= FAILURES_MIN
    }

    fn is_prompt(&self) -> bool {
        self.timely >= TIMELY_MIN
    }

    fn defect(&self) -> Option<Defect> {
        self.failed_probes.filter(|(_, count)| *count >= FAILURES_MIN).map(|(defect, _)| defect)
    }

    fn report(&self) -> PeerLink {
        let answered = self.answered.filter(|_| self.failed_probes.is_none());
        let mut link = PeerLink::default();
        link.answered_ago_ms = answered.map(|sent| sent.elapsed().as_micros().div_ceil(1000) as u64);
        link.is_broken = self.is_broken();
        link.slower_than_ms = (self.late.count_ones() >= LATE_MIN).then_some(self.limit.as_millis() as u64);
        link.is_one_way = self.heard.is_some_and(|at| at.elapsed() < HEARD_WITHIN);

        let defect = self.defect().filter(|_| !self.is_broken());
        link.blocks_connections = defect == Some(Defect::BlocksConnections);
        link.drops_large_packets = defect == Some(Defect::DropsLargePackets);
        link
    }
}

impl PeerLinks {
    /// Records a ping that has just ended. It is late if it took longer than `limit`.
    pub(crate) fn note(&mut self, peer: NodeId, sent: Instant, is_answered: bool, limit: Duration) {
        let pings = self.peers.entry(peer).or_default();
        let is_late = !is_answered || sent.elapsed() > limit;
        pings.limit = limit;
        pings.late = (pings.late << 1) | u8::from(is_late);
        pings.timely = if is_late { 0 } else { pings.timely.saturating_add(1) };
        if is_answered {
            pings.answered = Some(sent);
            pings.failures = 0;
            pings.heard = None;
        } else {
            pings.failures = pings.failures.saturating_add(1);
        }

        // An outage says nothing about the speed of the link afterwards.
        if pings.is_broken() {
            pings.late = 0;
        }
    }

    /// Records a ping from a peer. Older releases do not say who they are.
    pub(crate) fn note_pinged(&mut self, peer: NodeId) {
        self.unpinged_rounds = 0;
        if let Some(pings) = self.peers.get_mut(&peer).filter(|pings| pings.is_broken()) {
            pings.heard = Some(Instant::now());
        }
    }

    /// Records the members that a peer does not reach. This node's links may have the same defect, so it probes them.
    pub(crate) fn note_unreached(&mut self, own: NodeId, peer: NodeId, unreached: BTreeSet<NodeId>) {
        let Some(pings) = self.peers.get_mut(&peer) else { return };
        let before = std::mem::replace(&mut pings.unreached, unreached.clone());
        for node in unreached.difference(&before) {
            self.suspect(if *node == own { peer } else { *node });
        }
    }

    /// Has the link to a peer probed.
    pub(crate) fn suspect(&mut self, peer: NodeId) {
        if let Some(pings) = self.peers.get_mut(&peer) {
            pings.is_suspect = true;
        }
    }

    /// Returns the peers to probe now.
    pub(crate) fn suspects(&self) -> Vec<NodeId> {
        self.peers_that(|pings| pings.is_suspect && pings.is_prompt())
    }

    /// Records the defect that a probe has found, or that it has found none.
    pub(crate) fn note_probe(&mut self, peer: NodeId, defect: Option<Defect>) {
        let Some(pings) = self.peers.get_mut(&peer) else { return };
        match defect {
            None => {
                pings.is_suspect = false;
                pings.failed_probes = None;
            }
            Some(defect) if pings.is_prompt() => {
                let before = pings.failed_probes.map_or(0, |(_, count)| count);
                pings.failed_probes = Some((defect, before.saturating_add(1)));
            }
            Some(_) => {}
        }
    }

    /// Returns the peers whose probes fail.
    pub(crate) fn defective(&self) -> Vec<NodeId> {
        self.peers_that(|pings| pings.defect().is_some())
    }

    /// Returns the peers whose pings or probes fail.
    pub(crate) fn unreached(&self) -> Vec<NodeId> {
        self.peers_that(|pings| pings.is_broken() || pings.defect().is_some())
    }

    /// Ends a round of pings, and returns what is known of the links between all nodes. `own` is this node.
    pub(crate) fn end_round(&mut self, own: NodeId) -> Connectivity {
        self.unpinged_rounds = self.unpinged_rounds.saturating_add(1);
        // Older releases do not report that they fail to reach this node, but their pings are missing.
        let missed = (self.unpinged_rounds >= UNPINGED_ROUNDS_MIN).then_some(own);

        let prompt = self.peers.iter().filter(|(_, pings)| pings.is_prompt());
        let reports = prompt.map(|(peer, pings)| (*peer, pings.unreached.iter().copied().chain(missed).collect()));
        Connectivity(reports.chain([(own, BTreeSet::from_iter(self.unreached()))]).collect())
    }

    pub(crate) fn keep_only(&mut self, peers: &[NodeId]) {
        self.peers.retain(|peer, _| peers.contains(peer));
    }

    pub(crate) fn report(&self) -> BTreeMap<NodeId, PeerLink> {
        self.peers.iter().map(|(peer, pings)| (*peer, pings.report())).collect()
    }

    fn peers_that(&self, holds: impl Fn(&Pings) -> bool) -> Vec<NodeId> {
        self.peers.iter().filter(|(_, pings)| holds(pings)).map(|(peer, _)| *peer).collect()
    }
}
