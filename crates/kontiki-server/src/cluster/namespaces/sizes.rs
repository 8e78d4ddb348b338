//! Estimates the size of each namespace in the partitions that this node leads, whenever that size may have changed.
//!
//! Writes are not added up between estimates. A write does not know whether it replaces a value, so a namespace that
//! overwrites its keys would be charged for bytes that it does not hold.

use std::collections::BTreeSet;
use std::time::Duration;

use kontiki_raft::Group;
use kontiki_storage::size;
use kontiki_types::namespace::{Quotas, Usages};
use kontiki_types::{KeyRange, NamespaceId, PartitionId};
use tokio::time::{Instant, sleep};

use crate::state::this_node::ThisNode;
use crate::state::usage::Estimate;

/// The loop sleeps this many times as long as it has worked, so estimates use at most 4% of a core.
const REST_TIMES: u64 = 25;
/// A write is assumed to be in the engine this long after this node last saw the write. The delay exists because a transaction is
/// resolved after its response is sent.
const APPLIED_WITHIN: Duration = Duration::from_secs(1);
/// Without writes, a namespace shrinks only when keys expire. Size estimates reflect expired keys after this long.
const ENDS_SHOW_AFTER: Duration = Duration::from_secs(10);

/// The keys of one namespace in one partition that this node leads.
struct Piece {
    group: Group,
    name: (PartitionId, u64, NamespaceId),
    range: KeyRange,
    has_quota: bool,
}

fn pieces(this: &ThisNode) -> Vec<Piece> {
    let (policy, mut pieces) = (this.access().policy(), Vec::new());
    for group in this.replicas().into_iter().filter(Group::is_leader) {
        let own = group.descriptor();
        pieces.extend(policy.namespaces().within(&own.range).map(|namespace| Piece {
            group: group.clone(),
            name: (own.id, own.epoch.bounds, namespace.id),
            range: own.range.intersect(&KeyRange::namespace(namespace.id)),
            has_quota: namespace.quotas.bytes != Quotas::UNLIMITED,
        }));
    }
    pieces
}

impl Piece {
    fn last(&self, this: &ThisNode) -> Option<Estimate> {
        this.usage().estimates.lock().get(&self.name).copied()
    }

    fn is_due(&self, this: &ThisNode) -> bool {
        self.last(this).is_none_or(|last| {
            let is_written = this.tenants().written_at(self.name.2).is_some_and(|at| at + APPLIED_WITHIN > last.at);
            last.clock != self.group.reader().clock() && (is_written || last.at.elapsed() >= ENDS_SHOW_AFTER)
        })
    }

    /// Updates the estimate, and returns its cost in ns.
    async fn estimate(&self, this: &ThisNode) -> u64 {
        let (at, clock, range) = (Instant::now(), self.group.reader().clock(), self.range.clone());
        let Some(engine) = this.engine() else { return 0 };
        match this.blocking(move || size::estimate(engine.as_ref(), &range)).await.and_then(|size| size) {
            Ok(size) => {
                let (mut estimates, new) = (this.usage().estimates.lock(), Estimate { bytes: size.live_bytes, at, clock });
                let known = estimates.entry(self.name).or_insert(new);
                if known.at <= at {
                    *known = new;
                }
                size.effort_bytes
            }
            Err(fault) => {
                tracing::debug!(partition = %self.name.0, namespace = %self.name.2, %fault, "the size could not be estimated");
                0
            }
        }
    }
}

/// Keeps the estimates up to date. Never returns.
pub(super) async fn follow(this: &ThisNode, tick: Duration) {
    loop {
        sleep(tick / 2).await;
        let mut due = pieces(this);
        let led: BTreeSet<_> = due.iter().map(|piece| piece.name).collect();
        this.usage().estimates.lock().retain(|name, _| led.contains(name));
        due.retain(|piece| piece.is_due(this));
        // Refresh the oldest estimates first. A namespace without a quota can wait longer.
        let waited = |piece: &Piece| piece.last(this).map(|last| if piece.has_quota { last.at } else { last.at + 30 * tick });
        due.sort_by_cached_key(waited);
        let mut rest = Duration::ZERO;
        for piece in due {
            rest += Duration::from_nanos(piece.estimate(this).await * REST_TIMES);
            if rest >= tick / 2 {
                break;
            }
        }
        sleep(rest.saturating_sub(tick / 2)).await;
    }
}

/// Immediately updates those estimates of `namespaces` that may be out of date.
pub(super) async fn refresh(this: &ThisNode, namespaces: &[NamespaceId]) {
    let asked: BTreeSet<_> = namespaces.iter().collect();
    for piece in pieces(this).into_iter().filter(|piece| asked.contains(&piece.name.2)) {
        if piece.is_due(this) {
            piece.estimate(this).await;
        }
    }
}

/// Returns the size of each namespace in the partitions that this node currently leads.
pub(super) fn led(this: &ThisNode) -> Usages {
    let leaders = this.replicas().into_iter().filter(Group::is_leader);
    let led: BTreeSet<_> = leaders.map(|group| (group.partition(), group.descriptor().epoch.bounds)).collect();
    let mut sums = Usages::new();
    for ((partition, bounds, namespace), estimate) in this.usage().estimates.lock().iter() {
        if estimate.bytes > 0 && led.contains(&(*partition, *bounds)) {
            sums.entry(*namespace).or_default().bytes += estimate.bytes;
        }
    }
    sums
}
