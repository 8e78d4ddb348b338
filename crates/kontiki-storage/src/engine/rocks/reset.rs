//! Replaces a damaged database with a new one. RocksDB cannot drop a table file that fails its
//! checksums: the compaction that would remove the file's records has to read them first.
//!
//! ```text
//!   write `RESET`, with the records to keep ── close ── open: destroy the database ── write the records ── remove `RESET`
//! ```
//!
//! **Invariant:** once `RESET` exists, the old database is never opened again, so a crash at any
//! step only repeats the reset.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use bytes::Bytes;
use kontiki_types::{Fault, encoding};
use rocksdb::{DB, Options};

use super::errors::fault;

/// The file that requests a reset. It holds the encoded records, followed by their CRC-32.
const MARKER: &str = "RESET";
const MARKER_UNFINISHED: &str = "RESET.new";
/// The copy of the table file whose damage caused the last reset.
const DAMAGED_TABLE: &str = "damaged-table";
/// The file that holds the name of a damaged table, so that a restart does not forget the damage.
const DAMAGE: &str = "DAMAGE";

/// Records damage for the next start. A failing or full disk may prevent that, and the damage must
/// then be found again.
pub(super) fn remember(path: &Path, damage: &Fault) {
    if let Some(table) = named_table(&damage.to_string()) {
        let _ = fs::write(path.join(DAMAGE), table);
    }
}

/// Returns the damage that an earlier process has found, unless the table was replaced or deleted
/// since.
pub(super) fn remembered(path: &Path) -> Option<Fault> {
    let table = named_table(&fs::read_to_string(path.join(DAMAGE)).ok()?)?;
    let modified = |name: &str| fs::metadata(path.join(name)).and_then(|file| file.modified()).ok();
    let why = format!(
        "{table} has failed a checksum; if you have removed the cause, delete the file {DAMAGE} \
         beside it, and restart"
    );
    (modified(&table)? <= modified(DAMAGE)?)
        .then(|| Fault::corrupt(path.display().to_string(), why))
}

/// Durably requests that the next opening of the database replaces its contents with `records`.
pub(super) fn request(
    path: &Path,
    records: &[(Bytes, Bytes)],
    damage: &Fault,
) -> Result<(), Fault> {
    let mut bytes = encoding::encode(&records);
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    let write = || {
        let mut file = File::create(path.join(MARKER_UNFINISHED))?;
        file.write_all(&bytes)?;
        file.sync_all()?;
        fs::rename(path.join(MARKER_UNFINISHED), path.join(MARKER))?;
        File::open(path)?.sync_all()
    };
    write()
        .map_err(|error| Fault::io(format!("writing {}", path.join(MARKER).display()), error))?;
    // Ignore a failure to copy the damaged table. The copy is only for inspection, and a failing or
    // full disk may prevent it.
    if let Some(table) =
        named_table(&damage.to_string()).map(|name| path.join(name)).filter(|table| table.exists())
        && fs::copy(table, path.join(DAMAGED_TABLE)).is_err()
    {
        let _ = fs::remove_file(path.join(DAMAGED_TABLE));
    }
    Ok(())
}

/// Returns the name of the table file that one of RocksDB's messages mentions.
fn named_table(message: &str) -> Option<String> {
    let (before, _) = message.split_once(".sst")?;
    let number =
        before.rsplit(|c: char| !c.is_ascii_digit()).next().filter(|number| !number.is_empty())?;
    Some(format!("{number}.sst"))
}

