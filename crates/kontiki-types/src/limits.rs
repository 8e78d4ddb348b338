//! All limits, each with its reason, and request validation. Clients and services validate a request before it is proposed,
//! so every replica can apply a request that has passed.

use bytes::Bytes;

use crate::command::{Condition, Op, Write};
use crate::error::Reject;
use crate::key::{self, KeyRange};
use crate::lease::{APPENDED_BYTES, Life};
use crate::read::{Changes, Read, Row, Scan};
use crate::txn::{ReadRange, Txn};

/// The maximum size of a user key. Keys are stored once per version and kept in index blocks, so larger data belongs in
/// values.
pub const KEY_BYTES_MAX: usize = 16 * 1024;
/// The maximum size of a value. A value must fit several times in a log frame and in a gRPC message.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;
/// The maximum payload size of one write. A log entry holds at least one whole request.
pub const REQUEST_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The maximum number of operations in one atomic write. It bounds the duration of one apply.
pub const WRITE_OPS_MAX: usize = 4096;
/// The maximum number of conditions in one atomic write. Each costs a point read during apply.
pub const WRITE_CONDITIONS_MAX: usize = 1024;
/// The maximum number of partitions in one transaction. Each adds a chance of failure.
pub const TXN_PARTITIONS_MAX: usize = 64;
/// The maximum number of range conditions of one write in one partition. Each costs a scan during apply.
pub const CONDITION_RANGES_MAX: usize = 16;
/// The maximum number of live keys that one range condition covers in one partition, about 10 ms of apply time. Deleted
/// keys are scanned too, but cannot count towards the limit, because replicas drop them at different times.
pub const CONDITION_RANGE_KEYS_MAX: usize = 4096;
/// The maximum size of a transaction's rows and locks in one partition. They form one record, which a snapshot sends in one
/// message.
pub const TXN_RECORD_BYTES_MAX: usize = MESSAGE_BYTES_MAX;
/// The maximum payload size of one transaction step: a whole request plus the votes and ranges of its participants.
pub const STEP_BYTES_MAX: usize = REQUEST_BYTES_MAX + 512 * 1024;
/// The maximum number of transactions that hold locks in one partition. Each read and write is checked against all of them.
pub const PREPARED_MAX: usize = 1024;
/// The maximum total size of the transactions that hold locks in one partition. They are kept in memory.
pub const PREPARED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The lock timeout in ms, about the duration of one election. A leader requests the abort of a transaction that holds
/// locks for this long.
pub const LOCK_PATIENCE_MS: u64 = 1000;
/// A write waits one extra second per this many bytes before it is retried. It may be replicated over a 2 Mbit/s link,
/// where a retry would only add a second copy to the queue.
pub const SLOW_LINK_BYTES_PER_SECOND: usize = 256 * 1024;
/// How long a node keeps the connection of a client that answers no pings. Other gRPC servers wait 20 s, which garbage
/// collections, throttled containers and proxies rely on.
pub const CLIENT_SILENCE_MS_MAX: u64 = 30_000;
/// The maximum number of users in a cluster. Every node holds all of them.
pub const USERS_MAX: usize = 4096;
/// The maximum total size of all users with their keys and grants. Nodes send them to each other in one message.
pub const RULES_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The maximum number of keys per user. It is enough to rotate tokens while older tokens are still in use.
pub const USER_KEYS_MAX: usize = 8;
/// The maximum number of grants per user. Every node sorts them whenever the rules change.
pub const USER_GRANTS_MAX: usize = 64;
/// The maximum size of a user name, which is used as a label in logs and metrics.
pub const USER_NAME_BYTES_MAX: usize = 64;
/// The maximum size of a grant's prefix, which is shown in lists and audit rows.
pub const GRANT_PREFIX_BYTES_MAX: usize = 1024;
/// The maximum number of signatures verified for one certificate chain. An untrusted peer chooses the chain, and each
/// signature costs processor time.
pub const CHAIN_SIGNATURES_MAX: usize = 64;
/// The maximum number of name constraint checks on one certification path. The count is the number of names times the
/// number of constraints.
pub const NAME_CONSTRAINT_CHECKS_MAX: usize = 262_144;
/// The maximum number of namespaces, including `default` and deleted namespaces. Every node has a copy of all of them.
pub const NAMESPACES_MAX: usize = 4096;
/// The maximum size of a namespace name.
pub const NAMESPACE_NAME_BYTES_MAX: usize = 64;
/// The maximum number of aliases per namespace. An alias is a former name that stays valid.
pub const NAMESPACE_ALIASES_MAX: usize = 3;
/// The maximum number of remembered former names of pinned namespaces. They are stored as one value in the system
/// partition.
pub const FORMER_PINNED_NAMES_MAX: usize = 256;
/// The maximum number of freed names whose last owner is remembered, so that the next owner can reject the last owner's
/// versions and sessions. They are stored as one value in the system partition.
pub const FORMER_NAMES_MAX: usize = 256;
/// The maximum weight of a namespace.
pub const NAMESPACE_WEIGHT_MAX: u32 = 1000;
/// How long the keys of a deleted namespace are retained.
pub const NAMESPACE_KEPT_MS: u64 = 24 * 3600 * 1000;
/// The maximum number of audit rows. Older rows are deleted, so that the system partition stays small.
pub const AUDIT_ROWS_MAX: u64 = 10_000;
/// The maximum number of kinds of refused call, and of hosts without a key, that one node remembers.
pub const REFUSALS_MAX: usize = 1000;
/// How far a user may advance a partition's clock beyond the wall clock, in ms. Other users share that clock.
pub const USER_CLOCK_AHEAD_MS_MAX: u64 = 60_000;
/// The maximum number of keys in one batch get. It bounds the work of one read call.
pub const BATCH_GET_KEYS_MAX: usize = 4096;
/// The maximum size of a batch get's response, over all its partitions. The node builds the response in memory, and it must
/// fit in one message. The largest value fits several times. Each row counts with its key, value and framing.
pub const BATCH_GET_BYTES_MAX: usize = ANSWER_BYTES_MAX;
/// The maximum overhead per key in a batch get's response: framing, and its partition's entry in the header.
const BATCH_GET_FRAME_BYTES: usize = 64;
/// The maximum size of the rest of a batch get's response header.
const BATCH_GET_HEADER_BYTES: usize = 256;
/// The maximum number of keys that one range delete removes in one log entry, about 10 ms of apply time. The caller
/// continues from `resume`.
pub const DELETE_RANGE_KEYS_MAX: usize = 4096;
/// The maximum number of range deletes in one atomic write. It also bounds the apply time.
pub const DELETE_RANGES_MAX: usize = 4;
/// The maximum size of a gRPC response that contains keys. Clients in every language accept this size by default.
pub const ANSWER_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The maximum size of a gRPC message: the largest request plus room for framing, keys and headers.
pub const MESSAGE_BYTES_MAX: usize = REQUEST_BYTES_MAX + 1024 * 1024;
/// The maximum number of items in all lists of one gRPC request, checked before it is decoded. It is twice what the limits
/// on the individual lists allow. Empty items would otherwise decode to 50 times the size of the message.
pub const REQUEST_ITEMS_MAX: usize = 16 * 1024;
/// The maximum number of calls in flight on one multiplexed stream (`Kv.Stream`), equal to a session's limit on outstanding
/// writes. At the limit, the node stops reading from the stream until a call completes.
pub const STREAM_CALLS_MAX: usize = SESSION_REPLIES_MAX;
/// The total size of the calls in flight on one stream above which the node starts no further call. The largest message
/// fits, and the next message can arrive while it is being processed.
pub const STREAM_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The maximum total size of the calls or responses batched into one stream message. A larger call or response gets its own
/// message. A higher limit would make small calls wait for the bytes of others, and save nothing.
pub const STREAM_PACK_BYTES_MAX: usize = 1024 * 1024;
/// The maximum number of rows in one page. It bounds the work of one read call.
pub const SCAN_ROWS_MAX: u32 = 16 * 1024;
/// The maximum size of one page. Two pages fit well within the gRPC message limit.
pub const SCAN_PAGE_BYTES_MAX: u32 = 1024 * 1024;
/// The maximum number of keys that one page examines, including deleted keys. It bounds a read call over a range whose keys
/// were deleted. At the limit, the page ends early, possibly with no rows, and states where the next page starts.
pub const SCAN_KEYS_LOOKED_AT_MAX: usize = 64 * 1024;
/// The maximum number of concurrent disk reads on one node. Each holds a thread of the runtime's blocking pool, which has
/// 512 threads by default, and a hung disk must not take them all.
pub const DISK_READS_MAX: usize = 128;
/// The maximum number of engine batches that one node applies concurrently. Each holds a thread of the blocking pool, and a
/// hung disk must not take all of its threads.
pub const APPLIES_MAX: usize = 32;
/// The maximum number of threads that prefetch keys for one node's applies. They come from the blocking pool, and a hung
/// disk must not take all of its threads.
pub const PREFETCH_THREADS_MAX: usize = 16;
/// The maximum number of keys prefetched for one apply. Their blocks must stay in the cache until the apply reads them.
pub const PREFETCH_KEYS_MAX: usize = 1024;
/// The number of tombstones at which a range is rewritten to remove them. Fewer add less than a millisecond to a scan.
pub const SWEEP_TOMBSTONES_MIN: usize = 1024;
/// The maximum number of ranges with that many tombstones that one node remembers. A reader reports a forgotten range
/// again.
pub const SWEEP_RANGES_MAX: usize = 256;
/// The maximum number of short runs of deleted keys that one replica remembers, so that its applies can skip them. Runs of 256
/// keys or more are always remembered. Each run keeps two keys in memory.
pub const GAPS_MAX: usize = 64;
/// The maximum number of bytes that the proposer batches into one log entry. It is large enough to amortise the cost of an
/// entry (about 10 us), and small enough for entries to pipeline.
pub const ENTRY_BYTES_MAX: usize = 1024 * 1024;
/// The maximum number of writes batched into one log entry. It bounds the size of the entry's reply.
pub const ENTRY_WRITES_MAX: usize = 1024;
/// The maximum number of a group's batches of writes that are proposed but not yet applied. One is replicated while the next
/// collects writes. With more, each would hold fewer writes at the same cost. A batch is one entry, unless commands that need
/// entries of their own arrive between its writes.
pub const ENTRIES_IN_FLIGHT_MAX: usize = 2;
/// The maximum number of writes queued for one group's proposer. Further writes fail immediately with `Overloaded`.
pub const PROPOSALS_QUEUED_MAX: usize = 8192;
/// The maximum total size of the writes queued for one group's proposer.
pub const PROPOSAL_BYTES_QUEUED_MAX: usize = 64 * 1024 * 1024;
/// The size of appended but unapplied entries above which a node delays its responses to leaders, as backpressure. A new
/// leader must apply this backlog before it serves, which takes under a second.
pub const APPLY_BACKLOG_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The maximum size of the log that a node retains for lagging replicas. Startup reads the whole log, and each segment is
/// an open file.
pub const CATCH_UP_LOG_BYTES_MAX: u64 = 16 * 1024 * 1024 * 1024;
/// The maximum number of entries retained for lagging replicas. The index takes 16 bytes of memory for each.
pub const CATCH_UP_LOG_ENTRIES_MAX: u64 = 2 * 1024 * 1024;
/// The maximum number of reads that wait for a quorum to confirm their group's leader.
pub const READS_QUEUED_MAX: usize = 16 * 1024;
/// The maximum size of the entries in one append message to a peer, well under the gRPC limit. A message can always carry
/// at least one entry.
pub const APPEND_BYTES_MAX: usize = 1024 * 1024;
/// The maximum number of a group's unacknowledged appends to one follower. Further appends wait.
pub const APPENDS_UNANSWERED_MAX: usize = 64;
/// The maximum total size of those unacknowledged appends. Several full appends fit, to keep a high-latency link busy.
pub const APPEND_BYTES_UNANSWERED_MAX: usize = 8 * APPEND_BYTES_MAX;
/// The maximum number of appends of all groups that wait at either end of a link. Every group's full allowance fits, so no
/// group can crowd out another.
pub const LINK_APPENDS_MAX: usize = APPENDS_UNANSWERED_MAX * PARTITIONS_MAX as usize;
/// The maximum total size of a link's waiting appends on the follower's node. Further messages stay unread.
pub const LINK_BYTES_MAX: usize = SHARED_BYTES_MAX * PARTITIONS_MAX as usize;
/// The maximum number of append responses in one message. Each may carry an error text.
pub const LINK_ANSWERS_MAX: usize = 1024;
/// The maximum number of bytes that one group may put into a shared link or a shared engine batch. Larger amounts are sent
/// and applied separately, so that small writes wait behind only about a millisecond of another group's work.
pub const SHARED_BYTES_MAX: usize = 128 * 1024;
/// The maximum size of an encoded log entry accepted from a peer or from disk: one request, its framing, and slack.
pub const LOG_RECORD_BYTES_MAX: usize = MESSAGE_BYTES_MAX;
/// The maximum size of a gRPC message between nodes: a nearly full append, plus the largest entry, plus envelopes.
pub const PEER_MESSAGE_BYTES_MAX: usize = APPEND_BYTES_MAX + LOG_RECORD_BYTES_MAX + 256 * 1024;
/// The maximum number of bytes that the log writer puts in one frame, with one fsync.
pub const FRAME_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The size of a log segment. A segment is zero-filled once and then recycled.
pub const SEGMENT_BYTES: u64 = 64 * 1024 * 1024;
/// The maximum number of spare segments kept for recycling.
pub const SEGMENTS_SPARE_MAX: usize = 2;
/// The maximum size of a group's vote, commit point or purge point in the log. Every segment's header repeats them for
/// every group.
pub const LOG_STATE_BYTES_MAX: usize = 4 * 1024;
/// Bytes of decoded entries kept in memory per group for followers and apply; older ones are read from the log.
pub const LOG_CACHE_BYTES_PER_GROUP: usize = 4 * 1024 * 1024;
/// The maximum number of sessions remembered per partition. The least recently used session is evicted first.
pub const SESSIONS_MAX: usize = 4096;
/// The maximum number of unacknowledged replies remembered per session, and so of one client's outstanding requests to a
/// partition.
pub const SESSION_REPLIES_MAX: usize = 1024;
/// The maximum total size of a session's remembered replies. Every apply that uses the session rewrites its record.
pub const SESSION_BYTES_MAX: usize = 256 * 1024;
/// The maximum size of a partition's session table.
pub const SESSION_TABLE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The maximum number of partitions whose evicted sessions one partition tracks separately. Beyond that, the oldest share
/// one watermark, which bounds the record that an eviction rewrites.
pub const SESSION_WATERMARKS_MAX: usize = 64;
/// A session unused for this long (by the partition's clock) may be forgotten, in ms.
pub const SESSION_AGE_MS_MAX: u64 = 60 * 60 * 1000;
/// The maximum number of partitions in a cluster, and so on one node. openraft allocates about 1.7 MB of queues for each
/// replica.
pub const PARTITIONS_MAX: u32 = 1024;
/// The maximum size of a split key, as a user key. The map holds each split key twice, and is sent as one message.
pub const SPLIT_KEY_BYTES_MAX: usize = 1024;
/// The maximum number of members in a cluster.
pub const NODES_MAX: usize = 64;
/// The maximum number of node ids over a cluster's lifetime. Ids are never reused, so removed nodes stay in the map, which
/// is sent as a whole.
pub const NODES_EVER_MAX: usize = 4096;
/// The default retention of old versions, in ms.
pub const RETENTION_MS: u64 = 60 * 60 * 1000;
/// The minimum retention of old versions, in ms. With less, scans over several partitions would fail midway.
pub const RETENTION_MS_MIN: u64 = 1000;
/// A token names at most this many partitions.
pub const TOKEN_PARTITIONS_MAX: usize = 4096;

