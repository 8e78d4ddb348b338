//! Tests the comparison of backups with a running node, by command and by the schedule.

use std::time::Duration;

use kontiki::Node;
use kontiki_client::rpc::health::Health;
use kontiki_client::{Client, WriteBatch};
use kontiki_types::namespace::{NamespaceChange, QuotaChange};
use kontiki_types::pinned::{Call, Change, Op, PinnedStep, Put};
use tokio::sync::watch;

use super::bucket::Bucket;
use super::{node, remove, until};
use crate::backup::contents::ELECTIONS;
use crate::blocking::blocking;
use crate::format::chain::Chain;
use crate::format::part::{Entry, PartWriter};
use crate::format::{MANIFEST, PARTS, merge};
use crate::schedule::name;
use crate::schedule::worker::Worker;
use crate::{Backup, Cause, Location, Restore, Schedule, list};

/// Changes the rows of a full backup and keeps its checksums right, as a bug in the writer would.
async fn falsify(dir: &Location, change: fn(&mut Vec<Entry>)) {
    let dir = dir.clone();
    let writing = blocking(move || {
        let chain = Chain::open(&dir, &[])?;
        let mut manifest = chain.newest().manifest.clone();
        let mut entries = merge::merged(&chain, manifest.namespace_ids(), None, &|| true)?
            .collect::<Result<Vec<_>, _>>()?;
        change(&mut entries);
        let mut part = PartWriter::create(&dir.join(PARTS), &manifest.header(1))?;
        entries.iter().try_for_each(|entry| part.push(entry))?;
        manifest.parts = vec![part.finish()?];
        dir.join(MANIFEST).remove()?;
        manifest.save(&dir)
    });
    writing.await.expect("rewritten");
}

async fn change(etcd: &Client, change: Change) -> i64 {
    let answer = etcd
        .rpc()
        .pinned(Call::Change(PinnedStep { request: None, change }))
        .await
        .expect("answered");
    answer.body.expect("made");
    answer.revision
}

fn put(key: &'static str) -> Change {
    Change::Txn(
        Op::Put(Put {
            key: key.into(),
            value: Some("v".into()),
            lease: Some(0),
            with_previous: false,
        })
        .into(),
    )
}

fn append(rows: &mut Vec<Entry>) {
    let last = rows[rows.len() - 1].clone();
    rows.push(Entry { key: [&last.key[..], b"+"].concat().into(), ..last });
}

#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_difference_is_found_and_later_changes_are_none() {
    let (_folder, node) = node().await;
    let root = Bucket::default().sound();
    let client = node.client();
    client
        .create_namespace("other", QuotaChange::default())
        .await
        .expect("created")
        .put("o", "1")
        .await
        .expect("put");
    let etcd = client.pin_namespace("etcd").await.expect("pinned");
    change(&etcd, put("a")).await;
    change(&etcd, put("b")).await;
    let hour = Duration::from_secs(3600);
    let lease = client.lease("leased", hour).await.expect("granted");
    client
        .write(WriteBatch::new().put_for(hour, "timed", "1").put_with(&lease, "leased", "1"))
        .await
        .expect("put");
    let backup = async |name: &str| {
        Backup::new(&client, root.join(name)).run().await.expect("made").location
    };
    let differs = async |dir: Location, fault: fn(&mut Vec<Entry>), words: &str| {
        falsify(&dir, fault).await;
        Restore::new(&dir).verify().await.expect("its files are right");
        let error = Restore::new(&dir).compare(&client).await.expect_err(words);
        assert!(
            Cause::of(&error) == Some(Cause::Contents) && error.message().contains(words),
            "{error}"
        );
    };
    differs(backup("1").await, |rows| drop(rows.remove(2)), "key \"o\" of the namespace other")
        .await;
    differs(backup("2").await, Vec::clear, "missing: 5").await;
    differs(backup("3").await, append, "surplus: 1").await;
    differs(backup("4").await, |rows| rows[0].value = Some("2".into()), "different: 1").await;
    differs(backup("5").await, |rows| rows[1].ttl_ms = None, "key \"timed\"").await;

    let good = backup("good").await;
    let counts = async || {
        Restore::new(&good)
            .compare(&client)
            .await
            .map(|done| (done.rows, done.skipped))
            .expect("equal")
    };
    client
        .write(
            WriteBatch::new().delete("first").put("timed", "2").put("leased", "2").put("new", "2"),
        )
        .await
        .expect("put");
    client.split_at("m").await.expect("split");
    let revision = change(&etcd, put("a")).await;
    assert_eq!(counts().await, (5, 0));
    change(&etcd, Change::Compact(revision)).await;
    client
        .change_namespace(NamespaceChange::Delete { name: "other".to_owned(), now: false })
        .await
        .expect("deleted");
    assert_eq!(counts().await, (3, 2));
    differs(good.clone(), |rows| drop(rows.pop()), "key \"b\" of the namespace etcd").await;
    node.stop().await;
}

