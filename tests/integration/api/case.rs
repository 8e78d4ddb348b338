//! The context of one test case: a client and its own part of the key space.

use kontiki_client::{Client, ScanOptions};
use kontiki_tests::processes::DEADLINE;
use kontiki_types::{Bytes, Error, ErrorKind, PartitionId, Row, key};

use std::time::Duration;

use futures::TryStreamExt as _;
use tokio::time::{Instant, sleep};

/// The timeout for old versions to be garbage-collected. The first collection runs much sooner.
const FORGETS_WITHIN: Duration = Duration::from_secs(30);

/// A test case's client and key prefix. The cluster is split at `<prefix>h` and `<prefix>p`, so key
/// names starting with `a`, `h` and `p` are in three different partitions.
#[derive(Clone, Debug)]
pub struct Case {
    /// The client under test.
    pub client: Client,
    /// The prefix of all keys of this test case.
    pub prefix: &'static str,
}

/// Returns the split keys that give a test case with this prefix three partitions of its own.
pub fn cuts(prefix: &str) -> [String; 3] {
    [prefix.to_owned(), format!("{prefix}h"), format!("{prefix}p")]
}

impl Case {
    /// Returns `name` with this test case's key prefix.
    pub fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// The partition that holds a key of this case.
    pub fn partition(&self, name: &str) -> PartitionId {
        let internal = key::internal(self.client.namespace_id(), self.key(name).as_bytes());
        self.client.map().lookup(&internal).expect("the map covers everything").id
    }

    /// Puts a key; returns its version.
    pub async fn put(&self, name: &str, value: impl Into<Bytes>) -> kontiki_types::Version {
        self.client.put(self.key(name), value).await.expect("put")
    }

    /// Reads a key linearizably, and returns its value as text.
    pub async fn get(&self, name: &str) -> Option<String> {
        let row = self.client.get(self.key(name)).await.expect("get");
        row.map(|row| String::from_utf8(row.value.to_vec()).expect("text"))
    }

    /// Writes to each of the three partitions, without leaving a key. Each then has a leader and a
    /// recent clock, so the first garbage collection does not discard a version that the test reads
    /// at.
    pub async fn warm_up(&self) {
        self.client.refresh_map().await.expect("the map");
        for name in ["a/warm", "k/warm", "q/warm"] {
            self.client.with_timeout(DEADLINE).delete(self.key(name)).await.expect("delete");
        }
    }

    /// All rows of a scan.
    pub async fn rows(&self, options: ScanOptions) -> Vec<Row> {
        self.client.scan(options).try_collect().await.expect("scan")
    }

    /// The keys of a scan, without the prefix.
    pub async fn names(&self, options: ScanOptions) -> Vec<String> {
        let name = |row: Row| {
            String::from_utf8_lossy(&row.key)
                .strip_prefix(self.prefix)
                .expect("own keys")
                .to_owned()
        };
        self.rows(options).await.into_iter().map(name).collect()
    }

    /// A scan of all keys that start with `name`.
    pub fn starting(&self, name: &str) -> ScanOptions {
        ScanOptions::prefix(self.key(name))
    }
}

/// Returns whether `text` matches `pattern`, in which `*` matches anything.
pub fn is_like(pattern: &str, text: &str) -> bool {
    let mut pieces = pattern.split('*');
    let first = pieces.next().unwrap_or_default();
    let Some(mut rest) = text.strip_prefix(first) else { return false };
    let mut open_end = false;
    for piece in pieces {
        open_end = piece.is_empty();
        match rest.find(piece) {
            Some(at) => rest = &rest[at + piece.len()..],
            None => return false,
        }
    }
    open_end || rest.is_empty()
}

/// Asserts that a call failed with this error kind and message. In the message, `*` matches the
/// parts that vary between runs.
#[track_caller]
pub fn refused<T: std::fmt::Debug>(
    result: Result<T, Error>,
    kind: ErrorKind,
    sentence: &str,
) -> Error {
    let error = result.expect_err("this must be refused");
    assert_eq!(error.kind(), kind, "{error}");
    assert!(is_like(sentence, error.message()), "expected: {sentence}\n   found: {error}");
    error
}

/// Repeats a call until it fails, or returns the last response after a timeout. This is needed
/// because old versions are garbage-collected periodically, and by each replica separately.
pub async fn until_refused<T, E>(mut call: impl AsyncFnMut() -> Result<T, E>) -> Result<T, E> {
    let until = Instant::now() + FORGETS_WITHIN;
    loop {
        let answer = call().await;
        if answer.is_err() || Instant::now() > until {
            return answer;
        }
        sleep(Duration::from_millis(20)).await;
    }
}

#[test]
fn patterns_match_whole_sentences() {
    for (pattern, text, like) in [
        ("a b", "a b", true),
        ("a b", "a b c", false),
        ("a * c", "a b c", true),
        ("a * c", "a b d", false),
        ("a*", "abc", true),
        ("*c", "abc", true),
        ("*b", "abc", false),
        ("a*b*c", "axbyc", true),
    ] {
        assert_eq!(is_like(pattern, text), like, "{pattern} / {text}");
    }
}