/// The minimum TTL of a key or a lease, in ms. A leader checks for expiry every 100 ms.
pub const TTL_MS_MIN: u64 = 500;
/// The longest TTL, in ms: 366 days.
pub const TTL_MS_MAX: u64 = 366 * 24 * 60 * 60 * 1000;
/// The maximum number of leases in one partition, including remote leases. They are kept in memory, and a split rewrites
/// them.
pub const LEASES_MAX: usize = 64 * 1024;
/// The maximum number of leased keys in one partition. They are kept in memory.
pub const LEASED_KEYS_MAX: usize = 256 * 1024;
/// The maximum total size of a partition's leased keys and of its leases' home keys.
pub const LEASED_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The maximum number of keys of one lease in one partition. They expire in one log entry, about 10 ms of apply time.
pub const LEASE_KEYS_MAX: usize = 4096;
/// The maximum number of leases in one renewal, and in one page of a listing.
pub const LEASE_CALL_MAX: usize = 4096;
/// The largest value of a lock's or a queue worker's leased key that a namespace at its byte quota still accepts.
pub const FULL_LEASED_VALUE_BYTES_MAX: usize = 1024;
/// How many bytes a write may add to a namespace at its byte quota, for each queue job that it finishes or marks as failed.
/// It is enough for a receipt, or for the error of a dead letter.
pub const FULL_JOB_GROWTH_BYTES_MAX: usize = 4096;
/// The maximum number of watches on one stream.
pub const STREAM_WATCHES_MAX: usize = 16 * 1024;
/// The maximum number of watches on one node.
pub const WATCHES_MAX: usize = 256 * 1024;
/// The total size of events after which a watch update is cut off.
pub const UPDATE_BYTES_MAX: usize = 1024 * 1024;
/// The maximum total size of a node's event buffers, which keep the newest rows in memory for watchers. The node's watched
/// partitions get equal shares.
pub const TAIL_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The minimum memory budget of a node. The program itself takes half, and the rest must hold the largest request in
/// addition to the memtables and caches.
pub const MEMORY_BYTES_MIN: usize = 128 * 1024 * 1024;

