//! Index entries: their TTLs, their number, and the counts that rely on them.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kontiki::testing::{Cluster, Outcome};
use kontiki::{Client, Error, ErrorKind, Key, Ttl, WriteBatch};
use kontiki_recipes::{SchemaError, Table};
use tokio::time::sleep;

use super::index::{Schema, schema, user};
use super::table::keys;
use super::versions::on_one_node;
use super::{SECOND, TTL, assert_invalid, rows};

/// Checks that the entries of `users` are those of its rows, and expire when these do.
async fn check_entries(client: &Client, ids: &[u64]) -> Outcome {
    let Schema { users, by_mail, by_age } = schema(client)?;
    assert_eq!(keys(users.range(..)).await?, ids);
    assert_eq!((by_mail.check().await?, by_age.check().await?), (vec![], vec![]));

    let entries = rows(client, "users/.index/").await?;
    assert_eq!(entries.len(), 2 * ids.len());
    for entry in entries {
        let row = users.stored_key(&Key::decode::<u64>(&entry.value)?);
        match (client.ttl(row).await?, client.ttl(&entry.key).await?) {
            (Some(Ttl::Remaining(of_row)), Some(Ttl::Remaining(of_entry))) => {
                assert!(of_row.abs_diff(of_entry) < SECOND, "{of_row:?} and {of_entry:?}")
            }
            (of_row, of_entry) => assert_eq!(of_row, of_entry),
        }
    }
    Ok(())
}

/// Kontiki 0.1.13 rejects a record with this field.
async fn shuts_out_older_kontiki(client: &Client) -> Outcome<bool> {
    Ok(client.get("users/.schema").await?.ok_or("no record")?.value_str()?.contains("expiring"))
}

#[test]
fn every_write_gives_the_entries_the_ttl_of_their_row() {
    Cluster::builder().nodes(1).boundaries(["users/.rows/"]).run(|cluster| async move {
        let client = cluster.client().await?;
        let Schema { users, by_mail, by_age } = schema(&client)?;
        users.put(&0, &user("0", 1)).await?;
        assert!(!shuts_out_older_kontiki(&client).await?);
        for id in 1..6 {
            users.put_for(10 * TTL, &id, &user(&id.to_string(), 1)).await?;
        }
        assert!(shuts_out_older_kontiki(&client).await?);
        sleep(2 * TTL).await;

        assert!(users.touch(&0, 10 * TTL).await? && users.touch(&1, 30 * TTL).await?);
        users.put(&2, &user("2", 1)).await?;
        users.update(&3, |user| user.age = 2).await?;
        users.put_keeping_ttl(&4, &user("four", 1)).await?;
        let changed = client.transact(async |tx| {
            users.put_for_in(tx, 30 * TTL, &5, &user("5", 1)).await?;
            users.put_keeping_ttl_in(tx, &5, &user("five", 1)).await
        });
        changed.await?;
        client.delete(Key::new("users/.index/mail/").with("3")).await?;
        assert_eq!(by_mail.rebuild().await?, 1);
        check_entries(&client, &[0, 1, 2, 3, 4, 5]).await?;

        sleep(12 * TTL).await;
        check_entries(&client, &[1, 2, 5]).await?;
        assert_eq!((by_age.find(&1).count().await?, users.touch(&3, TTL).await?), (3, false));
        users.insert(&6, &user("3", 1)).await?;
        Ok(())
    });
}

#[test]
fn a_row_that_outlasts_its_entries_gets_them_back_unless_its_unique_value_is_taken() {
    on_one_node(|client| async move {
        let Schema { users, .. } = schema(&client)?;
        users.put_for(TTL, &1, &user("a", 1)).await?;
        users.put_for(TTL, &2, &user("b", 1)).await?;
        client.delete_prefix("users/.index/").await?;

        users.put(&3, &user("b", 1)).await?;
        assert!(users.touch(&1, 10 * TTL).await? && !users.touch(&2, 10 * TTL).await?);
        sleep(2 * TTL).await;
        check_entries(&client, &[1, 3]).await
    });
}

