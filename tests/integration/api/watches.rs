//! Tests watches through every kind of client: where they start, what they deliver, and what they
//! refuse.

use std::collections::BTreeMap;

use futures::TryStreamExt as _;
use kontiki::{
    Bytes, Client, Error, ErrorKind, Event, Mark, ScanOptions, Update, Version, Watch,
    WatchOptions, WriteBatch, limits,
};
use kontiki_tests::abandoned;
use kontiki_tests::processes::DEADLINE;
use tokio::time::{Instant, timeout, timeout_at};

use super::case::{Case, refused};
use super::setups::with_streaming_clients;

/// A watch that checks every update against the earlier ones, and keeps a copy of the rows.
pub struct Reader {
    watch: Watch,
    /// The events that were delivered but not yet returned to the test.
    waiting: Vec<Event>,
    /// The latest event for each key.
    pub copy: BTreeMap<Bytes, Event>,
    /// The last update's resume token.
    pub mark: Mark,
    /// The number of initial snapshots that have begun.
    pub restarts: usize,
}

impl Reader {
    /// Starts a watch and receives its first update.
    pub async fn begin(client: &Client, options: WatchOptions) -> Self {
        let mut watch = client.watch(options);
        let first = watch.next().await.expect("a first update").expect("it begins");
        let copy = first.events.iter().map(|event| (event.key.clone(), event.clone())).collect();
        Self {
            watch,
            waiting: first.events,
            copy,
            mark: first.mark,
            restarts: first.restarts.into(),
        }
    }

    /// The next update, or the error that ends the watch.
    pub async fn update(&mut self) -> Result<Update, Error> {
        let update = timeout(DEADLINE, self.watch.next())
            .await
            .expect("an update each second")
            .expect("no end without error")?;
        if update.restarts {
            self.restarts += 1;
            self.copy.clear();
        }
        for event in &update.events {
            let marked = self.mark.version_of(&event.key);
            assert!(
                update.restarts || event.version > marked,
                "{:?} at {} is below the mark {marked}",
                event.key,
                event.version
            );
            assert!(
                event.version <= update.mark.version_of(&event.key),
                "{:?} is above its own mark",
                event.key
            );
            let before = self.copy.insert(event.key.clone(), event.clone());
            assert!(
                before.is_none_or(|before| before.version < event.version),
                "{:?} goes back or repeats",
                event.key
            );
        }
        assert!(
            update.restarts || update.mark.version() >= self.mark.version(),
            "the mark goes back"
        );
        self.waiting.extend(update.events.iter().cloned());
        self.mark = update.mark.clone();
        Ok(update)
    }

    /// Collects events until the watch's reported staleness shows that every write acknowledged
    /// before this call was delivered.
    pub async fn caught_up(&mut self) -> Vec<Event> {
        let called = Instant::now();
        loop {
            let age = self.update().await.expect("the watch goes on").age;
            if age.is_some_and(|age| age + SLACK < called.elapsed()) {
                return std::mem::take(&mut self.waiting);
            }
            assert!(
                called.elapsed() < DEADLINE,
                "it does not catch up: {age:?}, {} events",
                self.waiting.len()
            );
        }
    }

    /// Waits for at least `count` events and returns them.
    pub async fn take(&mut self, count: usize) -> Vec<Event> {
        let until = Instant::now() + DEADLINE;
        while self.waiting.len() < count {
            self.update().await.expect("the watch goes on");
            assert!(Instant::now() < until, "{} of {count} events", self.waiting.len());
        }
        std::mem::take(&mut self.waiting)
    }

    /// Returns the error that ends the watch.
    pub async fn end(mut self) -> Result<(), Error> {
        let until = Instant::now() + DEADLINE;
        loop {
            if let Err(error) = timeout_at(until, self.update()).await.expect("it ends") {
                assert!(self.watch.next().await.is_none(), "it goes on after {error}");
                return Err(error);
            }
        }
    }

