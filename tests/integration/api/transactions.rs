//! Tests writes across several partitions, and `transact`. Keys that start with `a`, `h` and `p`
//! are in three different partitions.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::future::join_all;
use kontiki::{
    Branch, Bytes, Error, ErrorKind, OpResult, ReadLevel, RequestId, Row, ScanOptions, Version,
    WriteBatch,
};

use super::case::{Case, refused};
use super::setups::with_every_client;

with_every_client!(
    any_keys,
    conditions_anywhere,
    own_writes,
    own_errors,
    conflicts,
    contended,
    at_the_limits
);

fn puts(case: &Case, names: &[&str], value: &'static str) -> WriteBatch {
    names.iter().fold(WriteBatch::new(), |batch, name| batch.put(case.key(name), value))
}

fn everything(case: &Case) -> ScanOptions {
    ScanOptions::range(case.key("a"), case.key("z"))
}

async fn any_keys(case: &Case) {
    let session = case.client.open_session(case.key("b")).await.expect("a session").value;
    let request = Some(RequestId { session, sequence: 1, acknowledged_below: 1 });
    let batch = puts(case, &["q", "b", "i"], "1").if_absent(case.key("q"));
    let first = case.client.write_with(batch.clone(), request).await.expect("any keys");
    assert_eq!(first.token.seen.values().collect::<Vec<_>>(), [&first.value.version; 3]);
    assert!(
        case.client
            .get_with(case.key("q"), ReadLevel::AtLeast(first.token.clone()))
            .await
            .expect("get")
            .value
            .is_some()
    );
    assert_eq!(case.client.write_with(batch.clone(), request).await.expect("a repeat"), first);
    refused(
        case.client.write_with(batch.put(case.key("r"), ""), request).await,
        ErrorKind::Session,
        "*a different request*",
    );
    assert_eq!(
        case.rows(everything(case)).await.iter().map(|row| row.version).collect::<Vec<_>>(),
        [first.value.version; 3]
    );

    let batch = WriteBatch::new()
        .delete(case.key("x"))
        .put(case.key("j"), "")
        .delete_range(case.key("a"), case.key("z"))
        .put(case.key("q"), "2");
    let results = [
        OpResult::Deleted { existed: false },
        OpResult::Put,
        OpResult::DeletedRange { count: 4, resume: None },
        OpResult::Put,
    ];
    assert_eq!(case.client.write(batch).await.expect("in order").results, results);
    assert_eq!(case.names(everything(case)).await, ["q"]);
}

async fn conditions_anywhere(case: &Case) {
    let client = &case.client;
    let version = case.put("q", "0").await;
    let both = || puts(case, &["b", "i"], "1");
    let failing = both()
        .if_absent(case.key("i"))
        .if_version_above(case.key("q"), version)
        .if_exists(case.key("b"));
    refused(
        client.write(failing.clone()).await,
        ErrorKind::ConditionFailed,
        "condition 1 on key `*q` failed*",
    );
    let (branch, reply) =
        client.write_or_else(failing, puts(case, &["j"], "else")).await.expect("the else branch");
    assert_eq!((branch, reply.results.len()), (Branch::Else, 1));
    assert_eq!(case.names(everything(case)).await, ["j", "q"]);

    let unchanged = |since| {
        both()
            .if_unchanged(case.key("a"), case.key("z"), since)
            .if_version_below(case.key("q"), reply.version)
    };
    refused(
        client.write(unchanged(version)).await,
        ErrorKind::ConditionFailed,
        "condition 0 on key `*j` failed*",
    );
    assert_eq!(
        client
            .write_or_else(unchanged(reply.version), puts(case, &["r"], ""))
            .await
            .expect("it holds")
            .0,
        Branch::Then
    );
    let alone = WriteBatch::new().if_absent(case.key("b"));
    assert_eq!(
        client.write_or_else(alone.clone(), puts(case, &["c"], "")).await.expect("one partition").0,
        Branch::Else
    );
    assert_eq!(case.names(everything(case)).await, ["b", "c", "i", "j", "q"]);
    refused(
        client.write_or_else(both(), alone).await,
        ErrorKind::Invalid,
        "*the else branch cannot have conditions*",
    );
}

async fn own_writes(case: &Case) {
    case.client.write(puts(case, &["b", "c", "i", "q"], "old")).await.expect("written");
    let names = |rows: Vec<Row>| {
        rows.iter().map(|row| char::from(row.key[case.prefix.len()])).collect::<String>()
    };
    let given_up: Result<(), _> = case
        .client
        .transact(async |tx| {
            tx.delete(case.key("b"));
            tx.put(case.key("j"), "new");
            tx.put(case.key("q"), "new");
            assert_eq!(tx.get(case.key("b")).await?, None);
            assert_eq!(
                tx.get(case.key("q")).await?.map(|row| (row.value, row.version)),
                Some(("new".into(), Version::ZERO))
            );
            assert_eq!(names(tx.scan(everything(case)).await?), "cijq");
            assert_eq!(names(tx.scan(everything(case).limit(1)).await?), "c");
            assert_eq!(names(tx.scan(everything(case).reverse().limit(2)).await?), "qj");
            Err(Error::new(ErrorKind::ConditionFailed, "the caller's own"))
        })
        .await;
    refused(given_up, ErrorKind::ConditionFailed, "the caller's own");
    assert_eq!(names(case.rows(everything(case)).await), "bciq");
}

