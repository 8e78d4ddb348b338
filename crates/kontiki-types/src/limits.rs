//! All limits, each with its reason.

mod exceeded;
mod prefix;
mod validation;

pub use self::exceeded::Limit;
pub use self::prefix::at_most_under;
pub(crate) use self::validation::check_name;
pub use self::validation::{
    batch_get_bytes, check_batch_get_answer, check_key, check_range, check_read, check_read_ranges,
    check_split_key, check_txn, check_user_key, check_value, check_watched, check_write,
};
use crate::error::Reject;

/// The maximum size of a user key. Keys are stored once per version and kept in index blocks, so
/// larger data belongs in values.
pub const KEY_BYTES_MAX: usize = 16 * 1024;
/// The maximum size of a value. Several values of this size must fit in one write to the log and in
/// one gRPC message.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;
/// The maximum payload size of one write. A log entry holds at least one whole request.
pub const REQUEST_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The maximum number of operations in one atomic write. It bounds the time that applying the write
/// takes.
pub const WRITE_RAISED_OPS_MAX: usize = 8192;
/// The maximum number of conditions in one atomic write. Each costs a read during apply. A
/// transaction may read every key that it changes, and its ranges besides.
pub const WRITE_RAISED_CONDITIONS_MAX: usize = WRITE_RAISED_OPS_MAX + CONDITION_RAISED_RANGES_MAX;
/// The maximum number of range conditions of one write in one partition. Each costs a seek during
/// apply. This limit is part of the replicated format.
pub const CONDITION_RAISED_RANGES_MAX: usize = 1024;
/// The maximum number of live keys that the range conditions of one write cover together in one
/// partition. Scanning that many takes about 160 ms during apply. Deleted keys are scanned too, but
/// cannot count towards the limit, because replicas drop them at different times. This limit is
/// part of the replicated format.
pub const CONDITION_KEYS_MAX: usize = CONDITION_RANGES_MAX * CONDITION_RANGE_KEYS_MAX;
/// The maximum size of the values that the conditions of one write cover in one partition, counted
/// once for each condition. Reading that much takes about 300 ms during apply. The leader measures
/// it before it proposes the write.
pub const CONDITION_BYTES_MAX: usize = 512 * 1024 * 1024;
/// The maximum number of partitions in one transaction. Each further partition makes the
/// transaction more likely to fail.
pub const TXN_PARTITIONS_MAX: usize = 64;
/// Takes the place of [`CONDITION_RAISED_RANGES_MAX`] in the replay of entries from below cluster
/// level 17.
pub const CONDITION_RANGES_MAX: usize = 16;
/// The maximum number of live keys that one range condition covers in one partition, in the replay
/// of entries from below cluster level 17. It always applies to a range that the write also
/// deletes, so that such a delete is never partial.
pub const CONDITION_RANGE_KEYS_MAX: usize = 4096;
/// The maximum total size of a transaction's pending rows and locks in one partition. They are
/// stored as one record, which must fit in one message of a Raft snapshot.
pub const TXN_RECORD_BYTES_MAX: usize = MESSAGE_BYTES_MAX;
/// The maximum payload size of one two-phase commit step: a whole request, plus the participants'
/// votes and key ranges.
pub const STEP_BYTES_MAX: usize = REQUEST_BYTES_MAX + 512 * 1024;
/// The maximum number of transactions that hold locks in one partition. Each read and write is
/// checked against all of them.
pub const PREPARED_MAX: usize = 1024;
/// The maximum total size of the transactions that hold locks in one partition. They are kept in
/// memory.
pub const PREPARED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The lock timeout in ms, about the duration of one election. If a transaction holds locks for
/// this long, the leader asks for the transaction to be aborted.
pub const LOCK_PATIENCE_MS: u64 = 1000;
/// The speed of the slowest network link that Kontiki allows for, 2 Mbit/s. A write's retry is
/// delayed by one extra second per this many bytes, because on such a link an earlier retry would
/// only queue a second copy.
pub const SLOW_LINK_BYTES_PER_SECOND: usize = 256 * 1024;
/// How long a node keeps the connection of a client that answers no pings. Other gRPC servers wait
/// 20 s, and proxies, throttled containers and clients with garbage collection pauses rely on that.
pub const CLIENT_SILENCE_MS_MAX: u64 = 30_000;
/// The maximum number of users in a cluster. Every node has a copy of all user records.
pub const USERS_MAX: usize = 4096;
/// The maximum total size of all users with their keys and grants. Nodes send them to each other in
/// one message.
pub const RULES_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The maximum number of access token keys per user. It is enough to rotate tokens while older
/// tokens are still in use.
pub const USER_KEYS_MAX: usize = 8;
/// The maximum number of grants per user. Every node sorts them whenever the rules change.
pub const USER_GRANTS_MAX: usize = 64;
/// The maximum size of a user name, which is used as a label in logs and metrics.
pub const USER_NAME_BYTES_MAX: usize = 64;
/// The maximum size of a grant's key prefix, which is shown in listings and in the audit log.
pub const GRANT_PREFIX_BYTES_MAX: usize = 1024;
/// The maximum size of the name of a user or role of etcd's `Auth` service. A forwarded call
/// carries its user's name.
pub const LOGIN_NAME_BYTES_MAX: usize = 255;
/// The maximum total size of etcd's accounts and roles. Nodes send them to each other in the same
/// message as Kontiki's own users.
pub const LOGIN_BYTES_MAX: usize = 1024 * 1024;
/// The maximum number of permissions that all users together have through etcd's roles. Every node
/// sorts these permissions whenever the access rules change.
pub const LOGIN_PERMISSIONS_MAX: usize = USERS_MAX * USER_GRANTS_MAX;
/// The maximum number of signatures verified for one certificate chain. An untrusted peer chooses
/// the chain, and each signature costs CPU time.
pub const CHAIN_SIGNATURES_MAX: usize = 64;
/// The maximum number of name constraint checks on one certification path. The count is the number
/// of names times the number of constraints.
pub const NAME_CONSTRAINT_CHECKS_MAX: usize = 262_144;
/// The maximum number of namespaces, including `default` and deleted namespaces. Every node has a
/// copy of all of them.
pub const NAMESPACES_MAX: usize = 4096;
/// The maximum size of a namespace name.
pub const NAMESPACE_NAME_BYTES_MAX: usize = 64;
/// The maximum number of aliases per namespace. An alias is a former name that stays valid.
pub const NAMESPACE_ALIASES_MAX: usize = 3;
/// The maximum number of former names of pinned (etcd-compatible) namespaces that the cluster
/// remembers. They are stored as one value in the system partition.
pub const FORMER_PINNED_NAMES_MAX: usize = 256;
/// The maximum number of freed namespace names that the cluster remembers. A namespace that takes
/// such a name can then reject versions and sessions from the namespace that last had it. The names
/// are stored as one value in the system partition.
pub const FORMER_NAMES_MAX: usize = 256;
/// The maximum weight of a namespace, which sets its relative share of a busy node.
pub const NAMESPACE_WEIGHT_MAX: u32 = 1000;
/// How long the keys of a deleted namespace are retained.
pub const NAMESPACE_KEPT_MS: u64 = 24 * 3600 * 1000;
/// The maximum number of audit log entries. Older entries are deleted, so that the system partition
/// stays small.
pub const AUDIT_ROWS_MAX: u64 = 10_000;
/// The maximum number of distinct refused calls, and of hosts that called without credentials, that
/// one node remembers.
pub const REFUSALS_MAX: usize = 1000;
/// How far a user may advance a partition's clock beyond the wall clock, in ms. The limit protects
/// the other users, who share the partition's clock.
pub const USER_CLOCK_AHEAD_MS_MAX: u64 = 60_000;
/// The maximum number of keys in one batch get. It bounds the work of one read call.
pub const BATCH_GET_KEYS_MAX: usize = 4096;
/// The maximum size of a batch get's response, over all its partitions. The node builds the
/// response in memory, and must send it in one message. The limit is several times the size of the
/// largest value. A row's size includes its key, value and framing.
pub const BATCH_GET_BYTES_MAX: usize = ANSWER_BYTES_MAX;
/// The maximum number of keys that one range delete removes in one log entry. Deleting that many
/// takes about 10 ms during apply. A batch that exceeds it is rejected, and a paged delete
/// continues with its next page.
pub const DELETE_RANGE_KEYS_MAX: usize = 4096;
/// The maximum number of range deletes in one atomic write. It bounds the time that applying the
/// write takes.
pub const DELETE_RANGES_MAX: usize = 4;
/// The maximum size of a gRPC response that contains keys. Clients in every language accept this
/// size by default.
pub const ANSWER_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The maximum size of a gRPC message: the largest request plus room for framing, keys and headers.
pub const MESSAGE_BYTES_MAX: usize = REQUEST_BYTES_MAX + 1024 * 1024;
/// The maximum total number of items in the repeated fields of one gRPC request, checked before the
/// request is decoded. It is about twice what the limits on the individual fields allow. Without
/// this limit, a message of empty items would decode to 50 times its size.
pub const REQUEST_ITEMS_MAX: usize = 32 * 1024;
/// The maximum number of calls in flight on one multiplexed stream (`Kv.Stream`), equal to a
/// session's limit on outstanding writes. At the limit, the node stops reading from the stream
/// until a call completes.
pub const STREAM_CALLS_MAX: usize = SESSION_REPLIES_MAX;
/// A node starts no further call from a multiplexed stream while the stream's calls in flight
/// exceed this total size. The size is enough for the next message to arrive while a message of the
/// maximum size is processed.
pub const STREAM_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The maximum total size of the calls or responses batched into one stream message. A larger call
/// or response gets its own message. A higher limit would save nothing, and would make small calls
/// wait while the rest of the batch is transmitted.
pub const STREAM_PACK_BYTES_MAX: usize = 1024 * 1024;
/// The maximum number of rows in one page of a scan. It bounds the work of one read call.
pub const SCAN_ROWS_MAX: u32 = 16 * 1024;
/// The maximum size of one page of a scan. Two pages fit well within the gRPC message limit.
pub const SCAN_PAGE_BYTES_MAX: u32 = 1024 * 1024;
/// The maximum number of keys, including deleted keys, that a scan examines for one page. It bounds
/// the work of a read call over a range of deleted keys. At the limit, the page ends early,
/// possibly with no rows, and states where the next page starts.
pub const SCAN_KEYS_LOOKED_AT_MAX: usize = 64 * 1024;
/// The maximum number of concurrent disk reads on one node. Each holds a thread of the runtime's
/// blocking pool, which has 512 threads by default, and a hung disk must not take them all.
pub const DISK_READS_MAX: usize = 128;
/// The maximum number of storage engine write batches that one node applies concurrently. Each
/// occupies a thread of the blocking pool, and a hung disk must not use up that pool.
pub const APPLIES_MAX: usize = 32;
/// The maximum number of threads on one node that prefetch keys before log entries are applied.
/// They come from the blocking pool, and a hung disk must not use up that pool.
pub const PREFETCH_THREADS_MAX: usize = 16;
/// The maximum number of keys prefetched before a batch of log entries is applied. Their blocks
/// must stay in the block cache until they are read.
pub const PREFETCH_KEYS_MAX: usize = 1024;
/// The number of tombstones at which a key range is rewritten to remove them. Fewer tombstones slow
/// a scan by less than a millisecond.
pub const SWEEP_TOMBSTONES_MIN: usize = 1024;
/// The maximum number of key ranges that one node remembers as having `SWEEP_TOMBSTONES_MIN`
/// tombstones. If the node forgets a range, a later scan of that range finds the tombstones again.
pub const SWEEP_RANGES_MAX: usize = 256;
/// The number of short runs of deleted keys that one replica still remembers when the node's memory
/// for such runs is scarce. Runs of 256 keys or more are evicted last. Each run keeps two keys in
/// memory.
pub const GAPS_MAX: usize = 64;
/// The maximum number of bytes that the proposer batches into one log entry. It is large enough to
/// amortise the cost of an entry (about 10 us), and small enough for entries to pipeline.
pub const ENTRY_BYTES_MAX: usize = 1024 * 1024;
/// The maximum number of writes batched into one log entry. It bounds the size of the entry's
/// reply.
pub const ENTRY_WRITES_MAX: usize = 1024;
/// The maximum number of full write batches in one Raft group that are proposed but not yet
/// applied. While the group waits for its disks or the network, it may spread as many writes over
/// more, smaller batches. A batch is one log entry, unless commands that need their own entries
/// arrive between its writes. Between distant nodes, only [`APPEND_BYTES_UNANSWERED_MAX`] limits
/// their bytes.
pub const ENTRIES_IN_FLIGHT_MAX: usize = 2;
/// The maximum number of writes queued for one group's proposer. Further writes fail immediately
/// with `Overloaded`.
pub const PROPOSALS_QUEUED_MAX: usize = 8192;
/// The maximum total size of the writes queued for one group's proposer.
pub const PROPOSAL_BYTES_QUEUED_MAX: usize = 64 * 1024 * 1024;
/// The total size of appended but unapplied log entries above which a node delays its responses to
/// leaders, as backpressure. If the node becomes a leader, it must apply this backlog before it
/// serves, which takes under a second at this size.
pub const APPLY_BACKLOG_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The maximum size of the log that a node retains for lagging replicas. Startup reads the whole
/// log, and each segment is an open file.
pub const CATCH_UP_LOG_BYTES_MAX: u64 = 16 * 1024 * 1024 * 1024;
/// The maximum number of log entries retained for lagging replicas. The log's in-memory index takes
/// 16 bytes for each.
pub const CATCH_UP_LOG_ENTRIES_MAX: u64 = 2 * 1024 * 1024;
/// The maximum number of reads that wait for a quorum to confirm their group's leader.
pub const READS_QUEUED_MAX: usize = 16 * 1024;
/// The maximum size of the entries in one append message to a peer, well under the gRPC limit. A
/// message can always carry at least one entry.
pub const APPEND_BYTES_MAX: usize = 1024 * 1024;
/// The maximum number of unacknowledged `AppendEntries` requests from one Raft group to one
/// follower. Further requests wait.
pub const APPENDS_UNANSWERED_MAX: usize = 64;
/// The maximum total size of one Raft group's unacknowledged `AppendEntries` requests to one
/// follower. It allows several full-size requests, to keep a high-latency link busy.
pub const APPEND_BYTES_UNANSWERED_MAX: usize = 8 * APPEND_BYTES_MAX;
/// The maximum number of `AppendEntries` requests waiting at either end of a link, the stream
/// between two nodes that all Raft groups share. Every group can reach `APPENDS_UNANSWERED_MAX` at
/// once, so no group can crowd out another.
pub const LINK_APPENDS_MAX: usize = APPENDS_UNANSWERED_MAX * PARTITIONS_MAX as usize;
/// The maximum total size of the `AppendEntries` requests that a follower's node queues from the
/// stream of one leader's node. At the limit, the follower stops reading the stream.
pub const LINK_BYTES_MAX: usize = SHARED_BYTES_MAX * PARTITIONS_MAX as usize;
/// The maximum number of `AppendEntries` responses in one message. Each may carry an error text.
pub const LINK_ANSWERS_MAX: usize = 1024;
/// The maximum number of bytes that one Raft group may put into a replication stream or a storage
/// write batch that it shares with other groups. Larger amounts are sent and applied separately, so
/// that small writes wait for only about a millisecond of another group's work.
pub const SHARED_BYTES_MAX: usize = 128 * 1024;
/// The maximum size of an encoded log entry accepted from a peer or from disk: the largest change
/// to an etcd-compatible namespace, its framing, and slack.
pub const LOG_RECORD_BYTES_MAX: usize = PINNED_CHANGE_BYTES_MAX + 1024 * 1024;
/// The maximum size of a gRPC message between nodes: a nearly full `AppendEntries` request, plus
/// the largest log entry, plus framing.
pub const PEER_MESSAGE_BYTES_MAX: usize = APPEND_BYTES_MAX + LOG_RECORD_BYTES_MAX + 256 * 1024;
/// The maximum number of bytes that the log writer puts in one frame, with one fsync.
pub const FRAME_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The size of a log segment. A segment is zero-filled once and then recycled.
pub const SEGMENT_BYTES: u64 = 64 * 1024 * 1024;
/// The maximum number of spare segments kept for recycling.
pub const SEGMENTS_SPARE_MAX: usize = 2;
/// The maximum encoded size of a Raft group's vote, committed log id or purged log id. The header
/// of every log segment repeats these values for every group.
pub const LOG_STATE_BYTES_MAX: usize = 4 * 1024;
/// The total size of the decoded log entries that each Raft group caches for replication and apply.
/// Older entries are read from disk.
pub const LOG_CACHE_BYTES_PER_GROUP: usize = 4 * 1024 * 1024;
/// The maximum number of sessions remembered per partition. The least recently used session is
/// evicted first.
pub const SESSIONS_MAX: usize = 4096;
/// The maximum number of unacknowledged replies remembered per session. It therefore also limits
/// one client's outstanding requests to a partition.
pub const SESSION_REPLIES_MAX: usize = 1024;
/// The maximum total size of a session's remembered replies. The session's record is rewritten
/// whenever its writes are applied.
pub const SESSION_BYTES_MAX: usize = 256 * 1024;
/// The maximum size of a partition's session table.
pub const SESSION_TABLE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The maximum number of eviction watermarks in one partition. For each partition that opens
/// sessions, a watermark records the newest of its sessions that was evicted here. Beyond the
/// limit, the oldest watermarks are merged into one, which bounds the size of the record that each
/// eviction rewrites.
pub const SESSION_WATERMARKS_MAX: usize = 64;
/// A session unused for this long (by the partition's clock) may be forgotten, in ms.
pub const SESSION_AGE_MS_MAX: u64 = 60 * 60 * 1000;
/// The maximum number of partitions in a cluster, and therefore also on one node. openraft
/// allocates about 1.7 MB of queues for each replica.
pub const PARTITIONS_MAX: u32 = 1024;
/// The maximum size of a split key, as a user key. The partition map holds each split key twice,
/// and is sent as one message.
pub const SPLIT_KEY_BYTES_MAX: usize = 1024;
/// The maximum number of members in a cluster.
pub const NODES_MAX: usize = 64;
/// The maximum number of node ids over a cluster's lifetime. Ids are never reused, so removed nodes
/// stay in the partition map, which is sent as a whole.
pub const NODES_EVER_MAX: usize = 4096;
/// The highest replication factor. More replicas slow down writes without adding safety.
pub const REPLICAS_MAX: u32 = 7;
/// The default retention of old versions, in ms.
pub const RETENTION_MS: u64 = 60 * 60 * 1000;
/// The minimum retention of old versions, in ms. With a shorter retention, scans over several
/// partitions would fail midway.
pub const RETENTION_MS_MIN: u64 = 1000;
/// The maximum number of partitions in a read token.
pub const TOKEN_PARTITIONS_MAX: usize = 4096;