    /// Checks that the watch's copy of the rows equals the result of a scan.
    pub async fn equals(&mut self, client: &Client, scan: ScanOptions) {
        self.caught_up().await;
        let rows: Vec<_> = client.scan(scan).try_collect().await.expect("a scan");
        let copy: Vec<_> = self.copy.values().filter(|event| event.value.is_some()).collect();
        let scanned: Vec<_> = rows.iter().map(|row| (&row.key, row.version)).collect();
        assert_eq!(
            copy.iter().map(|event| (&event.key, event.version)).collect::<Vec<_>>(),
            scanned
        );
        assert!(
            copy.iter().zip(&rows).all(|(event, row)| event.value.as_ref() == Some(&row.value)),
            "values differ"
        );
    }
}

/// The tolerance for the delay between the creation of an update and its check.
const SLACK: std::time::Duration = std::time::Duration::from_millis(50);

/// Formats events as `key=value`, `key deleted` or `key expired`, sorted by key and then in
/// delivery order.
pub fn told(prefix: &str, mut events: Vec<Event>) -> Vec<String> {
    events.sort_by(|a, b| a.key.cmp(&b.key));
    let text = |event: &Event| {
        let name = String::from_utf8_lossy(&event.key[prefix.len()..]);
        match &event.value {
            Some(value) => format!("{name}={}", String::from_utf8_lossy(value)),
            None => format!("{name} {}", if event.expired { "expired" } else { "deleted" }),
        }
    };
    events.iter().map(text).collect()
}

impl Case {
    /// A watch of all keys of this case.
    pub fn everything(&self) -> WatchOptions {
        WatchOptions::prefix(self.prefix)
    }

    async fn clear(&self) {
        self.client.delete_range(self.prefix, self.key("~")).await.expect("cleared");
    }
}

with_streaming_clients!(
    from_now(case),
    rows_first(case, other),
    behind_a_mark(case, other),
    filters(case),
    in_order(case),
    prepared(case),
    large_version(case),
    bad_input(case)
);

async fn from_now(case: &Case) {
    case.put("a", "before").await;
    let mut all = Reader::begin(&case.client, case.everything()).await;
    let mut one = Reader::begin(&case.client, WatchOptions::key(case.key("k"))).await;
    let mut some =
        Reader::begin(&case.client, WatchOptions::range(case.key("b"), case.key("q"))).await;
    let version = case.put("k", "1").await;
    for (name, value) in [("k", "2"), ("k0", ""), ("q", "3")] {
        case.put(name, value).await;
    }
    for name in ["a", "never"] {
        case.client.delete(case.key(name)).await.expect("delete");
    }
    let events = one.caught_up().await;
    assert_eq!((events[0].version, &events[0].previous), (version, &None));
    assert_eq!(told(case.prefix, events), ["k=1", "k=2"]);
    assert_eq!(told(case.prefix, some.caught_up().await), ["k=1", "k=2", "k0="]);
    case.clear().await;
    let expected =
        ["a deleted", "k=1", "k=2", "k deleted", "k0=", "k0 deleted", "q=3", "q deleted"];
    assert_eq!(
        (told(case.prefix, all.caught_up().await), all.restarts),
        (expected.map(String::from).to_vec(), 0)
    );
}

/// The initial snapshot is consistent at one version, even if another client resumes reading it
/// after more writes.
async fn rows_first(case: &Case, other: &Client) {
    for (name, value) in [("a", "0"), ("a", "1"), ("k", "1"), ("q", "1"), ("r", "1")] {
        case.put(name, value).await;
    }
    let mut reader = Reader::begin(&case.client, case.everything().rows_first()).await;
    let among_the_rows = reader.mark.clone();
    assert_eq!((reader.restarts, among_the_rows.version()), (1, Version::ZERO));
    case.client
        .write(
            WriteBatch::new().put(case.key("a"), "2").put(case.key("q"), "2").delete(case.key("r")),
        )
        .await
        .expect("write");
    let expected = ["a=1", "a=2", "k=1", "q=1", "q=2", "r=1", "r deleted"];
    assert_eq!(told(case.prefix, reader.caught_up().await), expected);
    reader.equals(&case.client, case.starting("")).await;
    let mut rest = Reader::begin(other, case.everything().rows_first().after(among_the_rows)).await;
    assert_eq!(told(case.prefix, rest.caught_up().await), expected[1..]);
    assert_eq!((reader.restarts, rest.restarts), (1, 0));
}

