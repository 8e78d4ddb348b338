//! The jobs by which a leader expires the leases and keys of its partition. Each job has one log
//! entry in flight at a time, so that client writes can interleave.

use std::time::Duration;

use kontiki_client::rpc::request::ApplyReshapeStep;
use kontiki_raft::{Claim, Group};
use kontiki_storage::ends::Table;
use kontiki_types::lease::{EndStep, LeaseId, LeaseRef};
use kontiki_types::limits::{ENTRY_BYTES_MAX, LEASE_CALL_MAX, LEASE_KEYS_MAX, LOCK_PATIENCE_MS};
use kontiki_types::reshape::ReshapeStep;
use kontiki_types::txn::{Spans, StepReply};
use kontiki_types::{Bytes, CallError, KeyRange, Reply, Version};
use tokio::time::{Instant, sleep, timeout};

use crate::state::metrics::Metrics;
use crate::state::{Disk, Network};

/// The timeout of one Raft proposal, or of one request to another partition.
const STEP_WITHIN: Duration = Duration::from_secs(3);
/// How far `preload` looks ahead, in ms. It loads the keys whose TTL expires within this time.
const PRELOAD_AHEAD_MS: u64 = 70_000;
/// A write that was being applied when `preload` started is expected to be in the engine after this
/// long. If it takes longer, its keys wait for the next `preload`.
const APPLIED_WITHIN: Duration = Duration::from_millis(100);
/// A stop finishes the search for expired keys whenever the lease clock has passed a multiple of
/// this time, in ms.
const SEARCH_EVERY_MS: u64 = 10_000;
/// The pause before a follower compares its lease clock with the leader's again.
const COMPARE_RETRY_AFTER: Duration = Duration::from_secs(1);

/// Proposes an expiry step to the Raft group, and returns how many leases and how many keys with a
/// TTL the step removed.
async fn propose(group: &Group, step: EndStep) -> Result<(u64, u64), CallError> {
    let reply = timeout(STEP_WITHIN, group.end_step(group.descriptor().epoch, step)).await;
    match reply.map_err(|_| CallError::ambiguous(format!("no answer within {STEP_WITHIN:?}")))?? {
        StepReply::Ended { leases, keys } => Ok((leases, keys)),
        _ => Ok((0, 0)),
    }
}

/// Proposes expiry steps that delete keys, which is possible only while no transaction locks the
/// keys. Between steps, the deleter keeps a claim on the keys, which makes new transactions yield
/// instead of locking them.
#[derive(Default)]
struct Deleter {
    claim: Option<Claim>,
    /// Whether the last step skipped keys because a transaction has locked them.
    is_blocked: bool,
}

impl Deleter {
    async fn delete(&mut self, group: &Group, step: &EndStep) -> Result<(u64, u64), CallError> {
        self.claim = group.make_way(|| keys_of(group, step)).await;
        let removed = propose(group, step.clone()).await?;
        self.is_blocked = group.is_locked(|| keys_of(group, step));
        Ok(removed)
    }
}

/// Deletes keys attached to remote leases (leases stored in another partition), and returns the
/// number of leases whose keys it deleted. Keys that stay locked for the whole lock timeout belong
/// to an abandoned transaction, and are left to the next check.
async fn delete_remote(group: &Group, step: EndStep) -> Result<u64, CallError> {
    let mut deleter = Deleter::default();
    let mut deleted = 0;
    let until = Instant::now() + Duration::from_millis(LOCK_PATIENCE_MS);
    loop {
        deleted += deleter.delete(group, &step).await?.0;
        if !deleter.is_blocked || Instant::now() >= until {
            return Ok(deleted);
        }
    }
}

/// The keys that an expiry step may delete.
fn keys_of(group: &Group, step: &EndStep) -> Spans {
    let (leases, ttl_keys): (&[LeaseId], &[Bytes]) = match step {
        EndStep::Expire { leases, keys } => (leases, keys),
        EndStep::Gone { leases, .. } => (leases, &[]),
        EndStep::Superseded { leases } => {
            let expiry = group.reader().ends();
            let table = expiry.lock();
            return leases
                .iter()
                .flat_map(|(lease, upto)| table.keys_up_to(*lease, *upto))
                .map(|key| KeyRange::of_key(key))
                .collect();
        }
        EndStep::Time
        | EndStep::Renew { .. }
        | EndStep::Purge { .. }
        | EndStep::TrackGrants
        | EndStep::Standstill { .. } => (&[], &[]),
    };
    let expiry = group.reader().ends();
    let table = expiry.lock();
    leases
        .iter()
        .flat_map(|lease| table.keys_of(*lease))
        .chain(ttl_keys)
        .map(|key| KeyRange::of_key(key))
        .collect()
}

