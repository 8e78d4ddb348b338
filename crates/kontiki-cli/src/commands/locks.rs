//! `locks`: lists the locks and elections, or the holder and the waiters of one.

use futures::StreamExt as _;
use kontiki::Client;
use kontiki_recipes::inspect::{LockEntry, LockSummary, lock_entries, locks};
use serde_json::{Value, json};

use crate::args::recipes::LocksArgs;
use crate::failure::Failure;
use crate::output::{self, Listing, Output, Stop};
use crate::values::{show_ms, wall_ms};

/// Each page lists all leases again.
const PAGE_LOCKS: usize = 1000;

pub async fn run(client: &Client, output: Output, asked: LocksArgs) -> Result<(), Stop> {
    match asked.name {
        Some(name) => show(client, output, &output.encoding.decode_key("name", &name)?).await,
        None => {
            let prefix = output.encoding.decode_key("prefix", &asked.prefix.unwrap_or_default())?;
            list(client, output, &prefix).await
        }
    }
}

async fn list(client: &Client, output: Output, prefix: &[u8]) -> Result<(), Stop> {
    let mut listing = Listing::new(output, &["NAME", "WAITERS", "HOLDER", "AGE", "TOKEN"]);
    let mut after = None;
    loop {
        let page = locks(client, prefix, after.as_deref(), PAGE_LOCKS).await?;
        for LockSummary { name, holder, waiters, .. } in &page.locks {
            let cells = || {
                [output.key(name), waiters.to_string()]
                    .into_iter()
                    .chain(entry_cells(output, holder))
                    .collect()
            };
            listing.push(cells, || {
                output.with_field(
                    entry_json(output, holder, json!({ "waiters": waiters })),
                    "name",
                    name,
                )
            })?;
        }

        let Some(next) = page.next else {
            return listing.finish("no lock is held, and no election has a leader");
        };
        listing.flush()?;
        after = Some(next.to_vec());
    }
}

async fn show(client: &Client, output: Output, name: &[u8]) -> Result<(), Stop> {
    let mut listing = Listing::new(output, &["STATE", "LABEL", "AGE", "TOKEN"]);
    let mut entries = lock_entries(client, name, u64::MAX)?;
    while let Some(entry) = listing.checked(entries.next().await)? {
        let state = if listing.count == 0 { "holding" } else { "waiting" };
        let cells = || [state.to_owned()].into_iter().chain(entry_cells(output, &entry)).collect();
        listing.push(cells, || entry_json(output, &entry, json!({ "state": state })))?;
    }

    if listing.count == 0 {
        return Err(Failure::not_found(format!(
            "nobody holds `{}`; see `kontiki locks`",
            output.key(name)
        ))
        .into());
    }
    Ok(())
}

fn age_ms(entry: &LockEntry) -> u64 {
    wall_ms().saturating_sub(entry.version.ms())
}

fn entry_cells(output: Output, entry: &LockEntry) -> [String; 3] {
    let label = if entry.label.is_empty() { "-".to_owned() } else { output.cell(&entry.label) };
    [label, show_ms(age_ms(entry)), entry.version.to_string()]
}

fn entry_json(output: Output, entry: &LockEntry, mut object: Value) -> Value {
    object["age_ms"] = age_ms(entry).into();
    object["token"] = output::version(entry.version);
    output.with_field(object, "label", &entry.label)
}
