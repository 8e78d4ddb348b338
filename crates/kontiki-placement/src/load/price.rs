//! The cost model, which estimates what a request costs its leader in ns of CPU time.

/// The fixed cost of a Raft log entry, for the replication round trips that all its writes share.
/// It counts only towards a non-adaptive load limit. A high rate of log entries does not justify a
/// split, because that rate falls as batches grow, and each split raises it.
pub const ENTRY_NS: u64 = 300_000;
/// What a write costs its leader in addition to [`write_ns`], even in the largest batches, for
/// being logged, sent to the followers and applied. It counts only towards the adaptive load limit,
/// in place of `ENTRY_NS`, so that a leader whose cores are saturated by writes reaches that limit.
pub const REPLICATED_WRITE_NS: u64 = 10_000;
const CALL_NS: u64 = 10_000;
const SCAN_NS: u64 = 20_000;
const ROW_NS: u64 = 1000;
const WRITTEN_BYTE_NS: u64 = 20;
const APPLIED_OP_NS: u64 = 3000;
const APPLIED_CONDITION_NS: u64 = 7000;

/// Returns what it costs each replica to apply a write with this many operations and conditions.
pub fn apply_ns(ops: usize, conditions: usize) -> u64 {
    ops as u64 * APPLIED_OP_NS + conditions as u64 * APPLIED_CONDITION_NS
}

/// Returns the cost of writing `keys` keys, whose keys and values total `bytes` bytes.
pub fn write_ns(keys: usize, bytes: usize) -> u64 {
    read_ns(keys) + bytes as u64 * WRITTEN_BYTE_NS
}

/// Returns the cost of reading `keys` keys.
pub fn read_ns(keys: usize) -> u64 {
    CALL_NS + keys.saturating_sub(1) as u64 * ROW_NS
}

/// Returns the cost of a page of `rows` rows or changes.
pub fn scan_ns(rows: usize) -> u64 {
    SCAN_NS + rows as u64 * ROW_NS
}
