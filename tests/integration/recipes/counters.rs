//! Rows that are counters.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use futures::future::try_join_all;
use kontiki::testing::Cluster;
use kontiki::{AddRefusal, Client, Error, Increment, Ttl};
use kontiki_recipes::{Codec, CodecError, SchemaError, Table};
use tokio::time::sleep;

use super::versions::{cause, on_one_node};
use super::{SECOND, TTL, rows, until_rows};

struct BigEndian;

impl Codec<i64> for BigEndian {
    fn encode(&self, value: &i64) -> Result<Vec<u8>, CodecError> {
        Ok(value.to_be_bytes().into())
    }

    fn decode(&self, bytes: &[u8]) -> Result<i64, CodecError> {
        Ok(i64::from_be_bytes(bytes.try_into()?))
    }
}

fn counters(client: &Client, version: u32) -> Result<Table<u64, i64>, Error> {
    Ok(Table::new(client, "t")?.version(version))
}

fn refusal<T>(result: Result<T, Error>) -> Option<AddRefusal> {
    Some(result.err()?.refused_add()?.reason)
}

#[test]
fn every_kind_of_table_adds_alike() {
    on_one_node(|client| async move {
        let indexed = Table::<u64, i64>::new(&client, "indexed")?.version(1);
        let by_score = indexed.index("score", |score| *score)?;
        for table in [
            counters(&client, 1)?,
            Table::new(&client, "plain")?.plain(),
            Table::with_codec(&client, "binary", BigEndian)?.version(1),
            indexed,
        ] {
            let mut sums = try_join_all((0..5).map(|_| table.add(&1, 2))).await?;
            sums.sort();
            assert_eq!(sums, [2, 4, 6, 8, 10]);

            let added = client.transact(async |tx| {
                table.add_in(tx, &1, -3).await?;
                table.add_in(tx, &1, -4).await?;
                table.get_in(tx, &1).await
            });
            assert_eq!(added.await?, Some(3));

            let too_much = Increment::by(-4).at_least(0);
            let refused = client.transact(async |tx| {
                table.add_in(tx, &3, 1).await?;
                table.add_in(tx, &1, too_much).await
            });
            assert_eq!(refusal(refused.await), Some(AddRefusal::OutOfBounds));
            assert_eq!(refusal(table.add(&1, too_much).await), Some(AddRefusal::OutOfBounds));
            assert_eq!(refusal(table.add(&1, i64::MAX).await), Some(AddRefusal::Overflow));

            // Only the add that creates a row gives it a TTL.
            table.add(&1, Increment::by(0).ttl(TTL)).await?;
            table.add(&2, Increment::by(1).ttl(TTL)).await?;
            assert_eq!(table.add(&2, Increment::by(1).ttl(100 * TTL)).await?, 2);
            assert_eq!(client.ttl(table.stored_key(&1)).await?, Some(Ttl::Unlimited));
            sleep(TTL + 2 * SECOND).await;
            assert_eq!(table.range(..).fetch().await?, [(1, 3)]);
        }

        assert_eq!(by_score.find(&3).keys().await?, [1]);
        until_rows(&client, "indexed/.index/", 1).await?;
        Ok(())
    });
}

#[test]
fn concurrent_transactions_add_without_a_conflict() {
    on_one_node(|client| async move {
        let table = counters(&client, 1)?;
        table.add(&1, 0).await?;

        let runs = AtomicU32::new(0);
        let add = || {
            client.transact(async |tx| {
                runs.fetch_add(1, Relaxed);
                table.add_in(tx, &1, 1).await
            })
        };
        try_join_all((0..20).map(|_| add())).await?;
        assert_eq!((table.get(&1).await?, runs.load(Relaxed)), (Some(20), 20));
        Ok(())
    });
}

#[test]
fn an_add_closes_an_index_that_it_lacks_and_an_upgrade_shuts_it_out() {
    Cluster::builder().nodes(1).boundaries(["t/.schema"]).run(|cluster| async move {
        let client = cluster.client().await?;
        let new = counters(&client, 2)?;
        let by_score = new.index("score", |score| *score)?;
        new.add(&0, 1).await?;

        let old = counters(&client, 1)?;
        assert_eq!(old.add(&1, 1).await?, 1);
        assert_eq!(cause(by_score.range(..).keys().await), Some(SchemaError::UnfinishedIndex));

        // The busy handle soon relies on a witness instead of the record.
        let mut sum = 1;
        while rows(&client, "t/.schema-witness/").await?.is_empty() || sum < 30 {
            sum = old.add(&1, 1).await?;
        }
        let add_until_refused = async {
            loop {
                match old.add(&1, 1).await {
                    Ok(next) => assert_eq!(next, std::mem::replace(&mut sum, next) + 1),
                    refused => return cause(refused),
                }
            }
        };
        let (refused, upgraded) = tokio::join!(add_until_refused, new.upgrade(|_, sum| Ok(sum)));
        upgraded?;
        assert_eq!(refused, Some(SchemaError::Outdated));
        assert_eq!(by_score.range(..).fetch().await?, [(0, 1), (1, sum)]);

        let outdated = client.transact(async |tx| old.add_in(tx, &1, 1).await);
        assert_eq!(cause(outdated.await), Some(SchemaError::Outdated));
        Ok(())
    });
}
