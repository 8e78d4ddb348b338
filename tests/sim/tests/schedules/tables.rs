//! Versioned tables: concurrent puts to one row, witnesses, and stale replicas.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::try_join_all;
use kontiki_client::Client;
use kontiki_recipes::inspect::TableView;
use kontiki_recipes::{Index, SchemaError, Table};
use kontiki_testing::{Hang, Outcome};
use kontiki_types::{Error, ErrorKind, ReadLevel};
use tokio::time::{Instant, sleep};

use super::scene::{SECOND, play};

#[test]
fn puts_of_a_plain_table_do_not_conflict() {
    play(async |_, client| {
        let table = Table::<u64, u64>::new(&client, "t")?.plain();
        table.put(&1, &0).await?;

        let since = Instant::now();
        try_join_all((0..60).map(async |number| table.put(&number, &number).await)).await?;
        let of_many_rows = since.elapsed();

        let since = Instant::now();
        try_join_all((0..60).map(async |number| table.put(&1, &number).await)).await?;
        assert!(
            since.elapsed() < 4 * of_many_rows,
            "{:?} against {of_many_rows:?}",
            since.elapsed()
        );
        Ok(())
    });
}

#[test]
fn a_scalar_never_replaces_the_object_that_another_version_writes_meanwhile() {
    play(async |_, client| {
        let fields = BTreeMap::from([("field".to_owned(), 1)]);
        for (version, other_version, recorded) in
            [(1, 2, 1), (2, 1, 2), (1, 2, 2), (2, 1, 1), (2, 3, 1)]
        {
            let scalars = Table::<u64, u64>::new(&client, "t")?.version(version);
            let objects =
                Table::<u64, BTreeMap<String, u64>>::new(&client, "t")?.version(other_version);

            for delay_ms in 0..20 {
                // The handles outlive the table.
                client.delete_range("t/", "t0").await?;
                Table::<u64, u64>::new(&client, "t")?.version(recorded).put(&1, &0).await?;

                // This put either comes first, or is refused.
                let late = async {
                    sleep(Duration::from_millis(delay_ms)).await;
                    scalars.put(&1, &1).await
                };
                tokio::join!(objects.put(&1, &fields), late).0?;
                assert_eq!(objects.get(&1).await?.as_ref(), Some(&fields));
                objects.put(&2, &fields).await?;
            }
        }
        Ok(())
    });
}

type Indexed = (Table<u64, u64>, Index<u64, u64, u64>);

fn indexed(client: &Client, name: &str) -> Result<Indexed, Error> {
    let table = Table::<u64, u64>::new(client, name)?.version(1);
    table.index("n", |n| *n).map(|by_n| (table, by_n))
}

async fn put(
    client: &Client,
    table: &Table<u64, u64>,
    id: u64,
    is_in_transaction: bool,
) -> Result<(), Error> {
    if is_in_transaction {
        client.transact(async |tx| table.put_in(tx, &id, &1).await).await
    } else {
        table.put(&id, &1).await
    }
}

/// Splits a table, and inserts rows until they no longer reach the log of the record's partition.
async fn write_past_the_record(
    client: &Client,
    name: &str,
    is_in_transaction: bool,
) -> Outcome<Table<u64, u64>> {
    let (table, _) = indexed(client, name)?;
    client.split_at(table.stored_key(&1000)).await?;

    let clock = async || {
        client
            .rpc()
            .clock(format!("{name}/.schema"), ReadLevel::Linearizable)
            .await
            .map(|seen| seen.value)
    };
    for first in (0..200).step_by(10) {
        let before = clock().await?;
        for id in first..first + 10 {
            put(client, &table, id, is_in_transaction).await?;
        }
        if clock().await? == before {
            return Ok(table);
        }
    }
    Err("every put has passed through the partition of the record".into())
}

