//! Log compaction. An entry can be purged once all replicas have it or will get it through a
//! snapshot, and this node's engine has flushed it so that it need not be replayed. Each node trims
//! its own log, for leaders and followers alike.
//!
//! ```text
//!   every second, for each group: over its byte, entry or age limit? pinning an old segment of an oversized log?
//!       └─> upto = min(applied, the progress of every nearly caught-up follower, the position of a snapshot being sent)
//!             ONE engine flush for all groups ──> openraft registers a snapshot ──> openraft purges up to `upto`
//! ```
//!
//! `catch_up.rs` may keep entries beyond these limits for a lagging replica, and a lack of disk
//! space lowers them (`log_room.rs`). `relocation.rs` bounds the log while a group cannot be
//! trimmed.
//!
//! **Invariant:** an entry is purged only if it is both applied and flushed here
//! (`purged <= durable <= applied`), so a restart can replay from the log whatever the engine has
//! lost.
//!
//! **Invariant:** an idle group does not prevent the node's log segments from being recycled. Its
//! entries are trimmed when a busy group gives up their segment, or when that segment is among the
//! oldest of a log that is growing too large.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::Duration;

use futures::future::join_all;
use kontiki_storage::log::Footprint;
use kontiki_types::{CallError, KeyRange, PartitionId, ReplicaId};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;

use crate::adapter::acknowledged::SILENT_AFTER;
use crate::base::dormancy::Dormancy;
use crate::base::options::LogRetention;
use crate::base::type_config::child_start_position;
use crate::log::exec::discard;
use crate::node::groups::Groups;
use crate::replica::group::Group;
use crate::upkeep::ages::Ages;
use crate::upkeep::catch_up::{CatchUp, Trim};
use crate::upkeep::relocation::Relocation;

/// A log that exceeds a limit is trimmed to that limit divided by this number.
const KEEP_FRACTION: u64 = 4;
/// Once the node's log exceeds its size limit, entries are not kept for a follower that lags by
/// more entries than this.
const LAG_MAX_PRESSED: u64 = 1024;
/// The entries that follow a snapshot in transit are kept until the node's log exceeds this many
/// times its size limit. Without them, the snapshot would be useless.
const TRANSFER_LOG_FACTOR: u64 = 4;

/// How full the node's log is. Segments that only wait to be recycled do not count, because
/// trimming cannot free them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Pressure {
    size_bytes: u64,
    /// The oldest and the newest segment.
    segments: (u64, u64),
}

impl Pressure {
    /// Returns whether the entries that follow a snapshot in transit may be kept. The log shrinks
    /// only by whole segments, so a size limit below one segment counts as one segment. Otherwise
    /// even an empty log could be too large, and a single write during each transfer would keep a
    /// replica from ever catching up.
    fn has_room_for_transfer(self, retention: &LogRetention) -> bool {
        let (oldest, newest) = self.segments;
        self.size_bytes <= retention.node_bytes.saturating_mul(TRANSFER_LOG_FACTOR)
            || newest - oldest < TRANSFER_LOG_FACTOR
    }
}

/// A group's entries in the log.
struct Kept {
    group: Group,
    footprint: Footprint,
    /// The entries before this index are older than the retention's age limit, or in segments that
    /// should be recycled.
    old: u64,
}

/// Trims logs periodically until the groups shut down.
pub(crate) async fn run(groups: Weak<Groups>, dormancy: Dormancy) {
    let mut ages = Ages::default();
    let mut catch_up = CatchUp::default();
    let mut relocation = Relocation::default();
    loop {
        let Some(every) = groups.upgrade().map(|groups| groups.trim_interval()) else {
            return;
        };
        dormancy.pause(every).await;
        let Some(groups) = groups.upgrade() else { return };
        tick(&groups, &mut ages, &mut catch_up, &mut relocation).await;
    }
}