/// Carries out a requested reset, and returns whether there was one. Call it before the database is
/// opened.
pub(super) fn complete(path: &Path, options: &Options) -> Result<bool, Fault> {
    let marker = path.join(MARKER);
    let action = || format!("replacing the damaged data in {}", path.display());
    let bytes = match fs::read(&marker) {
        Ok(bytes) => bytes,
        Err(error)
            if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
        {
            return Ok(false);
        }
        Err(error) => return Err(Fault::io(action(), error)),
    };
    let intact = bytes
        .split_last_chunk()
        .filter(|(body, sum)| crc32fast::hash(body) == u32::from_le_bytes(**sum));
    let records: Option<Vec<(Bytes, Bytes)>> =
        intact.and_then(|(body, _)| encoding::decode(body).ok());
    let records = records.ok_or_else(|| {
        Fault::corrupt(marker.display().to_string(), "its checksum or its format is wrong")
    })?;

    // This fails while anything still has the old database open.
    DB::destroy(options, path).map_err(|error| fault(action(), path, error))?;
    remove_the_rest(path).map_err(|error| Fault::io(action(), error))?;
    let fill = || {
        let db = DB::open(options, path)?;
        records.iter().try_for_each(|(key, value)| db.put(key, value))?;
        db.flush()
    };
    fill().map_err(|error| fault(action(), path, error))?;

    let finish = || {
        crate::disk::flush_drive_cache(path)?;
        fs::remove_file(&marker)?;
        File::open(path)?.sync_all()
    };
    finish().map(|()| true).map_err(|error| Fault::io(action(), error))
}

/// Removes the files that RocksDB does not know, such as links to the old tables.
fn remove_the_rest(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() && entry.file_name() != "lost+found" {
            fs::remove_dir_all(entry.path())?;
        } else if entry.file_name() == DAMAGE {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{Batch, Engine as _, RocksEngine, RocksOptions};

    /// Returns an engine whose only table has a flipped bit, and the fault that a read of that
    /// table returns.
    fn damaged(path: &Path) -> (std::sync::Arc<RocksEngine>, Fault) {
        let engine = RocksEngine::open(path, RocksOptions::default()).expect("opens");
        let mut batch = Batch::new();
        batch.put(b"old", b"value");
        engine.write(&batch).and_then(|()| engine.flush()).expect("writes");
        let mut files = fs::read_dir(path).expect("lists").flatten().map(|file| file.path());
        let table = files
            .find(|file| file.extension().is_some_and(|extension| extension == "sst"))
            .expect("a table");
        let mut bytes = fs::read(&table).expect("reads");
        bytes[4] ^= 1;
        fs::write(&table, bytes).expect("writes");
        let damage = engine.get(b"old").expect_err("the checksum fails");
        (engine, damage)
    }

    fn kept() -> [(Bytes, Bytes); 1] {
        [("kept".into(), "record".into())]
    }

    #[test]
    fn a_reset_leaves_only_the_given_records_and_a_copy_of_the_damaged_table() {
        let folder = tempfile::tempdir().expect("a folder");
        let (engine, damage) = damaged(folder.path());
        assert!(
            engine.is_damage(&damage)
                && !engine.is_damage(&Fault::corrupt("record `k`", "its kind is unknown"))
        );
        let view = engine.view();
        engine.reset(&kept(), &damage).expect_err("a view holds the old database");
        drop(view);
        engine.reset(&kept(), &damage).expect("resets");
        engine.compact(b"", b"").expect("no table is damaged");
        assert_eq!(
            (engine.get(b"old").expect("reads"), engine.get(b"kept").expect("reads")),
            (None, Some("record".into()))
        );
        assert!(
            folder.path().join(DAMAGED_TABLE).is_file() && !folder.path().join(MARKER).exists()
        );
    }

    #[test]
    fn damage_is_remembered_until_the_reset() {
        let folder = tempfile::tempdir().expect("a folder");
        let open = || RocksEngine::open(folder.path(), RocksOptions::default()).expect("opens");
        drop(damaged(folder.path()));
        let engine = open();
        let damage =
            engine.damage().filter(|fault| engine.is_damage(fault)).expect("it is remembered");
        engine.reset(&kept(), &damage).expect("resets");
        drop(engine);
        assert!(open().damage().is_none() && !folder.path().join(DAMAGE).exists());
    }

    #[test]
    fn an_interrupted_reset_is_completed_at_the_next_start() {
        for lost in [None, Some("CURRENT")] {
            let folder = tempfile::tempdir().expect("a folder");
            let (engine, damage) = damaged(folder.path());
            request(folder.path(), &kept(), &damage).expect("is requested");
            drop(engine);
            lost.into_iter()
                .for_each(|name| fs::remove_file(folder.path().join(name)).expect("removes"));
            let engine = RocksEngine::open(folder.path(), RocksOptions::default()).expect("opens");
            assert_eq!(
                (engine.get(b"old").expect("reads"), engine.get(b"kept").expect("reads")),
                (None, Some("record".into()))
            );
        }
    }
}