async fn own_errors(case: &Case) {
    // Even an error that looks like the store's conflict ends the transaction after one run.
    let runs = AtomicU32::new(0);
    let given_up = case.client.transact(async |tx| {
        runs.fetch_add(1, Relaxed);
        tx.get(case.key("q")).await?;
        tx.put(case.key("b"), "discarded");
        Err::<(), _>(Error::other(Error::new(ErrorKind::Conflict, "the caller's own")))
    });
    let error = refused(given_up.await, ErrorKind::Other, "the caller's own");
    assert_eq!(error.downcast_ref().map(Error::kind), Some(ErrorKind::Conflict));
    assert_eq!(runs.load(Relaxed), 1);
    assert_eq!(case.get("b").await, None);

    case.put("i", &b"ok\xff"[..]).await;
    let row = case.client.get(case.key("i")).await.expect("read").expect("present");
    refused(
        row.value_str(),
        ErrorKind::Invalid,
        "the value of `*i` is not UTF-8 at byte 2; use it as bytes",
    );
}

async fn conflicts(case: &Case) {
    // A key is inserted into a range that the transaction has scanned.
    let runs = AtomicU32::new(0);
    let counted = case.client.transact(async |tx| {
        let count = tx.scan(ScanOptions::range(case.key("i"), case.key("z"))).await?.len();
        if runs.fetch_add(1, Relaxed) == 0 {
            tx.outside(case.put("r", "phantom")).await;
        }
        tx.put(case.key("b"), count.to_string());
        Ok(count)
    });
    assert_eq!((counted.await.expect("the second run"), runs.swap(0, Relaxed)), (1, 2));

    // The closure never sees half of an atomic write, here a delete. It is retried even if it
    // swallows the conflict error.
    let seen = case.client.transact(async |tx| {
        let first = tx.get(case.key("b")).await?.is_some();
        if runs.fetch_add(1, Relaxed) == 0 {
            let both = WriteBatch::new().delete(case.key("b")).delete(case.key("r"));
            tx.outside(case.client.write(both)).await?;
        }
        assert_ne!(tx.get(case.key("r")).await.ok().map(|row| row.is_some()), Some(!first));
        Ok(first)
    });
    assert!(!seen.await.expect("the second run"));
}

async fn contended(case: &Case) {
    let keys: Vec<Bytes> = ["b", "i", "q"].map(|name| case.key(name).into()).into();
    let callers = (0..12).map(|_| {
        let client = case.client.with_timeout(Duration::from_secs(60));
        let keys = keys.clone();
        let blind = puts(case, &["c", "j", "r"], "");
        // Spawning checks that the future of a borrowing closure is `Send`.
        tokio::spawn(async move {
            client.write(blind).await?;
            client
                .transact(async |tx| {
                    for key in &keys {
                        let old =
                            tx.get(key.clone()).await?.map(|row| row.value).unwrap_or_default();
                        tx.put(key.clone(), [&old[..], b"+"].concat());
                    }
                    Ok(())
                })
                .await
        })
    });
    join_all(callers)
        .await
        .into_iter()
        .for_each(|ended| ended.expect("no panic").expect("committed"));
    let rows = case.client.batch_get(keys, ReadLevel::Linearizable).await.expect("read");
    assert_eq!(rows.iter().flatten().map(|row| row.value.len()).collect::<Vec<_>>(), [12; 3]);
}

async fn at_the_limits(case: &Case) {
    let many = (1..4096).fold(puts(case, &["b"], ""), |batch, at| {
        batch.put(case.key(&format!("q{at}")), vec![0; 900])
    });
    case.client.write(many).await.expect("the largest transaction");
    let since = case.client.write(puts(case, &["r", "s"], "")).await.expect("two more").version;
    let start = case.key("a");
    let end = case.key("z");
    let sentence = "keys counted so far in a range * is 4097, the limit is 4096*";
    let all_or_nothing = case.client.write_or_else(
        WriteBatch::new().delete_range(start.clone(), end.clone()),
        puts(case, &["i"], ""),
    );
    refused(all_or_nothing.await, ErrorKind::Invalid, sentence);
    let unchanged = WriteBatch::new().if_unchanged(start.clone(), end.clone(), since);
    refused(
        case.client.write(unchanged.clone().delete_range(start, end)).await,
        ErrorKind::Invalid,
        sentence,
    );
    case.client.write(unchanged).await.expect("a condition alone may cover more keys");
    let read =
        case.client.transact(async |tx| tx.scan(everything(case)).await).await.expect("read");
    assert_eq!(read.len(), 4096 + 2);
}