async fn tick(
    groups: &Groups,
    ages: &mut Ages,
    catch_up: &mut CatchUp,
    relocation: &mut Relocation,
) {
    let mut retention = groups.fit_log().await;
    let look = |group: Group| {
        let footprint = groups.log_reader().footprint(group.partition())?;
        let next = footprint.first + footprint.entries;
        let old = ages.older_than(
            group.partition(),
            next,
            Instant::now(),
            Duration::from_millis(retention.age_ms),
        );
        Some(Kept { group, footprint, old })
    };
    let running = groups.all().into_iter().filter(|group| group.fault().is_none());
    let mut logs: Vec<Kept> = running.filter_map(look).collect();
    let needed_bytes = groups.log_reader().needed_bytes();
    let mut floors = BTreeMap::new();
    let mut trims = plan(groups, &logs, &retention, &floors);
    let holds = catch_up.holds(groups, &retention, &trims).await;
    groups.laggards.lock().raised_bytes = holds.as_ref().map(|holds| holds.node_bytes);

    if let Some(holds) = holds {
        // Plan again with the raised size limit, so that the segments kept for one group do not
        // make all other groups trim at every check.
        retention.node_bytes = holds.node_bytes;
        floors = holds.floors;
        trims = plan(groups, &logs, &retention, &floors);
    }

    // The flush for a busy group serves the others too.
    if let Some(segment) = oldest_of_busy(groups, &logs, &retention, &trims) {
        give_up_before(groups, &mut logs, segment);
        trims = plan(groups, &logs, &retention, &floors);
    }
    drop(logs);
    ages.keep_only(groups);

    let resume_within = groups.snapshots.options.resume_within();
    for group in groups.all() {
        group.outgoing().sweep(resume_within);
        group
            .incoming()
            .sweep(resume_within)
            .into_iter()
            .for_each(|staged| discard(groups.exec(), staged));
    }

    let trimmed = trim_and_report(groups, trims).await;
    let Some(oldest) = groups.log_reader().pinned_by().filter(|oldest| !trimmed.contains(oldest))
    else {
        return;
    };

    // A replica that could purge its first entry keeps it for another replica, which is about to
    // catch up.
    let factor = if has_applied_first_entry(groups, oldest) { TRANSFER_LOG_FACTOR } else { 1 };
    if needed_bytes > retention.node_bytes.saturating_mul(factor) {
        relocation.free_segments(groups, oldest).await;
    }
}

/// Returns whether a partition's replica is running, and has applied the first entry of its log.
fn has_applied_first_entry(groups: &Groups, partition: PartitionId) -> bool {
    let running = groups.get(partition).filter(|group| group.fault().is_none());
    let applied = running.and_then(|group| group.progress().applied().0);
    let kept = groups.log_reader().footprint(partition);
    applied.zip(kept).is_some_and(|(applied, kept)| applied.index >= kept.first)
}

/// Trims logs, and returns the partitions for which that has succeeded.
async fn trim_and_report(groups: &Groups, trims: Vec<Trim>) -> BTreeSet<PartitionId> {
    let partitions: Vec<_> = trims.iter().map(|trim| trim.group.partition()).collect();
    let mut trimmed = BTreeSet::new();
    for (partition, outcome) in partitions.into_iter().zip(trim(groups, trims).await) {
        if let Some(error) = groups.failures().first("trimming", Some(partition), &outcome) {
            tracing::warn!(%partition, %error, "a log was not trimmed; it is tried again");
        }
        if outcome.is_ok() {
            groups.note_trim();
            trimmed.insert(partition);
        }
    }
    trimmed
}

/// Trims all logs to their ends, and removes the segments that this frees. Use it only if no other
/// replica needs the entries.
pub(super) async fn trim_all(groups: &Groups) -> Result<(), CallError> {
    let look = |group: Group| {
        let footprint = groups.log_reader().footprint(group.partition())?;
        Some(Kept { group, footprint, old: footprint.first + footprint.entries })
    };
    let logs: Vec<Kept> = groups.all().into_iter().filter_map(look).collect();
    let trims = plan(groups, &logs, &groups.config.retention, &BTreeMap::new());
    let ends: Vec<_> = trims.iter().map(|trim| (trim.group.clone(), trim.upto)).collect();

    for trimmed in trim(groups, trims).await {
        trimmed?;
        groups.note_trim();
    }
    for (group, upto) in ends {
        group.trimmer().until_forgotten(upto).await?;
    }
    Ok(groups.queue.shrink().await?)
}

/// Returns the oldest segment that the groups which are trimmed for their own size still need, if
/// there are such groups.
fn oldest_of_busy(
    groups: &Groups,
    logs: &[Kept],
    retention: &LogRetention,
    trims: &[Trim],
) -> Option<u64> {
    let log = groups.log_reader();
    let (_, newest) = log.segment_range()?;
    let is_busy = |kept: &&Kept| {
        kept.footprint.bytes > retention.bytes_per_group
            || kept.footprint.entries > retention.entries_per_group
    };
    let busy: BTreeSet<_> =
        logs.iter().filter(is_busy).map(|kept| kept.group.partition()).collect();

    let of_busy = trims.iter().filter(|trim| busy.contains(&trim.group.partition()));
    of_busy.map(|trim| log.segment_of(trim.group.partition(), trim.upto).unwrap_or(newest)).min()
}

