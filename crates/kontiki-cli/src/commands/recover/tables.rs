//! Reads what is left of a damaged RocksDB database, without RocksDB, which gives up a whole table
//! or the whole database for one bad byte in an index, a footer or the manifest.
//!
//! ```text
//!   manifest ── live tables ── each table: the blocks that pass their checksums, and the gaps between them ── merge by key
//! ```
//!
//! The reader knows only the formats that Kontiki's options produce. It lives in the program, so
//! that a service which embeds a node does not compile its decoders.
//!
//! **Invariant:** outside of [`Tables::gaps`], the records are exactly those that the undamaged
//! database would return.

mod block;
mod input;
mod manifest;
mod merge;
mod table;

use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;
use std::path::Path;

use kontiki_backup::shared::names;

use self::manifest::Manifest;
use self::merge::Merge;
use self::table::Table;
use super::copy::read_around_errors;
use crate::failure::Failure;

/// The readable part of a database.
pub struct Tables {
    tables: Vec<Table>,
    /// The ranges of engine keys in which records may be missing, so that older ones may show
    /// instead.
    pub gaps: Vec<RangeInclusive<Vec<u8>>>,
}

impl Tables {
    /// Checks every block of the database in `folder`. Changes nothing.
    pub fn scan(folder: &Path) -> Result<Self, Failure> {
        let names = names(folder).map_err(Failure::on_path("listing", folder))?;
        let present: BTreeSet<u64> =
            names.iter().filter_map(|name| name.strip_suffix(".sst")?.parse().ok()).collect();
        let manifest = match manifest_name(folder, &names) {
            Some(name) => Manifest::parse(&read_around_errors(&folder.join(name))?),
            None => Manifest::default(),
        };

        let mut gaps = Vec::new();
        let mut live: BTreeSet<u64> = manifest.tables.keys().copied().collect();
        if !manifest.explains(&present) {
            // Any table may be obsolete, and any other may be missing.
            live.clone_from(&present);
            gaps.push(table::all_keys());
        }

        let mut tables = Vec::new();
        for number in live {
            let path = folder.join(format!("{number:06}.sst"));
            let bytes =
                if present.contains(&number) { read_around_errors(&path)? } else { Vec::new() };
            tables.push(Table::scan(path, &bytes, manifest.tables.get(&number)));
        }

        for table in &tables {
            gaps.extend(table.gaps.iter().cloned());
            gaps.extend(tables.iter().filter_map(|other| table.may_have_deleted(other)));
        }
        Ok(Self { tables, gaps })
    }

    /// Returns the newest readable record of each key that is not deleted, in key order.
    pub fn records(&self) -> impl Iterator<Item = io::Result<(Vec<u8>, Vec<u8>)>> {
        let mut merge = Merge::new(&self.tables);
        std::iter::from_fn(move || merge.next_live().transpose())
    }
}

/// Returns the manifest that the file `CURRENT` names, or else the newest one.
fn manifest_name<'a>(folder: &Path, names: &'a [String]) -> Option<&'a String> {
    let current = std::fs::read_to_string(folder.join("CURRENT")).unwrap_or_default();
    let manifests = names.iter().filter(|name| name.starts_with("MANIFEST-"));
    manifests.max_by_key(|name| (name.as_str() == current.trim_end(), name.len(), name.as_str()))
}

#[cfg(test)]
mod tests;
