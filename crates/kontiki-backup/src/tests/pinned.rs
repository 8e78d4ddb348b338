//! Tests that increments hold exactly the changes of pinned (etcd-compatible) namespaces, or say
//! why they hold more.
#![allow(clippy::disallowed_methods, reason = "a test with real files")]

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kontiki_client::Client;
use kontiki_types::KeyRange;
use kontiki_types::pinned::{
    Call, Change, Delete, Freshness, Import, Op, Pair, PinnedStep, Put, Query, Range,
};
use parking_lot::Mutex;

use super::bucket::{Bucket, Fate};
use super::{node, remove};
use crate::blocking::blocking;
use crate::format::chain::Chain;
use crate::format::merge;
use crate::format::row::SavedRow;
use crate::{Backup, Location, Restore, Summary};

type Contents = BTreeMap<Bytes, Bytes>;

/// Makes a change, and returns the revision after it.
async fn change(client: &Client, change: Change) -> i64 {
    let answer = client
        .rpc()
        .pinned(Call::Change(PinnedStep { request: None, change }))
        .await
        .expect("answered");
    answer.body.expect("made");
    answer.revision
}

fn put(key: impl Into<Bytes>, lease: i64) -> Change {
    Change::Txn(
        Op::Put(Put {
            key: key.into(),
            value: Some("value".into()),
            lease: Some(lease),
            with_previous: false,
        })
        .into(),
    )
}

