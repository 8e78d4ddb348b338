//! Tests what the ordinary pings cannot show: that a peer accepts new connections, and that the
//! path to it carries large packets. A probe has a connection of its own, because a lost packet
//! blocks everything behind it.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper_util::rt::TokioIo;
use kontiki_client::Dial;
use kontiki_client::dial::{Activity, Http2, Io, KeepAlive, Monitored, unless_stalled};
use kontiki_proto::v1;
use kontiki_proto::v1::peer_client::PeerClient;
use kontiki_types::{Denied, NodeId};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tonic::transport::{Channel, Endpoint};

use crate::state::peers::Defect;

/// The padding of a large ping. It fills a jumbo frame, and fits into TCP's initial window.
static PADDING: [u8; 10 * 1024] = [0; 10 * 1024];
/// The time for which a large ping may keep arriving on a slow link.
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(10);

/// The peers to which a connection has ended or failed. Only their links are probed, so a healthy
/// cluster sends no probes.
#[derive(Clone, Default)]
pub(crate) struct Disrupted(Arc<Mutex<BTreeSet<NodeId>>>);

impl Disrupted {
    pub(super) fn note(&self, peer: NodeId) {
        self.0.lock().insert(peer);
    }

    pub(crate) fn take(&self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.0.lock())
    }
}

pub(crate) enum Probed {
    Sound,
    Defective(Defect),
    /// This node has refused the peer's credentials, for this reason.
    Refused(String),
    /// It failed for a reason that says nothing about the link, such as a busy peer.
    Inconclusive,
}

/// Connects to `addr`, and sends `ping` without and with padding. Each step may take `within`.
pub(super) async fn run(
    dial: &dyn Dial,
    addr: String,
    ping: v1::PingRequest,
    keep_alive: KeepAlive,
    within: Duration,
) -> Probed {
    let io = match timeout(within, dial.dial(addr.clone())).await {
        Ok(Ok(io)) => io,
        Ok(Err(error)) => return of_failed_dial(&error),
        Err(_) => return Probed::Defective(Defect::BlocksConnections),
    };

    let activity = Arc::<Activity>::default();
    let Some(channel) =
        channel(&addr, Box::new(Monitored::client(io, activity.clone(), keep_alive)), keep_alive)
    else {
        return Probed::Inconclusive;
    };
    let mut client = PeerClient::new(channel);
    if !matches!(timeout(within, client.ping(ping.clone())).await, Ok(Ok(_))) {
        return Probed::Inconclusive;
    }

    let large = v1::PingRequest { padding: Bytes::from_static(&PADDING), ..ping };
    let sent = Instant::now();
    let deadline = sent + TRANSFER_TIME_MAX;
    match unless_stalled(within, Some(deadline), || activity.last_transfer(), client.ping(large))
        .await
    {
        Some(Ok(_)) => Probed::Sound,
        // Lost packets cause an error only once a keep-alive has given up. An earlier one comes
        // from a peer that refuses or stops.
        Some(Err(_)) if sent.elapsed() < keep_alive.timeout => Probed::Inconclusive,
        _ if Instant::now() >= deadline => Probed::Inconclusive,
        _ => Probed::Defective(Defect::DropsLargePackets),
    }
}

/// Tells a refused handshake from the ways in which a firewall rejects a connection.
fn of_failed_dial(error: &io::Error) -> Probed {
    use io::ErrorKind::{
        ConnectionRefused, HostUnreachable, NetworkUnreachable, PermissionDenied, TimedOut,
    };
    let denied = error.get_ref().and_then(|cause| cause.downcast_ref::<Denied>());
    match (error.kind(), denied) {
        (PermissionDenied, Some(denied)) => Probed::Refused(denied.message.clone()),
        (
            ConnectionRefused | HostUnreachable | NetworkUnreachable | PermissionDenied | TimedOut,
            _,
        ) => Probed::Defective(Defect::BlocksConnections),
        _ => Probed::Inconclusive,
    }
}

/// Returns a channel that uses this connection, and never opens another.
fn channel(addr: &str, io: Box<dyn Io>, keep_alive: KeepAlive) -> Option<Channel> {
    let endpoint =
        Http2::NODE.channel(Endpoint::from_shared(format!("http://{addr}")).ok()?, keep_alive);
    let mut unused = Some(TokioIo::new(io));
    let connector = tower::service_fn(move |_: http::Uri| {
        std::future::ready(
            unused.take().ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected)),
        )
    });
    Some(endpoint.connect_with_connector_lazy(connector))
}

#[cfg(test)]
mod tests {
    use kontiki_types::Denial;

    use super::*;

    #[test]
    fn a_refused_certificate_is_told_from_a_firewall() {
        let refused = io::Error::new(
            io::ErrorKind::PermissionDenied,
            Denial::UntrustedNode.because("it is not trusted"),
        );
        assert!(
            matches!(of_failed_dial(&refused), Probed::Refused(why) if why == "it is not trusted")
        );
        assert!(matches!(
            of_failed_dial(&io::ErrorKind::PermissionDenied.into()),
            Probed::Defective(Defect::BlocksConnections)
        ));
    }
}
