//! The limits that the manual states are those of the code.

use std::collections::BTreeMap;

use kontiki_types::limits;

use super::read;

/// The limits that users usually meet, and all others.
const PAGES: [&str; 2] = ["docs/reference/limits.md", "docs/internals/limits.md"];

/// Returns the constants that the manual may name, with their values.
fn constants() -> BTreeMap<&'static str, u64> {
    BTreeMap::from([
        ("ANSWER_BYTES_MAX", limits::ANSWER_BYTES_MAX as u64),
        ("APPLY_BACKLOG_BYTES_MAX", limits::APPLY_BACKLOG_BYTES_MAX as u64),
        ("BATCH_GET_BYTES_MAX", limits::BATCH_GET_BYTES_MAX as u64),
        ("BATCH_GET_KEYS_MAX", limits::BATCH_GET_KEYS_MAX as u64),
        ("CATCH_UP_LOG_BYTES_MAX", limits::CATCH_UP_LOG_BYTES_MAX),
        ("CATCH_UP_LOG_ENTRIES_MAX", limits::CATCH_UP_LOG_ENTRIES_MAX),
        ("DELETE_RANGE_KEYS_MAX", limits::DELETE_RANGE_KEYS_MAX as u64),
        ("DELETE_RANGES_MAX", limits::DELETE_RANGES_MAX as u64),
        ("FORMER_NAMES_MAX", limits::FORMER_NAMES_MAX as u64),
        ("FORMER_PINNED_NAMES_MAX", limits::FORMER_PINNED_NAMES_MAX as u64),
        ("KEY_BYTES_MAX", limits::KEY_BYTES_MAX as u64),
        ("MEMORY_BYTES_MIN", limits::MEMORY_BYTES_MIN as u64),
        ("MESSAGE_BYTES_MAX", limits::MESSAGE_BYTES_MAX as u64),
        ("NAMESPACES_MAX", limits::NAMESPACES_MAX as u64),
        ("NAMESPACE_ALIASES_MAX", limits::NAMESPACE_ALIASES_MAX as u64),
        ("NAMESPACE_KEPT_MS", limits::NAMESPACE_KEPT_MS),
        ("NAMESPACE_NAME_BYTES_MAX", limits::NAMESPACE_NAME_BYTES_MAX as u64),
        ("NAMESPACE_WEIGHT_MAX", u64::from(limits::NAMESPACE_WEIGHT_MAX)),
        ("NODES_MAX", limits::NODES_MAX as u64),
        ("NODES_EVER_MAX", limits::NODES_EVER_MAX as u64),
        ("PARTITIONS_MAX", u64::from(limits::PARTITIONS_MAX)),
        ("PINNED_ANSWER_BYTES_MAX", limits::PINNED_ANSWER_BYTES_MAX as u64),
        ("PINNED_CHANGE_BYTES_MAX", limits::PINNED_CHANGE_BYTES_MAX as u64),
        ("PINNED_ITEMS_MAX", limits::PINNED_ITEMS_MAX as u64),
        ("PINNED_LEASED_BYTES_MAX", limits::PINNED_LEASED_BYTES_MAX as u64),
        ("PINNED_LEASED_MAX", limits::PINNED_LEASED_MAX as u64),
        ("PINNED_MEMBER_BYTES_MAX", limits::PINNED_MEMBER_BYTES_MAX as u64),
        ("PINNED_OPS_MAX", limits::PINNED_OPS_MAX as u64),
        ("PINNED_RAISED_BYTES_MAX", limits::PINNED_RAISED_BYTES_MAX as u64),
        ("PINNED_RAISED_OPS_MAX", limits::PINNED_RAISED_OPS_MAX as u64),
        ("PINNED_REQUEST_BYTES_MAX", limits::PINNED_REQUEST_BYTES_MAX as u64),
        ("PROPOSALS_QUEUED_MAX", limits::PROPOSALS_QUEUED_MAX as u64),
        ("PROPOSAL_BYTES_QUEUED_MAX", limits::PROPOSAL_BYTES_QUEUED_MAX as u64),
        ("READS_QUEUED_MAX", limits::READS_QUEUED_MAX as u64),
        ("REPLICAS_MAX", u64::from(limits::REPLICAS_MAX)),
        ("REQUEST_BYTES_MAX", limits::REQUEST_BYTES_MAX as u64),
        ("REQUEST_ITEMS_MAX", limits::REQUEST_ITEMS_MAX as u64),
        ("RETENTION_MS", limits::RETENTION_MS),
        ("RETENTION_MS_MIN", limits::RETENTION_MS_MIN),
        ("SCAN_KEYS_LOOKED_AT_MAX", limits::SCAN_KEYS_LOOKED_AT_MAX as u64),
        ("SCAN_PAGE_BYTES_MAX", u64::from(limits::SCAN_PAGE_BYTES_MAX)),
        ("SCAN_ROWS_MAX", u64::from(limits::SCAN_ROWS_MAX)),
        ("SESSIONS_MAX", limits::SESSIONS_MAX as u64),
        ("SESSION_AGE_MS_MAX", limits::SESSION_AGE_MS_MAX),
        ("SESSION_BYTES_MAX", limits::SESSION_BYTES_MAX as u64),
        ("SESSION_REPLIES_MAX", limits::SESSION_REPLIES_MAX as u64),
        ("SESSION_TABLE_BYTES_MAX", limits::SESSION_TABLE_BYTES_MAX as u64),
        ("SESSION_WATERMARKS_MAX", limits::SESSION_WATERMARKS_MAX as u64),
        ("SPLIT_KEY_BYTES_MAX", limits::SPLIT_KEY_BYTES_MAX as u64),
        ("STREAM_BYTES_MAX", limits::STREAM_BYTES_MAX as u64),
        ("STREAM_CALLS_MAX", limits::STREAM_CALLS_MAX as u64),
        ("TOKEN_PARTITIONS_MAX", limits::TOKEN_PARTITIONS_MAX as u64),
        ("AUDIT_ROWS_MAX", limits::AUDIT_ROWS_MAX),
        ("GRANT_PREFIX_BYTES_MAX", limits::GRANT_PREFIX_BYTES_MAX as u64),
        ("LOGIN_NAME_BYTES_MAX", limits::LOGIN_NAME_BYTES_MAX as u64),
        ("LOGIN_BYTES_MAX", limits::LOGIN_BYTES_MAX as u64),
        ("LOGIN_PERMISSIONS_MAX", limits::LOGIN_PERMISSIONS_MAX as u64),
        ("CHAIN_SIGNATURES_MAX", limits::CHAIN_SIGNATURES_MAX as u64),
        ("NAME_CONSTRAINT_CHECKS_MAX", limits::NAME_CONSTRAINT_CHECKS_MAX as u64),
        ("REFUSALS_MAX", limits::REFUSALS_MAX as u64),
        ("RULES_BYTES_MAX", limits::RULES_BYTES_MAX as u64),
        ("USERS_MAX", limits::USERS_MAX as u64),
        ("USER_CLOCK_AHEAD_MS_MAX", limits::USER_CLOCK_AHEAD_MS_MAX),
        ("USER_GRANTS_MAX", limits::USER_GRANTS_MAX as u64),
        ("USER_KEYS_MAX", limits::USER_KEYS_MAX as u64),
        ("USER_NAME_BYTES_MAX", limits::USER_NAME_BYTES_MAX as u64),
        ("TXN_PARTITIONS_MAX", limits::TXN_PARTITIONS_MAX as u64),
        ("CONDITION_RANGE_KEYS_MAX", limits::CONDITION_RANGE_KEYS_MAX as u64),
        ("TXN_RECORD_BYTES_MAX", limits::TXN_RECORD_BYTES_MAX as u64),
        ("STEP_BYTES_MAX", limits::STEP_BYTES_MAX as u64),
        ("PREPARED_MAX", limits::PREPARED_MAX as u64),
        ("PREPARED_BYTES_MAX", limits::PREPARED_BYTES_MAX as u64),
        ("LOCK_PATIENCE_MS", limits::LOCK_PATIENCE_MS),
        ("SLOW_LINK_BYTES_PER_SECOND", limits::SLOW_LINK_BYTES_PER_SECOND as u64),
        ("CLIENT_SILENCE_MS_MAX", limits::CLIENT_SILENCE_MS_MAX),
        ("TTL_MS_MIN", limits::TTL_MS_MIN),
        ("TTL_MS_MAX", limits::TTL_MS_MAX),
        ("LEASES_MAX", limits::LEASES_MAX as u64),
        ("LEASED_KEYS_MAX", limits::LEASED_KEYS_MAX as u64),
        ("LEASED_BYTES_MAX", limits::LEASED_BYTES_MAX as u64),
        ("LEASE_KEYS_MAX", limits::LEASE_KEYS_MAX as u64),
        ("LEASE_CALL_MAX", limits::LEASE_CALL_MAX as u64),
        ("FULL_LEASED_VALUE_BYTES_MAX", limits::FULL_LEASED_VALUE_BYTES_MAX as u64),
        ("FULL_JOB_GROWTH_BYTES_MAX", limits::FULL_JOB_GROWTH_BYTES_MAX as u64),
        ("STREAM_WATCHES_MAX", limits::STREAM_WATCHES_MAX as u64),
        ("WATCHES_MAX", limits::WATCHES_MAX as u64),
        ("UPDATE_BYTES_MAX", limits::UPDATE_BYTES_MAX as u64),
        ("TAIL_BYTES_MAX", limits::TAIL_BYTES_MAX as u64),
        ("VALUE_BYTES_MAX", limits::VALUE_BYTES_MAX as u64),
        ("WRITE_RAISED_OPS_MAX", limits::WRITE_RAISED_OPS_MAX as u64),
        ("WRITE_RAISED_CONDITIONS_MAX", limits::WRITE_RAISED_CONDITIONS_MAX as u64),
        ("CONDITION_RAISED_RANGES_MAX", limits::CONDITION_RAISED_RANGES_MAX as u64),
        ("CONDITION_BYTES_MAX", limits::CONDITION_BYTES_MAX as u64),
        ("CONDITION_KEYS_MAX", limits::CONDITION_KEYS_MAX as u64),
    ])
}