#[test]
fn an_upgrade_shuts_out_a_writer_that_relies_on_a_witness() {
    play(async |_, client| {
        for (name, is_in_transaction, splits) in
            [("t", false, false), ("u", true, false), ("v", false, true)]
        {
            let old = write_past_the_record(&client, name, is_in_transaction).await?;
            if splits {
                client.split_at(old.stored_key(&5)).await?;
            }

            // The upgrade changes no row, so only its revocation can stop the writer in time.
            let new = Table::<u64, u64>::new(&client, name)?.version(2);
            let by_double = new.index("double", |n| 2 * n)?;
            let write = async {
                for id in 200..1000 {
                    put(&client, &old, id, is_in_transaction).await?;
                }
                Ok::<_, Error>(())
            };
            let (written, upgraded) = tokio::join!(write, new.upgrade(|_, n| Ok(n)));
            upgraded?;

            assert_eq!(
                written.map_err(|error| SchemaError::of(&error)),
                Err(Some(SchemaError::Outdated))
            );
            assert_eq!(by_double.check().await?, []);
        }
        Ok(())
    });
}

#[test]
fn the_guard_of_an_older_kontiki_is_no_upgrade() {
    play(async |_, client| {
        client.put("t/.upgrade", "witnesses").await?;
        let table = write_past_the_record(&client, "t", false).await?;
        assert!(!TableView::new(&client, "t")?.is_upgrading().await?);
        assert!(table.upgrade(|_, n| Ok(n + 1)).await? > 0);
        Ok(())
    });
}

#[test]
fn the_first_ttl_of_an_entry_reaches_a_writer_that_relies_on_a_witness() {
    play(async |_, client| {
        let busy = write_past_the_record(&client, "t", false).await?;
        let (other, by_n) = indexed(&client, "t")?;
        other.put_for(SECOND, &500, &7).await?;
        busy.put(&500, &7).await?;

        sleep(3 * SECOND).await;
        assert_eq!(by_n.find(&7).fetch().await?, [(500, 7)]);
        Ok(())
    });
}

#[test]
fn a_witness_does_not_outlive_its_table_or_the_start_of_a_restore() {
    play(async |_, client| {
        let table = write_past_the_record(&client, "t", false).await?;
        client.delete_prefix("t/").await?;
        table.put(&500, &1).await?;
        assert_eq!(indexed(&client, "t")?.1.find(&1).fetch().await?, [(500, 1)]);

        let table = write_past_the_record(&client, "u", false).await?;
        TableView::new(&client, "u")?.close_for_restore().await?;
        assert_eq!(
            table.put(&500, &1).await.map_err(|error| error.kind()),
            Err(ErrorKind::Unavailable)
        );
        Ok(())
    });
}

/// Makes each kind of call on a table of which the local replica has only the values 0 to 4 in the
/// rows 0 to 4.
async fn call_beside_stale_replica(client: Client) -> Result<(), Error> {
    let table = Table::<u64, u64>::new(&client, "t")?.version(1);
    let by_n = table.unique_index("n", |n| *n)?;
    table.put(&0, &0).await?;

    assert_eq!(table.update(&1, |n| *n += 100).await?, Some(111));
    table.put(&2, &22).await?;
    assert_eq!(table.update(&3, |n| *n += 100).await?, None);
    assert!(table.delete(&5).await?);
    assert_eq!((by_n.get(&4).await?, by_n.get(&3).await?), (Some((6, 4)), None));
    assert_eq!(by_n.range(..).fetch().await?, [(0, 0), (6, 4), (4, 14), (2, 22), (1, 111)]);
    Ok(())
}

#[test]
fn a_stale_replica_changes_no_result() {
    for splits in [false, true] {
        play(async move |cluster, client| {
            let table = Table::<u64, u64>::new(&client, "t")?.version(1);
            let by_n = table.unique_index("n", |n| *n)?;
            if splits {
                client.split_at("t/.rows/").await?;
            }
            for id in 0..5 {
                table.put(&id, &id).await?;
            }

            let leaders =
                [cluster.leader_of("t/.index/").await?, cluster.leader_of("t/.schema").await?];
            let follower = cluster
                .nodes()
                .into_iter()
                .find(|node| !leaders.contains(node))
                .ok_or("no follower")?;
            sleep(SECOND).await;
            cluster.hang_disk(follower, Hang::Write).await?;

            for (id, value) in [(1, 11), (2, 12), (4, 14), (5, 5), (6, 4)] {
                table.put(&id, &value).await?;
            }
            table.delete(&3).await?;

            cluster.on(follower, |node| call_beside_stale_replica(node.client())).await??;
            assert_eq!(by_n.check().await?, []);
            Ok(cluster.repair_disk(follower).await?)
        });
    }
}
