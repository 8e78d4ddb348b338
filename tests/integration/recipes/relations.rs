//! Relations between tables: ids for new rows, indexes on parts of a key, and cascades.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use kontiki::testing::Cluster;
use kontiki::{Client, Error, ErrorKind};
use kontiki_recipes::{Index, SchemaError, Table, UniqueViolation};
use uuid::{ContextV7, Timestamp, Uuid};

use super::index::{Schema, schema, user};
use super::table::keys;
use super::versions::{cause, on_one_node};
use super::{TTL, assert_invalid, assert_undecodable, rows, until_rows};

/// An article and a user.
type Like = (u64, u64);

struct Likes {
    table: Table<Like, ()>,
    by_user: Index<u64, Like, ()>,
}

fn likes(client: &Client, version: u32) -> Result<Likes, Error> {
    let table = Table::<Like, ()>::new(client, "likes")?.version(version);
    Ok(Likes { by_user: table.index_with_key("user", |(_, user), ()| *user)?, table })
}

/// Inserts rows under new ids, and returns these.
fn ids_of(seed: u64) -> Vec<Uuid> {
    Cluster::builder().nodes(1).seed(seed).run(move |cluster| async move {
        let table = Table::<Uuid, u64>::new(&cluster.client().await?, "t")?.version(1);
        let context = Mutex::new(ContextV7::new());
        let new_row = |number| (Uuid::new_v7(Timestamp::now(&context)), number);
        for first in [0, 50] {
            table.insert_many((first..first + 50).map(new_row)).await?;
        }

        let (ids, numbers): (Vec<_>, Vec<_>) = table.range(..).fetch().await?.into_iter().unzip();
        assert_eq!(numbers, Vec::from_iter(0..100));
        Ok(ids)
    })
}

#[test]
#[cfg(target_os = "linux")]
fn version_7_uuids_sort_by_age_and_repeat_with_the_seed() {
    let ids = ids_of(1);
    assert_eq!(ids, ids_of(1));
    assert_ne!(ids, ids_of(2));
}

#[test]
fn an_index_on_a_part_of_the_key_is_added_and_follows_every_write() {
    Cluster::builder().nodes(1).boundaries(["likes/.rows/"]).run(|cluster| async move {
        let client = cluster.client().await?;
        let old = Table::<Like, ()>::new(&client, "likes")?.version(1);
        old.insert_many([(1, 7), (1, 8), (2, 7)].map(|like: Like| (like, ()))).await?;

        let Likes { table, by_user } = likes(&client, 2)?;
        assert_eq!(cause(by_user.find(&7).keys().await), Some(SchemaError::UnfinishedIndex));
        table.upgrade(|_, ()| Ok(())).await?;
        assert_eq!(keys(by_user.find(&7)).await?, [(1, 7), (2, 7)]);

        table.delete(&(1, 7)).await?;
        table.put(&(3, 7), &()).await?;
        table.put_for(TTL, &(4, 7), &()).await?;
        assert_eq!(by_user.find(&7).keys().await?, [(2, 7), (3, 7), (4, 7)]);
        until_rows(&client, "likes/.index/", 3).await?;
        until_rows(&client, "likes/.rows/", 3).await?;
        assert_eq!(by_user.check().await?, []);

        assert_eq!(by_user.find(&7).delete().await?, 2);
        assert_eq!(rows(&client, "likes/.index/").await?.len(), 1);
        Ok(())
    });
}