#[test]
fn entries_get_their_ttls_from_the_upgrade_that_ends_a_rollout() {
    on_one_node(|client| async move {
        let old = Table::<u64, u64>::new(&client, "users")?.version(1);
        let load = (0..700).fold(WriteBatch::new(), |batch, id| match id % 100 {
            99 => batch.put_for(100 * TTL, old.stored_key(&id), id.to_string()),
            _ => batch.put(old.stored_key(&id), id.to_string()),
        });
        old.put(&0, &0).await?;
        client.write(load).await?;

        let new = Table::<u64, u64>::new(&client, "users")?.version(2);
        let by_n = new.index("n", |n| *n)?;
        new.put_for(100 * TTL, &1, &1).await?;
        new.put_for(TTL, &2, &2).await?;
        assert!(!shuts_out_older_kontiki(&client).await?);
        sleep(2 * TTL).await;

        new.upgrade(|_, n| Ok(n)).await?;
        assert_eq!(by_n.range(..).count().await?, 699);
        sleep(101 * TTL).await;
        assert_eq!(
            (rows(&client, "users/.index/").await?.len(), by_n.check().await?),
            (691, vec![])
        );
        Ok(())
    });
}

#[test]
fn a_plain_handle_closes_an_index_until_an_upgrade_shuts_it_out() {
    on_one_node(|client| async move {
        let Schema { users, by_mail, by_age } = schema(&client)?;
        let plain = Table::new(&client, "users")?.plain();
        for id in 0..3u64 {
            users.put(&id, &user(&id.to_string(), 1)).await?;
        }

        assert!(plain.delete(&0u64).await?);
        assert_eq!(by_age.find(&1).count().await?, 2);
        assert!(plain.touch(&1, 100 * TTL).await?);
        let closed = by_mail.get("1").await.unwrap_err();
        assert_eq!(SchemaError::of(&closed), Some(SchemaError::UnfinishedIndex));

        let row = user("3", 1);
        plain.put(&3, &row).await?;
        users.upgrade(|_, user| Ok(user)).await?;
        for refused in [
            plain.put(&4, &row).await,
            client.transact(async |tx| plain.put_in(tx, &4, &row).await).await,
            plain.delete(&3).await.map(drop),
            plain.touch(&3, TTL).await.map(drop),
            plain.range(..).delete().await.map(drop),
        ] {
            assert_invalid(refused, "a plain handle may no longer write");
        }
        check_entries(&client, &[1, 2, 3]).await
    });
}

#[test]
fn a_count_skips_the_entries_that_a_delete_has_left() {
    on_one_node(|client| async move {
        for (name, is_bulk) in [("single", false), ("bulk", true)] {
            let narrow = Table::<u64, u8>::new(&client, name)?.version(1);
            let by_n = narrow.index("n", |n| *n)?;
            let wide = Table::<u64, u64>::new(&client, name)?.version(2);
            wide.index("n", |n| *n)?;
            narrow.put(&1, &1).await?;
            wide.put(&2, &1000).await?;

            // This handle cannot decode the row.
            match is_bulk {
                true => assert_eq!(narrow.range(2..).delete().await?, 1),
                false => assert!(narrow.delete(&2).await?),
            }
            assert_eq!(by_n.range(..).count().await?, 1);
        }
        Ok(())
    });
}

#[test]
fn a_count_reads_no_rows_in_a_new_table_of_any_version_or_after_an_upgrade() {
    on_one_node(|client| async move {
        let calls = Arc::new(AtomicU32::new(0));
        let open = |name, version| {
            let table = Table::<u64, u64>::new(&client, name)?.version(version);
            let calls = Arc::clone(&calls);
            let by_n = table.index("n", move |n| {
                calls.fetch_add(1, Relaxed);
                *n
            })?;
            Ok::<_, Error>((table, by_n))
        };
        let (new, by_new) = open("new", 3)?;
        new.put(&1, &1).await?;

        Table::<u64, u64>::new(&client, "old")?.version(1).put(&1, &1).await?;
        let (upgraded, by_upgraded) = open("old", 2)?;
        upgraded.upgrade(|_, n| Ok(n)).await?;

        calls.store(0, Relaxed);
        assert_eq!([by_new.find(&1).count().await?, by_upgraded.find(&1).count().await?], [1, 1]);
        assert_eq!(calls.load(Relaxed), 0);
        Ok(())
    });
}