/// The maximum length of the longest list in a pinned transaction, summed over nesting levels. This is etcd's default.
pub const PINNED_OPS_MAX: usize = 128;
/// The maximum payload size of a pinned transaction in the log. It exceeds etcd's wire limit of 1.5 MiB because requests
/// grow in the log, where a single key counts as a range.
pub const PINNED_REQUEST_BYTES_MAX: usize = REQUEST_BYTES_MAX;
/// The maximum number of items in all lists of one etcd request, checked before it is decoded. Nested transactions reach
/// `PINNED_REQUEST_BYTES_MAX` with fewer items.
pub const PINNED_ITEMS_MAX: usize = 48 * 1024;
/// The maximum total size of the pairs that one pinned call reads into memory. It is half of what etcd's clients accept.
pub const PINNED_ANSWER_BYTES_MAX: usize = 1024 * 1024 * 1024;
/// The maximum size of one import step. Each imported pair must later fit by itself in a response of `ANSWER_BYTES_MAX`.
pub const PINNED_IMPORT_BYTES_MAX: usize = ANSWER_BYTES_MAX - 64 * 1024;
/// The maximum number of leases plus leased keys in a pinned namespace. They are kept in memory.
pub const PINNED_LEASED_MAX: usize = 4 * 1024 * 1024;
/// The maximum total size of a pinned namespace's leased keys.
pub const PINNED_LEASED_BYTES_MAX: usize = 512 * 1024 * 1024;
/// The maximum total size of the URLs of one member of a pinned namespace. All members are stored in one record.
pub const PINNED_MEMBER_BYTES_MAX: usize = 4096;