/// Records the lease clock in the log.
pub(super) async fn record(group: &Group) -> Result<(), CallError> {
    propose(group, EndStep::Time).await.map(drop)
}

/// Compares a follower's lease clock with the leader's, so that neither of them extends leases by
/// running behind.
pub(super) async fn compare(network: &Network, group: &Group) -> Result<(), CallError> {
    let client = network.client(STEP_WITHIN)?;
    if let Some(leader) = group.leader() {
        client.rpc().suggest_leader(group.partition(), leader);
    }
    let ask = |applied_index, lease_clock_ms| async move {
        let step = ReshapeStep::CompareTime { applied_index, led_ms: lease_clock_ms };
        let reply =
            client.rpc().send(ApplyReshapeStep { partition: group.partition(), step }).await;
        reply.map(|reply| reply == Reply::None)
    };
    let agreed = group.check_led_time(ask).await;
    if !matches!(agreed, Ok(true)) {
        sleep(COMPARE_RETRY_AFTER).await;
    }
    agreed.map(drop)
}

/// Takes as many leases as one log entry can delete with all their keys, but at least one lease.
/// Returns the leases, and the number of further keys that the entry has room for.
fn fitting(table: &Table, leases: impl Iterator<Item = LeaseId>) -> (Vec<LeaseId>, usize) {
    let mut taken = Vec::new();
    let mut room = LEASE_KEYS_MAX;
    for lease in leases {
        let keys = table.keys_of(lease).len().max(1);
        if keys > room && !taken.is_empty() {
            return (taken, 0);
        }
        room = room.saturating_sub(keys);
        taken.push(lease);
    }
    (taken, room)
}

/// Removes all leases and keys that have expired.
pub(super) async fn expire(metrics: &Metrics, group: &Group) -> Result<(), CallError> {
    let mut deleter = Deleter::default();
    while let Some(now_ms) = group.tick_lease_clock() {
        let (leases, keys, earliest, is_full) = {
            let expiry = group.reader().ends();
            let table = expiry.lock();
            let (leases, room) = fitting(&table, table.over(now_ms).map(|(_, lease)| lease));
            let mut bytes = 0;
            let has_room = |key: &&Bytes| {
                bytes += key.len();
                bytes < ENTRY_BYTES_MAX
            };
            let keys: Vec<_> = table
                .timed_over(now_ms)
                .map(|(_, key)| key)
                .take(room)
                .take_while(has_room)
                .cloned()
                .collect();
            let is_full = keys.len() == room || bytes >= ENTRY_BYTES_MAX;
            (leases, keys, table.over(now_ms).next(), is_full)
        };
        if leases.is_empty() && keys.is_empty() {
            break;
        }

        let asked_for_keys = !keys.is_empty();
        let (leases, keys) = deleter.delete(group, &EndStep::Expire { leases, keys }).await?;
        let late = earliest
            .filter(|_| leases > 0)
            .map(|(deadline, _)| Duration::from_millis(now_ms - deadline));
        metrics.leases.expired(leases, keys, late);

        // If the log entry was not full, whatever is left was renewed or is locked by a
        // transaction. Leave it to the next tick, unless the claim on locked keys must be kept.
        if !deleter.is_blocked && (!is_full || (leases == 0 && !asked_for_keys)) {
            break;
        }
    }

    Ok(())
}

/// Loads into memory the keys whose TTL expires soon.
pub(super) async fn preload(disk: &Disk, group: &Group) -> Result<(), CallError> {
    let Some(now_ms) = group.tick_lease_clock() else { return Ok(()) };
    group.reader().ends().lock().keep_soon(now_ms + PRELOAD_AHEAD_MS);
    sleep(APPLIED_WITHIN).await;

    let expiry = group.reader().ends();
    let mut from = Some(Bytes::new());
    while let Some(key) = from {
        let reader = group.reader().clone();
        let page = disk
            .blocking(move || reader.walk_timed(&key))
            .await
            .map_err(CallError::from)
            .and_then(|page| page);
        from = page.inspect_err(|_| expiry.lock().forget_soon())?;
    }
    Ok(())
}

