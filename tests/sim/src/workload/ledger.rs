//! The observations of the optional workloads that only the simulator runs.

use kontiki_checker::expiry::Ends;
use kontiki_checker::history::ListOp;
use kontiki_checker::turns::Turns;

/// The observations of those workloads.
#[derive(Debug, Default)]
pub struct Ledger {
    /// The observations of leases (without the faults), the lock and the queue, for each namespace
    /// other than `default` in which those scenarios ran.
    pub tenants: Vec<(Ends, Turns)>,
    /// The namespaces of `tenants` whose deletion was acknowledged.
    pub deleted: Vec<kontiki_types::NamespaceId>,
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