async fn behind_a_mark(case: &Case, other: &Client) {
    let scanned = case.client.snapshot_version().await.expect("a version");
    let mut reader = Reader::begin(&case.client, case.everything()).await;
    case.put("a", "1").await;
    assert_eq!(told(case.prefix, reader.take(1).await), ["a=1"]);
    let kept = reader.mark.to_string();
    drop(reader);
    for (name, value) in [("a", "2"), ("a", "3"), ("q", "1")] {
        case.put(name, value).await;
    }
    let after = case.everything().after(kept.parse().expect("a mark"));
    assert_eq!(
        told(case.prefix, Reader::begin(other, after.clone()).await.caught_up().await),
        ["a=2", "a=3", "q=1"]
    );
    for after in [after.clone(), after.unordered()] {
        let newest =
            told(case.prefix, Reader::begin(other, after.newest_only()).await.caught_up().await);
        assert!(newest.ends_with(&["a=3".into(), "q=1".into()]), "{newest:?}");
    }
    let mut behind_the_scan = Reader::begin(other, case.everything().after_version(scanned)).await;
    assert_eq!(told(case.prefix, behind_the_scan.caught_up().await), ["a=1", "a=2", "a=3", "q=1"]);
}

/// Tests each filter, both with a live watcher and with one that reads the history later.
async fn filters(case: &Case) {
    let from =
        case.everything().after_version(case.client.snapshot_version().await.expect("a version"));
    let asked = [
        from.clone().keys_only(),
        from.clone().without_puts(),
        from.clone().without_deletes(),
        from.with_previous(),
    ];
    let begin = || {
        futures::future::join_all(
            asked.iter().map(|options| Reader::begin(&case.client, options.clone())),
        )
    };
    let mut live = begin().await;
    futures::future::join_all(live.iter_mut().map(Reader::caught_up)).await;
    let first = case.put("k", "1").await;
    let second = case.put("k", "2").await;
    case.client.delete(case.key("k")).await.expect("delete");
    case.put("k", "3").await;
    for mut readers in [live, begin().await] {
        let events = futures::future::join_all(readers.iter_mut().map(Reader::caught_up)).await;
        assert_eq!(told(case.prefix, events[0].clone()), ["k=", "k=", "k deleted", "k="]);
        assert_eq!(told(case.prefix, events[1].clone()), ["k deleted"]);
        assert_eq!(told(case.prefix, events[2].clone()), ["k=1", "k=2", "k=3"]);
        let previous: Vec<_> = events[3]
            .iter()
            .map(|event| event.previous.clone().map(|row| (row.value, row.version)))
            .collect();
        assert_eq!(previous, [None, Some(("1".into(), first)), Some(("2".into(), second)), None]);
    }
}

