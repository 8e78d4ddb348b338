//! Versioned tables: unknown fields, unfinished indexes, outdated writers, and upgrades that meet
//! bad, large or busy rows.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use futures::future::try_join_all;
use kontiki::testing::{Cluster, Outcome};
use kontiki::{Client, Error, WriteBatch, limits};
use kontiki_recipes::inspect::TableView;
use kontiki_recipes::{SchemaError, Table, UniqueViolation, Watched};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::index::{User, schema, swap, user};
use super::table::{Plain, keys};
use super::{SECOND, TTL, assert_invalid, rows, until_rows};

pub(super) fn on_one_node<R: Future<Output = Outcome> + 'static>(test: fn(Client) -> R) {
    Cluster::builder()
        .nodes(1)
        .run(move |cluster| async move { test(cluster.client().await?).await });
}

pub(super) fn numbers(client: &Client, version: u32) -> Result<Table<u64, u64>, Error> {
    Ok(Table::new(client, "t")?.version(version))
}

pub(super) fn cause<T>(result: Result<T, Error>) -> Option<SchemaError> {
    SchemaError::of(&result.err()?)
}

#[test]
fn only_an_upgrade_removes_unknown_fields() {
    on_one_node(|client| async move {
        let old = Table::<u64, User>::new(&client, "t")?.version(1);
        let new = Table::<u64, Value>::new(&client, "t")?.version(2);
        let banned = |age: u8| json!({"mail": "a", "age": age, "banned": true});
        new.put(&1, &banned(1)).await?;
        old.put(&2, &user("a", 2)).await?;
        old.put(&1, &user("a", 3)).await?;
        let swapped = client.transact(async |tx| swap(tx, &old, 1, 2).await).await;
        assert_eq!(cause(swapped.clone()), Some(SchemaError::NewerRow));
        assert_invalid(swapped, "the row 1 of the table `t` has content at `.banned`");

        Watched::<User>::new(&client, old.stored_key(&1))
            .await?
            .update(|user| user.age = 4)
            .await?;
        old.put_for(TTL, &1, &user("a", 5)).await?;
        old.put_keeping_ttl(&1, &user("a", 6)).await?;
        old.update(&1, |user| user.age += 1).await?;
        assert_eq!(new.get(&1).await?, Some(banned(7)));

        assert_eq!(old.upgrade(|_, user| Ok(user)).removing(["banned"]).await?, 1);
        assert_eq!(new.get(&1).await?, Some(json!({"mail": "a", "age": 7})));
        // The upgrade has kept the TTL.
        until_rows(&client, "t/.rows/", 1).await.map(drop)
    });
}

#[test]
fn a_put_keeps_the_fields_that_another_version_writes_meanwhile() {
    on_one_node(|client| async move {
        let old = Table::<u32, User>::new(&client, "t")?.version(1);
        let new = Table::<u32, Value>::new(&client, "t")?.version(2);
        let banned = json!({"mail": "a", "age": 1, "banned": true});

        for round in 0..10 {
            old.put(&round, &user("a", 1)).await?;

            let late = async {
                sleep(round * SECOND / 1000).await;
                old.put(&round, &user("a", 1)).await
            };
            tokio::try_join!(new.put(&round, &banned), late)?;
            assert_eq!(new.get(&round).await?.as_ref(), Some(&banned));
        }
        Ok(())
    });
}

#[test]
fn an_index_answers_only_while_it_is_complete() {
    on_one_node(|client| async move {
        client.split_at("t/.schema").await?;
        let first = numbers(&client, 1)?;
        let second = numbers(&client, 2)?;
        let third = numbers(&client, 3)?;
        let plain = first.index("n", |n| *n)?;
        let unique = second.unique_index("n", |n| *n)?;
        let causes = async || {
            [
                cause(unique.get(&10).await),
                cause(unique.find(&10).fetch().await),
                cause(client.transact(async |tx| unique.get_in(tx, &10).await).await),
                cause(client.transact(async |tx| unique.find(&10).fetch_in(tx).await).await),
            ]
        };
        assert_eq!(unique.get(&10).await?, None);
        first.put(&1, &10).await?;
        assert_eq!(keys(plain.find(&10)).await?, [1]);
        assert_eq!(causes().await, [Some(SchemaError::UnfinishedIndex); 4]);

        second.upgrade(|_, n| Ok(n)).await?;
        assert_eq!((causes().await, unique.get(&10).await?), ([None; 4], Some((1, 10))));
        assert_eq!(cause(plain.find(&10).fetch().await), Some(SchemaError::UnfinishedIndex));
        let writes = [
            cause(first.put(&2, &2).await),
            cause(first.delete(&1).await),
            cause(plain.rebuild().await),
        ];
        assert_eq!(writes, [Some(SchemaError::Outdated); 3]);
        assert_eq!(first.upgrade(|_, n| Ok(n + 1)).await?, 0);
        assert_invalid(
            numbers(&client, 2)?.put(&2, &2).await,
            "has the unique index `n`, but this handle does not",
        );

        // A version without the index is deployed, and rolled back.
        third.put(&2, &20).await?;
        assert_eq!(causes().await, [Some(SchemaError::UnfinishedIndex); 4]);
        assert_eq!(
            second.upgrade(|_, n| Ok(n + 1)).await?,
            0,
            "this version has already changed the rows"
        );
        assert_eq!((keys(unique.range(..)).await?, unique.check().await?), (vec![1, 2], vec![]));
        Ok(())
    });
}

