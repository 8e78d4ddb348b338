//! The calls with which a service changes single rows, and those that undo changes.

use futures::future::try_join_all;
use kontiki::testing::Cluster;
use kontiki::{ErrorKind, Ttl};
use kontiki_recipes::{Table, UniqueViolation};
use tokio::time::sleep;

use super::index::{Schema, schema, swap, user};
use super::table::keys;
use super::versions::on_one_node;
use super::{SECOND, TTL, assert_fails, assert_invalid};

#[test]
fn insert_update_and_put_if_lose_no_concurrent_write() {
    on_one_node(|client| async move {
        for table in [
            Table::<u64, u64>::new(&client, "plain")?.plain(),
            Table::new(&client, "versioned")?.version(1),
        ] {
            assert_eq!(table.update(&1, |n| *n += 1).await?, None);
            let (first, second) = tokio::join!(table.insert(&1, &0), table.insert(&1, &0));
            assert_ne!(first.is_ok(), second.is_ok());
            assert_fails(first.and(second), ErrorKind::ConditionFailed, "already exists");

            let (_, outdated) = table.get_versioned(&1).await?.ok_or("the row exists")?;
            let mut counts = try_join_all((0..5).map(|_| table.update(&1, |n| *n += 1))).await?;
            counts.sort();
            assert_eq!(counts, [1, 2, 3, 4, 5].map(Some));
            assert_fails(
                table.put_if(&1, outdated, &9).await,
                ErrorKind::ConditionFailed,
                "read it again",
            );

            let (_, current) = table.get_versioned(&1).await?.ok_or("the row exists")?;
            let next = table.put_if(&1, current, &9).await?;
            assert_eq!(table.get_versioned(&1).await?, Some((9, next)));
            table.delete(&1).await?;
            assert_fails(table.put_if(&1, next, &9).await, ErrorKind::ConditionFailed, "is absent");
        }

        let Schema { users, by_mail, .. } = schema(&client)?;
        users.insert(&1, &user("a", 1)).await?;
        assert!(UniqueViolation::of(&users.insert(&2, &user("a", 1)).await.unwrap_err()).is_some());
        users.update(&1, |user| user.mail = "b".into()).await?;
        assert_eq!(
            (by_mail.get("a").await?, by_mail.get("b").await?),
            (None, Some((1, user("b", 1))))
        );
        Ok(())
    });
}

#[test]
fn a_touch_extends_a_ttl_that_update_and_put_if_keep() {
    Cluster::builder().nodes(1).boundaries(["versioned/.schema"]).run(|cluster| async move {
        let client = cluster.client().await?;
        for table in [
            Table::<u64, u64>::new(&client, "plain")?.plain(),
            Table::new(&client, "versioned")?.version(1),
        ] {
            table.put_for(TTL, &1, &1).await?;
            assert!(table.touch(&1, 3 * TTL).await?);
            sleep(2 * TTL).await;
            assert_eq!(table.update(&1, |n| *n += 1).await?, Some(2));
            let (_, version) = table.get_versioned(&1).await?.ok_or("the row exists")?;
            table.put_if(&1, version, &3).await?;
            sleep(2 * TTL).await;
            assert_eq!((table.touch(&1, TTL).await?, table.get(&1).await?), (false, None));
        }
        Ok(())
    });
}

#[test]
fn keys_may_have_borrowed_parts() {
    on_one_node(|client| async move {
        let orders = Table::<(String, u64, Vec<u8>), String>::new(&client, "orders")?.version(1);
        let by_item = orders.index("item", |item| (item.len(), item.clone()))?;
        let owned = ("anna".to_owned(), 7, vec![1]);
        let name = owned.0.as_str();

        orders.put(&(name, 7, &[1_u8][..]), &"tea".to_owned()).await?;
        assert!(
            orders.get(&owned).await?.is_some()
                && orders.get(&(&owned.0, 7, &owned.2)).await?.is_some()
        );
        assert_eq!(orders.range((name, 7, &owned.2)..).count().await?, 1);
        assert_eq!(orders.range(..).after(&owned).count().await?, 0);
        for query in [
            orders.prefix(name),
            orders.prefix(&owned.0),
            orders.prefix((name,)),
            orders.prefix((name, 7)),
            orders.prefix(&owned),
        ] {
            assert_eq!(query.count().await?, 1);
        }
        assert_eq!(by_item.prefix(3).count().await?, 1);
        assert_eq!(by_item.find(&(3, "tea")).count().await?, 1);
        assert_eq!(by_item.range((3, "a")..(3, "t")).count().await?, 0);
        Ok(())
    });
}

