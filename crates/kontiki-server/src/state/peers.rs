//! What does this node know of each other member? `ping` and `link_probe` keep one record for each:
//! its round trip, whether the link to it works, is too slow or is broken, and what its responses
//! say.
//!
//! A record begins with the first ping and ends with the membership. Whether a silent peer is dead
//! is decided elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kontiki_raft::TransportError;
use kontiki_types::NodeId;
use kontiki_types::problem::PeerLink;
use parking_lot::Mutex;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use tokio::time::Instant;

use crate::state::connectivity::Connectivity;
use crate::state::foreign_pings::ForeignPings;
use crate::state::origin::Traffic;

/// The timeout of a ping.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The inverse weight of a new sample in the moving average. One late response changes it little,
/// but five in a row change it a lot.
const SMOOTHING: u64 = 4;
/// A link is broken once this many pings or probes in a row have failed. Unlike a time, a count is
/// not fooled by a pause of this process.
const FAILURES_MIN: u32 = 3;
/// A link is slow if this many of its last eight pings were late or lost.
const LATE_MIN: u32 = 5;
/// A peer answers promptly if this many pings in a row were in time. Only such a peer's failures
/// are blamed on the network's configuration, because overload and congestion would delay the pings
/// too.
const TIMELY_MIN: u32 = 6;
/// A peer that runs pings more often than this.
const HEARD_WITHIN: Duration = Duration::from_secs(3);

/// What a link fails to do, although it carries pings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Defect {
    BlocksConnections,
    DropsLargePackets,
}

/// The condition of one node's storage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Condition {
    /// The free space is below the reserve.
    pub is_full: bool,
    /// A data file has failed its checksum.
    pub is_damaged: bool,
}

impl Condition {
    pub(crate) fn is_fit(self) -> bool {
        !self.is_full && !self.is_damaged
    }
}

/// All pings of one peer, for the metrics.
#[derive(Clone, Debug)]
pub(super) struct Pings {
    pub failures: u64,
    pub round_trips: Histogram,
}

impl Default for Pings {
    fn default() -> Self {
        // As in etcd, the buckets span 0.1 ms to 3 s.
        Self { failures: 0, round_trips: Histogram::new(exponential_buckets(0.0001, 2.0, 16)) }
    }
}

/// The records of the other members.
#[derive(Default)]
pub(crate) struct KnownPeers {
    peers: Mutex<BTreeMap<NodeId, Peer>>,
    pub(super) traffic: Arc<Traffic>,
    pub(crate) foreign: ForeignPings,
}

#[derive(Default)]
struct Peer {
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
    /// The moving average of the round trips. An unreachable peer has none.
    round_trip_us: Option<u64>,
    /// The round trips of the last three pings, or 0 for one that was not answered.
    latest_us: [u64; 3],
    /// The fsync latency that the peer has reported in the last round, or 0.
    fsync_us: u64,
    /// The condition of its storage, if it has responded in the last round.
    condition: Option<Condition>,
    /// Why it does not accept this node's certificate as a node certificate.
    distrust: Option<String>,
    /// Why credentials were refused, if that has failed the last ping or probe to fail.
    refusal: Option<String>,
    pings: Pings,
}

impl Peer {
    fn note_round_trip(&mut self, answered: &Result<(), TransportError>, took: Duration) {
        let took = match answered {
            Ok(()) => Some(took),
            Err(TransportError::Timeout(_)) => Some(REQUEST_TIMEOUT),
            // A different node responded at the address, or the node's program is too old to
            // support pings.
            Err(TransportError::Rejected { .. } | TransportError::Unreachable(_)) => None,
        };
        let took_us = took.map(|took| u64::try_from(took.as_micros()).unwrap_or(u64::MAX).max(1));
        self.round_trip_us =
            took_us.map(|us| (self.round_trip_us.unwrap_or(us) * (SMOOTHING - 1) + us) / SMOOTHING);

        self.latest_us.rotate_right(1);
        self.latest_us[0] = took_us.filter(|_| answered.is_ok()).unwrap_or(0);
    }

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
        link.answered_ago_ms =
            answered.map(|sent| sent.elapsed().as_micros().div_ceil(1000) as u64);
        link.is_broken = self.is_broken();
        link.slower_than_ms =
            (self.late.count_ones() >= LATE_MIN).then_some(self.limit.as_millis() as u64);
        link.is_one_way = self.heard.is_some_and(|at| at.elapsed() < HEARD_WITHIN);

