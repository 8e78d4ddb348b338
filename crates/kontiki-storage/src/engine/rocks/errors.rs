//! Converts RocksDB errors to faults. RocksDB reports errors as text, so the kind of operating
//! system error must be parsed from the message.

use std::io;
use std::path::Path;

use kontiki_types::Fault;
use rocksdb::ErrorKind;

/// Converts an error, taking the cause from its message, which has the form
/// `kind: [sub-kind:] detail`.
pub(super) fn fault(action: String, path: &Path, error: rocksdb::Error) -> Fault {
    let rocks_kind = error.kind();
    let message = error.into_string();
    if rocks_kind == ErrorKind::Corruption {
        return Fault::corrupt(path.display().to_string(), message);
    }
    Fault::io(action, io::Error::new(kind_of(&message), message))
}

/// Returns the kind of operating system error that a RocksDB message describes.
pub(super) fn kind_of(message: &str) -> io::ErrorKind {
    if message.contains("No space left") || message.contains("Space limit reached") {
        io::ErrorKind::StorageFull
    } else if message.to_lowercase().contains("quota exceeded") {
        // C libraries differ in what precedes these words.
        io::ErrorKind::QuotaExceeded
    } else if message.contains("Permission denied") {
        io::ErrorKind::PermissionDenied
    } else if message.contains("lock ") || message.contains("LOCK") {
        io::ErrorKind::ResourceBusy
    } else if message.contains("No such file") {
        io::ErrorKind::NotFound
    } else if message.contains("Read-only file system") {
        io::ErrorKind::ReadOnlyFilesystem
    } else {
        io::ErrorKind::Other
    }
}
