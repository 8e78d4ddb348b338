//! Loads a store's data files into the page cache before it is measured. The operating system may
//! evict the files of a store that was idle while another one was filled or measured, and the
//! benchmark would then measure the disk.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use crate::Failure;

/// Returns the directory of a Kontiki node's RocksDB table files.
pub(super) fn tables_of(node: &Path) -> PathBuf {
    node.join("data")
}

/// Reads the data files in each directory once.
pub(super) fn load(directories: &[PathBuf]) -> Result<(), Failure> {
    directories.iter().try_for_each(|directory| {
        let read = tokio::task::block_in_place(|| read_files(directory));
        read.map(drop)
            .map_err(Failure::doing(format!("reading the data files in {}", directory.display())))
    })
}

/// Reads RocksDB's tables and etcd's database, and returns their size. No other file is opened,
/// because closing a lock file would release the lock of a store in this process.
fn read_files(directory: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.ends_with("db") || path.extension().is_some_and(|extension| extension == "sst") {
            match File::open(path) {
                Ok(mut file) => bytes += io::copy(&mut file, &mut io::sink())?,
                // A compaction has removed the file meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_data_files_are_read() {
        let directory = tempfile::tempdir().unwrap();
        for (name, bytes) in [("000012.sst", 100_000), ("db", 20), ("LOCK", 3)] {
            fs::write(directory.path().join(name), vec![0; bytes]).unwrap();
        }
        assert_eq!(read_files(directory.path()).unwrap(), 100_020);
        assert!(read_files(&directory.path().join("absent")).is_err());
    }
}
