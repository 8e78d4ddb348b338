//! The price list: what a request costs its leader, in ns of processor time. `bench splits --part zipf` prints the sum
//! beside the time that the processes have used.

/// A log entry: the rounds of replication that all its writes share.
pub const ENTRY_NS: u64 = 300_000;
const CALL_NS: u64 = 10_000;
const SCAN_NS: u64 = 20_000;
const ROW_NS: u64 = 1000;
const WRITTEN_BYTE_NS: u64 = 20;

/// A write of `keys` keys, with `bytes` in all keys and values.
pub fn write_ns(keys: usize, bytes: usize) -> u64 {
    read_ns(keys) + bytes as u64 * WRITTEN_BYTE_NS
}

/// A read of `keys` keys.
pub fn read_ns(keys: usize) -> u64 {
    CALL_NS + keys.saturating_sub(1) as u64 * ROW_NS
}

/// A page of `rows` rows or changes.
pub fn scan_ns(rows: usize) -> u64 {
    SCAN_NS + rows as u64 * ROW_NS
}
