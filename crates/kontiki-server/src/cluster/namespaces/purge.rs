//! Deletes the keys, leases and TTL deadlines of permanently removed namespaces, in the partitions
//! that this node leads.
//!
//! Completion is not recorded. Instead, each new leader checks once. A purge therefore survives
//! crashes, splits and merges, and also finds data that a node with stale rules has written
//! meanwhile.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_raft::Group;
use kontiki_types::lease::EndStep;
use kontiki_types::limits::LEASE_CALL_MAX;
use kontiki_types::pinned::{
    self, Body, Change, Delete, Freshness, Import, OpReply, PinnedStep, Query,
};
use kontiki_types::read::{ReadData, Scan};
use kontiki_types::{Bytes, CallError, KeyRange, Op, OpResult, Read, Write};
use tokio::time::sleep;

use super::pinning;
use crate::state::this_node::ThisNode;
use crate::state::{Access, Disk};

/// The number of ticks between rounds. A namespace is purged one round after its removal is first
/// noticed, by which time writes in flight have finished.
const ROUND_TICKS: u32 = 5;
/// The pause after each page, which leaves most of the partition's capacity to its other
/// namespaces.
const PAGE_PAUSE: Duration = Duration::from_millis(50);

/// Runs the purge loop. Never returns.
pub(super) async fn run(this: &ThisNode, tick: Duration) {
    let mut seen = BTreeMap::new();
    loop {
        this.dormancy.pause(tick * ROUND_TICKS).await;
        let before = std::mem::take(&mut seen);
        for group in this.replicas.led() {
            let gone = gone_in(&this.access, &group);
            let is_done = match before.get(&group.partition()) {
                Some((known, is_done)) if *known == gone => {
                    *is_done || purge(&this.disk, &group, &gone).await
                }
                _ => false,
            };
            seen.insert(group.partition(), (gone, is_done));
        }
    }
}

/// Purges without waiting for writes in flight.
pub(super) async fn run_once(this: &ThisNode) {
    for group in this.replicas.led() {
        purge(&this.disk, &group, &gone_in(&this.access, &group)).await;
    }
}

/// Returns the ranges of a partition whose namespaces are gone.
fn gone_in(access: &Access, group: &Group) -> Vec<KeyRange> {
    let own = group.descriptor();
    let policy = access.policy();
    policy
        .namespaces()
        .gone()
        .map(|keys| keys.intersect(&own.range))
        .filter(|keys| !keys.is_empty())
        .collect()
}

/// Purges the ranges in `gone`, and returns whether the purge is complete.
async fn purge(disk: &Disk, group: &Group, gone: &[KeyRange]) -> bool {
    for keys in gone {
        let purged = async {
            delete(disk, group, keys.clone()).await?;
            drop_expiry_records(disk, group, keys).await
        };
        if let Err(error) = purged.await {
            tracing::debug!(
                partition = %group.partition(),
                %error,
                "a namespace is not purged yet; it is tried again"
            );
            return false;
        }
    }
    true
}

async fn delete(disk: &Disk, group: &Group, mut left: KeyRange) -> Result<(), CallError> {
    if group.descriptor().is_pinned() {
        return empty(group).await;
    }
    while let Some(start) = first_key(disk, group, left.clone()).await? {
        let ops = vec![Op::DeleteRange { start, end: left.end.clone() }];
        let reply = group
            .write(Write {
                epoch: group.descriptor().epoch,
                request: None,
                conditions: Vec::new(),
                ops,
            })
            .await?;
        let Some(OpResult::DeletedRange { resume: Some(next), .. }) =
            reply.results.into_iter().next()
        else {
            break;
        };
        left.start = next;
        sleep(PAGE_PAUSE).await;
    }
    Ok(())
}

/// Drops the leases and TTL deadlines of a range whose keys have been deleted. Otherwise they
/// would, until they expire, use up capacity that the partition's other namespaces need.
async fn drop_expiry_records(
    disk: &Disk,
    group: &Group,
    range: &KeyRange,
) -> Result<(), CallError> {
    let mut unread = range.clone();
    while group.reader().has_ends() {
        let reader = group.reader().clone();
        let all = range.clone();
        let rest = unread.clone();
        let look = move || {
            let leases: Vec<_> =
                reader.ends().lock().leases_in(&all).take(LEASE_CALL_MAX).collect();
            reader.timed_keys(&rest).map(|keys| (leases, keys))
        };

        let epoch = group.descriptor().epoch;
        let own = group.descriptor().range.clone();
        let (leases, keys) = disk.blocking(look).await??;
        if leases.is_empty() && keys.is_empty() {
            break;
        }

        if !own.contains_range(range) {
            return Err(CallError::unavailable("the partition was split meanwhile"));
        }

        unread.start = keys.last().map_or(unread.start, Bytes::clone);
        group.end_step(epoch, EndStep::Purge { range: range.clone(), leases, keys }).await?;
        sleep(PAGE_PAUSE).await;
    }

    Ok(())
}

/// Deletes the keys of a pinned partition and compacts its history. The partition itself remains.
async fn empty(group: &Group) -> Result<(), CallError> {
    let change = async |change| group.change_pinned(PinnedStep { request: None, change }).await;
    change(Change::Import(Import::Finish)).await?;
    // One delete of all keys might not fit in memory.
    let mut next = Some(pinned::Range { keys_only: true, ..pinned::Range::first_page(0) });
    let mut revision = 0;
    while let Some(asked) = next {
        next = page_after(group, &asked).await?;
        let range = KeyRange::new(
            asked.range.start,
            next.as_ref().map(|next| next.range.start.clone()).unwrap_or_default(),
        );
        revision =
            change(Change::Txn(pinned::Op::Delete(Delete { range, with_previous: false }).into()))
                .await?
                .revision;
    }
    change(Change::Compact(revision)).await?;
    pinning::trim(group).await
}

/// Reads a page of a pinned partition's keys, and returns the request for the next page if there is
/// one.
async fn page_after(
    group: &Group,
    asked: &pinned::Range,
) -> Result<Option<pinned::Range>, CallError> {
    let read = Query::Read(pinned::Op::Range(asked.clone()).into());
    let answer = group.query_pinned(read, (Freshness::AtLeast(0), false), Duration::ZERO).await?;
    let Ok(Body::Txn(mut reply)) = answer.body else { return Ok(None) };
    let Some(OpReply::Range(_, page)) = reply.replies.pop() else { return Ok(None) };
    Ok(asked.next_page(&page))
}

/// Returns the first key in `range`. It reads without writing a log entry, because most ranges are
/// already empty.
async fn first_key(
    disk: &Disk,
    group: &Group,
    mut range: KeyRange,
) -> Result<Option<Bytes>, CallError> {
    loop {
        let scan = Read::Scan(Scan {
            range: range.clone(),
            reverse: false,
            keys_only: true,
            rows_max: 1,
            bytes_max: 1,
        });
        let reader = group.reader().clone();
        match disk.blocking(move || reader.read(&scan, None)).await??.data {
            ReadData::Page { rows, resume: Some(next) } if rows.is_empty() => range.start = next,
            ReadData::Page { rows, .. } => return Ok(rows.into_iter().next().map(|row| row.key)),
            _ => return Ok(None),
        }
    }
}