/// The minimum TTL of a key or a lease, in ms. A leader checks for expiry every 100 ms.
pub const TTL_MS_MIN: u64 = 500;
/// The longest TTL, in ms: 366 days.
pub const TTL_MS_MAX: u64 = 366 * 24 * 60 * 60 * 1000;
/// The maximum number of leases in one partition, including remote leases (those with a home key in
/// another partition). They are kept in memory, and a split rewrites them.
pub const LEASES_MAX: usize = 64 * 1024;
/// The maximum number of leased keys in one partition. They are kept in memory.
pub const LEASED_KEYS_MAX: usize = 256 * 1024;
/// The maximum total size of a partition's leased keys and of its leases' home keys.
pub const LEASED_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The maximum number of keys of one lease in one partition. They all expire in one log entry,
/// which takes about 10 ms to apply.
pub const LEASE_KEYS_MAX: usize = 4096;
/// The maximum number of leases in one renewal, and in one page of a listing.
pub const LEASE_CALL_MAX: usize = 4096;
/// A namespace that has reached its byte quota still accepts the leased key of a lock or a queue
/// worker, if the key's value is no larger than this.
pub const FULL_LEASED_VALUE_BYTES_MAX: usize = 1024;
/// In a namespace that has reached its byte quota, a write may still add this many bytes for each
/// queue job that it finishes or marks as failed. That is enough for a small result of the job, or
/// for the error of a job that becomes a dead letter.
pub const FULL_JOB_GROWTH_BYTES_MAX: usize = 4096;
/// The maximum number of watches on one stream.
pub const STREAM_WATCHES_MAX: usize = 16 * 1024;
/// The maximum number of watches on one node.
pub const WATCHES_MAX: usize = 256 * 1024;
/// The total size of events at which a watch update is considered full.
pub const UPDATE_BYTES_MAX: usize = 1024 * 1024;
/// The maximum total size of a node's event buffers, which keep the newest rows in memory for
/// watchers. The node's watched partitions get equal shares.
pub const TAIL_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The minimum memory budget of a node. The process's own overhead takes half of it. The other half
/// must hold the memtables, the caches and the largest request.
pub const MEMORY_BYTES_MIN: usize = 128 * 1024 * 1024;

