//! A mistake in the application's callback fails one job, row, value or transaction, and nothing
//! else.

use std::cell::Cell;

use kontiki::{Client, Error, WriteBatch};
use kontiki_recipes::{Lock, MismatchKind, Queue, Table, Watched};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::versions::on_one_node;
use super::{SECOND, assert_invalid, assert_undecodable, rows, until_rows};

const PANICKED: &str = "the application's code panicked: zero";
const OUTSIDE: &str = "outside of the transaction; write through it instead";

/// Panics for 0. It bypasses the panic hook, with which the simulator fails a run.
fn positive(number: u64) -> u64 {
    if number == 0 { std::panic::resume_unwind(Box::new("zero")) } else { number }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(from = "u64")]
struct Positive(u64);

impl From<u64> for Positive {
    fn from(number: u64) -> Self {
        Self(positive(number))
    }
}

#[test]
fn a_panicking_job_becomes_a_dead_letter() {
    on_one_node(|client| async move {
        let queue = Queue::new(&client, "q").attempts(2).skip_dead_jobs();
        queue.push("a", "").await?;
        queue.push("a", "good").await?;
        let work = queue.work(1, async |job| {
            Ok(WriteBatch::new().put("done", positive(job.body.len() as u64).to_string()))
        });
        tokio::select! {
            ended = work => panic!("{ended:?}"),
            done = until_rows(&client, "done", 1) => done?,
        };
        let dead = queue.dead_letters(9).await?;
        assert!(
            matches!(&dead[..], [letter] if letter.error == PANICKED && letter.job.failures == 2),
            "{dead:?}"
        );
        Ok(())
    });
}

#[test]
fn a_row_that_makes_code_panic_is_named_and_can_be_deleted() {
    on_one_node(|client| async move {
        let table = Table::<u64, u64>::new(&client, "t")?.version(1);
        let by_n = table.index("n", |n| positive(*n))?;
        assert_invalid(
            table.put(&1, &0).await,
            "the row 1 of the table `t` has no value for the index `n`",
        );
        client.put(table.stored_key(&1), "0").await?;
        assert_eq!(by_n.check().await?[0].kind, MismatchKind::Invalid);
        assert_invalid(
            table.upgrade(|_, n| Ok(positive(n))).await,
            &format!("cannot be upgraded: {PANICKED}"),
        );
        assert_undecodable(
            Table::<u64, Positive>::new(&client, "t")?.version(1).get(&1).await,
            PANICKED,
        );
        assert!(table.delete(&1).await?);
        Ok(())
    });
}

#[test]
fn a_watched_value_outlives_a_panicking_parser() {
    on_one_node(|client| async move {
        let mut watched = Watched::or_insert(&client, "n", &Positive(1)).await?;
        client.put("n", "0").await?;
        assert!(timeout(SECOND, watched.changed()).await.is_err());
        assert_undecodable(watched.problem().map_or(Ok(()), Err), PANICKED);
        client.put("n", "2").await?;
        assert_eq!(watched.changed().await?.0, 2);
        Ok(())
    });
}

#[test]
fn a_put_in_place_of_put_in_fails_the_transaction_even_if_its_error_is_ignored() {
    on_one_node(|client| async move {
        for table in [
            Table::<u64, u64>::new(&client, "plain")?.plain(),
            Table::new(&client, "versioned")?.version(1),
        ] {
            for swallows in [false, true] {
                table.put(&2, &0).await?;
                let transfer = client.transact(async |tx| {
                    table.put_in(tx, &1, &90).await?;
                    let credited = table.put(&2, &10).await;
                    if swallows { Ok(()) } else { credited }
                });
                assert_invalid(transfer.await, OUTSIDE);
                assert_eq!(table.range(..).fetch().await?, [(2, 0)]);
            }
        }
        Ok(())
    });
}

/// Changes the key `k/0` in one of five ways.
async fn change(client: &Client, way: usize) -> Result<(), Error> {
    match way {
        0 => client.put("k/0", "new").await.map(drop),
        1 => client.delete_prefix("k/").await.map(drop),
        2 => client.update("k/0", |_| Ok(Some("new"))).await.map(drop),
        3 => client.with_timeout(9 * SECOND).delete("k/0").await.map(drop),
        _ => {
            let never = WriteBatch::new().if_absent("k/0");
            client.write_or_else(never, WriteBatch::new().delete("k/0")).await.map(drop)
        }
    }
}

#[test]
fn each_kind_of_write_in_a_closure_is_refused_unless_it_is_deliberate() {
    on_one_node(|client| async move {
        for way in 0..5 {
            let version = client.put("k/0", "old").await?;
            let is_unchanged = async || {
                Ok::<_, Error>(client.get("k/0").await?.is_some_and(|row| row.version == version))
            };

            assert_invalid(client.transact(async |_| change(&client, way).await).await, OUTSIDE);
            assert!(is_unchanged().await?, "{way}");

            // The word of the outer closure does not cover a mistake of the inner one.
            let nested = client.transact(async |tx| {
                tx.outside(client.transact(async |_| change(&client, way).await)).await
            });
            assert_invalid(nested.await, "tried to write `k/");
            assert!(is_unchanged().await?, "{way}");

            client.transact(async |tx| tx.outside(change(&client, way)).await).await?;
            assert!(!is_unchanged().await?, "{way}");
        }
        Ok(())
    });
}

#[test]
fn a_deliberate_write_is_repeated_in_each_run_and_outlives_a_failure() {
    on_one_node(|client| async move {
        let runs = Cell::new(0);
        let failed = client.transact(async |tx| {
            tx.batch_get(["busy", "user"]).await?;
            tx.outside(client.add("attempts", 1)).await?;
            if runs.replace(runs.get() + 1) == 0 {
                let other = client.clone();
                tokio::spawn(async move { other.put("busy", "").await }).await.unwrap()?;
            }
            tx.put("session", "");
            Err::<(), _>(Error::other("wrong password"))
        });
        assert!(failed.await.is_err_and(|error| error.message().contains("wrong password")));
        assert_eq!((client.add("attempts", 0).await?, client.get("session").await?), (2, None));
        Ok(())
    });
}

#[test]
fn a_closure_may_use_leases_and_locks() {
    on_one_node(|client| async move {
        let lock = Lock::new(&client, "l");
        let used = client.transact(async |tx| {
            let lease = client.lease("k", SECOND).await?;
            tokio::time::sleep(2 * SECOND).await;
            assert!(!lease.is_in_doubt());
            lease.end().await?;

            drop(lock.acquire().await?);
            lock.acquire().await?.release().await?;
            tx.put("done", "");
            Ok(())
        });
        used.await?;
        assert_eq!(rows(&client, "l/").await?.len(), 0);
        assert!(client.get("done").await?.is_some());
        Ok(())
    });
}
