//! Probes the links that carry pings but may fail otherwise, as behind a wrong MTU or a firewall
//! that spares established connections. A link is probed from the moment one of its connections
//! fails until a probe succeeds.
//!
//! **Invariant:** the verdict on a link does not depend on who leads, so it lasts after the leaders
//! have moved.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki_raft::Dormancy;
use kontiki_types::NodeId;
use tokio::time::{MissedTickBehavior, interval};

use crate::state::peers::Defect;
use crate::state::{KnownPeers, Network, OwnIdentity};
use crate::transport::Peers;
use crate::transport::probe::Probed;

const PROBE_EVERY: Duration = Duration::from_secs(1);
/// The timeout of each step of a probe. It outlasts TCP's retransmission of a lost SYN.
const STEP_TIMEOUT: Duration = Duration::from_millis(1500);

/// Runs until the node stops.
pub(crate) async fn run(
    peers: Arc<KnownPeers>,
    own: Arc<OwnIdentity>,
    network: Arc<Network>,
    transport: Arc<Peers>,
    dormancy: Dormancy,
) {
    let mut ticks = interval(PROBE_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        dormancy.until_awake().await;
        ticks.tick().await;
        for peer in transport.disrupted.take() {
            peers.suspect(peer);
        }

        let suspects = peers.suspects();
        join_all(suspects.into_iter().map(|peer| probe(&peers, &own, &network, &transport, peer)))
            .await;
    }
}

async fn probe(
    peers: &KnownPeers,
    own: &OwnIdentity,
    network: &Network,
    transport: &Peers,
    peer: NodeId,
) {
    let (defect, refusal) =
        match transport.probe(own.identity(), peer, network.allow(STEP_TIMEOUT, 3)).await {
            Probed::Sound => (None, None),
            Probed::Defective(defect) => (Some(defect), None),
            Probed::Refused(why) => (Some(Defect::BlocksConnections), Some(why)),
            Probed::Inconclusive => return,
        };
    peers.note_probe(peer, defect);
    peers.note_refusal(peer, refusal);
}
