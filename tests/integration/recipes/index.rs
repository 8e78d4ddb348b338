//! Indexes: lookups, uniqueness, misuse, repair, and large tables.

use futures::future::join_all;
use kontiki::admin::NamespaceChange;
use kontiki::testing::Cluster;
use kontiki::{Client, Error, ErrorKind, Transaction, WriteBatch, limits};
use kontiki_recipes::{Index, MismatchKind, Table, UniqueIndex, UniqueViolation};
use serde::{Deserialize, Serialize};

use super::table::{Plain, keys};
use super::{assert_invalid, assert_undecodable, rows};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct User {
    pub(crate) mail: String,
    pub(crate) age: u8,
}

pub(crate) fn user(mail: &str, age: u8) -> User {
    User { mail: mail.to_owned(), age }
}

pub(crate) struct Schema {
    pub(crate) users: Table<u64, User>,
    pub(crate) by_mail: UniqueIndex<String, u64, User>,
    pub(crate) by_age: Index<u8, u64, User>,
}

pub(crate) fn schema(client: &Client) -> Result<Schema, Error> {
    let users = Table::<u64, User>::new(client, "users")?.version(1);
    Ok(Schema {
        by_mail: users.unique_index("mail", |user| user.mail.clone())?,
        by_age: users.index("age", |user| user.age)?,
        users,
    })
}

/// Exchanges two rows, and with them their unique values.
pub(crate) async fn swap(
    tx: &mut Transaction,
    users: &Table<u64, User>,
    a: u64,
    b: u64,
) -> Result<(), Error> {
    let (Some(first), Some(second)) = (users.get_in(tx, &a).await?, users.get_in(tx, &b).await?)
    else {
        return Ok(());
    };
    users.delete_in(tx, &a).await?;
    users.put_in(tx, &b, &first).await?;
    users.put_in(tx, &a, &second).await
}

#[test]
fn lookups_follow_puts_and_deletes_in_a_spawned_task() {
    Cluster::builder().boundaries(["users/.index/mail/", "users/.rows/"]).run(
        |cluster| async move {
            let client = cluster.client().await?;
            // `spawn` requires all these futures to be `Send`.
            let task = tokio::spawn(async move {
                let Schema { users, by_mail, by_age } = schema(&client)?;
                for (id, mail, age) in [(1, "c", 30), (2, "b", 9), (3, "a", 30), (4, "d", 31)] {
                    users.put(&id, &user(mail, age)).await?;
                }
                assert_eq!(by_mail.get("b").await?, Some((2, user("b", 9))));
                assert_eq!(keys(by_age.find(&30)).await?, [1, 3]);
                assert_eq!(keys(by_age.range(..=30).reverse().limit(2)).await?, [3, 1]);
                assert_eq!(keys(by_mail.range("b"..)).await?, [2, 1, 4]);
                let first = by_age.find(&30).page(1, None).await?;
                assert_eq!(by_age.find(&30).page(1, first.next).await?.rows, [(3, user("a", 30))]);
                assert_eq!(keys(users.range(..).after(2)).await?, [3, 4]);

                // This write does not touch the partition of the index by age.
                users.put(&2, &user("e", 9)).await?;
                assert_eq!(
                    by_age.find(&9).stream().next().await.transpose()?,
                    Some((2, user("e", 9)))
                );
                assert_eq!(by_mail.get("b").await?, None);

                let seen = client.transact(async |tx| {
                    users.delete_in(tx, &1).await?;
                    users.put_in(tx, &5, &user("c", 30)).await?;
                    assert_eq!(by_mail.get_in(tx, "c").await?, Some((5, user("c", 30))));
                    by_age.find(&30).fetch_in(tx).await
                });
                assert_eq!(seen.await?, [(3, user("a", 30)), (5, user("c", 30))]);
                assert_eq!((by_mail.check().await?, by_age.rebuild().await?), (vec![], 0));
                let mut mirror = users.mirror().await?;
                for id in 2..=5 {
                    assert!(users.delete(&id).await?);
                    mirror.changed().await?;
                    assert_eq!((users.get(&id).await?, mirror.get(&id)?), (None, None));
                }
                rows(&client, "").await
            });
            assert!(task.await??.iter().all(|row| row.key == "users/.schema"));
            Ok(())
        },
    );
}