        let defect = self.defect().filter(|_| !self.is_broken());
        link.blocks_connections = defect == Some(Defect::BlocksConnections);
        link.drops_large_packets = defect == Some(Defect::DropsLargePackets);
        link.refusal = self.refusal.clone().filter(|_| link.is_broken || link.blocks_connections);
        link
    }
}

impl KnownPeers {
    pub(crate) fn new(traffic: Arc<Traffic>) -> Self {
        Self { traffic, ..Self::default() }
    }

    /// Records a ping that has just ended. It is late if it took longer than `limit`.
    pub(crate) fn note(
        &self,
        peer: NodeId,
        sent: Instant,
        answered: Result<(), TransportError>,
        limit: Duration,
    ) {
        let mut peers = self.peers.lock();
        let record = peers.entry(peer).or_default();
        record.note_round_trip(&answered, sent.elapsed());

        let is_answered = answered.is_ok();
        let is_late = !is_answered || sent.elapsed() > limit;
        record.limit = limit;
        record.late = (record.late << 1) | u8::from(is_late);
        record.timely = if is_late { 0 } else { record.timely.saturating_add(1) };
        if is_answered {
            record.answered = Some(sent);
            record.failures = 0;
            record.heard = None;
            record.pings.round_trips.observe(sent.elapsed().as_secs_f64());
        } else {
            record.failures = record.failures.saturating_add(1);
            record.pings.failures += 1;
        }

        // A peer that has crashed refuses probes too. The connection is lost, so the next answer
        // proves that it accepts new ones.
        if matches!(answered, Err(TransportError::Unreachable(_))) {
            record.failed_probes =
                record.failed_probes.filter(|(defect, _)| *defect != Defect::BlocksConnections);
        }

        // An outage says nothing about the speed of the link afterwards.
        if record.is_broken() {
            record.late = 0;
        }
    }

    pub(crate) fn note_pinged(&self, peer: NodeId) {
        if let Some(record) = self.peers.lock().get_mut(&peer).filter(|record| record.is_broken()) {
            record.heard = Some(Instant::now());
        }
    }

    /// Records the members that a peer does not reach. This node's links may have the same defect,
    /// so it probes them.
    pub(crate) fn note_unreached(&self, own: NodeId, peer: NodeId, unreached: BTreeSet<NodeId>) {
        let mut peers = self.peers.lock();
        let Some(record) = peers.get_mut(&peer) else { return };
        let before = std::mem::replace(&mut record.unreached, unreached.clone());
        drop(peers);
        for node in unreached.difference(&before) {
            self.suspect(if *node == own { peer } else { *node });
        }
    }

    /// Records why a peer does not accept this node's certificate, or `None` if it does.
    pub(crate) fn note_distrust(&self, peer: NodeId, why: Option<&String>) {
        if let Some(record) = self.peers.lock().get_mut(&peer) {
            if let (Some(why), None) = (why, &record.distrust) {
                tracing::warn!(
                    by = %peer,
                    "a member does not recognize this node's certificate as a node certificate: \
                     {why}"
                );
            }
            record.distrust = why.cloned();
        }
    }

    /// Records why credentials were refused in a failed ping or probe, or `None` if it failed for
    /// another reason.
    pub(crate) fn note_refusal(&self, peer: NodeId, why: Option<String>) {
        if let Some(record) = self.peers.lock().get_mut(&peer) {
            record.refusal = why;
        }
    }

    /// Records a peer's fsync latency and condition at the end of a round.
    pub(crate) fn note_disk(&self, peer: NodeId, fsync_us: u64, condition: Option<Condition>) {
        if let Some(record) = self.peers.lock().get_mut(&peer) {
            record.fsync_us = fsync_us;
            record.condition = condition;
        }
    }

    /// Has the link to a peer probed.
    pub(crate) fn suspect(&self, peer: NodeId) {
        if let Some(record) = self.peers.lock().get_mut(&peer) {
            record.is_suspect = true;
        }
    }