/// Records the lease clock of a partition that takes no more writes, and removes what has expired.
pub(super) async fn finish(metrics: &Metrics, group: &Group) -> Result<(), CallError> {
    let Some(now_ms) = group.tick_lease_clock() else { return Ok(()) };
    let expiry = group.reader().ends();
    let recorded_ms = expiry.lock().led_ms();
    if expiry.lock().has_deadlines() && now_ms > recorded_ms {
        record(group).await?;
    }

    // The search reads all deadlines, so a series of short runs shares one, unless all have passed.
    if now_ms / SEARCH_EVERY_MS > recorded_ms / SEARCH_EVERY_MS || !expiry.lock().has_deadlines() {
        group.catch_up(|keys| metrics.leases.expired(0, keys, None)).await?;
    }
    expire(metrics, group).await
}

/// Deletes the keys attached to those `remotes` (leases stored in another partition) that have
/// expired or been revoked. The keys stay as long as that partition does not respond.
pub(super) async fn check_remote(
    network: &Network,
    metrics: &Metrics,
    group: &Group,
    remotes: &[LeaseRef],
) -> Result<(), CallError> {
    let asked_at = group.reader().clock();
    let client = network.client(STEP_WITHIN)?;
    let ttls = client
        .rpc()
        .renew_leases(remotes, true)
        .await
        .map_err(|error| CallError::unavailable(error.message()))?;
    let mut gone: Vec<_> = remotes
        .iter()
        .zip(ttls)
        .filter(|(_, ttl_ms)| *ttl_ms == 0)
        .map(|(remote, _)| remote.id)
        .collect();
    while !gone.is_empty() {
        let (leases, _) = fitting(&group.reader().ends().lock(), gone.iter().copied());
        gone.drain(..leases.len());
        let deleted = delete_remote(group, EndStep::Gone { leases, asked_at }).await?;
        metrics.leases.followed(deleted);
    }
    let longest = remotes.iter().map(|remote| remote.at.len()).max().unwrap_or(0);
    for some in remotes.chunks((ENTRY_BYTES_MAX / longest.max(1)).clamp(1, LEASE_CALL_MAX)) {
        delete_superseded(network, metrics, group, some, asked_at).await?;
    }
    Ok(())
}

/// Deletes keys that were written before their lease was granted, because they belong to an earlier
/// lease with the same id. All `remotes` (remote leases) are stored in the same partition. Any
/// replica of that partition may report their grant versions, because a stale version only causes
/// fewer keys to be deleted.
async fn delete_superseded(
    network: &Network,
    metrics: &Metrics,
    group: &Group,
    remotes: &[LeaseRef],
    asked_at: Version,
) -> Result<(), CallError> {
    let client = network.client(STEP_WITHIN)?;
    let Some(home) = remotes.first().and_then(|first| Some(client.map().lookup(&first.at)?.id))
    else {
        return Ok(());
    };
    let leases = remotes.iter().map(|remote| (remote.id, remote.at.clone())).collect();
    let request = ApplyReshapeStep { partition: home, step: ReshapeStep::GrantVersions { leases } };
    let versions = match client.rpc().send(request).await? {
        Reply::Steps(mut replies) => replies.pop(),
        _ => None,
    };
    let Some(StepReply::GrantVersions(versions)) = versions else {
        return Err(CallError::unavailable(format!(
            "{home} has not reported when its leases were granted"
        )));
    };

    let mut superseded: Vec<_> = {
        let expiry = group.reader().ends();
        let table = expiry.lock();
        let bound = |(remote, granted_at): (&LeaseRef, Version)| {
            // Cap the version at `asked_at`, because a key written later may belong to a lease with
            // the same id and a different home key.
            let upto = Version(granted_at.0.checked_sub(1)?).min(asked_at);
            let has_keys = table.place_of(remote.id) == Some(&remote.at)
                && table.keys_up_to(remote.id, upto).next().is_some();
            has_keys.then_some((remote.id, upto))
        };
        remotes.iter().zip(versions).filter_map(bound).collect()
    };

    while !superseded.is_empty() {
        let count =
            fitting(&group.reader().ends().lock(), superseded.iter().map(|(lease, _)| *lease))
                .0
                .len();
        let leases = superseded.drain(..count).collect();
        let deleted = delete_remote(group, EndStep::Superseded { leases }).await?;
        metrics.leases.followed(deleted);
    }
    Ok(())
}
