//! `Transaction::also` and `Client::update`, in a simulated cluster with three partitions.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki::error::Reject;
use kontiki::limits::DELETE_RANGE_KEYS_MAX;
use kontiki::recipes::{Lock, Queue};
use kontiki::testing::{Cluster, Outcome};
use kontiki::{
    Bytes, Client, Error, ErrorKind, Increment, Key, Row, ScanOptions, WatchOptions, WriteBatch,
};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

const HOUR: Duration = Duration::from_secs(3600);

fn simulate<R: Future<Output = Outcome> + 'static>(test: fn(Client) -> R) {
    Cluster::builder()
        .boundaries(["d", "g"])
        .run(move |cluster| async move { test(cluster.client().await?).await });
}

async fn value(client: &Client, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Error> {
    Ok(client.get(key).await?.map(|row| row.value))
}

fn pairs(rows: Vec<Row>) -> Vec<(Bytes, Bytes)> {
    rows.into_iter().map(|row| (row.key, row.value)).collect()
}

/// Commits a batch after two reads, and checks that the closure runs only once.
async fn commit_once(client: &Client, batch: WriteBatch) -> Result<(), Error> {
    let has_run = Cell::new(false);
    client
        .transact(async |tx| {
            assert!(!has_run.replace(true), "the transaction was repeated");
            tx.get("a/read").await?;
            tx.scan(ScanOptions::prefix("z/read")).await?;
            tx.also(batch.clone());
            Ok(())
        })
        .await
}

#[test]
fn reads_and_commits_agree_with_a_map() {
    fn pairs_of(model: &BTreeMap<Bytes, i64>) -> Vec<(Bytes, Bytes)> {
        model.iter().map(|(key, number)| (key.clone(), number.to_string().into())).collect()
    }

    simulate(|client| async move {
        let mut stored = BTreeMap::<Bytes, i64>::new();
        for seed in 0..60 {
            let run = client.transact(async |tx| {
                let mut random = SmallRng::seed_from_u64(seed);
                let mut model = stored.clone();
                for step in 0..8 {
                    let [key, other] =
                        [(); 2].map(|()| Bytes::from(vec![random.random_range(b'a'..b'j')]));
                    let number = random.random_range(-99..99_i64);
                    let batch = WriteBatch::new();
                    let text = number.to_string();
                    let old = model.insert(key.clone(), number);

                    // With even seeds, transactions have only plain operations, which take a
                    // different commit path.
                    match random.random_range(0..if seed % 2 == 0 { 5 } else { 10 }) {
                        0 if step % 2 == 0 => {
                            let end = if other > key { other.clone() } else { Bytes::new() };
                            model
                                .retain(|kept, _| *kept < key || (!end.is_empty() && *kept >= end));
                            tx.also(if end.is_empty() {
                                batch.delete_from(key)
                            } else {
                                batch.delete_range(key, end)
                            });
                        }
                        1 => {
                            model.remove(&key);
                            if number < 0 { tx.delete(key) } else { tx.also(batch.delete(key)) }
                        }
                        0 | 2 => tx.put(key, text),
                        3 | 4 => tx.also(batch.put(key, text)),
                        5 => tx.also(batch.put_for(HOUR, key, text)),
                        6 if old.is_some() => tx.also(batch.put_keeping_ttl(key, text)),
                        _ => {
                            model.insert(key.clone(), old.unwrap_or(0) + number);
                            tx.also(batch.add(key, number));
                        }
                    }

                    let expected = model.get(&other).map(|number| Bytes::from(number.to_string()));
                    assert_eq!(tx.get(other).await?.map(|row| row.value), expected, "seed {seed}");
                }

                let last: Vec<_> =
                    model.keys().rev().take(2).map(|key| (key.clone(), Bytes::new())).collect();
                assert_eq!(
                    pairs(tx.scan(ScanOptions::all().reverse().keys_only().limit(2)).await?),
                    last,
                    "seed {seed}"
                );
                assert_eq!(
                    pairs(tx.scan(ScanOptions::all()).await?),
                    pairs_of(&model),
                    "seed {seed}"
                );
                Ok(model)
            });
            stored = run.await?;
            assert_eq!(
                pairs(client.scan(ScanOptions::all()).try_collect().await?),
                pairs_of(&stored),
                "seed {seed}"
            );
        }

        Ok(())
    });
}

#[test]
fn a_failed_condition_fence_lease_or_add_ends_the_transaction() {
    simulate(|client| async move {
        let held = Lock::new(&client, "lock").acquire().await?;
        let fenced = WriteBatch::new().guard(&held);
        let lease = client.new_lease("e/lease", HOUR);
        commit_once(&client, fenced.clone().put_with(&lease, "b", "leased").put("text", "x"))
            .await?;
        assert_eq!(value(&client, "b").await?.unwrap(), "leased");
        held.release().await?;
        client.end_lease(lease.id(), lease.at()).await?;

        let error = commit_once(&client, WriteBatch::new().if_exists("text").if_exists("e"))
            .await
            .unwrap_err();
        assert_eq!(
            error.reject(),
            Some(&Reject::ConditionFailed { index: 1, key: "e".into(), version: None })
        );
        for batch in [
            fenced,
            WriteBatch::new().put_with(&lease, "b", "again"),
            WriteBatch::new().add("text", 1),
            WriteBatch::new().add("stock", Increment::by(-1).at_least(0)),
        ] {
            let expected = client.write(batch.clone()).await.unwrap_err();
            let error = commit_once(&client, batch.put("c", "lost")).await.unwrap_err();
            assert_eq!((error.kind(), error.message()), (expected.kind(), expected.message()));
            assert_eq!(value(&client, "c").await?, None);
        }
        let add = WriteBatch::new().add("text", 1);
        let read = client.transact(async |tx| {
            tx.also(add.clone());
            Err::<(), _>(tx.get("text").await.unwrap_err())
        });
        assert_eq!(
            read.await.unwrap_err().message(),
            client.write(add.clone()).await.unwrap_err().message()
        );
        Ok(())
    });
}

#[test]
fn a_condition_from_an_outdated_read_is_a_conflict_and_a_blind_add_is_none() {
    simulate(|client| async move {
        let both = |value| WriteBatch::new().put("a", value).put("z", value);
        client.write(both("old")).await?;
        let runs = Cell::new(0);
        let run = client.transact(async |tx| {
            let read = tx.get("z").await?.unwrap().value;
            tx.also(WriteBatch::new().if_value("a", read).add("e", 1));
            if runs.replace(runs.get() + 1) == 0 {
                tx.outside(client.write(both("new"))).await?;
            }
            tx.outside(client.write(WriteBatch::new().add("e", 10))).await
        });
        run.await?;
        assert_eq!((runs.get(), value(&client, "e").await?.unwrap()), (2, "21".into()));
        Ok(())
    });
}

#[test]
fn a_range_delete_is_complete_or_rejected() {
    simulate(|client| async move {
        let rows = Key::new("e/");
        client
            .write(
                (0..DELETE_RANGE_KEYS_MAX)
                    .fold(WriteBatch::new(), |batch, n| batch.put(rows.with(n), "")),
            )
            .await?;
        client.put(rows.with(-1), "").await?;
        let (start, end) = rows.range();
        let clear = WriteBatch::new().put(rows.with(-2), "").delete_range(start, end);
        let more = WriteBatch::new;
        for batch in [
            more(),
            more().put_for(HOUR, "a", ""),
            more().put("a", "").put_keeping_ttl("a", ""),
            more().add("a", 1),
        ] {
            assert_eq!(
                commit_once(&client, clear.clone().and(batch)).await.unwrap_err().kind(),
                ErrorKind::Invalid
            );
        }
        assert!(client.delete(rows.with(-1)).await?.existed);
        let run = client.transact(async |tx| {
            tx.also(clear.clone());
            tx.scan(ScanOptions::under(&rows).limit(1)).await
        });
        assert_eq!(run.await?, []);
        assert_eq!(client.scan(ScanOptions::all()).try_next().await?, None);
        Ok(())
    });
}

#[test]
fn overwritten_puts_between_batches_do_not_count_towards_the_size_limit() {
    simulate(|client| async move {
        let run = client.transact(async |tx| {
            for _ in 0..10 {
                tx.put("a", vec![0; kontiki::limits::VALUE_BYTES_MAX]);
                tx.also(WriteBatch::new().add("z", 1));
            }
            tx.put("a", "last");
            Ok(())
        });
        run.await?;
        assert_eq!(
            [value(&client, "a").await?.unwrap(), value(&client, "z").await?.unwrap()],
            ["last", "10"]
        );
        Ok(())
    });
}

#[test]
fn appends_and_jobs_commit_in_order() {
    simulate(|client| async move {
        let client = client.create_namespace("shop", Default::default()).await?;
        let queue = Queue::new(&client, "mail");
        let lease = client.new_lease("lease", HOUR);
        let run = client.transact_with(async |tx| {
            tx.put("a", "order");
            tx.also(queue.pushing("anna", "first")?);
            tx.also(WriteBatch::new().put("b", "").append_with(&lease, "events/", "event"));
            tx.also(queue.pushing("anna", "second")?);
            Ok::<_, Error>(())
        });
        let version = run.await?.1.unwrap();
        assert_eq!(
            value(&client, WriteBatch::appended("events/", version, 1)).await?.unwrap(),
            "event"
        );

        let (sender, mut bodies) = mpsc::unbounded_channel();
        let work = queue.work(1, async |job| {
            sender.send(job.body).unwrap();
            Ok(WriteBatch::new())
        });
        tokio::select! {
            ended = work => panic!("{ended:?}"),
            got = async { [bodies.recv().await.unwrap(), bodies.recv().await.unwrap()] } => {
                assert_eq!(got, ["first", "second"])
            }
        }
        Ok(())
    });
}

#[test]
fn an_update_keeps_the_ttl_that_a_transaction_set() {
    simulate(|client| async move {
        let ttl = Duration::from_secs(8);
        let started = Instant::now();
        commit_once(&client, WriteBatch::new().put_for(ttl, "session", "a")).await?;
        sleep(ttl / 2).await;
        client.update("session", |old| Ok(old.map(|text| text.to_ascii_uppercase()))).await?;
        let row = client.get("session").await?.unwrap();
        assert_eq!(row.value, "A");
        let mut watch = client.watch(WatchOptions::key("session").after_version(row.version));
        while !watch.next().await.unwrap()?.events.iter().any(|event| event.expired) {}
        assert!((ttl..ttl * 3 / 2).contains(&started.elapsed()), "{:?}", started.elapsed());
        Ok(())
    });
}

/// Spawning this checks that the futures are `Send`, even with borrowed arguments.
async fn append_letter(client: &Client, key: &Key, letter: &str) -> Result<(), Error> {
    client
        .update(key, |old| Ok(Some([&old.unwrap_or_default()[..], letter.as_bytes()].concat())))
        .await?;
    client.update("last", |_| Ok(Some("literal"))).await?;
    client.get_many([letter].iter().map(|letter| letter.trim())).await?;
    client
        .transact(async |tx| {
            tx.also(WriteBatch::new().if_exists(key).add("calls", 1));
            tx.scan(ScanOptions::prefix("none/")).await.map(drop)
        })
        .await
}

#[test]
fn concurrent_updates_lose_nothing() {
    simulate(|client| async move {
        let spawn = |client: Client| {
            tokio::spawn(async move { append_letter(&client, &Key::new("word"), "x").await })
        };
        for task in [(); 6].map(|()| spawn(client.clone())) {
            task.await??;
        }
        assert_eq!(value(&client, "calls").await?.unwrap(), "6");
        let refused = client
            .update("word", |_| Err::<Option<Bytes>, _>(Error::new(ErrorKind::Invalid, "no")))
            .await;
        assert_eq!(refused.unwrap_err().message(), "no");
        assert_eq!(value(&client, "word").await?.unwrap(), "xxxxxx");
        assert_eq!(client.update("word", |_| Ok(None::<Bytes>)).await?, None);
        assert_eq!(value(&client, "word").await?, None);
        Ok(())
    });
}