    /// Returns the peers to probe now.
    pub(crate) fn suspects(&self) -> Vec<NodeId> {
        self.peers_that(|record| record.is_suspect && record.is_prompt())
    }

    /// Records the defect that a probe has found, or that it has found none.
    pub(crate) fn note_probe(&self, peer: NodeId, defect: Option<Defect>) {
        let mut peers = self.peers.lock();
        let Some(record) = peers.get_mut(&peer) else { return };
        match defect {
            None => {
                record.is_suspect = false;
                record.failed_probes = None;
            }
            Some(defect) if record.is_prompt() => {
                let before = record.failed_probes.map_or(0, |(_, count)| count);
                record.failed_probes = Some((defect, before.saturating_add(1)));
            }
            Some(_) => {}
        }
    }

    /// Returns the peers whose probes fail.
    pub(crate) fn defective(&self) -> Vec<NodeId> {
        self.peers_that(|record| record.defect().is_some())
    }

    /// Returns the peers whose pings or probes fail.
    pub(crate) fn unreached(&self) -> Vec<NodeId> {
        self.peers_that(|record| record.is_broken() || record.defect().is_some())
    }

    /// Returns what is known of the links between all nodes. `own` is this node.
    pub(crate) fn connectivity(&self, own: NodeId) -> Connectivity {
        let unreached = BTreeSet::from_iter(self.unreached());
        let peers = self.peers.lock();
        let prompt = peers.iter().filter(|(_, record)| record.is_prompt());
        let reports = prompt.map(|(peer, record)| (*peer, record.unreached.clone()));
        Connectivity(reports.chain([(own, unreached)]).collect())
    }

    pub(crate) fn keep_only(&self, peers: &[NodeId]) {
        self.peers.lock().retain(|peer, _| peers.contains(peer));
    }

    pub(crate) fn report(&self) -> BTreeMap<NodeId, PeerLink> {
        self.peers.lock().iter().map(|(peer, record)| (*peer, record.report())).collect()
    }

    pub(super) fn pings(&self) -> BTreeMap<NodeId, Pings> {
        self.peers.lock().iter().map(|(peer, record)| (*peer, record.pings.clone())).collect()
    }

    /// Returns, for each member that has been pinged, whether it answered the last ping in time.
    pub(crate) fn answered(&self) -> BTreeMap<NodeId, bool> {
        self.peers.lock().iter().map(|(peer, record)| (*peer, record.failures == 0)).collect()
    }

    /// Returns the average round trips of all peers that have one.
    pub(crate) fn round_trips_us(&self) -> BTreeMap<NodeId, u64> {
        self.peers
            .lock()
            .iter()
            .filter_map(|(peer, record)| Some((*peer, record.round_trip_us?)))
            .collect()
    }

    /// Returns the shortest of the last three round trips, for the peers that have answered all
    /// three. Unlike the average, it does not rise when a peer pauses.
    pub(crate) fn sustained_round_trips_us(&self) -> BTreeMap<NodeId, u64> {
        let shortest = |record: &Peer| record.latest_us.into_iter().min().filter(|us| *us > 0);
        self.peers
            .lock()
            .iter()
            .filter_map(|(peer, record)| Some((*peer, shortest(record)?)))
            .collect()
    }

    /// Returns a peer's average round trip and its fsync latency, if it has answered the last ping.
    pub(crate) fn latencies(&self, peer: NodeId) -> Option<(Duration, Duration)> {
        let peers = self.peers.lock();
        let record = peers.get(&peer).filter(|record| record.fsync_us > 0)?;
        Some((Duration::from_micros(record.round_trip_us?), Duration::from_micros(record.fsync_us)))
    }

    /// Returns a peer's condition, or `None` if it does not respond.
    pub(crate) fn condition(&self, peer: NodeId) -> Option<Condition> {
        self.peers.lock().get(&peer)?.condition
    }

    /// Returns the peers with a full disk or damaged data files.
    pub(super) fn unfit(&self) -> Vec<NodeId> {
        self.peers_that(|record| record.condition.is_some_and(|condition| !condition.is_fit()))
    }