#[test]
fn a_unique_value_has_one_owner_and_can_be_swapped() {
    Cluster::builder().boundaries(["users/.rows/"]).run(|cluster| async move {
        let client = cluster.client().await?;
        let Schema { users, by_mail, .. } = &schema(&client)?;
        let race =
            join_all((10..18).map(|id| async move { users.put(&id, &user("same", 1)).await }))
                .await;
        let errors: Vec<_> =
            race.into_iter().filter_map(|result| Some(result.err()?.kind())).collect();
        assert_eq!(errors, [ErrorKind::ConditionFailed; 7]);

        users.put(&1, &user("a", 1)).await?;
        users.put(&2, &user("b", 2)).await?;
        let before = rows(&client, "").await?;
        let handled =
            client.transact(async |tx| Ok(users.put_in(tx, &1, &user("b", 3)).await)).await?;
        let says = "the row 1 of the table `users` has the same value in the unique index `mail` \
                    as the row 2";
        let error = handled.unwrap_err();
        assert!(error.message().contains(says), "{error}");
        assert_eq!(UniqueViolation::of(&error).map(UniqueViolation::index), Some("mail"));
        assert_eq!(
            rows(&client, "").await?,
            before,
            "a failed put leaves nothing in the transaction"
        );

        client.transact(async |tx| swap(tx, users, 1, 2).await).await?;
        assert_eq!(
            (by_mail.get("a").await?, by_mail.get("b").await?),
            (Some((2, user("a", 1))), Some((1, user("b", 2))))
        );
        Ok(())
    });
}

#[test]
fn several_writes_of_a_row_in_one_transaction_leave_only_the_last_entries() {
    Cluster::builder().boundaries(["users/.rows/"]).run(|cluster| async move {
        let client = cluster.client().await?;
        let Schema { users, by_mail, by_age } = schema(&client)?;
        users.put(&1, &user("a", 1)).await?;
        let written = client.transact(async |tx| {
            users.put_in(tx, &1, &user("b", 2)).await?;
            users.put_in(tx, &1, &user("c", 1)).await?;
            users.put_in(tx, &2, &user("b", 2)).await?;
            users.put_in(tx, &3, &user("a", 3)).await?;
            users.delete_in(tx, &3).await?;
            assert_eq!(
                users.put_in(tx, &3, &user("c", 3)).await.unwrap_err().kind(),
                ErrorKind::ConditionFailed
            );
            Ok(())
        });
        written.await?;
        assert_eq!(
            (keys(by_mail.range(..)).await?, keys(by_age.range(..)).await?),
            (vec![2, 1], vec![1, 2])
        );
        assert_eq!(rows(&client, "users/.index/").await?.len(), 4);
        Ok(())
    });
}

#[test]
fn indexes_can_be_read_before_the_first_write_and_after_their_namespace_replaces_another() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let unwritten = schema(&client)?.by_age;
        assert!(keys(unwritten.range(..)).await?.is_empty());
        assert_eq!((unwritten.check().await?, unwritten.rebuild().await?), (vec![], 0));

        let copy = schema(&client.create_namespace("copy", Default::default()).await?)?;
        copy.users.put(&1, &user("a", 1)).await?;
        let former = schema(&client.create_namespace("shop", Default::default()).await?)?;
        former.users.put(&2, &user("b", 2)).await?;
        let mut mirror = former.users.mirror().await?;
        client
            .change_namespace(NamespaceChange::Replace {
                name: "shop".to_owned(),
                with: "copy".to_owned(),
            })
            .await?;
        assert_eq!(mirror.changed().await.unwrap_err().kind(), ErrorKind::NoNamespace);

        // The last write to this namespace happened before it took over the name `shop`, so a
        // snapshot read at that write's version would be rejected.
        let Schema { users, by_age, .. } = schema(&client.namespace("shop").await?)?;
        assert_eq!((keys(by_age.range(..)).await?, by_age.check().await?), (vec![1], vec![]));
        assert_eq!(users.mirror().await?.range(..)?, [(1, user("a", 1))]);
        Ok(())
    });
}

#[test]
fn clones_share_indexes_and_wrong_declarations_are_rejected() {
    Cluster::builder().run(|cluster| async move {
        let users = Table::<u64, User>::new(&cluster.client().await?, "users")?.version(1);
        let early_clone = users.clone();
        let by_mail = users.index("mail", |user| user.mail.clone())?;
        assert_invalid(early_clone.unique_index("mail", |user| user.age), "is declared twice");
        assert_invalid(users.index("mail/2", |user| user.age), "contains `/`");
        assert_invalid(users.index("", |user| user.age), "the index name is empty");
        early_clone.put(&1, &user("a", 1)).await?;
        assert_eq!(keys(by_mail.find("a")).await?, [1]);
        assert_invalid(users.index("age", |user| user.age), "is declared after a write");
        assert_invalid(
            users.put(&2, &user(&"b".repeat(limits::KEY_BYTES_MAX), 1)).await,
            "index a shorter value",
        );
        assert_eq!(users.get(&2).await?, None);
        Ok(())
    });
}

#[test]
fn a_transaction_of_another_namespace_is_rejected() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let Schema { users, by_mail, by_age } =
            schema(&client.create_namespace("shop", Default::default()).await?)?;
        let calls = client.transact(async |tx| {
            let says = "use the same client for both";
            assert_invalid(users.get_in(tx, &1).await, says);
            assert_invalid(users.put_in(tx, &1, &user("a", 1)).await, says);
            assert_invalid(users.delete_in(tx, &1).await, says);
            assert_invalid(by_mail.get_in(tx, "a").await, says);
            assert_invalid(by_age.find(&1).fetch_in(tx).await, says);
            Ok(())
        });
        Ok(calls.await?)
    });
}