/// Versions increase across three partitions, and a transaction arrives in one update, both live
/// and from history.
async fn in_order(case: &Case) {
    let mut live = Reader::begin(&case.client, case.everything()).await;
    let began = live.mark.clone();
    let writer = async |names: &[&str]| {
        let mut written = Vec::new();
        for round in 0..10 {
            let batch = names.iter().fold(WriteBatch::new(), |batch, name| {
                batch.put(case.key(name), round.to_string())
            });
            let version = case.client.write(batch).await.expect("write").version;
            written.extend(names.iter().map(|name| (version, Bytes::from(case.key(name)))));
        }
        written
    };

    let read = async |reader: &mut Reader| {
        let mut seen: Vec<(Version, Bytes)> = Vec::new();
        let until = Instant::now() + DEADLINE;
        while seen.len() < 60 {
            let events = reader.update().await.expect("it goes on").events;
            assert!(
                events.is_sorted_by_key(|event| event.version) && Instant::now() < until,
                "{seen:?}, then {events:?}"
            );
            assert!(
                events.first().zip(seen.last()).is_none_or(|(next, last)| next.version > last.0),
                "a version was cut"
            );
            seen.extend(events.into_iter().map(|event| (event.version, event.key)));
        }
        seen.sort();
        seen
    };

    let (three, two, one, seen) = tokio::join!(
        writer(&["a", "k", "q"]),
        writer(&["b", "r"]),
        writer(&["l"]),
        read(&mut live)
    );
    let mut written = [three, two, one].concat();
    written.sort();
    assert_eq!(seen, written);
    assert_eq!(
        read(&mut Reader::begin(&case.client, case.everything().after(began)).await).await,
        written
    );

    live.caught_up().await;
    case.put("a", "beside idle partitions").await;
    assert_eq!(told(case.prefix, live.take(1).await), ["a=beside idle partitions"]);
}

/// A resume token never advances past a committed transaction whose rows are not written yet.
async fn prepared(case: &Case) {
    let mut reader = Reader::begin(&case.client, WatchOptions::prefix(case.key("q"))).await;
    reader.caught_up().await;
    abandoned::commit(&case.client, &case.key("a"), &case.key("q1"), "late")
        .await
        .expect("committed");
    case.put("q2", "soon").await;
    assert_eq!(told(case.prefix, reader.caught_up().await), ["q1=late", "q2=soon"]);
}

/// Tests a single range delete whose events, with the previous rows, do not fit into one message.
async fn large_version(case: &Case) {
    let count = limits::MESSAGE_BYTES_MAX / limits::VALUE_BYTES_MAX + 2;
    for at in 0..count {
        case.put(&format!("k{at:02}"), vec![at as u8; limits::VALUE_BYTES_MAX]).await;
    }
    let asked = WatchOptions::prefix(case.key("k")).with_previous();
    let mut live = Reader::begin(&case.client, asked.clone()).await;
    live.caught_up().await;
    let later = asked.after(live.mark.clone());
    case.client
        .write(WriteBatch::new().delete_range(case.key("k"), case.key("l")))
        .await
        .expect("deleted");
    for mut reader in [live, Reader::begin(&case.client, later).await] {
        let previous = reader
            .take(1)
            .await
            .into_iter()
            .map(|event| event.previous.expect("there was a row").value);
        let expected: Vec<_> = (0..count).map(|at| (at as u8, limits::VALUE_BYTES_MAX)).collect();
        assert_eq!(previous.map(|value| (value[0], value.len())).collect::<Vec<_>>(), expected);
    }
}

async fn bad_input(case: &Case) {
    let first = async |options| case.client.watch(options).next().await.expect("an answer");
    let contradicts = "invalid request: the watch contradicts itself: *; drop one of the two";
    for (options, sentence) in [
        (case.everything().without_puts().without_deletes(), contradicts),
        (case.everything().without_puts().rows_first(), contradicts),
        (
            WatchOptions::range("b", "b"),
            "invalid request: the range of the watch is empty; give an end above its start",
        ),
        (WatchOptions::range("b", "a"), "invalid request: *"),
        (WatchOptions::prefix(vec![b'k'; 20_000]), "*20*"),
    ] {
        refused(first(options).await, ErrorKind::Invalid, sentence);
    }
    let among_rows = first(case.everything().rows_first()).await.expect("it begins").mark;
    refused(
        first(WatchOptions::key("other").after(among_rows.clone())).await,
        ErrorKind::Invalid,
        "*a watch of other keys*",
    );
    let foreign = Mark::new(kontiki_types::ClusterId([7; 16]), among_rows.into_parts().1, None);
    refused(first(case.everything().after(foreign)).await, ErrorKind::HistoryChanged, "*");
}