/// The default limit on the operations in an etcd transaction, as in etcd, and the maximum depth of
/// its nesting. A nesting level counts as many operations as the longest of its comparison, success
/// and failure lists has items. These counts are summed over the levels.
pub const PINNED_OPS_MAX: usize = 128;
/// The highest value to which a node can raise `PINNED_OPS_MAX`. It is part of the replicated
/// format.
pub const PINNED_RAISED_OPS_MAX: usize = 64 * 1024;
/// The highest value to which a node can raise the size limit of etcd requests, and the maximum
/// size of a key with its value. Every replica holds several copies of a request in memory, and the
/// partition's other writes wait while the request is replicated. This limit is part of the
/// replicated format.
pub const PINNED_RAISED_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The maximum payload size of an etcd transaction or an import step in the Raft log. It exceeds
/// the limit on requests because a request is larger in the log, where each single key counts as a
/// range with two bounds. This limit is part of the replicated format.
pub const PINNED_CHANGE_BYTES_MAX: usize = PINNED_RAISED_BYTES_MAX + 8 * 1024 * 1024;
/// The maximum size of a key in a pinned (etcd-compatible) namespace. It is also the payload size
/// above which an etcd transaction in the Raft log counts as raised.
pub const PINNED_REQUEST_BYTES_MAX: usize = REQUEST_BYTES_MAX;
/// The maximum total number of items in the repeated fields of one etcd request, checked before the
/// request is decoded. A node with a raised limit on operations allows three items per allowed
/// operation instead, if that total is higher.
pub const PINNED_ITEMS_MAX: usize = 48 * 1024;
/// The maximum total size of the key-value pairs that one call on a pinned (etcd-compatible)
/// namespace reads into memory. It is half of the response size that etcd's clients accept.
pub const PINNED_ANSWER_BYTES_MAX: usize = 1024 * 1024 * 1024;
/// The maximum number of leases plus leased keys in a pinned (etcd-compatible) namespace. They are
/// kept in memory.
pub const PINNED_LEASED_MAX: usize = 4 * 1024 * 1024;
/// The maximum total size of the leased keys in a pinned (etcd-compatible) namespace.
pub const PINNED_LEASED_BYTES_MAX: usize = 512 * 1024 * 1024;
/// The maximum total size of the URLs of one etcd member record. A pinned (etcd-compatible)
/// namespace stores all its members in one record.
pub const PINNED_MEMBER_BYTES_MAX: usize = 4096;

/// Returns the extra time allowed for replicating a write of this size, in whole seconds. It is
/// zero for most writes.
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

/// Checks the TTL of a key or a lease.
pub fn check_ttl(ttl_ms: u64) -> Result<(), Reject> {
    if (TTL_MS_MIN..=TTL_MS_MAX).contains(&ttl_ms) {
        return Ok(());
    }
    Err(Reject::invalid(format!(
        "the TTL is {ttl_ms} ms; give one from {TTL_MS_MIN} ms to 366 days"
    )))
}