#[test]
fn a_transaction_that_spans_an_upgrade_is_refused() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let old = numbers(&client, 1)?;
        let new = numbers(&cluster.client().await?, 2)?;
        let late = client.transact(async |tx| {
            old.put_in(tx, &1, &1).await?;
            new.upgrade(|_, n| Ok(n)).await
        });
        assert_eq!((cause(late.await), new.get(&1).await?), (Some(SchemaError::Outdated), None));
        Ok(())
    });
}

#[test]
fn an_upgrade_stops_at_a_row_that_goes_bad_after_the_rehearsal_and_resumes_there() {
    on_one_node(|client| async move {
        let table = numbers(&client, 2)?;
        let by_n = table.unique_index("n", |n| *n)?;
        for id in [1, 2, 4, 5] {
            client.put(table.stored_key(&id), id.to_string()).await?;
        }

        assert_eq!(cause(by_n.get(&1).await), Some(SchemaError::UnfinishedIndex));
        let is_rehearsed = AtomicBool::new(false);
        let stopped = table.upgrade(|id, n| {
            let is_bad = *id == 5 && is_rehearsed.swap(true, Relaxed);
            if is_bad { Err("bad".into()) } else { Ok(n * 10) }
        });
        let error = stopped.await.unwrap_err();
        assert!(error.may_have_applied() && !error.is_transient());
        assert_invalid(Err::<(), _>(error), "the row 5 of the table `t` cannot be upgraded: bad");

        let golden: [&[u8]; 2] = [
            br#"{"min_version":2,"version":2,"indexes":{"n":{"unique":true,"finished":false}}} "#,
            b"\x01t/.rows/\x15\x05\x00\x01t/.rows/\x15\x05\x00",
        ];
        let stored = client.get_many(["t/.schema", "t/.upgrade"]).await?;
        assert_eq!(stored.into_iter().flatten().map(|row| row.value).collect::<Vec<_>>(), golden);

        let progress = TableView::new(&client, "t")?.upgrade_progress(100).await?;
        assert_eq!(progress.map(|progress| progress.rows_done), Some(3));
        let next = numbers(&client, 3)?;
        assert_eq!(cause(next.upgrade(|_, n| Ok(n)).await), Some(SchemaError::SkippedVersion));
        let upgrade = || table.upgrade(|_, n| Ok(n * 10));

        // A writer without the index changes a row that is already done.
        numbers(&client, 3)?.put(&1, &11).await?;
        assert_eq!((upgrade().await?, upgrade().await?), (1, 0));
        assert_eq!(by_n.range(..).fetch().await?, [(1, 11), (2, 20), (4, 40), (5, 50)]);
        assert_eq!((by_n.check().await?, rows(&client, "t/.upgrade").await?), (vec![], vec![]));
        Ok(())
    });
}

