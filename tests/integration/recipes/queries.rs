//! Counts, deletes and reads of many rows.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki::testing::dice::Dice;
use kontiki::testing::{Cluster, Machine, Outcome};
use kontiki::{Client, Error, WatchOptions, WriteBatch};
use kontiki_recipes::{Codec, CodecError, Index, SchemaError, Table};
use tokio::time::sleep;

use super::index::{Schema, schema, user};
use super::table::keys;
use super::versions::on_one_node;
use super::{SECOND, assert_invalid, assert_undecodable, rows};

/// Sessions with a lower deadline have expired.
const NOW: u64 = 1_000_000;

/// A codec that counts the rows that it decodes.
struct Counting(Arc<AtomicU64>);

impl Codec<u64> for Counting {
    fn encode(&self, value: &u64) -> Result<Vec<u8>, CodecError> {
        Ok(value.to_string().into())
    }

    fn decode(&self, bytes: &[u8]) -> Result<u64, CodecError> {
        self.0.fetch_add(1, Relaxed);
        Ok(str::from_utf8(bytes)?.parse()?)
    }
}

/// A table whose rows are their deadlines.
struct Sessions {
    table: Table<u64, u64>,
    by_deadline: Index<u64, u64, u64>,
    decoded: Arc<AtomicU64>,
}

fn sessions(client: &Client) -> Result<Sessions, Error> {
    let decoded = Arc::default();
    let table = Table::with_codec(client, "sessions", Counting(Arc::clone(&decoded)))?.version(1);
    Ok(Sessions { by_deadline: table.index("deadline", |deadline| *deadline)?, table, decoded })
}

/// Inserts rows whose values equal their keys.
async fn fill(client: &Client, table: &Table<u64, u64>, ids: Range<u64>) -> Result<(), Error> {
    for page in ids.collect::<Vec<_>>().chunks(250) {
        let filled = client.transact(async |tx| {
            table.get_many_in(tx, page).await?;
            for id in page {
                table.put_in(tx, id, id).await?;
            }
            Ok(())
        });
        filled.await?;
    }
    Ok(())
}

#[test]
fn a_count_equals_the_length_of_a_fetch() {
    Cluster::builder().nodes(1).boundaries(["sessions/.rows/"]).run(|cluster| async move {
        let client = cluster.client().await?;
        let Sessions { table, by_deadline, decoded } = sessions(&client)?;
        assert_eq!((table.range(..).count().await?, by_deadline.range(..).count().await?), (0, 0));
        fill(&client, &table, 0..1100).await?;

        decoded.store(0, Relaxed);
        assert_eq!(
            (table.range(..).count().await?, by_deadline.range(..).count().await?),
            (1100, 1100)
        );
        assert_eq!(table.range(..50).after(9).count().await?, 40);
        assert_eq!(by_deadline.range(..50).reverse().limit(7).count().await?, 7);
        assert_eq!(decoded.load(Relaxed), 0);

        // This is the record as Kontiki 0.1.13 writes it.
        let record = client.get("sessions/.schema").await?.ok_or("no record")?;
        client.put(&record.key, record.value_str()?.trim_end().to_owned()).await?;

        // These writes leave stale entries. One has the version of its row, as after a restore.
        let entry = WriteBatch::new().put("sessions/.index/deadline/\x15\x02\x15\x02", "\x15\x02");
        client.write(entry.delete(table.stored_key(&1)).put(table.stored_key(&2), "77")).await?;
        assert_eq!(
            (by_deadline.range(..10).count().await?, keys(by_deadline.range(..10)).await?.len()),
            (8, 8)
        );

        let counted = client.transact(async |tx| {
            table.delete_in(tx, &3).await?;
            table.put_in(tx, &5000, &4).await?;
            table.put_in(tx, &5001, &4).await?;
            Ok((table.range(..10).count_in(tx).await?, by_deadline.range(..10).count_in(tx).await?))
        });
        assert_eq!(counted.await?, (8, 9));
        Ok(())
    });
}

#[test]
fn many_rows_are_read_in_the_time_of_one() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let table = Table::<u64, u64>::new(&client, "numbers")?.plain();
        fill(&client, &table, 0..200).await?;
        assert_eq!(table.get_many(&[7, 900, 3, 7]).await?, [Some(7), None, Some(3), Some(7)]);
        assert!(table.get_many(&Vec::<u64>::new()).await?.is_empty());

        cluster.delay([Machine::Test], cluster.nodes(), SECOND / 10).await?;
        let is_one_round_trip = |since: Duration| cluster.now() - since < SECOND / 4;
        let ids: Vec<u64> = (0..200).collect();
        let began = cluster.now();
        assert!(table.get_many(&ids).await?.into_iter().flatten().eq(0..200));
        assert!(is_one_round_trip(began));

        let read = client.transact(async |tx| {
            table.put_in(tx, &0, &1000).await?;
            let began = cluster.now();
            let values = table.get_many_in(tx, &ids).await?;
            assert_eq!(table.get_in(tx, &5).await?, Some(5));
            Ok((values[..2].to_vec(), is_one_round_trip(began)))
        });
        assert_eq!(read.await?, (vec![Some(1000), Some(1)], true));

        // One call to a node cannot carry this many keys.
        let ids: Vec<u64> = (0..5000).rev().collect();
        let values = table.get_many(&ids).await?;
        assert_eq!(
            (values.len(), values.iter().flatten().count(), values[4998]),
            (5000, 200, Some(1))
        );
        Ok(())
    });
}

