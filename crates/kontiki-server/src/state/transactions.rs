//! What the coordinators and the keeper of one node share. Nothing here outlives a restart, and nothing needs to.

use std::collections::{BTreeMap, BTreeSet};

use arc_swap::ArcSwapOption;
use kontiki_client::Client;
use kontiki_types::PartitionId;
use kontiki_types::txn::TxnId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// See the module.
#[derive(Default)]
pub(crate) struct Transactions {
    /// Sends steps while the node runs. It has connections of its own: forwarded calls that wait for a lock must not
    /// hold up the step that releases it.
    pub(crate) client: ArcSwapOption<Client>,
    /// Commits that all participants have resolved, for the keeper to forget.
    pub(crate) resolved: Mutex<BTreeSet<TxnId>>,
    /// Large transactions whose coordinators here are waiting for votes. Their locks are old, but not abandoned.
    pub(crate) preparing: Mutex<Vec<TxnId>>,
    /// When the keeper has first seen each lock and decision on this node's replicas.
    pub(crate) seen: Mutex<BTreeMap<(PartitionId, TxnId), Instant>>,
}
