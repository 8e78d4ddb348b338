//! Removes the tombstones of deleted keys once they are below the horizon (the oldest readable
//! version), so that scans over their range become fast again. The engine learns which ranges have
//! many tombstones from range deletes, from readers, and by scanning around a sample of the deleted
//! keys.
//!
//! **Invariant:** this loop changes nothing that can be read, so each node runs it on its own
//! schedule.

use std::sync::Weak;
use std::time::Duration;

use kontiki_types::Fault;
use tokio::time::Instant;

use super::garbage::PART_BYTES;
use crate::base::dormancy::Dormancy;
use crate::node::groups::Groups;

/// How often the engine is polled for a range to check for tombstones or to compact. The poll does
/// not touch the disk.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// The pause after compacting a range, as a multiple of the time that the compaction took. Each
/// compaction rewrites whole SST files, and the next range may be due immediately.
const PAUSE_FACTOR: u32 = 4;
/// The longest pause after compacting a range. It is capped because a hung disk may have prolonged
/// the compaction.
const PAUSE_MAX: Duration = Duration::from_secs(5 * 60);
/// The pause after a fault.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// The action named in the error if the executor has stopped.
const REMOVING: &str = "removing deleted keys";

/// Runs until the node stops.
pub(crate) async fn run(groups: Weak<Groups>, dormancy: Dormancy) {
    let mut wait = ASK_EVERY;
    loop {
        dormancy.pause(wait).await;
        let (Some(groups), began) = (groups.upgrade(), Instant::now()) else { return };
        let swept = sweep_next(&groups).await;
        if let Some(fault) = groups.failures().first("sweeping", None, &swept) {
            tracing::warn!(
                %fault,
                "deleted keys were not removed from disk; it is tried again every minute"
            );
        }
        wait = match swept {
            Ok(()) => (began.elapsed() * PAUSE_FACTOR).clamp(ASK_EVERY, PAUSE_MAX),
            Err(_) => RETRY_AFTER,
        };
    }
}

/// Compacts one range, if any is due.
pub(super) async fn sweep_next(groups: &Groups) -> Result<(), Fault> {
    let horizons = groups.engine().horizons();

    // Look for more tombstone ranges only while none is due for compaction, so that newly found
    // ranges do not displace waiting ones.
    if horizons.due_sweep().is_none() && horizons.is_probe_due() {
        groups.dormancy().wake();
        groups.with_engine(REMOVING, move |engine| engine.horizons().probe(&*engine)).await?;
    }

    if horizons.due_sweep().is_none() {
        return Ok(());
    }
    groups.dormancy().wake();

    // Flush first, because compactions use only durable horizons. An engine snapshot that is
    // created before the flush finishes still pins the old horizons, so check again afterwards.
    groups.flush().await?;
    let Some(sweep) = horizons.due_sweep() else { return Ok(()) };
    let range = sweep.clone();
    for part in groups
        .with_engine(REMOVING, move |engine| engine.parts(&range.from, &range.to, PART_BYTES))
        .await?
    {
        let compacted =
            groups.with_engine(REMOVING, move |engine| engine.compact(&part.from, &part.to)).await;
        compacted.inspect_err(|fault| groups.note_fault(fault))?;
        groups.note_reclaim();
    }

    horizons.swept(&sweep);
    tracing::debug!("a range with many deleted keys was rewritten");
    Ok(())
}

#[cfg(test)]
mod tests {
    use kontiki_storage::engine::Engine;
    use kontiki_storage::schema;
    use kontiki_types::{NamespaceId, Op, Write, key};

    use crate::LogRetention;
    use crate::testing::cluster::{Cluster, eventually, put};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn deleted_keys_that_nobody_reads_are_removed_once_the_horizon_has_passed_them() {
        let cluster = Cluster::start_with(1, LogRetention::default()).await;
        let leader = cluster.leader().await;
        let keys = || {
            (0..3000).map(|number| {
                key::internal(NamespaceId::DEFAULT, format!("k{number:05}").as_bytes())
            })
        };
        let write = |ops| Write { ops, ..put("k", "v", None) };
        leader
            .write(write(keys().map(|key| Op::Put { key, value: "v".into() }).collect()))
            .await
            .expect("writes");
        let deleted = leader
            .write(write(keys().map(|key| Op::Delete { key }).collect()))
            .await
            .expect("deletes");
        let (from, to) = schema::data(&leader.descriptor().range);
        let has_records = || {
            let mut cursor = cluster.nodes[0].engine.cursor(&from, &to).expect("a cursor");
            cursor.seek(&from).expect("seeks");
            cursor.valid()
        };
        assert!(has_records());
        leader.advance_horizon(deleted.version).await.expect("moves");
        eventually("the tombstones are removed", async || !has_records()).await;
    }
}