#[test]
fn a_row_can_have_any_number_of_index_values() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let posts = Table::<u64, (Option<u8>, Vec<(u8, u8)>)>::new(&client, "posts")?.version(1);
        let by_rank = posts.unique_multi_index("rank", |post| post.0)?;
        let by_tag = posts.multi_index("tag", |post| post.1.clone())?;
        posts.put(&1, &(None, vec![(1, 1), (1, 1), (2, 1)])).await?;
        posts.put(&2, &(None, vec![(1, 0)])).await?;
        assert_eq!(keys(by_tag.prefix(1)).await?, [2, 1]);
        posts.put(&1, &(Some(5), vec![(2, 1), (3, 1)])).await?;
        assert_eq!(
            (keys(by_tag.range(..)).await?, keys(by_rank.range(..)).await?),
            (vec![2, 1], vec![1])
        );
        assert_eq!(
            posts.put(&2, &(Some(5), vec![])).await.unwrap_err().kind(),
            ErrorKind::ConditionFailed
        );
        assert_eq!(rows(&client, "posts/.index/").await?.len(), 4);
        Ok(())
    });
}

#[test]
fn check_finds_and_rebuild_corrects_what_other_writers_left() {
    use MismatchKind::{Duplicate, Invalid, Missing, Stale};
    Cluster::builder().boundaries(["users/.rows/"]).run(|cluster| async move {
        let client = cluster.client().await?;
        let Schema { users, by_mail, .. } = schema(&client)?;
        let check = async || {
            by_mail
                .check()
                .await
                .map(|all| all.into_iter().map(|one| (one.kind, one.key)).collect::<Vec<_>>())
        };
        for (id, mail) in [(1, "a"), (2, "b"), (3, "c")] {
            users.put(&id, &user(mail, 1)).await?;
        }
        client.delete(users.stored_key(&1)).await?;
        client.put(users.stored_key(&2), r#"{"mail":"d","age":1}"#).await?;
        client.put(users.stored_key(&4), r#"{"mail":"c","age":1}"#).await?;
        client.put(users.stored_key(&5), "{").await?;
        client.put("users/.index/mail/damaged", vec![0xfe; limits::KEY_BYTES_MAX]).await?;
        let stale = [(Stale, Some(1)), (Stale, Some(2)), (Stale, None)];
        assert_eq!(
            check().await?,
            [stale, [(Invalid, Some(5)), (Missing, Some(2)), (Duplicate, Some(4))]].concat()
        );

        // A stale index entry returns no row, does not count towards a limit, and does not keep
        // another row from using its unique value.
        assert_eq!((by_mail.get("a").await?, by_mail.get("b").await?), (None, None));
        assert_eq!(keys(by_mail.range(..).limit(1)).await?, [3]);
        users.put(&6, &user("a", 1)).await?;

        assert_undecodable(
            by_mail.rebuild().await,
            "the row 5 of the table `users` cannot be decoded",
        );
        assert_eq!(check().await?, [(Invalid, Some(5)), (Duplicate, Some(4))]);
        users.put(&5, &user("e", 1)).await?;
        assert_eq!(by_mail.rebuild().await.unwrap_err().cause_kind(), ErrorKind::ConditionFailed);
        users.delete(&4).await?;
        assert_eq!(
            keys(by_mail.range(..)).await?,
            [6, 3, 2, 5],
            "deleting a duplicate keeps the owner's entry"
        );
        assert_eq!((by_mail.rebuild().await?, check().await?), (0, vec![]));
        Ok(())
    });
}

#[test]
fn many_rows_and_large_rows_are_read_in_pages() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let table = Table::<u64, _>::with_codec(&client, "t", Plain)?.version(1);
        let by_size = table.index("size", Vec::len)?;
        table.upgrade(|_, row| Ok(row)).await?;
        client
            .write(
                (0..1100)
                    .fold(WriteBatch::new(), |batch, id| batch.put(table.stored_key(&id), "x")),
            )
            .await?;
        assert_eq!(by_size.check().await?.len(), 1000);
        assert_eq!((by_size.rebuild().await?, by_size.rebuild().await?), (1100, 0));
        assert_eq!(keys(by_size.find(&1)).await?, Vec::from_iter(0..1100));
        assert_eq!(
            client.transact(async |tx| by_size.find(&1).fetch_in(tx).await).await?.len(),
            1100
        );

        // The stream keeps its snapshot while a row of its second page is deleted.
        let mut stream = by_size.find(&1).reverse().stream();
        for id in (0..1100).rev() {
            assert_eq!(stream.next().await.transpose()?, Some((id, b"x".to_vec())));
            if id == 1099 {
                table.delete(&0).await?;
            }
        }
        assert!(stream.next().await.is_none());

        // Together these rows exceed the limit of one batch get.
        for id in 2000..2005 {
            table.put(&id, &vec![0; limits::VALUE_BYTES_MAX]).await?;
        }
        assert_eq!(keys(by_size.range(2..)).await?, Vec::from_iter(2000..2005));
        assert_eq!(by_size.check().await?, []);
        Ok(())
    });
}