#[test]
fn a_delete_removes_the_selected_rows_and_their_entries() {
    Cluster::builder().nodes(1).boundaries(["users/.rows/"]).run(|cluster| async move {
        let client = cluster.client().await?;
        let Schema { users, by_mail, by_age } = schema(&client)?;
        for id in 0..10 {
            users.put(&id, &user(&format!("{id}@example.com"), id as u8)).await?;
        }
        assert_eq!(by_age.range(..8).reverse().limit(2).delete().await?, 2);
        assert_eq!(users.range(..2).after(0).delete().await?, 1);
        assert_eq!(by_mail.find("9@example.com").delete().await?, 1);
        assert_eq!(by_age.range(100..).delete().await?, 0);
        assert_eq!(keys(users.range(..)).await?, [0, 2, 3, 4, 5, 8]);
        assert_eq!(rows(&client, "users/.index/").await?.len(), 2 * 6);

        // Row 2 has left the selection without its entry, and the delete cannot tell whether row 3
        // has.
        client.put(users.stored_key(&2), r#"{"mail":"2@example.com","age":50}"#).await?;
        client.put(users.stored_key(&3), "damaged").await?;
        assert_undecodable(
            by_age.range(..6).delete().await,
            "the row 3 of the table `users` cannot be decoded",
        );
        assert_eq!(users.range(..).count().await?, 3);
        assert_eq!(users.range(3..).delete().await?, 2);
        assert_eq!(keys(users.range(..)).await?, [2]);

        let plain = Table::<u64, u64>::new(&client, "plain")?.plain();
        fill(&client, &plain, 0..1500).await?;
        assert_eq!(plain.range(5..).reverse().delete().await?, 1495);
        assert_eq!(plain.range(..).limit(2).delete().await?, 2);
        assert_eq!(keys(plain.range(..)).await?, [2, 3, 4]);
        Ok(())
    });
}

#[test]
fn a_delete_shrinks_its_transactions_to_their_limits_and_obeys_versions() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let table = Table::<u64, u64>::new(&client, "tagged")?.version(1);
        let by_tag = table.multi_index("tag", |_| 0..20u8)?;
        for id in 0..220 {
            table.put(&id, &id).await?;
        }

        let newer = Table::<u64, u64>::new(&client, "tagged")?.version(2);
        let unfinished =
            newer.index("value", |value| *value)?.range(..).delete().await.unwrap_err();
        assert_eq!(SchemaError::of(&unfinished), Some(SchemaError::UnfinishedIndex));

        // Each row has 20 entries, and deleting all of them takes more operations than one write
        // may have.
        assert_eq!(by_tag.range(..).delete().await?, 220);
        assert_eq!(rows(&client, "tagged/.index/").await?, []);

        table.put(&1, &1).await?;
        newer.upgrade(|_, value| Ok(value)).await?;
        assert_eq!(
            SchemaError::of(&table.range(..).delete().await.unwrap_err()),
            Some(SchemaError::Outdated)
        );
        Ok(())
    });
}

#[test]
fn all_ends_of_a_query_select_the_same_rows() {
    on_one_node(|client| async move {
        let trips = Table::<u64, Vec<u64>>::new(&client, "trips")?.version(1);
        let by_day = trips.multi_index("day", Vec::clone)?;
        let mut dice = Dice::of(1, "queries");

        for _ in 0..12 {
            let mut model = Vec::new();
            for id in 0..8 {
                let days: Vec<_> = (0..dice.below(4)).map(|_| dice.below(12)).collect();
                trips.put(&id, &days).await?;
                model.extend(days.into_iter().map(|day| (day, id)));
            }

            let days = dice.below(4)..6 + dice.below(6);
            let limit = 1 + dice.below(8);
            let is_reversed = dice.chance(1, 2);
            let query = || {
                let query = by_day.range(days.clone()).limit(limit);
                if is_reversed { query.reverse() } else { query }
            };
            model.retain(|(day, _)| days.contains(day));
            model.sort_by(|a, b| if is_reversed { b.cmp(a) } else { a.cmp(b) });
            let mut seen = BTreeSet::new();
            let expected: Vec<_> = model
                .iter()
                .map(|(_, id)| *id)
                .filter(|id| seen.insert(*id))
                .take(limit as usize)
                .collect();

            let mut paged = Vec::new();
            let mut cursor = None;
            loop {
                let page = query().page(2, cursor).await?;
                paged.extend(page.rows.into_iter().map(|(id, _)| id));
                let Some(next) = page.next else { break };
                cursor = Some(next.to_string().parse()?);
            }
            let streamed: Vec<_> = query().stream().map_ok(|(id, _)| id).try_collect().await?;
            assert_eq!([&keys(query()).await?, &streamed, &paged], [&expected; 3]);
            assert_eq!(
                [query().count().await?, query().delete().await?],
                [expected.len() as u64; 2]
            );
            assert_eq!(
                keys(trips.range(..)).await?,
                Vec::from_iter((0..8).filter(|id| !expected.contains(id)))
            );
        }
        Ok(())
    });
}

