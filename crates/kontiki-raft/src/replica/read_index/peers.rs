//! The requests that the rounds of leaders and of followers send to other nodes.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_types::NodeId;
use tokio::time::Duration;

use crate::base::codec::batched::{self, Voted};
use crate::base::codec::kind;
use crate::base::identity::Identity;
use crate::base::transport::{Address, Transport, TransportError};

/// The timeout of a request to a peer. A peer that does not reply in time confirms nothing.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// A round that takes longer than this contacts all peers, and continues concurrently with the
/// following rounds.
pub(super) const SLOW_ROUND_AFTER: Duration = Duration::from_millis(2);

/// Sends requests to the other nodes.
pub(super) struct Peers {
    pub(super) identity: Identity,
    pub(super) transport: Arc<dyn Transport>,
}

impl Peers {
    /// Fetches the votes of the given replicas of a node, in order.
    pub(super) async fn votes(&self, node: NodeId, addresses: &[Address]) -> Vec<Voted> {
        let answer =
            self.call(node, Address::NODE, kind::VOTES, batched::encode_addresses(addresses)).await;
        answer
            .and_then(|payload| batched::decode_votes(&payload, addresses.len()))
            .unwrap_or_else(|_| vec![None; addresses.len()])
    }

    pub(super) async fn call(
        &self,
        to: NodeId,
        address: Address,
        kind: u32,
        payload: Bytes,
    ) -> Result<Bytes, TransportError> {
        let answer = self
            .transport
            .call(
                to,
                self.identity.envelope(to, address, kind, payload, Vec::new()),
                REQUEST_TIMEOUT,
            )
            .await;
        let answer = self.identity.checked(to, address, answer);
        Ok(answer
            .inspect_err(
                |error| tracing::debug!(%to, kind, %error, "no answer for linearizable reads"),
            )?
            .payload)
    }
}