fn delete(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Change {
    Change::Txn(
        Op::Delete(Delete { range: KeyRange::new(start.into(), end.into()), with_previous: false })
            .into(),
    )
}

async fn served(client: &Client) -> Contents {
    let all = Query::Read(Op::Range(Range { range: KeyRange::all(), ..Range::default() }).into());
    let page = client
        .rpc()
        .pinned(Call::Query(all, Freshness::Linearizable))
        .await
        .expect("answered")
        .into_page()
        .expect("a page");
    page.pairs.into_iter().filter_map(SavedRow::of_pair).map(|row| (row.key, row.value)).collect()
}

async fn saved(dir: Location, client: &Client) -> Contents {
    let id = client.namespace_id();
    let reading = blocking(move || {
        let chain = Chain::open(&dir, &[])?;
        merge::rows(&chain, [id].into(), None, &|| true, |_| {})?
            .map(|found| found.map(|(_, row)| (row.key, row.value)))
            .collect()
    });
    reading.await.expect("read")
}

/// Prepares the backup `number`, which continues the one before it.
fn link(client: &Client, root: &Location, number: u32) -> Backup {
    let base = number.checked_sub(1).map(|base| root.join(base.to_string()));
    base.into_iter()
        .fold(Backup::new(client, root.join(number.to_string())), Backup::base)
        .skip_chain_check()
}

async fn noted(backup: Backup) -> (Summary, String) {
    let notes = Arc::new(Mutex::new(String::new()));
    let shared = Arc::clone(&notes);
    (
        backup.on_note(move |note| shared.lock().push_str(note)).run().await.expect("made"),
        notes.lock().clone(),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn each_increment_of_a_seeded_history_holds_exactly_its_changes() {
    let (_folder, node) = node().await;
    let root = Bucket::default().sound();
    let client = node.client();
    let mut spaces = Vec::new();
    for name in ["one", "two"] {
        let own = client.pin_namespace(name).await.expect("pinned");
        change(&own, Change::Grant { lease: 1, ttl_ms: 3_600_000 }).await;
        spaces.push((own, Contents::new()));
    }

    for number in 0..24_u32 {
        let mut rows = u64::from(number % 3 == 0);
        let mut removed = 0;
        if rows > 0 {
            client.put("first", number.to_string()).await.expect("put");
        }

        for (own, before) in &mut spaces {
            for step in 0..(number + 7) % 8 {
                let random =
                    crc32fast::hash(format!("{number} {step} {}", own.namespace_id()).as_bytes());
                let key = format!("{:02}", random % 23);
                match random % 7 {
                    0 => change(own, delete(key, format!("{:02}", random % 23 + 4))).await,
                    1 => change(own, Change::Compact(change(own, put(key, 0)).await)).await,
                    kind => change(own, put(key, i64::from(kind == 2))).await,
                };
            }

            let now = served(own).await;
            rows +=
                now.iter().filter(|(key, value)| before.get(*key) != Some(value)).count() as u64;
            removed += before.keys().filter(|key| !now.contains_key(*key)).count() as u64;
            *before = now;
        }

        let made = link(&client, &root, number)
            .part_bytes(if number % 2 == 0 { 1 } else { 1 << 20 })
            .run()
            .await
            .expect("made");
        assert_eq!((made.rows, made.removed), (rows, removed), "backup {number}");

        for (own, now) in &spaces {
            assert_eq!(saved(made.location.clone(), own).await, *now, "backup {number}");
        }
    }

    Restore::new(root.join("23"))
        .into_namespace(&client, "copy")
        .source("two")
        .run()
        .await
        .expect("restored");
    assert_eq!(served(&client.namespace("copy").await.expect("there")).await, spaces[1].1);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_increment_follows_an_import_with_many_removals() {
    let (folder, node) = node().await;
    let root = Location::from(folder.path().join("saved"));
    let own = node.client().pin_namespace("etcd").await.expect("pinned");
    let pair = |at: usize| Pair {
        key: format!("{at:03}").repeat(5000).into(),
        created: 2,
        modified: 2,
        version: 1,
        ..Pair::default()
    };
    let copy = |pairs| Change::Import(Import::Copy { revision: 9, range: KeyRange::all(), pairs });
    change(&own, Change::Import(Import::Begin { source: 1, revision: 9 })).await;
    change(&own, copy((0..200).map(pair).collect())).await;
    link(&own, &root, 0).namespace("etcd").run().await.expect("made");

    // The revision stays the same.
    change(&own, copy([0, 199, 200].map(pair).into())).await;

    let made = link(&own, &root, 1).namespace("etcd").part_bytes(1).run().await.expect("made");
    let manifest = std::fs::read_to_string(root.path.join("1/MANIFEST")).expect("read");
    assert!(manifest.contains(r#""after_revision": 9"#), "{manifest}");
    assert_eq!((made.rows, made.removed), (1, 198));
    assert!(made.parts >= 3, "the removals fill several pages");
    assert!(saved(made.location, &own).await == served(&own).await);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_increment_says_why_it_holds_all_keys() {
    let (_folder, node) = node().await;
    let bucket = Bucket::default();
    let root = bucket.sound();
    let own = node.client().pin_namespace("etcd").await.expect("pinned");
    for key in ["a", "b"] {
        change(&own, put(key, 0)).await;
    }
    for number in 0..=66 {
        if number == 65 {
            change(&own, delete("b", "c")).await;
        }
        let (made, notes) = noted(link(&own, &root, number).namespace("etcd")).await;
        let expected = (number % 65 == 0, number == 65);
        assert_eq!(
            (made.rows > 0, notes.contains("64 backups in a row")),
            expected,
            "{number}: {notes}"
        );
    }
    assert_eq!(saved(root.join("66"), &own).await, served(&own).await);

    let (archived, _) =
        bucket.client(
            |_, request| {
                if request.contains(" 65/parts/") { Fate::Archived } else { Fate::Succeeds }
            },
        );
    let (made, notes) = noted(link(&own, &archived, 67).namespace("etcd")).await;
    assert!(
        made.rows == 1
            && notes.contains("all keys of the namespace etcd")
            && notes.contains("InvalidObjectState"),
        "{notes}"
    );
    remove(root.join("67/parts/000001")).await;
    let (made, notes) = noted(link(&own, &root, 68).namespace("etcd")).await;
    assert!(made.rows == 1 && notes.contains("is missing"), "{notes}");
    node.stop().await;
}

/// The chain was written by the first program with format 8, and must never change. Its increment
/// overwrites `changed`, deletes `gone` and adds `new`.
#[tokio::test(flavor = "multi_thread")]
async fn a_stored_chain_of_format_8_is_restored() {
    let (_folder, node) = node().await;
    let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/format8/incremental");
    Restore::new(stored)
        .into_namespace(&node.client(), "copy")
        .source("etcd")
        .run()
        .await
        .expect("restored");
    let rows = served(&node.client().namespace("copy").await.expect("there")).await;
    let pairs =
        rows.into_iter().filter_map(|(key, value)| SavedRow::new(key, value, None).into_pair());
    let found: Vec<_> = pairs
        .map(|pair| {
            format!("{}={}@{}", pair.key.escape_ascii(), pair.value.escape_ascii(), pair.modified)
        })
        .collect();
    assert_eq!(found, ["changed=2@5", "kept=1@4", "new=1@7"]);
    node.stop().await;
}