#[test]
fn an_index_combines_the_key_with_the_value() {
    on_one_node(|client| async move {
        // The key is a tenant and an id, and the value is a list of names.
        let table = Table::<(u64, u64), Vec<u8>>::new(&client, "t")?.version(1);
        let of_tenant = |(tenant, _): &(u64, u64), names: &Vec<u8>| {
            names.iter().map(|name| (*tenant, *name)).collect::<Vec<_>>()
        };
        let by_first = table.unique_index_with_key("first", |key, names| (key.0, names[0]))?;
        let by_any = table.multi_index_with_key("any", of_tenant)?;
        let by_other = table.unique_multi_index_with_key("other", move |key, names| {
            of_tenant(key, names).split_off(1)
        })?;

        table.insert(&(1, 1), &vec![5, 6]).await?;
        table.insert(&(2, 1), &vec![5, 6]).await?;
        table.insert(&(1, 2), &vec![6, 7]).await?;
        for (names, index) in [(vec![5], "first"), (vec![9, 7], "other")] {
            let error = table.insert(&(1, 3), &names).await.unwrap_err();
            assert_eq!(UniqueViolation::of(&error).map(UniqueViolation::index), Some(index));
        }
        assert_eq!(by_first.get(&(2, 5)).await?, Some(((2, 1), vec![5, 6])));
        assert_eq!(by_other.get(&(1, 7)).await?, Some(((1, 2), vec![6, 7])));
        assert_eq!(by_any.prefix(1).keys().await?, [(1, 1), (1, 2)]);

        client.put("t/.rows/\x02text\0", "[1]").await?;
        assert_undecodable(by_any.rebuild().await, "text");
        Ok(())
    });
}

#[test]
fn a_cascade_is_atomic_and_misses_no_concurrent_insert() {
    let boundaries = ["likes/.rows/", "users/.rows/"];
    Cluster::builder().nodes(1).boundaries(boundaries).run(|cluster| async move {
        let client = cluster.client().await?;
        let Schema { users, by_mail, .. } = schema(&client)?;
        let Likes { table, by_user } = likes(&client, 1)?;
        let other = likes(&cluster.client().await?, 1)?.table;
        users.insert_many([(7_u64, user("a", 1)), (8, user("b", 1))]).await?;
        table.insert_many([(1, 7), (1, 8), (2, 7)].map(|like: Like| (like, ()))).await?;

        let failed = client.transact(async |tx| {
            assert_eq!(by_user.find(&7).delete_in(tx).await?, 2);
            assert_eq!(table.range(..).keys_in(tx).await?, [(1, 8)]);
            Err::<(), _>(Error::other("changed my mind"))
        });
        assert_eq!(failed.await.unwrap_err().kind(), ErrorKind::Other);
        assert_eq!(table.range(..).count().await?, 3);

        let runs = AtomicU32::new(0);
        let deleted = client.transact(async |tx| {
            table.put_in(tx, &(3, 7), &()).await?;
            let likes = by_user.find(&7).delete_in(tx).await?;
            if runs.fetch_add(1, Relaxed) == 0 {
                other.insert(&(4, 7), &()).await?;
            }
            Ok((likes, by_mail.find("a").delete_in(tx).await?))
        });
        assert_eq!(deleted.await?, (4, 1));
        assert_eq!(table.range(..).keys().await?, [(1, 8)]);
        assert_eq!(rows(&client, "likes/.index/").await?.len(), 1);
        assert_eq!(rows(&client, "users/.index/").await?.len(), 2);
        Ok(())
    });
}

#[test]
fn a_cascade_that_fails_has_deleted_nothing() {
    on_one_node(|client| async move {
        let table = Table::<u64, Option<u64>>::new(&client, "t")?.version(1);
        let by_value = table.index("value", |value| *value)?;
        table.insert_many((0..4100_u64).map(|id| (id, (id > 0).then_some(id)))).await?;
        client.put(table.stored_key(&2), "damaged").await?;

        let refused = client.transact(async |tx| {
            assert_invalid(table.range(..).delete_in(tx).await, "give it a `limit`");
            assert_invalid(by_value.range(..Some(2)).delete_in(tx).await, "have `None`");
            assert_undecodable(by_value.range(Some(1)..Some(4)).delete_in(tx).await, "the row 2");
            table.range(..).count_in(tx).await
        });
        assert_eq!(refused.await?, 4100);

        // The entry of the damaged row stays behind, and must not be counted.
        let most = client.transact(async |tx| table.range(..).limit(4000).delete_in(tx).await);
        assert_eq!(most.await?, 4000);
        assert_eq!(by_value.range(..).count().await?, 100);

        let newer = Table::<u64, Option<u64>>::new(&client, "t")?.version(2);
        newer.upgrade(|_, value| Ok(value)).await?;
        let outdated = client.transact(async |tx| table.range(..).delete_in(tx).await);
        assert_eq!(cause(outdated.await), Some(SchemaError::Outdated));
        assert_eq!(client.transact(async |tx| newer.range(..).delete_in(tx).await).await?, 100);
        Ok(())
    });
}
