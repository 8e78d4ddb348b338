//! Tables without indexes: keys, ranges, codecs, TTLs, watches and mirrors.

use std::ops::Bound;

use futures::StreamExt as _;
use kontiki::admin::{NamespaceChange, QuotaChange};
use kontiki::testing::{Cluster, Machine};
use kontiki::{Error, ErrorKind};
use kontiki_recipes::{
    Codec, CodecError, Query, Table, TableEvent, TableNeedsVersion, TableStream, TableUpdate,
    UndecodableRow,
};
use tokio::time::sleep;

use super::{SECOND, TTL, assert_invalid, assert_undecodable, rows};

pub(crate) async fn keys<K: 'static, V: 'static, Order>(
    query: Query<K, V, Order>,
) -> Result<Vec<K>, Error> {
    Ok(query.fetch().await?.into_iter().map(|(key, _)| key).collect())
}

/// Waits for an update that has events.
async fn changes(
    watch: &mut TableStream<TableUpdate<u64, u64>>,
) -> Result<TableUpdate<u64, u64>, Error> {
    loop {
        let update = watch.next().await.expect("a watch ends only after an error")?;
        if !update.events.is_empty() {
            return Ok(update);
        }
    }
}

#[test]
fn ranges_follow_the_order_of_typed_keys() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let squares = Table::<i64, i64>::new(&client, "squares")?.plain();
        for key in [10, -300, 9, 255, 256, -1] {
            squares.put(&key, &(key * key)).await?;
        }
        client.split_at(squares.stored_key(&10)).await?;
        assert_eq!((squares.get(&9).await?, squares.get(&8).await?), (Some(81), None));
        assert_eq!(keys(squares.range(..)).await?, [-300, -1, 9, 10, 255, 256]);
        assert_eq!(keys(squares.range(-1..255)).await?, [-1, 9, 10]);
        assert_eq!(keys(squares.range(..=255).reverse().limit(3)).await?, [255, 10, 9]);
        assert_eq!(keys(squares.range((Bound::Excluded(255), Bound::Unbounded))).await?, [256]);
        assert!(keys(squares.range((Bound::Included(10), Bound::Included(-1)))).await?.is_empty());
        assert_eq!((squares.delete(&9).await?, squares.delete(&9).await?), (true, false));

        let seen = client.transact(async |tx| {
            squares.put_in(tx, &2, &4).await?;
            assert!(squares.delete_in(tx, &10).await?);
            assert_eq!(squares.get_in(tx, &2).await?, Some(4));
            squares.range(-1..100).fetch_in(tx).await
        });
        assert_eq!(seen.await?, [(-1, 1), (2, 4)]);
        assert_eq!(keys(squares.range(-1..100)).await?, [-1, 2]);

        let orders = Table::<(String, u64), ()>::new(&client, "orders")?.version(1);
        for (customer, number) in [("ann", 10), ("ann", 9), ("anna", 1), ("ann\0", 2)] {
            orders.put(&(customer.to_owned(), number), &()).await?;
        }
        assert_eq!(
            keys(orders.prefix("ann")).await?,
            [("ann".to_owned(), 9), ("ann".to_owned(), 10)]
        );
        assert_eq!(orders.mirror().await?.prefix("ann")?, orders.prefix("ann").fetch().await?);
        Ok(())
    });
}

#[test]
fn names_cannot_overlap() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let open =
            |name: &str| Table::<u64, String>::new(&client, name).map(TableNeedsVersion::plain);
        assert_invalid(open(""), "the table name is empty");
        assert_invalid(open("a/.rows/b"), "contains `/.`");
        assert_invalid(open(&"a".repeat(1025)), "is 1025, the limit is 1024");
        let names = ["a", "a/", "a/b", "ab"];
        for name in names {
            open(name)?.put(&1, &name.to_owned()).await?;
        }
        for name in names {
            assert_eq!(open(name)?.range(..).fetch().await?, [(1, name.to_owned())]);
        }
        Ok(())
    });
}

#[test]
fn a_row_that_does_not_decode_is_an_error_that_names_its_key() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let rates = Table::<String, f64>::new(&client, "rates")?.version(1);
        assert_invalid(
            rates.put("nan", &f64::NAN).await,
            r#"the row "nan" of the table `rates` cannot be encoded"#,
        );
        rates.put("good", &1.5).await?;
        client.put(rates.stored_key("bad"), "fast").await?;
        client.put("rates/.rows/plain", "1").await?;

        let says = r#"the row "bad" of the table `rates` cannot be decoded"#;
        assert_undecodable(rates.get("bad").await, says);
        assert_undecodable(rates.range(..).fetch().await, says);
        let error = rates.get("bad").await.unwrap_err();
        assert_eq!(
            UndecodableRow::of(&error).map(UndecodableRow::stored_key),
            Some(&rates.stored_key("bad").into())
        );
        let streamed: Vec<_> = rates.range(..).stream().collect().await;
        let [bad, good, plain] = streamed.try_into().expect("three rows");
        assert_undecodable(bad, says);
        assert_eq!(good?, ("good".to_owned(), 1.5));
        assert_undecodable(plain, "rates/.rows/plain");
        let mirror = rates.mirror().await?;
        assert_undecodable(mirror.get("bad"), says);
        assert_eq!(mirror.get("good")?, Some(1.5));
        Ok(())
    });
}

/// A codec that stores bytes unchanged.
pub(crate) struct Plain;

impl Codec<Vec<u8>> for Plain {
    fn encode(&self, value: &Vec<u8>) -> Result<Vec<u8>, CodecError> {
        Ok(value.clone())
    }

    fn decode(&self, bytes: &[u8]) -> Result<Vec<u8>, CodecError> {
        Ok(bytes.to_vec())
    }
}