#[test]
fn a_count_skips_the_entry_that_a_delete_has_left_at_any_moment_of_an_upgrade() {
    on_one_node(|client| async move {
        for delay_ms in 0.. {
            let name = format!("t{delay_ms}");
            let open = |version| Table::<u64, u64>::new(&client, &name).map(|t| t.version(version));
            let first = open(1)?;
            first.index("n", |n| *n)?;
            for id in 0..3 {
                first.put(&id, &id).await?;
            }
            let without_index = open(3)?;
            without_index.delete(&0).await?;

            let second = open(2)?;
            let by_n = second.index("n", |n| *n)?;
            // The second index prolongs the time after the first has been swept.
            second.index("other", |n| *n)?;
            first.put(&0, &0).await?;
            let is_done = Cell::new(false);
            let upgrade =
                async { second.upgrade(|_, n| Ok(n)).await.inspect(|_| is_done.set(true)) };
            let delete = async {
                sleep(Duration::from_millis(delay_ms)).await;
                let is_late = is_done.get();
                without_index.delete(&1).await.map(|_| is_late)
            };
            let (_, is_late) = futures::try_join!(upgrade, delete)?;
            assert_eq!(by_n.range(..).count().await?, 2, "after {delay_ms} ms");
            if is_late {
                break;
            }
        }
        Ok(())
    });
}

#[test]
fn a_range_of_a_multi_index_finds_a_row_once_also_behind_a_stale_entry() {
    on_one_node(|client| async move {
        let lists = Table::<u64, Vec<u64>>::new(&client, "lists")?.version(1);
        let by_reader = lists.multi_index("reader", Vec::clone)?;
        lists.put(&1, &(5..1200).collect()).await?;
        lists.put(&2, &(2..300).collect()).await?;
        assert_eq!(by_reader.range(..).count().await?, 2);
        assert_eq!(by_reader.range(..).limit(1).count().await?, 1);

        client.put(Key::new("lists/.index/reader/").with((0, 1)), Key::tuple(1)).await?;
        assert_eq!(keys(by_reader.range(..)).await?, [2, 1]);
        assert_eq!(keys(by_reader.range(..).reverse()).await?, [1, 2]);
        Ok(())
    });
}

#[test]
fn a_row_has_no_more_entries_than_can_be_deleted() {
    on_one_node(|client| async move {
        let table = Table::<u64, u64>::new(&client, "t")?.version(1);
        let by_word = table.multi_index("word", |n| (0..*n).map(|at| (at, vec![1u8; 16_000])))?;
        table.put(&1, &190).await?;
        assert_invalid(table.put(&1, &200).await, "bytes of index entries, and the limit is");
        assert_invalid(table.put(&1, &8001).await, "8001 index entries, and the limit is 8000");

        // Kontiki 0.1.13 has let rows grow further.
        for is_bulk in [false, true] {
            table.put(&1, &190).await?;
            let entry = |at| Key::new("t/.index/word/").with((at, vec![1u8; 16_000], 1));
            let grown =
                (190..300).fold(WriteBatch::new(), |batch, at| batch.put(entry(at), Key::tuple(1)));
            client.write(grown.put(table.stored_key(&1), "300")).await?;

            table.put(&1, &299).await?;
            match is_bulk {
                true => assert_eq!(by_word.prefix(0).delete().await?, 1),
                false => assert!(table.delete(&1).await?),
            }
            assert_eq!((table.get(&1).await?, rows(&client, "t/.index/").await?), (None, vec![]));
        }
        Ok(())
    });
}

#[test]
fn a_sweep_deletes_rows_without_a_deadline_only_if_it_names_them() {
    on_one_node(|client| async move {
        let table = Table::<u64, Option<u64>>::new(&client, "t")?.version(1);
        let by_deadline = table.index("deadline", |deadline| *deadline)?;
        table.put(&1, &Some(5)).await?;
        assert_eq!(by_deadline.range(..Some(100)).delete().await?, 1);

        table.put(&1, &Some(5)).await?;
        table.put(&2, &None).await?;
        let refused = by_deadline.range(..Some(100)).delete().await.unwrap_err();
        assert_eq!((refused.kind(), table.range(..).count().await?), (ErrorKind::Invalid, 2));
        assert_eq!(by_deadline.range(Some(0)..Some(100)).delete().await?, 1);
        assert_eq!(by_deadline.range(None..Some(100)).delete().await?, 1);
        Ok(())
    });
}