/// Parses a document's table rows that have three cells: a description, a value, and the name of a constant.
fn stated_limits(text: &str) -> Vec<(String, u64)> {
    let rows = text.lines().filter_map(|line| {
        let cells: Vec<&str> = line.strip_prefix('|')?.strip_suffix('|')?.split('|').map(str::trim).collect();
        let [_, value, constant] = cells[..] else { return None };
        let constant = constant.strip_prefix('`')?.strip_suffix('`')?;
        Some((constant.to_owned(), number(value).unwrap_or_else(|| panic!("`{value}` of {constant} is no number that is known"))))
    });
    rows.collect()
}

fn number(value: &str) -> Option<u64> {
    let (digits, unit) = value.split_once(' ').unwrap_or((value, ""));
    let scale = match unit {
        "" | "ms" => 1,
        "h" => 3_600_000,
        "days" => 24 * 3_600_000,
        "KiB" => 1024,
        "MiB" => 1024 * 1024,
        _ => return None,
    };
    digits.parse::<u64>().ok().map(|digits| digits * scale)
}

#[test]
fn the_limits_table_says_what_the_code_does() {
    let constants = constants();
    let stated = stated_limits(&PAGES.map(read).concat());
    for (constant, value) in &stated {
        let known = constants.get(constant.as_str());
        assert_eq!(known, Some(value), "{PAGES:?} state {value} for {constant}");
    }
    let named: Vec<&str> = stated.iter().map(|(constant, _)| constant.as_str()).collect();
    let missing: Vec<_> = constants.keys().filter(|constant| !named.contains(constant)).collect();
    assert!(missing.is_empty(), "{PAGES:?} do not state {missing:?}");
}