async fn has(node: &Node, code: &str, words: &str) -> bool {
    node.client()
        .problems()
        .await
        .expect("listed")
        .iter()
        .any(|one| one.code == code && one.summary.contains(words))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_difference_is_listed_is_not_restored_and_is_followed_by_a_proven_full_backup() {
    let (_folder, node) = node().await;
    let root = Bucket::default().sound();
    let client = node.client();
    for name in ["other", ELECTIONS] {
        client.create_namespace(name, QuotaChange::default()).await.expect("created");
    }

    let schedule = Schedule::new(&client, &root).prove_every(Duration::ZERO).metrics_of(&node);
    let mut worker = Worker::new(schedule, watch::channel(None).0);
    let mut next = async || {
        worker.run_round(true).await.expect("a backup");
        worker.settle().await;
        list(&root).await.expect("listed").pop().expect("a backup")
    };
    falsify(&next().await.location, |rows| rows[0].value = Some("wrong".into())).await;

    let bad = next().await;
    assert!(bad.problem.is_some(), "{bad:?}");
    assert!(
        Restore::new(&bad.location)
            .verify()
            .await
            .expect_err("it differs")
            .message()
            .contains("remove that file")
    );

    // Without its own proof, the base of a backup that differs is in doubt too.
    remove(list(&root).await.expect("listed")[0].location.join("PROVEN")).await;
    assert!(
        Restore::new(&root)
            .latest()
            .verify()
            .await
            .expect_err("in doubt")
            .message()
            .contains("may be wrong")
    );

    let good = next().await;
    assert!(has(&node, "backup-differs", "DIFFERS").await);
    assert!(good.is_proven && good.summary.is_some_and(|summary| summary.base.is_none()));

    let health = Health::survey(&client, true).await.expect("surveyed");
    assert!(health.nodes[0].own.as_ref().is_some_and(|own| own.backup_proven_ms > 0));

    remove(bad.location.join("DIFFERS")).await;
    Restore::new(&bad.location).verify().await.expect("the operator insists");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_chain_of_an_older_release_is_continued_only_if_it_matches_and_is_otherwise_kept_apart()
{
    let (_folder, node) = node().await;
    let client = node.client();
    for name in ["other", ELECTIONS] {
        client.create_namespace(name, QuotaChange::default()).await.expect("created");
    }

    for is_reverted in [false, true] {
        let root = Bucket::default().sound();
        let now_ms = client.put("now", "1").await.expect("put").ms();
        let old = root.join(name::new(now_ms, true, client.cluster().expect("an id")));
        Backup::new(&client, &old).run().await.expect("made");
        if is_reverted {
            falsify(&old, append).await;
        }

        let mut worker = Worker::new(Schedule::new(&client, &root).keep(1), watch::channel(None).0);
        for _ in 0..2 {
            worker.run_round(true).await.expect("a backup");
            worker.settle().await;
        }

        let listed = list(&root).await.expect("listed");
        let chain = Restore::new(&listed[2].location).compare(&client).await.expect("equal").chain;
        assert_eq!(chain.len(), if is_reverted { 2 } else { 3 });
        assert_eq!(Restore::new(&root).latest().verify().await.is_err(), is_reverted);
    }

    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_error_is_listed_until_a_backup_succeeds() {
    let (folder, node) = node().await;
    let obstacle = Location::directory(folder.path().join("obstacle"));
    obstacle.create_new(b"a file").expect("written");
    let schedule =
        Schedule::new(&node.client(), obstacle.join("backups")).every(Duration::from_millis(100));
    let scheduler =
        schedule.full_every(Duration::from_millis(7)).metrics_of(&node).start().expect("it starts");
    until(async || has(&node, "backup-failed", "no good one is known: listing").await).await;
    assert!(has(&node, "bad-setting", "--backup-full-every is 7ms").await);
    remove(obstacle).await;
    until(async || !has(&node, "backup-failed", "").await).await;
    assert!(scheduler.newest().is_some());
    scheduler.stop().await;
    node.stop().await;
}
