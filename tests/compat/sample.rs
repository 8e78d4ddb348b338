//! Packs and unpacks the samples in `tests/compat/data`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use tempfile::TempDir;

use super::left::Left;

/// The data that one release has written.
pub(crate) struct Release {
    /// The name of its folder.
    pub(crate) name: String,
    pub(crate) left: BTreeMap<String, Left>,
    /// The directory into which the data is unpacked.
    pub(crate) scratch: TempDir,
}

impl Release {
    /// Returns the releases that have the named archive, with that archive unpacked.
    pub(crate) fn all(archive: &str) -> Vec<Self> {
        let folders = folders_with(archive);
        assert!(
            folders.iter().any(|path| path.ends_with("level-01")),
            "the first release is missing: {folders:?}"
        );
        let unpacked = folders.into_iter().map(|folder| {
            let name = folder.file_name().expect("a name").to_string_lossy().into_owned();
            let left = std::fs::read(folder.join("left.json")).expect("readable");
            let scratch = tempfile::tempdir().expect("a folder");
            unpack(&folder.join(archive), scratch.path());
            Self { name, left: serde_json::from_slice(&left).expect("as it was written"), scratch }
        });
        unpacked.collect()
    }

    pub(crate) fn data(&self, node: u64) -> PathBuf {
        self.scratch.path().join(format!("node-{node}"))
    }
}

/// Returns the folders of the samples that have the named archive, in order. There is at least one.
pub(crate) fn folders_with(archive: &str) -> Vec<PathBuf> {
    let folders = std::fs::read_dir(folder())
        .expect("there are some")
        .map(|entry| entry.expect("readable").path());
    let mut folders: Vec<PathBuf> = folders.filter(|path| path.join(archive).is_file()).collect();
    assert!(!folders.is_empty(), "no sample has {archive}");
    folders.sort();
    folders
}

/// Creates the folder of a new sample, which `KONTIKI_KEEP` names.
pub(crate) fn new_folder() -> PathBuf {
    let to = folder().join(
        std::env::var_os("KONTIKI_KEEP").expect("KONTIKI_KEEP names the folder, such as level-18"),
    );
    std::fs::create_dir_all(&to).expect("made");
    to
}

/// Writes the description of a sample's archives.
pub(crate) fn describe(folder: &Path, left: &BTreeMap<&str, Left>) {
    std::fs::write(folder.join("left.json"), serde_json::to_vec(left).expect("plain data"))
        .expect("written");
}

pub(crate) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis() as u64
}

/// Returns the directory that holds the data of all releases.
pub(crate) fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("compat/data")
}

/// Packs the entries `names` of a directory into an archive.
pub(crate) fn pack(archive: &Path, folder: &Path, names: &[&str]) {
    // Omit RocksDB's info log, which later versions never read. Pass `--sparse`, because Raft log
    // segments are sparse files.
    let mut tar = Command::new("tar");
    tar.args([
        "--exclude=LOG",
        "--exclude=LOG.old*",
        "--exclude=LOCK",
        "--sparse",
        "--sort=name",
        "--owner=0",
        "--group=0",
        "-czf",
    ]);
    assert!(
        tar.arg(archive).arg("-C").arg(folder).args(names).status().expect("tar runs").success()
    );
}

/// Unpacks an archive into a directory.
pub(crate) fn unpack(archive: &Path, folder: &Path) {
    let unpacked = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(folder).status();
    assert!(unpacked.expect("tar runs").success(), "{} cannot be unpacked", archive.display());
}
