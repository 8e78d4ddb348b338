//! Tests disks that are temporarily full.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use kontiki_tests::processes::Server;
use kontiki_tests::small_disk::SmallDisk;

use super::Alone;

/// The free space left on a full disk.
const ROOM_MIB: u64 = 8;
const ROOMY_MIB: u32 = 2048;

/// Shrinks a disk until almost no free space is left.
fn fill(disk: &SmallDisk) {
    let (total, free) = disk.mib();
    disk.resize(u32::try_from(total - free + ROOM_MIB).expect("small"));
}

/// Moves a folder to another disk.
fn move_to(disk: &SmallDisk, folder: &Path) {
    let copied = Command::new("cp").arg("-a").arg(folder.join(".")).arg(disk.path()).status();
    assert!(copied.expect("cp runs").success());
    fs::remove_dir_all(folder).expect("it can be removed");
    symlink(disk.path(), folder).expect("a link");
}

/// The RocksDB table files are on their own disk, which fills up, while the Raft log has room.
#[tokio::test(flavor = "multi_thread")]
async fn a_data_disk() {
    let Some(disk) = SmallDisk::mount(ROOMY_MIB) else { return };
    let folder = tempfile::tempdir().expect("a folder");
    let mut server = Server::alone(folder.path());
    server.start();
    server.ready().await.unwrap_or_else(|why| panic!("{why}"));
    server.stop().await;
    move_to(&disk, &server.data().join("data"));
    let mut alone = Alone::start(folder, server).await;
    fill(&disk);
    alone.write_until_refused().await;
    alone.says_so().await;
    disk.resize(ROOMY_MIB);
    alone.goes_on().await;
}

/// The RocksDB table files and the Raft log share a disk, which fills up.
#[tokio::test(flavor = "multi_thread")]
async fn a_disk_for_everything() {
    let Some(disk) = SmallDisk::mount(ROOMY_MIB) else { return };
    let folder = tempfile::tempdir().expect("a folder");
    let mut server = Server::alone(folder.path());
    server.set("--data", &disk.path().join("node-1").to_string_lossy());
    let mut alone = Alone::start(folder, server).await;
    fill(&disk);
    alone.write_until_refused().await;
    alone.says_so().await;
    disk.resize(ROOMY_MIB);
    alone.goes_on().await;
}