#[test]
fn a_long_upgrade_names_a_duplicate_changes_each_row_once_and_keeps_ttls() {
    on_one_node(|client| async move {
        let table = numbers(&client, 1)?;
        let by_n = table.unique_index("n", |n| *n)?;
        let load = (0..1000)
            .fold(WriteBatch::new(), |batch, id| batch.put(table.stored_key(&id), id.to_string()));
        client
            .write(load.put(table.stored_key(&401), "400").put_for(
                100 * TTL,
                table.stored_key(&900),
                "900",
            ))
            .await?;

        let upgrade = || table.upgrade(|_, n| Ok(n + 1000));
        assert!(UniqueViolation::of(&upgrade().await.unwrap_err()).is_some());
        table.delete(&401).await?;
        upgrade().await?;

        let expected: Vec<_> =
            (0..1000).filter(|id| *id != 401).map(|id| (id, id + 1000)).collect();
        assert_eq!((by_n.range(..).fetch().await?, by_n.check().await?), (expected, vec![]));
        assert!(matches!(
            client.ttl(table.stored_key(&900)).await?,
            Some(kontiki::Ttl::Remaining(_))
        ));
        Ok(())
    });
}

#[test]
fn an_upgrade_rebuilds_a_finished_index_whose_function_has_changed() {
    on_one_node(|client| async move {
        let old = numbers(&client, 1)?;
        old.index("n", |n| *n)?;
        old.put(&1, &1).await?;

        let new = numbers(&client, 2)?;
        let by_n = new.index("n", |n| n + 1)?;
        new.upgrade(|_, n| Ok(n)).await?;
        assert_eq!((keys(by_n.find(&2)).await?, by_n.check().await?), (vec![1], vec![]));
        Ok(())
    });
}

#[test]
fn an_upgrade_fits_growing_rows_into_transactions() {
    on_one_node(|client| async move {
        let table = Table::<u64, _>::with_codec(&client, "t", Plain)?.version(1);
        client
            .write((0..5).fold(WriteBatch::new(), |batch, id| batch.put(table.stored_key(&id), "")))
            .await?;
        assert_eq!(table.upgrade(|_, _| Ok(vec![0; limits::VALUE_BYTES_MAX])).await?, 5);
        Ok(())
    });
}

#[test]
fn an_upgrade_passes_a_row_that_is_written_without_pause() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let open = async || {
            let table = numbers(&cluster.client().await?, 1)?;
            table.unique_index("n", |n| *n).map(|_| table)
        };
        let table = open().await?;
        let busy = open().await?;
        let done = Cell::new(false);
        table.put(&1, &1).await?;

        let write = async || {
            while !done.get() {
                busy.put(&1, &1).await?;
            }
            Ok::<_, Error>(())
        };

        let upgrade = async {
            let began = Instant::now();
            table.upgrade(|_, n| Ok(n + 1)).await?;
            done.set(true);
            Ok(began.elapsed())
        };
        let (_, took) = futures::try_join!(try_join_all([write(), write()]), upgrade)?;
        assert!(took < 3 * SECOND, "{took:?}");
        Ok(())
    });
}

#[test]
fn a_dead_upgrade_pauses_only_one_write() {
    on_one_node(|client| async move {
        // This is the CRC-32 of the key of row 1.
        client
            .put(
                "t/.schema",
                r#"{"min_version":1,"version":1,"indexes":{},"contended":1846733053}"#,
            )
            .await?;
        for pauses in [true, false] {
            let began = Instant::now();
            numbers(&client, 1)?.put(&1, &1).await?;
            assert_eq!(began.elapsed() >= SECOND / 5, pauses);
        }
        Ok(())
    });
}

#[test]
fn mistakes_with_versions_are_named() {
    on_one_node(|client| async move {
        assert_invalid(numbers(&client, 0)?.put(&1, &1).await, "versions start at 1");
        let plain = Table::<u64, u64>::new(&client, "t")?.plain();
        assert_invalid(plain.upgrade(|_, n| Ok(n)).await, "is plain, so it cannot have an upgrade");
        assert_invalid(plain.index("n", |n| *n), "is plain, so it cannot have an index");
        client.put("t/.schema", "{}").await?;
        assert_invalid(
            numbers(&client, 1)?.put(&1, &1).await,
            "`t/.schema` is not a schema record",
        );
        Ok(())
    });
}

#[test]
fn a_put_indexes_a_row_that_is_older_than_the_index() {
    on_one_node(|client| async move {
        let unaware = Table::<u64, User>::new(&client, "users")?.plain();
        let indexed = schema(&client)?;
        unaware.put(&1, &user("a", 1)).await?;
        unaware.put(&2, &user("a", 1)).await?;
        indexed.users.put(&1, &user("a", 1)).await?;
        assert_eq!(rows(&client, "users/.index/").await?.len(), 2);
        assert!(
            UniqueViolation::of(&indexed.users.put(&2, &user("a", 1)).await.unwrap_err()).is_some()
        );
        Ok(())
    });
}