#[test]
fn the_stored_bytes_never_change() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let users = Table::<u64, (String, u8)>::new(&client, "users")?.version(1);
        users.unique_index("name", |user| user.0.clone())?;
        users.index("age", |user| user.1)?;
        users.put(&7, &("anna".to_owned(), 30)).await?;
        Table::<(String, i32), _>::with_codec(&client, "raw", Plain)?.plain().put(&("k".to_owned(), -1), &vec![0, 255]).await?;
        let golden: [(&[u8], &[u8]); 5] = [
            (b"raw/.rows/\x02k\x00\x13\xfe", b"\x00\xff"),
            (b"users/.index/age/\x15\x1e\x15\x07", b"\x15\x07"),
            (b"users/.index/name/\x02anna\x00", b"\x15\x07"),
            (b"users/.rows/\x15\x07", br#"["anna",30]"#),
            (
                b"users/.schema",
                concat!(
                    r#"{"min_version":0,"version":1,"indexes":{"age":{"unique":false,"finished":true},"#,
                    r#""name":{"unique":true,"finished":true}}}"#,
                    "\t"
                )
                .as_bytes(),
            ),
        ];
        let stored = rows(&client, "").await?;
        assert_eq!(stored.iter().map(|row| (&row.key[..], &row.value[..])).collect::<Vec<_>>(), golden);
        Ok(())
    });
}

#[test]
fn a_watch_delivers_rows_changes_and_expiry_and_resumes() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let table = Table::<u64, u64>::new(&client, "t")?.version(1);
        table.put(&1, &10).await?;
        let mut watch = table.watch();
        let first = changes(&mut watch).await?;
        assert!(
            first.restarts
                && matches!(first.events[..], [Ok(TableEvent { key: 1, value: Some(10), .. })]),
            "{first:?}"
        );
        client.put(table.stored_key(&2), "two").await?;
        let mut bad = changes(&mut watch).await?;
        assert_undecodable(bad.events.remove(0), "the row 2 of");

        table.put_for(TTL, &1, &11).await?;
        assert!(matches!(
            changes(&mut watch).await?.events[..],
            [Ok(TableEvent { key: 1, value: Some(11), .. })]
        ));
        let mut watch = table.watch_with(|options| options.after(bad.mark).with_previous());
        assert!(matches!(
            changes(&mut watch).await?.events[..],
            [Ok(TableEvent { previous: Some(Ok(10)), .. })]
        ));
        assert!(matches!(
            changes(&mut watch).await?.events[..],
            [Ok(TableEvent { key: 1, value: None, expired: true, .. })]
        ));

        client.transact(async |tx| table.put_for_in(tx, TTL, &3, &30).await).await?;
        assert!(matches!(
            changes(&mut watch).await?.events[..],
            [Ok(TableEvent { key: 3, value: Some(30), .. })]
        ));
        table.put_keeping_ttl(&3, &31).await?;
        assert!(matches!(
            changes(&mut watch).await?.events[..],
            [Ok(TableEvent { value: Some(31), .. })]
        ));
        client.transact(async |tx| table.put_keeping_ttl_in(tx, &3, &32).await).await?;
        assert!(matches!(
            changes(&mut watch).await?.events[..],
            [Ok(TableEvent { value: Some(32), .. })]
        ));
        assert!(matches!(
            changes(&mut watch).await?.events[..],
            [Ok(TableEvent { key: 3, expired: true, .. })]
        ));
        Ok(())
    });
}

#[test]
fn a_mirror_shows_whole_transactions_and_outlasts_the_retained_history() {
    Cluster::builder().configure(|node| node.retention(std::time::Duration::from_secs(3))).run(
        |cluster| async move {
            let client = cluster.client().await?;
            let table = Table::<u64, i64>::new(&client, "t")?.version(1);
            client.split_at(table.stored_key(&2)).await?;
            let mut mirror = table.mirror().await?;
            for amount in 1..=5 {
                let write = client.transact(async |tx| {
                    table.put_in(tx, &1, &amount).await?;
                    table.put_in(tx, &2, &-amount).await
                });
                let (written, seen) = tokio::join!(write, async {
                    mirror.changed().await.and_then(|()| mirror.range(..))
                });
                assert_eq!(written.and(seen)?, [(1, amount), (2, -amount)]);
            }

            cluster.isolate(Machine::Test).await?;
            let meanwhile = cluster.on(1, |node| async move {
                let table = Table::<u64, i64>::new(&node.client(), "t")?.version(1);
                table.delete(&1).await?;
                for second in 1..=20 {
                    sleep(SECOND).await;
                    table.put(&0, &second).await?;
                }
                Ok::<_, Error>(())
            });
            meanwhile.await??;
            assert!(mirror.get(&1)? == Some(5) && mirror.age() >= 20 * SECOND);
            cluster.heal().await;
            mirror.changed().await?;
            assert_eq!(mirror.range(..)?, [(0, 20), (2, -5)]);
            Ok(())
        },
    );
}

#[test]
fn the_mirror_of_a_deleted_namespace_returns_an_error() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let table = Table::<u64, u64>::new(
            &client.create_namespace("shop", QuotaChange::default()).await?,
            "t",
        )?
        .version(1);
        table.put(&1, &1).await?;
        let mut mirror = table.mirror().await?;
        client
            .change_namespace(NamespaceChange::Delete { name: "shop".to_owned(), now: false })
            .await?;
        assert_eq!(mirror.changed().await.unwrap_err().kind(), ErrorKind::NoNamespace);
        assert_eq!(mirror.get(&1).unwrap_err().kind(), ErrorKind::NoNamespace);
        Ok(())
    });
}
