//! Tests damaged, foreign and unusable data directories through the real program. Each is refused
//! with an exit code and a message that names the file. Nothing else is lost: once the damage is
//! undone, every acknowledged write is served.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test: it damages files and takes ports"
)]

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use kontiki_client::{Client, ScanOptions};
use kontiki_tests::ports::free_addr;
use kontiki_tests::processes::{DEADLINE, Server};
use kontiki_types::Row;

use futures::TryStreamExt as _;

/// The exit code for errors in files, settings and addresses.
const STORAGE: Option<i32> = Some(5);

/// A single server with some acknowledged writes, killed so that the newest of them exist only in
/// the Raft log.
struct Fixture {
    server: Server,
    rows: Vec<Row>,
    _folder: tempfile::TempDir,
}

impl Fixture {
    async fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let mut server = Server::alone(folder.path());
        server.start();
        ready(&mut server).await;
        let client = connect(&server).await;
        for at in 0..40 {
            // Write sequentially and alternate between the two partitions, so that each write has
            // its own frame and fsync.
            let key = format!("{}/{at:02}", if at % 2 == 0 { "a" } else { "\u{ff}" });
            client.put(key, format!("value {at}")).await.expect("put");
        }
        let rows = everything(&client).await;
        assert_eq!(rows.len(), 40);
        server.kill().await;
        Self { server, rows, _folder: folder }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.server.data().join(name)
    }

    /// Raft log segments, oldest first.
    fn segments(&self) -> Vec<PathBuf> {
        segments(self.server.data())
    }

    /// Checks that the server refuses to start, with exit code 5, a message that contains all of
    /// `words`, and no panic.
    async fn refused(&mut self, words: &[&str]) {
        let (code, said) = self.server.refuses().await;
        assert_eq!(code, STORAGE, "{said}");
        for word in words {
            assert!(said.contains(word), "`{word}` is missing in:\n{said}");
        }
        assert!(!said.contains("panicked"), "{said}");
    }

    /// Changes a file, checks that the server refuses it, and undoes the change.
    async fn refused_with(
        &mut self,
        path: &Path,
        change: impl FnOnce(&mut Vec<u8>),
        words: &[&str],
    ) {
        let good = fs::read(path).expect("the file can be read");
        let mut bad = good.clone();
        change(&mut bad);
        assert!(good != bad, "{} must change", path.display());
        fs::write(path, &bad).expect("the file can be written");
        let name = path.file_name().expect("a file").to_string_lossy().into_owned();
        let words: Vec<&str> = words.iter().copied().chain([name.as_str()]).collect();
        self.refused(&words).await;
        assert!(
            fs::read(path).expect("it is still there") == bad,
            "what was refused is left as it was found"
        );
        fs::write(path, &good).expect("the file can be written");
    }

    /// Moves a file or directory away, checks that the server refuses to start, and puts it back.
    async fn refused_without(&mut self, path: &Path, words: &[&str]) {
        let away = path.with_extension("away");
        let aside = self.server.data().with_file_name(away.file_name().expect("a name"));
        fs::rename(path, &aside).expect("it can be moved");
        self.refused(words).await;
        fs::rename(&aside, path).expect("it can be moved back");
    }

    /// Checks that the server starts, has all rows and accepts writes, and then kills it again.
    async fn serves(&mut self) {
        self.server.start();
        ready(&mut self.server).await;
        let client = connect(&self.server).await;
        assert_eq!(everything(&client).await, self.rows, "nothing is lost");
        let row = &mut self.rows[0];
        row.version =
            client.put(row.key.clone(), row.value.clone()).await.expect("it takes writes");
        self.server.kill().await;
    }
}

async fn ready(server: &mut Server) {
    if let Err(why) = server.ready().await {
        panic!("{why}");
    }
}

async fn connect(server: &Server) -> Client {
    Client::connect([server.addr()]).await.expect("it answers").with_timeout(DEADLINE)
}

async fn everything(client: &Client) -> Vec<Row> {
    client.scan(ScanOptions::all()).try_collect().await.expect("scan")
}

fn segments(data: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(data.join("log"))
        .expect("there is a log")
        .map(|entry| entry.expect("readable").path());
    let mut found: Vec<_> = entries
        .filter(|path| path.extension().is_some_and(|extension| extension == "segment"))
        .collect();
    found.sort();
    found
}

fn number(bytes: &[u8], at: usize) -> usize {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes")) as usize
}