/// Marks the entries in the segments before `segment` as old. A group with an absent replica keeps
/// them, because that replica would otherwise need a snapshot of a partition that has hardly
/// changed.
fn give_up_before(groups: &Groups, logs: &mut [Kept], segment: u64) {
    let absent = groups.laggards.lock().absent.clone();
    for Kept { group, old, .. } in logs {
        if group.descriptor().replicas.iter().all(|replica| !absent.contains(&replica.node)) {
            let first = groups.log_reader().first_index_from(group.partition(), segment);
            *old = first.unwrap_or_default().max(*old);
        }
    }
}

/// Returns the logs that should be trimmed, and how far. A group with an index in `floors` keeps
/// its entries from that index on.
fn plan(
    groups: &Groups,
    logs: &[Kept],
    retention: &LogRetention,
    floors: &BTreeMap<PartitionId, u64>,
) -> Vec<Trim> {
    let log = groups.log_reader();
    let (_, newest) = log.segment_range().unwrap_or_default();
    let oldest = logs.iter().map(|kept| kept.footprint.segment).fold(newest, u64::min);
    let pressure = Pressure { size_bytes: log.needed_bytes(), segments: (oldest, newest) };
    let mut due = Vec::new();

    for Kept { group, footprint: kept, old } in logs {
        let partition = group.partition();
        let tail = || {
            log.tail_start(partition, retention.bytes_per_group / KEEP_FRACTION)
                .unwrap_or(kept.first)
        };
        let wanted = wanted(retention, pressure, kept, *old, tail)
            .min(floors.get(&partition).copied().unwrap_or(u64::MAX));

        // A joining replica must start from a snapshot. The leader that added it trimmed its own
        // log to force that, but this replica may have become the leader since. A founding member
        // that is opened only after a split must start from a snapshot too.
        let has_latecomer = || {
            let now = group.membership();
            let is_unheard = |replica: &ReplicaId| {
                *replica != group.replica() && !now.next.contains_key(replica)
            };
            !now.learners().is_empty()
                || (group.descriptor().epoch.bounds > 1 && now.nodes.keys().any(is_unheard))
        };
        let least = u64::from(kept.first == 0 && group.is_leader() && has_latecomer());
        if wanted.max(least) <= kept.first {
            continue;
        }

        let upto =
            wanted.min(needed_from(group, retention, pressure, groups.transfer_floor(partition)));
        // A split's new partition (child) is first unopened, and then open without a committed
        // entry. Check for the first state now and for the second afterwards, so that no child is
        // missed.
        due.push((group, kept, upto, least, group.progress().has_unopened_child()));
    }

    let unconfirmed = unconfirmed_children(groups);
    let mut trims = Vec::new();
    for (group, kept, upto, least, has_unopened_child) in due {
        let own = &group.descriptor().range;
        let is_beside = |child: &KeyRange| child.start == own.end || child.end == own.start;
        let may_be_parent = has_unopened_child
            || (group.descriptor().epoch.bounds > 1 && unconfirmed.iter().any(is_beside));
        let upto =
            if may_be_parent && pressure.size_bytes <= retention.node_bytes { 0 } else { upto }
                .max(least);
        if upto > kept.first {
            trims.push(Trim { group: group.clone(), upto });
        }
    }
    trims
}

/// Returns the ranges of this node's partitions that a split has created and that have committed
/// nothing yet, so they may not exist on a majority. Their parents' logs are not trimmed unless the
/// node's log exceeds its size limit. Trimming could force a snapshot, and a follower that skips
/// the split by installing a snapshot of the parent drops its copy of the new partition's data.
fn unconfirmed_children(groups: &Groups) -> Vec<KeyRange> {
    let is_new_child = |group: &Group| group.progress().applied().0 == Some(child_start_position());
    groups
        .all()
        .into_iter()
        .filter(is_new_child)
        .map(|group| group.descriptor().range.clone())
        .collect()
}

