//! The state that a node's transaction coordinators share with its transaction resolver (`txn/resolver.rs`). None of it survives
//! a restart, and none needs to.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_types::PartitionId;
use kontiki_types::txn::TxnId;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::commit_queue::CommitQueue;

/// The node's in-memory transaction state.
#[derive(Default)]
pub(crate) struct Transactions {
    pub(crate) queue: CommitQueue,
    /// Committed transactions that all participants have resolved. The resolver can delete their commit decisions.
    pub(crate) resolved: Mutex<BTreeSet<TxnId>>,
    /// Large transactions whose coordinators on this node are waiting for the participants' votes. Their locks may be old, but
    /// are not abandoned.
    pub(crate) preparing: Mutex<Vec<TxnId>>,
    /// When the resolver first saw each transaction's lock or commit decision on this node's replicas.
    pub(crate) seen: Mutex<BTreeMap<(PartitionId, TxnId), Instant>>,
}
