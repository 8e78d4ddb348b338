//! Which other clusters count this node's address among their members? Their pings show it. A node
//! that has lost its disk learns from them that its cluster exists, even if its options name no
//! other node.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_types::ClusterId;
use kontiki_types::limits::NODES_MAX;
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a ping is remembered. It spans several rounds of its sender.
const KEPT_FOR: Duration = Duration::from_secs(5);
/// The length of the longest host name, with a port.
const ADDRESS_BYTES_MAX: usize = 260;

/// The sender of a ping that was meant for another cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ForeignSender {
    pub cluster: ClusterId,
    /// The host from which it has connected.
    pub host: String,
    /// The address that it advertises. Empty if it has not told it.
    pub addr: String,
}

/// The recent senders, each with the time of its last ping.
#[derive(Default)]
pub(crate) struct ForeignPings(Mutex<BTreeMap<ForeignSender, Instant>>);

impl ForeignPings {
    pub(crate) fn note(&self, sender: ForeignSender) {
        let mut senders = self.0.lock();
        senders.retain(|known, at| at.elapsed() < KEPT_FOR && *known != sender);
        if senders.len() < NODES_MAX && sender.addr.len() <= ADDRESS_BYTES_MAX {
            senders.insert(sender, Instant::now());
        }
    }

    pub(crate) fn senders(&self) -> Vec<ForeignSender> {
        self.0
            .lock()
            .iter()
            .filter(|(_, at)| at.elapsed() < KEPT_FOR)
            .map(|(sender, _)| sender.clone())
            .collect()
    }

    /// Returns the addresses that the senders have told.
    pub(crate) fn addrs(&self) -> Vec<String> {
        self.senders()
            .into_iter()
            .map(|sender| sender.addr)
            .filter(|addr| !addr.is_empty())
            .collect()
    }
}