/// Returns the offsets at which a segment's frames begin, and where the last one ends. This follows
/// `docs/internals/formats/raft-log.md`, independently of the code that wrote them.
fn frames(segment: &[u8]) -> (Vec<usize>, usize) {
    let mut starts = Vec::new();
    let mut at = number(segment, 12);
    while at + 24 <= segment.len() && number(segment, at + 4) > 0 {
        starts.push(at);
        at += (24 + number(segment, at + 4)).next_multiple_of(8);
    }
    (starts, at)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_log_is_named_and_nothing_else_is_lost() {
    let mut node = Fixture::new().await;
    let log = node.segments().pop().expect("a segment");
    let name = log.file_name().expect("a name").to_string_lossy().into_owned();
    let (starts, end) = frames(&fs::read(&log).expect("readable"));
    assert!(starts.len() > 40, "only {} frames: this is not the log's format", starts.len());

    // Corrupt a durable byte: in a middle frame's payload, in its length, and in the first frame.
    let middle = starts[starts.len() / 2];
    for at in [middle + 30, middle + 4, starts[0] + 24] {
        node.refused_with(
            &log,
            |bytes| bytes[at] ^= 0x40,
            &["is corrupt", "at byte", "this is damage"],
        )
        .await;
    }
    node.refused_with(
        &log,
        |bytes| bytes[starts[3]..end - 4096 / 8].fill(0),
        &["is corrupt", "at byte"],
    )
    .await;
    // Damage the header: a newer format version, another kind of file, and a flipped bit.
    node.refused_with(&log, |bytes| bytes[0] = 9, &["has format 9, this program knows 2", "newer"])
        .await;
    node.refused_with(
        &log,
        |bytes| bytes[1..8].copy_from_slice(b"ELF\0\0\0\0"),
        &["not a segment of a Kontiki raft log"],
    )
    .await;
    node.refused_with(&log, |bytes| bytes[40] ^= 1, &["is corrupt", "CRC-32"]).await;
    // Truncate the file to various lengths, down to zero.
    for length in [end, starts[5] + 7, 20, 0] {
        node.refused_with(&log, |bytes| bytes.truncate(length), &["is corrupt", "truncated"]).await;
    }
    // Test a renamed segment, and a missing one.
    let renamed = log.with_file_name("0000000099.segment");
    fs::rename(&log, &renamed).expect("it can be moved");
    node.refused(&["0000000099.segment", "renamed or copied"]).await;
    fs::rename(&renamed, &log).expect("it can be moved back");
    // Try twice, because the first failed start must not leave a new log behind that the second
    // would mistake for the real one.
    for _ in 0..2 {
        node.refused_without(&log, &["node-1/log", "its segments are missing"]).await;
        node.refused_without(&node.path("log"), &["node-1/log", "its segments are missing"]).await;
    }

    // A directory that has only its identity file left must not be mistaken for a new node. Try
    // twice, because the first failed start must not leave files behind that let the second
    // succeed.
    let away = |name: &str| node.server.data().with_file_name(format!("{name}.away"));
    for name in ["log", "data"] {
        fs::rename(node.path(name), away(name)).expect("it can be moved");
    }
    for _ in 0..2 {
        node.refused(&["node-1/log", "its segments are missing", "replace this node by a new one"])
            .await;
    }
    for name in ["log", "data"] {
        fs::remove_dir_all(node.path(name)).expect("what the attempts have made goes");
        fs::rename(node.server.data().with_file_name(format!("{name}.away")), node.path(name))
            .expect("it can be moved back");
    }

    // A torn write after the last frame is not damage.
    let mut torn = fs::read(&log).expect("readable");
    let last = starts[starts.len() - 1];
    let half = (end - starts[starts.len() - 1]) / 2;
    torn.copy_within(last..last + half, end);
    fs::write(&log, &torn).expect("writable");
    node.serves().await;
    assert!(fs::metadata(&log).is_ok() || !node.segments().is_empty(), "{name}");
    node.serves().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_segment_that_is_gone_from_the_middle_of_the_log_is_named() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut server = Server::alone(folder.path());
    server.start();
    ready(&mut server).await;

    let client = connect(&server).await;
    let value = vec![b'v'; 1024 * 1024];
    let mut keys = 0;
    while segments(server.data()).len() < 2 {
        client.put(format!("key/{keys:04}"), value.clone()).await.expect("put");
        keys += 1;
        assert!(keys < 200, "200 MiB do not fill a segment of 64 MiB");
    }

    client.put("last", "one").await.expect("put");
    server.kill().await;

    let found = segments(server.data());
    let name = |path: &Path| path.file_name().expect("a name").to_string_lossy().into_owned();
    let gone = &found[found.len() - 2];
    let next = &found[found.len() - 1];
    let aside = folder.path().join("aside");
    fs::rename(gone, &aside).expect("it can be moved");

    let (code, said) = server.refuses().await;
    assert_eq!(code, STORAGE, "{said}");

    for word in [name(gone), name(next), "the file is missing".to_owned()] {
        assert!(said.contains(&word), "`{word}` is missing in:\n{said}");
    }

    fs::rename(&aside, gone).expect("it can be moved back");
    server.start();
    ready(&mut server).await;

    let client = connect(&server).await;
    let rows: Vec<Row> =
        client.scan(ScanOptions::all().keys_only()).try_collect().await.expect("scan");
    assert_eq!(rows.len(), keys + 1, "nothing is lost");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_foreign_or_newer_data_directory_is_refused() {
    let mut node = Fixture::new().await;
    let identity = node.path("IDENTITY");
    node.refused_with(&identity, |bytes| bytes[0] ^= 0x80, &["is damaged", "checksum"]).await;
    node.refused_with(
        &identity,
        |bytes| *bytes = b"junk that nobody knows".to_vec(),
        &["is damaged", "checksum"],
    )
    .await;
    let length = fs::read(&identity).expect("readable").len();
    node.refused_with(&identity, |bytes| bytes[length / 2] ^= 1, &["is damaged", "checksum"]).await;
    node.refused_with(&identity, |bytes| bytes.truncate(2), &["is damaged"]).await;
    node.refused_with(&identity, Vec::clear, &["is damaged"]).await;
    node.refused_without(&identity, &["no IDENTITY", "restore the file"]).await;

    let data = node.server.data().to_string_lossy().into_owned();
    node.server.set("--node-id", "2");
    node.refused(&[&data, "belongs to node n1, this is node n2"]).await;
    node.server.set("--node-id", "1");

    // Nothing is written to a directory that belongs to another program.
    let foreign = node.server.data().with_file_name("foreign");
    fs::create_dir(&foreign).expect("a folder");
    fs::write(foreign.join("thesis.tex"), "precious").expect("writable");
    node.server.set("--data", &foreign.to_string_lossy());
    node.refused(&["foreign", "thesis.tex", "not a Kontiki data directory"]).await;
    let left: Vec<_> = fs::read_dir(&foreign)
        .expect("readable")
        .map(|entry| entry.expect("readable").file_name())
        .collect();
    assert!(left.iter().all(|name| name == "thesis.tex" || name == "LOCK"), "{left:?}");
    node.server.set("--data", &data);

    // Damage the state machine's RocksDB files.
    let current = node.path("data/CURRENT");
    let good = fs::read(&current).expect("readable");
    fs::write(&current, "MANIFEST-999999\n").expect("writable");
    node.refused(&["node-1/data", "MANIFEST-999999"]).await;
    fs::write(&current, good).expect("writable");
    node.serves().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_cannot_be_used_is_named() {
    let mut node = Fixture::new().await;
    let data = node.server.data().to_path_buf();
    let file = data.with_file_name("a-file");
    fs::write(&file, "x").expect("writable");
    let circle = data.with_file_name("circle");
    std::os::unix::fs::symlink(&circle, &circle).expect("a link");
    for (path, word) in
        [(file.clone(), "a-file"), (file.join("inside"), "inside"), (circle, "circle")]
    {
        node.server.set("--data", &path.to_string_lossy());
        node.refused(&[word, "data directory"]).await;
    }
    assert_eq!(fs::read(&file).expect("it is still there"), b"x");
    // A subdirectory is replaced by a file.
    node.server.set("--data", &data.to_string_lossy());
    for name in ["log", "data"] {
        let folder = data.join(name);
        let aside = data.with_file_name("aside");
        fs::rename(&folder, &aside).expect("it can be moved");
        fs::write(&folder, "no folder").expect("writable");
        node.refused(&[name]).await;
        fs::remove_file(&folder).expect("removable");
        fs::rename(&aside, &folder).expect("it can be moved back");
    }
    node.serves().await;

    // The directory is in use by another process, which keeps running undisturbed.
    node.server.start();
    ready(&mut node.server).await;
    let mut second = Server::alone(data.parent().expect("a folder"));
    let (code, said) = second.refuses().await;
    assert_eq!(code, STORAGE, "{said}");
    assert!(said.contains("is in use") && said.contains("LOCK"), "{said}");
    let client = connect(&node.server).await;
    assert_eq!(everything(&client).await, node.rows);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_taken_port_is_named() {
    let mut node = Fixture::new().await;
    let free = node.server.addr().to_owned();
    let taken = free_addr();
    let _holder = TcpListener::bind(&taken).expect("it is free");

    for option in ["--listen", "--http"] {
        let before = if option == "--listen" { free.clone() } else { free_addr() };
        node.server.set(option, &taken);
        node.refused(&[&taken, "another process uses that port"]).await;
        node.server.set(option, &before);
    }

    node.server.set("--listen", "192.0.2.1:7601");
    node.refused(&["listen is 192.0.2.1:7601", "no such address"]).await;

    // An address that is invalid on every machine is a usage error.
    for bad in ["nowhere:x", "127.0.0.1:99999"] {
        node.server.set("--listen", bad);
        let (code, said) = node.server.refuses().await;
        assert_eq!(code, Some(2), "{said}");
        assert!(said.contains(bad) && said.contains("a port is a number up to 65535"), "{said}");
    }

    node.server.set("--listen", &free);

    // The harness probes readiness at the server's original HTTP port, which has changed, so check
    // only that the server answers calls.
    node.server.start();
    let client = connect_when_up(&free).await;
    assert_eq!(everything(&client).await, node.rows);
}

/// Connects to a server whose readiness cannot be probed. Connecting waits until it responds.
async fn connect_when_up(addr: &str) -> Client {
    let options = kontiki_client::ClientOptions { timeout: DEADLINE, ..Default::default() };
    Client::connect_with([addr], options).await.expect("it answers")
}
