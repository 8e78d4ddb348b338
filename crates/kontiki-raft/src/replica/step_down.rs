//! Makes a leader step down when it cannot complete writes, because its disk hangs or its entries
//! do not reach the followers. Its heartbeats would keep the followers from electing another
//! leader.
//!
//! Unlike a graceful leadership transfer, this does not wait for writes in flight. Their callers
//! get an ambiguous result, and retry at the new leader with the same request ids.
//!
//! **Invariant:** a leader that a majority still confirms steps down only if the other replicas can
//! continue without it. A stall of a disk that all nodes share, or of the disk of a single-node
//! group, therefore causes no election.

use std::collections::BTreeSet;

use kontiki_types::{NodeId, ReplicaId};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Duration, Instant};

use crate::base::options::RaftOptions;
use crate::log::disk_watch::DiskHang;
use crate::replica::shared::Shared;

/// How long the leader of an idle group waits before it steps down because of a hung disk. Without
/// writes, it has no proof that its followers' disks work, so their nodes need time to probe their
/// disks and report a stall.
const IDLE_AFTER: Duration = Duration::from_secs(3);
/// A leader with a hung disk steps down after this long if no majority replies to it. Another
/// leader may have been elected, and this replica cannot learn that while it cannot save its vote.
const UNCONFIRMED_AFTER: Duration = Duration::from_secs(5);
/// A leader that has resigned leaves the elections to the others for this many leader leases. That
/// is enough for several split votes.
const ABSTAINS_LEASES: u32 = 8;

/// Steps down if the replica is the leader and another replica can take over. Called at each disk
/// check while the disk hangs.
pub(crate) fn step_down(shared: &Shared, hang: &DiskHang, options: &RaftOptions) {
    let Some((to, term)) = shared.is_leader().then(|| successor(shared, hang, options)).flatten()
    else {
        return;
    };
    tracing::info!(
        partition = %shared.partition,
        to,
        "the leader steps down, because the disk hangs"
    );
    transfer(shared, to, term);
}

/// Steps down in favour of a voter for which `fit` returns true, even if that voter lacks entries.
/// It then refuses the transfer, and an ordinary election follows, in which this replica neither
/// campaigns nor votes for a shorter log. So the other voters must be a quorum by themselves.
pub(super) fn resign(shared: &Shared, fit: impl Fn(NodeId) -> bool) {
    let Some((to, term)) = shared.is_leader().then(|| fit_successor(shared, fit)).flatten() else {
        return;
    };
    tracing::info!(
        partition = %shared.partition,
        to,
        "the leader steps down, because its links do not let it hand over"
    );
    shared.abstention.begin(shared.quiescence.lease() * ABSTAINS_LEASES);
    transfer(shared, to, term);
}

fn fit_successor(shared: &Shared, fit: impl Fn(NodeId) -> bool) -> Option<(u64, u64)> {
    let watched = shared.raft.metrics();
    let now = watched.borrow_watched();
    let members = now.membership_config.membership();
    let since = Instant::now().checked_sub(shared.latency.allow(shared.quiescence.lease(), 1));
    let alive = shared.acknowledged.alive_since(now.current_term, since);
    let node = |id: u64| members.get_node(&id).map(|on| NodeId(on.node));
    let works = |id: u64| {
        alive.contains(&ReplicaId(id)) && node(id).is_some_and(|node| !shared.disk.is_stalled(node))
    };

    let is_majority =
        |set: &BTreeSet<u64>| set.iter().filter(|id| works(**id)).count() > set.len() / 2;
    let has_quorum = members.get_joint_config().iter().all(is_majority);
    let able =
        members.voter_ids().filter(|id| has_quorum && works(*id) && node(*id).is_some_and(&fit));
    let best =
        able.max_by_key(|id| shared.acknowledged.next_of(ReplicaId(*id), now.current_term))?;
    Some((best, now.current_term))
}

fn transfer(shared: &Shared, to: u64, term: u64) {
    shared.leadership.hands_over(term);
    let raft = shared.raft.clone();
    // An error means that the replica has stopped.
    tokio::spawn(async move { raft.trigger().transfer_leader(to).await });
}

/// Returns the replica that should take over, and the current term.
fn successor(shared: &Shared, hang: &DiskHang, options: &RaftOptions) -> Option<(u64, u64)> {
    let watched = shared.raft.metrics();
    let now = watched.borrow_watched();
    let members = now.membership_config.membership();
    let matched = |id: &u64| {
        now.replication.as_ref()?.get(id).copied().flatten().map(|matched| matched.index)
    };
    let others = || members.voter_ids().filter(|id| *id != now.id);
    if hang.lasted() >= UNCONFIRMED_AFTER
        && shared.led_ago(&now).is_none_or(|ago| ago >= UNCONFIRMED_AFTER)
    {
        return Some((others().max_by_key(matched)?, now.current_term));
    }
    let alive = shared
        .acknowledged
        .alive_since(now.current_term, Instant::now().checked_sub(options.silent_after()));
    let has_backlog = now.last_log_index > now.last_applied.map(|applied| applied.index);
    let is_able = |id: &u64| {
        let has_written = has_backlog && matched(id) >= now.last_log_index;
        alive.contains(&ReplicaId(*id))
            && members.get_node(id).is_some_and(|on| !shared.disk.is_stalled(NodeId(on.node)))
            && (has_written || hang.is_of_engine() || hang.lasted() >= IDLE_AFTER)
    };
    let able: BTreeSet<u64> = others().filter(is_able).collect();
    // This replica can still vote for its successor if the storage engine hangs but the Raft log
    // still works.
    let votes = |id: &&u64| able.contains(*id) || (**id == now.id && !hang.is_of_log());
    let has_quorum = members
        .get_joint_config()
        .iter()
        .all(|set| set.iter().filter(votes).count() > set.len() / 2);
    let best = able.iter().copied().max_by_key(matched).filter(|_| has_quorum)?;
    Some((best, now.current_term))
}