/// Returns the extra time allowed for replicating a write of this size, in whole seconds. It is zero for most writes.
pub fn replication_allowance(size_bytes: usize) -> std::time::Duration {
    std::time::Duration::from_secs((size_bytes / SLOW_LINK_BYTES_PER_SECOND) as u64)
}

/// Rejects a size above its limit. `what` names the quantity and its unit.
pub fn at_most(what: &str, actual: usize, limit: usize) -> Result<(), Reject> {
    if actual <= limit {
        return Ok(());
    }
    Err(Reject::TooLarge { what: what.to_owned(), actual: actual as u64, limit: limit as u64 })
}

/// Checks a user key: 1 B to `KEY_BYTES_MAX`.
pub fn check_user_key(user: &[u8]) -> Result<(), Reject> {
    if user.is_empty() {
        return Err(Reject::invalid("the key is empty; a key has 1 byte or more"));
    }
    at_most("key size in bytes", user.len(), KEY_BYTES_MAX)
}

/// Checks an internal key at which a partition is to be split.
pub fn check_split_key(internal: &[u8]) -> Result<(), Reject> {
    check_key(internal)?;
    let (actual, limit) = (internal.len() - key::NAMESPACE_PREFIX_BYTES, SPLIT_KEY_BYTES_MAX);
    if actual > limit {
        return Err(Reject::invalid(format!(
            "the key to split at has {actual} bytes, the limit is {limit}; split at a prefix of it"
        )));
    }
    Ok(())
}

