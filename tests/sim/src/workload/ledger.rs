//! The observations of the optional workloads, such as watches, leases, locks and queues, in the
//! forms that their checkers accept.

use kontiki_checker::expiry::Ends;
use kontiki_checker::history::ListOp;
use kontiki_checker::turns::Turns;
use kontiki_checker::watch::{Watched, Written};

/// The observations of all optional workloads.
#[derive(Debug, Default)]
pub struct Ledger {
    /// Every watch.
    pub watches: Vec<Watched>,
    /// The acknowledged writes of the watch workload, in the order of their acknowledgements.
    pub written: Vec<Written>,
    /// The leases and keys with a TTL, the reads that polled them, and the faults that affect their
    /// timing.
    pub ends: Ends,
    /// The observations of the lock and queue workloads.
    pub turns: Turns,
    /// The same observations as `ends` (without the faults) and `turns`, for each namespace other
    /// than `default` in which those workloads ran.
    pub tenants: Vec<(Ends, Turns)>,
    /// The namespaces of `tenants` whose deletion was acknowledged.
    pub deleted: Vec<kontiki_types::NamespaceId>,
    /// The observations of the etcd clients.
    pub etcd: super::etcd::judge::Seen,
    /// The lists that each run of a transaction's closure has read, if it read several.
    pub views: Vec<Vec<ListOp>>,
    /// The number of key ranges that the `deletes` workload has begun to use.
    pub delete_ranges: usize,
    /// How many backups were compared with a scan.
    pub backups: usize,
    /// The number of retried writes in the `retries` workload that got their original response.
    pub retries_answered: usize,
    /// The number of retried writes in the `retries` workload that were refused because the
    /// partition had evicted the session.
    pub retries_expired: usize,
}

/// Converts a key or a value to the text form that the checkers use.
pub(super) fn text(bytes: &[u8]) -> String {
    // Map each byte to one character, so that keys created by appends keep their sort order.
    bytes.iter().copied().map(char::from).collect()
}