/// Internal limits that callers never encounter.
const INSIDE: [&str; 26] = [
    "GAPS_MAX",
    "PREFETCH_KEYS_MAX",
    "PREFETCH_THREADS_MAX",
    "SWEEP_RANGES_MAX",
    "SWEEP_TOMBSTONES_MIN",
    "APPLIES_MAX",
    "DISK_READS_MAX",
    "APPENDS_UNANSWERED_MAX",
    "APPEND_BYTES_UNANSWERED_MAX",
    "LINK_ANSWERS_MAX",
    "LINK_APPENDS_MAX",
    "LINK_BYTES_MAX",
    "SHARED_BYTES_MAX",
    "APPEND_BYTES_MAX",
    "ENTRIES_IN_FLIGHT_MAX",
    "ENTRY_BYTES_MAX",
    "ENTRY_WRITES_MAX",
    "FRAME_BYTES_MAX",
    "LOG_CACHE_BYTES_PER_GROUP",
    "LOG_RECORD_BYTES_MAX",
    "LOG_STATE_BYTES_MAX",
    "PEER_MESSAGE_BYTES_MAX",
    "CONDITION_RANGES_MAX",
    "SEGMENTS_SPARE_MAX",
    "SEGMENT_BYTES",
    "STREAM_PACK_BYTES_MAX",
];

#[test]
fn every_limit_that_callers_meet_is_stated() {
    let source = read("crates/kontiki-types/src/limits.rs");
    let names = source.lines().filter_map(|line| line.strip_prefix("pub const ")?.split(':').next());
    let known = constants();
    let forgotten: Vec<_> = names.filter(|name| !known.contains_key(name) && !INSIDE.contains(name)).collect();
    assert!(forgotten.is_empty(), "{forgotten:?} of limits.rs: state them in one of {PAGES:?} and `constants`, or in `INSIDE`");
}

#[test]
fn the_table_reader_reads_units_and_leaves_other_tables_alone() {
    let text =
        "| limit | value | constant |\n|---|---|---|\n| key | 16 KiB | `K` |\n| age | 5 ms | `A` |\n| a | b |\n| n | 7 | `N` |";
    let expected = [("K", 16 * 1024), ("A", 5), ("N", 7)].map(|(name, value)| (name.to_owned(), value));
    assert_eq!(stated_limits(text), expected);
}