/// Checks an internal key: a namespace prefix and a user key within the limits.
pub fn check_key(internal: &[u8]) -> Result<(), Reject> {
    match key::split_internal(internal) {
        Some((_, user)) => check_user_key(user),
        None => Err(Reject::invalid(format!("the internal key has {} bytes; it starts with a namespace of 4", internal.len()))),
    }
}

/// Checks a value's size.
pub fn check_value(value: &[u8]) -> Result<(), Reject> {
    at_most("value size in bytes", value.len(), VALUE_BYTES_MAX)
}

/// Checks the TTL of a key or a lease.
pub fn check_ttl(ttl_ms: u64) -> Result<(), Reject> {
    if (TTL_MS_MIN..=TTL_MS_MAX).contains(&ttl_ms) {
        return Ok(());
    }
    Err(Reject::invalid(format!("the TTL is {ttl_ms} ms; give one from {TTL_MS_MIN} ms to 366 days")))
}

fn check_op(op: &Op<Bytes>) -> Result<(), Reject> {
    match op {
        Op::DeleteRange { start, end } => return check_range(&KeyRange::new(start.clone(), end.clone())),
        Op::Append { slot, .. } if slot.len() <= key::NAMESPACE_PREFIX_BYTES + APPENDED_BYTES => {
            return Err(Reject::invalid("the prefix of an append is empty; give one of 1 byte or more"));
        }
        _ => check_key(op.key())?,
    }
    match op {
        Op::Put { value, .. } | Op::PutFor { value, .. } | Op::Append { value, .. } | Op::PutKeepingTtl { value, .. } => {
            check_value(value)?
        }
        Op::Add { increment, .. } => increment.check()?,
        Op::Grant { ttl_ms, .. } => check_ttl(*ttl_ms)?,
        Op::Delete { .. } | Op::DeleteRange { .. } | Op::End { .. } => {}
    }
    match op.life() {
        Some(Life::Ms(ttl_ms)) => check_ttl(*ttl_ms),
        Some(Life::Lease { at, .. }) => check_key(at),
        None => Ok(()),
    }
}

