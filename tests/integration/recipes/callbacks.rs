//! A mistake in the application's callback fails one job, row, value or transaction, and nothing
//! else.

use std::cell::Cell;

use kontiki::{ScanOptions, WriteBatch};
use kontiki_recipes::{MismatchKind, Queue, Table, Watched};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::versions::on_one_node;
use super::{SECOND, assert_invalid, assert_undecodable, rows, until_rows};

const PANICKED: &str = "the application's code panicked: zero";
const OUTSIDE: &str = "and then written to it outside of the transaction";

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
fn a_put_in_place_of_put_in_is_applied_once_and_named() {
    on_one_node(|client| async move {
        for table in [
            Table::<u64, u64>::new(&client, "plain")?.plain(),
            Table::new(&client, "versioned")?.version(1),
        ] {
            for swallows in [false, true] {
                table.put(&2, &0).await?;
                let transfer = client.transact(async |tx| {
                    let had = table.get_in(tx, &2).await?.unwrap();
                    table.put_in(tx, &1, &90).await?;
                    let credited = table.put(&2, &(had + 10)).await;
                    if swallows { Ok(()) } else { credited }
                });
                assert_invalid(transfer.await, OUTSIDE);
                assert_eq!(table.range(..).fetch().await?, [(2, 10)]);
            }
        }
        Ok(())
    });
}

#[test]
fn other_writes_outside_a_transaction_are_named_too() {
    on_one_node(|client| async move {
        let inserted = client.transact(async |tx| {
            let count = tx.scan(ScanOptions::prefix("k/")).await?.len();
            client.add(format!("k/{count}"), 1).await
        });
        assert_invalid(inserted.await, "has read the range that starts at `k/`");
        assert_eq!(rows(&client, "k/").await?.len(), 1);

        // The second run finds nothing to move, which must not look like success.
        let moved = client.transact(async |tx| {
            let Some(row) = tx.get("k/0").await? else { return Ok(0) };
            tx.put("moved", row.value);
            client.delete_range("k/", "k0").await
        });
        assert_invalid(moved.await, "has read the key `k/0`");

        let runs = Cell::new(0);
        let fresh_keys = client.transact(async |tx| {
            let key = format!("id/{}", runs.replace(runs.get() + 1));
            tx.get(key.clone()).await?;
            tx.put("last", key.clone());
            client.put(key, "").await
        });
        assert_invalid(fresh_keys.await, OUTSIDE);
        assert_eq!(runs.get(), 2);
        Ok(())
    });
}

#[test]
fn outside_writes_that_converge_do_not_fail_a_transaction() {
    on_one_node(|client| async move {
        for way in ["if-absent", "update", "put", "delete"] {
            let keys: Vec<_> = (0..12).map(|number| format!("{way}/{number}")).collect();
            let is_delete = way == "delete";
            for key in keys.iter().filter(|_| is_delete) {
                client.put(key.clone(), "").await?;
            }

            let transfer = client.transact(async |tx| {
                for key in keys.clone() {
                    if tx.get(key.clone()).await?.is_some() != is_delete {
                        continue;
                    }
                    let batch = WriteBatch::new();
                    match way {
                        "if-absent" => client
                            .write(batch.if_absent(key.clone()).put(key, "0"))
                            .await
                            .map(drop)?,
                        "update" => client.update(key, |_| Ok(Some("0"))).await.map(drop)?,
                        "put" => client.write(batch.put(key, "0")).await.map(drop)?,
                        _ => client.write(batch.delete(key)).await.map(drop)?,
                    }
                    // This read reflects the write, so the run ends here with a conflict.
                    tx.scan(ScanOptions::prefix(way)).await?;
                }
                tx.put(format!("done/{way}"), "");
                Ok(())
            });
            transfer.await?;
            assert_eq!(
                rows(&client, way).await?.len(),
                if is_delete { 0 } else { keys.len() },
                "{way}"
            );
        }
        assert_eq!(rows(&client, "done/").await?.len(), 4);
        Ok(())
    });
}

#[test]
fn creations_outside_a_transaction_that_never_converge_are_named() {
    on_one_node(|client| async move {
        let create = async |key: String| {
            client.write(WriteBatch::new().if_absent(key.clone()).put(key, "")).await
        };

        let runs = Cell::new(0);
        let fresh_keys = client.transact(async |tx| {
            let key = format!("id/{}", runs.replace(runs.get() + 1));
            tx.get(key.clone()).await?;
            tx.put("last", key.clone());
            create(key).await
        });
        assert_invalid(fresh_keys.await, "has read the key `id/9`");

        let undone = client.transact(async |tx| {
            tx.scan(ScanOptions::prefix("mutex")).await?;
            tx.put("last", "");
            create("mutex".to_owned()).await?;
            client.delete("mutex").await
        });
        assert_invalid(undone.await, OUTSIDE);

        let created_then_updated = client.transact(async |tx| {
            tx.get("text").await?;
            tx.put("last", "");
            client
                .update("text", |old| Ok(Some([&old.unwrap_or_default()[..], b"x"].concat())))
                .await
        });
        assert_invalid(created_then_updated.await, OUTSIDE);
        assert_eq!(rows(&client, "text").await?[0].value, "x");
        Ok(())
    });
}

#[test]
fn a_conflict_with_another_task_is_not_blamed_on_harmless_outside_writes() {
    on_one_node(|client| async move {
        let done = client.transact(async |tx| {
            let run = client.add("runs", 1).await?;
            tx.batch_get(["runs", "absent", "busy"]).await?;
            client.delete("absent").await?;
            if run < 4 {
                let other = client.clone();
                tokio::spawn(async move { other.put("busy", "").await }).await.unwrap()?;
            }
            Ok(run)
        });
        assert_eq!(done.await?, 4);
        Ok(())
    });
}

#[test]
fn a_closure_can_play_its_own_rival() {
    on_one_node(|client| async move {
        let claimed = client.transact(async |tx| {
            let None = tx.get("name").await? else { return Ok(false) };
            tx.put("name", "own");
            client.put("name", "rival").await.map(|_| true)
        });
        assert!(!claimed.await?);
        Ok(())
    });
}