#[test]
fn a_damaged_row_with_several_entries_counts_once() {
    on_one_node(|client| async move {
        let trips = Table::<u64, Vec<u64>>::new(&client, "trips")?.version(1);
        let by_day = trips.multi_index("day", Vec::clone)?;
        for (id, days) in [(1, vec![1, 2, 3]), (2, vec![4]), (3, vec![5])] {
            trips.put(&id, &days).await?;
        }
        client.put(trips.stored_key(&1), "damaged").await?;

        assert_eq!(by_day.range(..).count().await?, 3);
        assert_undecodable(by_day.range(..).limit(2).delete().await, "the row 1 of");
        assert_eq!(keys(trips.range(2..)).await?, [3]);
        Ok(())
    });
}

#[test]
fn a_cursor_outlives_its_row_and_fits_only_its_query() {
    on_one_node(|client| async move {
        let Sessions { table, by_deadline, .. } = sessions(&client)?;
        fill(&client, &table, 0..4).await?;
        let cursor = table.range(..).page(2, None).await?.next;
        table.delete(&1).await?;
        let last = table.range(..).page(2, cursor.clone()).await?;
        assert_eq!((last.rows, last.next), (vec![(2, 2), (3, 3)], None));

        assert_invalid(
            table.range(..).reverse().page(2, cursor.clone()).await,
            "from another query",
        );
        assert_invalid(table.range(..9).page(2, cursor.clone()).await, "from another query");
        assert_invalid(by_deadline.range(..).page(2, cursor).await, "from another query");
        assert_invalid(table.range(..).page(0, None).await, "would never advance");
        Ok(())
    });
}

/// Sweeps expired sessions, while one writer adds sessions, and another renews those that the sweep
/// reaches last.
async fn sweep(cluster: &Cluster, expired: u64) -> Outcome {
    let client = cluster.client().await?;
    let Sessions { table, by_deadline, .. } = sessions(&client)?;
    fill(&client, &table, 0..expired).await?;
    let mut changes =
        client.watch(WatchOptions::prefix("sessions/.rows/").keys_only().without_puts());
    changes.next().await.transpose()?;

    let is_done = Cell::new(false);
    let alive = RefCell::new(BTreeSet::new());
    let add = async {
        for id in (NOW..).take_while(|_| !is_done.get()) {
            table.put(&id, &id).await?;
            alive.borrow_mut().insert(id);
        }
        Ok::<_, Error>(())
    };
    let renew = async {
        for id in (0..expired).rev().step_by(7).take_while(|_| !is_done.get()) {
            let renewed = client.transact(async |tx| match table.get_in(tx, &id).await? {
                Some(_) => table.put_in(tx, &id, &NOW).await.map(|()| Some(id)),
                None => Ok(None),
            });
            let renewed = renewed.await?;
            alive.borrow_mut().extend(renewed);
            sleep(SECOND / 50).await;
        }
        Ok(())
    };
    let sweeper = sessions(&cluster.client().await?)?;
    let sweep =
        async { sweeper.by_deadline.range(..NOW).delete().await.inspect(|_| is_done.set(true)) };
    let (deleted, (), ()) = futures::try_join!(sweep, add, renew)?;

    let alive = alive.take();
    let renewed = alive.range(..NOW).count() as u64;
    assert!(renewed > 0 && alive.len() as u64 > renewed, "both writers have met the sweep");
    assert_eq!((deleted, keys(table.range(..)).await?), (expired - renewed, Vec::from_iter(alive)));
    assert_eq!(by_deadline.check().await?, []);

    let mut commits = Vec::new();
    while (commits.len() as u64) < deleted {
        commits.extend(
            changes
                .next()
                .await
                .ok_or("the watch has ended")??
                .events
                .iter()
                .map(|event| event.version),
        );
    }
    commits.dedup();

    // Deleting a row decodes it twice, and a conflict repeats that.
    let decoded = sweeper.decoded.load(Relaxed);
    println!(
        "{deleted} rows swept in {} commits, {decoded} decodings, {renewed} renewed",
        commits.len()
    );
    assert!(commits.len() as u64 <= expired / 50 && decoded <= 4 * expired);
    Ok(())
}

#[test]
fn a_sweep_spares_renewed_rows_and_its_work_grows_with_the_rows() {
    Cluster::builder()
        .boundaries(["sessions/.rows/"])
        .run(|cluster| async move { sweep(&cluster, 2500).await });
}

#[test]
#[ignore = "twenty times the rows of the test above: scripts/drill table-sweep"]
fn a_large_sweep_stays_within_the_same_bounds() {
    Cluster::builder()
        .boundaries(["sessions/.rows/"])
        .run(|cluster| async move { sweep(&cluster, 50_000).await });
}