/// Checks the range of a watch, which must not be empty.
pub fn check_watched(range: &KeyRange) -> Result<(), Reject> {
    check_range(range)?;
    if range.is_empty() { Err(Reject::invalid("the range of the watch is empty; give an end above its start")) } else { Ok(()) }
}

/// Checks that a range is not reversed, and that neither bound is longer than a key plus the namespace prefix and one byte.
pub fn check_range(range: &KeyRange) -> Result<(), Reject> {
    if range.is_reversed() {
        return Err(Reject::invalid(format!(
            "the range is reversed: start `{}` lies after end `{}`",
            key::display_user(&range.start),
            key::display_user(&range.end)
        )));
    }
    let ends = range.start.len().max(range.end.len());
    at_most("range bound size in bytes", ends, KEY_BYTES_MAX + key::NAMESPACE_PREFIX_BYTES + 1)
}

/// Checks a whole write: keys, values, counts and total size.
pub fn check_write(write: &Write<Bytes>) -> Result<(), Reject> {
    check_branches(write, &[])
}

/// Like [`check_write`]. The limits apply to both branches together.
pub fn check_txn(txn: &Txn) -> Result<(), Reject> {
    check_branches(&txn.write, txn.otherwise.as_deref().unwrap_or_default())
}

/// Checks the ranges of one read validation.
pub fn check_read_ranges(reads: &[ReadRange]) -> Result<(), Reject> {
    at_most("ranges of one validation", reads.len(), BATCH_GET_KEYS_MAX)?;
    reads.iter().try_for_each(|read| check_range(&read.range))
}

fn check_branches(write: &Write<Bytes>, otherwise: &[Op<Bytes>]) -> Result<(), Reject> {
    if write.ops.is_empty() && write.conditions.is_empty() {
        return Err(Reject::invalid("the write is empty; give at least one operation or condition"));
    }
    at_most("operations of one write", write.ops.len() + otherwise.len(), WRITE_OPS_MAX)?;
    at_most("conditions of one write", write.conditions.len(), WRITE_CONDITIONS_MAX)?;
    let ranges = write.ops.iter().chain(otherwise).filter(|op| matches!(op, Op::DeleteRange { .. })).count();
    at_most("range deletes of one write", ranges, DELETE_RANGES_MAX)?;
    write.ops.iter().chain(otherwise).try_for_each(check_op)?;
    for condition in &write.conditions {
        if let Condition::Unchanged { .. } = condition {
            check_range(&condition.span())?;
        } else {
            check_key(condition.key())?;
        }
        if let Condition::ValueIs { value, .. } = condition {
            check_value(value)?;
        }
    }
    if let Some(request) = &write.request
        && (request.sequence == 0 || request.acknowledged_below > request.sequence)
    {
        return Err(Reject::invalid(format!(
            "request number {} with acknowledged_below {}: numbers start at 1, and acknowledged_below is at most the number",
            request.sequence, request.acknowledged_below
        )));
    }
    at_most("request size in bytes", write.size_bytes() + otherwise.iter().map(Op::size_bytes).sum::<usize>(), REQUEST_BYTES_MAX)
}