#[test]
fn a_mirror_waits_for_the_writes_of_a_token() {
    Cluster::builder().boundaries(["t/.rows/\x15\x02", "u"]).run(|cluster| async move {
        let client = cluster.client().await?;
        let table = Table::<u64, u64>::new(&client, "t")?.version(1);
        let mirror = table.mirror().await?;
        for round in 0..8 {
            table.put(&(round % 4), &round).await?;
            if round >= 4 {
                // The token is now ahead of the table's partitions.
                client.put("unrelated", "").await?;
            }
            let began = cluster.now();
            mirror.wait_for(&client.token()).await?;
            assert_eq!(mirror.get(&(round % 4))?, Some(round));
            assert!(cluster.now() - began < SECOND / 10, "{:?}", cluster.now() - began);
        }
        Ok(())
    });
}

#[test]
fn a_revert_goes_through_the_indexes_and_names_duplicates() {
    on_one_node(|client| async move {
        let Schema { users, by_mail, by_age } = schema(&client)?;
        for (id, mail) in (1..).zip(["a", "b", "c", "d", "e"]) {
            users.put(&id, &user(mail, 1)).await?;
        }
        let before = users.range(..).fetch().await?;
        let good = client.put("good", "").await?;

        client.transact(async |tx| swap(tx, &users, 1, 2).await).await?;
        users.range(3..5).delete().await?;
        users.put(&9, &user("c", 2)).await?;
        let error = users.range(..).revert_to(good).await.unwrap_err();
        assert_eq!(UniqueViolation::of(&error).map(UniqueViolation::index), Some("mail"));
        for words in ["the row 3 of", "as the row 9 of", "not reverted: 1", "3 rows were reverted"]
        {
            assert!(error.message().contains(words), "{error}");
        }
        assert_eq!(keys(by_mail.range(..)).await?, [1, 2, 9, 4, 5]);

        users.delete(&9).await?;
        assert_eq!(
            (by_age.find(&1).revert_to(good).await?, users.range(..).fetch().await?),
            (1, before)
        );
        assert_eq!((by_mail.check().await?, by_age.check().await?), (vec![], vec![]));

        let is_rehearsed = std::sync::atomic::AtomicBool::new(false);
        let interrupted = users.upgrade(|id, user| {
            let stops = *id == 5 && is_rehearsed.swap(true, std::sync::atomic::Ordering::Relaxed);
            if stops { Err("interrupted".into()) } else { Ok(user) }
        });
        assert_invalid(interrupted.await, "interrupted");
        let midway = client.put("midway", "").await?;
        users.upgrade(|_, user| Ok(user)).await?;
        for version in [good, midway] {
            assert_invalid(users.range(..).revert_to(version).await, "was upgraded to version 1");
        }
        Ok(())
    });
}

#[test]
fn a_revert_revives_no_expired_row() {
    on_one_node(|client| async move {
        let table = Table::<u64, u64>::new(&client, "t")?.version(1);
        table.put_for(TTL, &1, &1).await?;
        table.put_for(100 * TTL, &2, &2).await?;
        let good = client.put("good", "").await?;
        table.update(&2, |n| *n = 0).await?;
        sleep(2 * TTL).await;

        assert_eq!(
            (table.range(..).revert_to(good).await?, table.range(..).fetch().await?),
            (1, vec![(2, 2)])
        );
        assert!(matches!(client.ttl(table.stored_key(&2)).await?, Some(Ttl::Remaining(_))));
        Ok(())
    });
}
