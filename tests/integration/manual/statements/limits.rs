//! The limits that the manual states are those of the code.

use std::collections::BTreeMap;

use kontiki_types::limits;

use super::read;

const PAGE: &str = "docs/reference/limits.md";

/// Returns the constants that the page names, with their values.
fn constants() -> BTreeMap<&'static str, u64> {
    BTreeMap::from([
        ("BATCH_GET_BYTES_MAX", limits::BATCH_GET_BYTES_MAX as u64),
        ("BATCH_GET_KEYS_MAX", limits::BATCH_GET_KEYS_MAX as u64),
        ("DELETE_RANGE_KEYS_MAX", limits::DELETE_RANGE_KEYS_MAX as u64),
        ("DELETE_RANGES_MAX", limits::DELETE_RANGES_MAX as u64),
        ("KEY_BYTES_MAX", limits::KEY_BYTES_MAX as u64),
        ("MEMORY_BYTES_MIN", limits::MEMORY_BYTES_MIN as u64),
        ("MESSAGE_BYTES_MAX", limits::MESSAGE_BYTES_MAX as u64),
        ("NAMESPACES_MAX", limits::NAMESPACES_MAX as u64),
        ("NODES_EVER_MAX", limits::NODES_EVER_MAX as u64),
        ("NODES_MAX", limits::NODES_MAX as u64),
        ("PARTITIONS_MAX", u64::from(limits::PARTITIONS_MAX)),
        ("REPLICAS_MAX", u64::from(limits::REPLICAS_MAX)),
        ("REQUEST_BYTES_MAX", limits::REQUEST_BYTES_MAX as u64),
        ("RETENTION_MS", limits::RETENTION_MS),
        ("USERS_MAX", limits::USERS_MAX as u64),
        ("TXN_PARTITIONS_MAX", limits::TXN_PARTITIONS_MAX as u64),
        ("TTL_MS_MIN", limits::TTL_MS_MIN),
        ("TTL_MS_MAX", limits::TTL_MS_MAX),
        ("LEASES_MAX", limits::LEASES_MAX as u64),
        ("LEASED_KEYS_MAX", limits::LEASED_KEYS_MAX as u64),
        ("LEASED_BYTES_MAX", limits::LEASED_BYTES_MAX as u64),
        ("LEASE_KEYS_MAX", limits::LEASE_KEYS_MAX as u64),
        ("STREAM_WATCHES_MAX", limits::STREAM_WATCHES_MAX as u64),
        ("WATCHES_MAX", limits::WATCHES_MAX as u64),
        ("VALUE_BYTES_MAX", limits::VALUE_BYTES_MAX as u64),
        ("WRITE_RAISED_OPS_MAX", limits::WRITE_RAISED_OPS_MAX as u64),
        ("WRITE_RAISED_CONDITIONS_MAX", limits::WRITE_RAISED_CONDITIONS_MAX as u64),
        ("CONDITION_RAISED_RANGES_MAX", limits::CONDITION_RAISED_RANGES_MAX as u64),
        ("CONDITION_BYTES_MAX", limits::CONDITION_BYTES_MAX as u64),
        ("CONDITION_KEYS_MAX", limits::CONDITION_KEYS_MAX as u64),
    ])
}

/// Parses a document's table rows that have three cells: a description, a value, and the name of a
/// constant.
fn stated_limits(text: &str) -> Vec<(String, u64)> {
    let rows = text.lines().filter_map(|line| {
        let cells: Vec<&str> =
            line.strip_prefix('|')?.strip_suffix('|')?.split('|').map(str::trim).collect();
        let [_, value, constant] = cells[..] else { return None };
        let constant = constant.strip_prefix('`')?.strip_suffix('`')?;
        Some((
            constant.to_owned(),
            number(value)
                .unwrap_or_else(|| panic!("`{value}` of {constant} is no number that is known")),
        ))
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
    let stated = stated_limits(&read(PAGE));
    for (constant, value) in &stated {
        let known = constants.get(constant.as_str());
        assert_eq!(known, Some(value), "{PAGE} states {value} for {constant}");
    }
    let named: Vec<&str> = stated.iter().map(|(constant, _)| constant.as_str()).collect();
    let missing: Vec<_> = constants.keys().filter(|constant| !named.contains(constant)).collect();
    assert!(missing.is_empty(), "{PAGE} does not state {missing:?}");
}

#[test]
fn the_table_reader_reads_units_and_leaves_other_tables_alone() {
    let text = "| limit | value | constant |\n\
                |---|---|---|\n\
                | key | 16 KiB | `K` |\n\
                | age | 5 ms | `A` |\n\
                | a | b |\n| n | 7 | `N` |";
    let expected =
        [("K", 16 * 1024), ("A", 5), ("N", 7)].map(|(name, value)| (name.to_owned(), value));
    assert_eq!(stated_limits(text), expected);
}