    /// Returns what the first peer that does not accept this node's certificate says.
    pub(super) fn distrust(&self) -> Option<String> {
        self.peers
            .lock()
            .iter()
            .find_map(|(by, record)| Some(format!("{by} says: {}", record.distrust.as_ref()?)))
    }

    fn peers_that(&self, holds: impl Fn(&Peer) -> bool) -> Vec<NodeId> {
        self.peers
            .lock()
            .iter()
            .filter(|(_, record)| holds(record))
            .map(|(peer, _)| *peer)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);

    fn after(samples: &[u64]) -> u64 {
        let mut peer = Peer::default();
        samples.iter().for_each(|took| peer.note_round_trip(&Ok(()), Duration::from_micros(*took)));
        peer.round_trip_us.expect("measured")
    }

    #[test]
    fn one_late_answer_says_little_and_many_say_it_all() {
        assert_eq!(after(&[400]), 400);
        assert_eq!(after(&[400, 400, 4000, 400, 400, 400]), 779);
        assert!(after(&[[400].as_slice(), &[40_000; 12]].concat()) > 38_000);
    }

    #[test]
    fn silence_counts_as_the_longest_and_a_node_that_is_down_is_not_judged() {
        let peers = KnownPeers::default();
        let note = |answered| peers.note(PEER, Instant::now(), answered, REQUEST_TIMEOUT);
        note(Err(TransportError::Timeout("x".into())));
        assert_eq!(peers.round_trips_us()[&PEER], 1_000_000);
        assert_eq!(peers.answered(), [(PEER, false)].into());
        note(Err(TransportError::Unreachable("x".into())));
        assert!(peers.round_trips_us().is_empty());
        note(Ok(()));
        assert_eq!(peers.answered(), [(PEER, true)].into());
        peers.keep_only(&[NodeId(3)]);
        assert!(
            peers.round_trips_us().is_empty() && peers.answered().is_empty(),
            "it is no member any more"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_is_no_sustained_delay() {
        let peers = KnownPeers::default();
        let mut sustained_ms = Vec::new();
        for took_ms in [Some(1), Some(1), Some(900), None, Some(90), Some(80), Some(70)] {
            let sent = Instant::now();
            tokio::time::advance(Duration::from_millis(took_ms.unwrap_or(1000))).await;
            peers.note(
                PEER,
                sent,
                took_ms.map(drop).ok_or_else(|| TransportError::Timeout("x".into())),
                REQUEST_TIMEOUT,
            );
            sustained_ms.push(peers.sustained_round_trips_us().get(&PEER).map(|us| us / 1000));
        }
        assert_eq!(sustained_ms, [None, None, Some(1), None, None, None, Some(70)]);
    }

    #[test]
    fn a_refusal_is_reported_while_it_fails_the_link() {
        let peers = KnownPeers::default();
        let note = |answered| peers.note(PEER, Instant::now(), answered, REQUEST_TIMEOUT);
        let refusal = || peers.report()[&PEER].refusal.clone();
        for _ in 0..FAILURES_MIN {
            note(Err(TransportError::Unreachable("x".into())));
            peers.note_refusal(PEER, Some("not trusted".into()));
        }
        assert_eq!(refusal().as_deref(), Some("not trusted"));

        note(Ok(()));
        assert_eq!(refusal(), None);
    }

    #[test]
    fn a_probe_that_meets_a_crash_does_not_count_against_the_restarted_peer() {
        let is_proven_after_restart = |defect: Defect| {
            let peers = KnownPeers::default();
            let note = |answered| peers.note(PEER, Instant::now(), answered, REQUEST_TIMEOUT);
            (0..TIMELY_MIN).for_each(|_| note(Ok(())));
            peers.note_probe(PEER, Some(defect));
            assert_eq!(peers.report()[&PEER].answered_ago_ms, None);

            note(Err(TransportError::Unreachable("x".into())));
            note(Ok(()));
            peers.report()[&PEER].answered_ago_ms.is_some()
        };
        assert!(is_proven_after_restart(Defect::BlocksConnections));
        assert!(
            !is_proven_after_restart(Defect::DropsLargePackets),
            "a ping is too small to disprove that"
        );
    }
}
