//! Small files of a data directory. Each holds one value, is written atomically, and is verified
//! when it is read.
//!
//! ```text
//!   FILE = level, value (encoding), CRC-32 of all before it (u32, little endian)
//!   write: FILE.new, synced ── renamed to FILE ── directory synced
//! ```
//!
//! The first byte is the lowest cluster level that a program must support to read the file (see
//! `kontiki_types::level`). An older program refuses the file with an error that names it.

use std::io;
use std::path::Path;

use kontiki_types::{Error, ErrorKind, Fault, Level, encoding};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::base::env::DataDir;
use crate::base::layout::{new_name, storage};

/// The size limit of a small file. It exceeds the largest possible file, which holds the access
/// rules of a cluster with the maximum number of users and namespaces.
const BYTES_MAX: u64 = 4 << 20;

type Decode<T> = fn(&[u8]) -> Result<T, encoding::DecodeError>;

/// Replaces a file. Blocking.
pub(crate) fn write(dir: &dyn DataDir, name: &str, value: &impl Serialize) -> io::Result<()> {
    write_encoded(dir, name, encoding::encode(value))
}

/// Like [`write()`], for a value that is already encoded.
pub(crate) fn write_encoded(dir: &dyn DataDir, name: &str, mut bytes: Vec<u8>) -> io::Result<()> {
    let sum = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&sum.to_le_bytes());

    let root = dir.root()?;
    let new = new_name(name);
    // An interrupted attempt may have left a file that is longer than the new contents.
    if root.list()?.contains(&new) {
        root.remove(&new)?;
    }
    let file = root.open(&new, true)?;
    file.write_at(0, &bytes)?;
    file.sync_data()?;
    root.rename(&new, name)?;
    root.sync_dir()
}

/// Deletes a file durably. Blocking.
pub(crate) fn remove(dir: &dyn DataDir, name: &str) -> io::Result<()> {
    let root = dir.root()?;
    root.remove(name)?;
    root.sync_dir()
}

/// Lists the entries of the directory. Blocking.
pub(crate) fn entries(dir: &dyn DataDir) -> Result<Vec<String>, Error> {
    dir.entries().map_err(|error| io_error(dir, "cannot be listed", error))
}

/// Returns whether a file exists. Blocking.
pub(crate) fn exists(dir: &dyn DataDir, name: &str) -> Result<bool, Error> {
    Ok(entries(dir)?.iter().any(|entry| entry == name))
}

/// Reads an existing file. `damaged_advice` tells the operator what to do if it is damaged.
/// Blocking.
pub(crate) fn read<T: DeserializeOwned>(
    dir: &dyn DataDir,
    name: &str,
    damaged_advice: &str,
) -> Result<T, Error> {
    read_with(dir, name, damaged_advice, |bytes| encoding::decode(bytes))
}

/// Like [`read`], with a custom decoder.
pub(crate) fn read_with<T>(
    dir: &dyn DataDir,
    name: &str,
    damaged_advice: &str,
    decode: Decode<T>,
) -> Result<T, Error> {
    let bytes = load(dir, name)?;
    let path = dir.path().join(name);
    let (_, value) = check(&bytes, &path, damaged_advice)?;
    decode(&[&[encoding::FORMAT][..], value].concat())
        .map_err(|error| damaged(&path, &error.to_string(), damaged_advice))
}

/// Returns the cluster level that a program must support to read an existing file. Blocking.
pub(crate) fn level(dir: &dyn DataDir, name: &str) -> Result<Level, Error> {
    let bytes = load(dir, name)?;
    check(&bytes, &dir.path().join(name), "restore it from a backup").map(|(level, _)| level)
}

/// Raises the cluster level required to read an existing file, without changing its value.
/// Blocking.
pub(crate) fn raise(dir: &dyn DataDir, name: &str, to: Level) -> Result<(), Error> {
    let bytes = load(dir, name)?;
    let (_, value) = check(&bytes, &dir.path().join(name), "restore it from a backup")?;
    write_encoded(dir, name, [&[to.0][..], value].concat())
        .map_err(|error| file_error(dir, name, "written", error))
}

fn load(dir: &dyn DataDir, name: &str) -> Result<Vec<u8>, Error> {
    let fail = |error| file_error(dir, name, "read", error);
    let file = dir.root().and_then(|root| root.open(name, false)).map_err(fail)?;
    let length = file.len().map_err(fail)?;
    let path = dir.path().join(name);
    if length > BYTES_MAX {
        return Err(storage(format!(
            "{} has {length} bytes, more than any such file; it is not Kontiki's",
            path.display()
        )));
    }
    let mut bytes = vec![0; length as usize];
    let mut filled = 0;
    while filled < bytes.len() {
        match file.read_at(filled as u64, &mut bytes[filled..]).map_err(fail)? {
            0 => break,
            read => filled += read,
        }
    }
    bytes.truncate(filled);
    Ok(bytes)
}

/// Verifies the checksum and that this program supports the file's level. Returns the level and the
/// encoded value.
fn check<'b>(
    bytes: &'b [u8],
    path: &Path,
    damaged_advice: &str,
) -> Result<(Level, &'b [u8]), Error> {
    let Some((body, sum)) = bytes.split_last_chunk::<4>() else {
        return Err(damaged(path, &format!("it has only {} bytes", bytes.len()), damaged_advice));
    };
    let expected = u32::from_le_bytes(*sum);
    let found = crc32fast::hash(body);
    if expected != found {
        return Err(damaged(
            path,
            &format!("its checksum is {found:08x}, it says {expected:08x}"),
            damaged_advice,
        ));
    }
    // Check the level after the checksum, because the first byte of a corrupt file means nothing.
    // All formats use this checksum.
    match body.split_first() {
        None | Some((0, _)) => Err(damaged(path, "it holds nothing", damaged_advice)),
        Some((level, _)) if *level > Level::NEWEST.0 => Err(storage(format!(
            "{} has format {level}, this program knows {}; it was written by a newer version: \
             start that version",
            path.display(),
            Level::NEWEST
        ))),
        Some((level, value)) => Ok((Level(*level), value)),
    }
}

/// Returns the error about a damaged file. Its cause is a `Fault::Corrupt`.
fn damaged(path: &Path, why: &str, advice: &str) -> Error {
    let message = format!("{} is damaged: {why}; {advice}", path.display());
    Error::with_source(ErrorKind::Storage, message, Fault::corrupt(path.display().to_string(), why))
}

/// Wraps an I/O error with the directory's path and advice.
pub(crate) fn io_error(dir: &dyn DataDir, what: &str, error: io::Error) -> Error {
    let advice =
        if Fault::is_out_of_space(&error) { Fault::DISK_FULL_ADVICE } else { "check that disk" };
    Error::with_source(
        ErrorKind::Storage,
        format!("data directory {} {what}: {error}; {advice}", dir.path().display()),
        error,
    )
}

/// Like [`io_error`], for a file that cannot be read, written or otherwise `handled`.
pub(crate) fn file_error(dir: &dyn DataDir, name: &str, handled: &str, error: io::Error) -> Error {
    io_error(dir, &format!("has a file {name} that cannot be {handled}"), error)
}