/// Checks a read.
pub fn check_read(read: &Read) -> Result<(), Reject> {
    match read {
        Read::Clock => Ok(()),
        Read::Get { keys } => {
            if keys.is_empty() {
                return Err(Reject::invalid("the batch get names no key; give at least one"));
            }
            at_most("keys of one batch get", keys.len(), BATCH_GET_KEYS_MAX)?;
            keys.iter().try_for_each(|key| check_key(key))
        }
        Read::Scan(Scan { range, rows_max, bytes_max, .. }) => {
            check_range(range)?;
            check_page(*rows_max, *bytes_max)
        }
        Read::Changes(Changes { range, rows_max, bytes_max, .. }) => {
            check_range(range)?;
            check_page(*rows_max, *bytes_max)
        }
    }
}

fn check_page(rows_max: u32, bytes_max: u32) -> Result<(), Reject> {
    if rows_max == 0 {
        return Err(Reject::invalid("rows_max is 0; a page holds at least 1 row"));
    }
    at_most("rows of one page", rows_max as usize, SCAN_ROWS_MAX as usize)?;
    at_most("bytes of one page", bytes_max as usize, SCAN_PAGE_BYTES_MAX as usize)
}

/// Returns the number of bytes that a key adds to a batch get's response.
pub fn batch_get_bytes(found: Option<&Row>) -> usize {
    BATCH_GET_FRAME_BYTES + found.map_or(0, |row| row.key.len() + row.value.len())
}

/// Checks the size of a batch get's response, given the sum of [`batch_get_bytes`] so far.
pub fn check_batch_get_answer(bytes: usize) -> Result<(), Reject> {
    at_most("bytes in the response to one batch get", BATCH_GET_HEADER_BYTES + bytes, BATCH_GET_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::NamespaceId;
    use crate::partition::Epoch;

    fn put(key: &[u8], value: usize) -> Write<Bytes> {
        let op = Op::Put { key: key::internal(NamespaceId::DEFAULT, key), value: Bytes::from(vec![0; value]) };
        Write { epoch: Epoch::default(), request: None, conditions: vec![], ops: vec![op] }
    }

    #[test]
    fn limits_hold_at_the_edge_and_one_beyond() {
        assert_eq!(check_write(&put(&[1; KEY_BYTES_MAX], VALUE_BYTES_MAX)), Ok(()));
        let error = check_write(&put(&[1; KEY_BYTES_MAX + 1], 0)).expect_err("one byte too long");
        assert_eq!(error.to_string(), "key size in bytes is 16385, the limit is 16384; split it or make it smaller");
        assert!(check_write(&put(b"k", VALUE_BYTES_MAX + 1)).is_err());
        assert!(check_write(&put(b"", 1)).is_err());
        let mut large = put(b"k", VALUE_BYTES_MAX);
        large.ops = vec![large.ops[0].clone(); 5];
        assert!(matches!(check_write(&large), Err(Reject::TooLarge { limit, .. }) if limit == REQUEST_BYTES_MAX as u64));
        large.ops.clear();
        assert!(matches!(check_write(&large), Err(Reject::Invalid { .. })));
    }

    #[test]
    fn a_batch_get_without_keys_is_named() {
        let error = check_read(&Read::Get { keys: vec![] }).expect_err("no key");
        assert_eq!(error.to_string(), "invalid request: the batch get names no key; give at least one");
    }

    #[test]
    fn reversed_ranges_are_named() {
        let error = check_range(&KeyRange::new("b", "a")).expect_err("reversed");
        assert_eq!(error.to_string(), "invalid request: the range is reversed: start `b` lies after end `a`");
        assert_eq!(check_range(&KeyRange::new("a", "a")), Ok(()));
    }
}