/// Returns the first index that a group's log should keep, considering only the retention limits.
fn wanted(
    retention: &LogRetention,
    pressure: Pressure,
    kept: &Footprint,
    old: u64,
    tail: impl FnOnce() -> u64,
) -> u64 {
    let next = kept.first + kept.entries;
    let (oldest, newest) = pressure.segments;
    let among_oldest = kept.segment <= oldest + (newest - oldest) / 2 && kept.segment < newest;
    if pressure.size_bytes > retention.node_bytes
        || (pressure.size_bytes > retention.node_bytes / 2 && among_oldest)
    {
        return next;
    }
    let mut wanted = old;
    if kept.bytes > retention.bytes_per_group {
        wanted = wanted.max(tail());
    }
    if kept.entries > retention.entries_per_group {
        wanted = wanted.max(next - retention.entries_per_group / KEEP_FRACTION);
    }
    wanted
}

/// Returns the first index of a group's log that is still needed, whether by this replica to apply
/// it, by a nearly caught-up follower, or by a snapshot in transit.
fn needed_from(
    group: &Group,
    retention: &LogRetention,
    pressure: Pressure,
    transfer: Option<u64>,
) -> u64 {
    let applied_next = group.progress().applied().0.map_or(0, |id| id.index + 1);
    let mut needed = applied_next;
    if pressure.has_room_for_transfer(retention) {
        needed = needed.min(transfer.unwrap_or(u64::MAX));
    }
    let pressed = pressure.size_bytes > retention.node_bytes;
    let lag_max = if pressed { LAG_MAX_PRESSED } else { retention.entries_per_group };
    let watched = group.raft().metrics();
    let metrics = watched.borrow_watched();
    let alive = group
        .acknowledged()
        .alive_since(metrics.current_term, Instant::now().checked_sub(SILENT_AFTER));
    for (id, matched) in metrics.replication.iter().flatten() {
        let alive = alive.contains(&ReplicaId(*id));
        let follower_next = matched.as_ref().map_or(0, |id| id.index + 1);
        if alive && applied_next.saturating_sub(follower_next) <= lag_max {
            needed = needed.min(follower_next);
        }
    }
    needed
}

/// Trims several logs with a single flush. Returns one result per log, in order, or a single error
/// if the flush fails.
async fn trim(groups: &Groups, trims: Vec<Trim>) -> Vec<Result<(), CallError>> {
    if trims.is_empty() {
        return Vec::new();
    }
    let applied: Vec<_> = trims.iter().map(|trim| trim.group.progress().applied()).collect();
    if let Err(fault) = groups.flush().await {
        return vec![Err(CallError::unavailable(format!(
            "the engine could not be flushed: {fault}"
        )))];
    }
    let told = trims.iter().zip(applied).map(async |(Trim { group, upto }, applied)| {
        group.progress().set_durable(applied);
        group.trimmer().forget_before(*upto).await
    });
    join_all(told).await
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEPT: Footprint = Footprint { first: 100, entries: 50, bytes: 5000, segment: 7 };

    fn retention() -> LogRetention {
        LogRetention {
            bytes_per_group: 10_000,
            entries_per_group: 100,
            age_ms: 1000,
            node_bytes: 100_000,
            every_ms: 10,
        }
    }

    fn pressure(size_bytes: u64) -> Pressure {
        Pressure { size_bytes, segments: (6, 12) }
    }

    #[test]
    fn each_bound_trims_for_itself() {
        let bounds = retention();
        let want = |pressure, kept: &Footprint, old| wanted(&bounds, pressure, kept, old, || 140);
        assert_eq!(want(pressure(1000), &KEPT, 0), 0, "nothing is over");
        assert_eq!(want(pressure(1000), &KEPT, 120), 120, "too old");
        assert_eq!(
            want(pressure(1000), &Footprint { bytes: 10_001, ..KEPT }, 120),
            140,
            "too large: the tail stays"
        );
        assert_eq!(
            want(pressure(1000), &Footprint { entries: 101, ..KEPT }, 0),
            201 - 25,
            "too many"
        );
        assert_eq!(
            want(pressure(50_001), &KEPT, 0),
            150,
            "among the oldest of a log that is half full"
        );
        assert_eq!(
            want(pressure(50_001), &Footprint { segment: 10, ..KEPT }, 0),
            0,
            "not among the oldest"
        );
        assert_eq!(
            want(pressure(100_001), &Footprint { segment: 12, ..KEPT }, 0),
            150,
            "the log is over its size"
        );
    }
}
