//! The rules of an upgrade, and the bulk calls that must finish their work.

use std::cell::Cell;

use futures::future::try_join_all;
use kontiki::{Client, Error, ErrorKind, Ttl};
use kontiki_recipes::inspect::TableView;
use kontiki_recipes::{SchemaError, Table, UniqueViolation};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::table::keys;
use super::versions::{cause, numbers, on_one_node};
use super::{SECOND, TTL, assert_fails, assert_invalid, rows};

/// Puts the value that `value` gives to each id, in one transaction for every 200.
async fn load(
    client: &Client,
    table: &Table<u64, u64>,
    count: u64,
    value: impl Fn(u64) -> u64 + Copy,
) -> Result<(), Error> {
    for first in (0..count).step_by(200) {
        let put = client.transact(async |tx| {
            for id in first..count.min(first + 200) {
                table.put_in(tx, &id, &value(id)).await?;
            }
            Ok(())
        });
        put.await?;
    }
    Ok(())
}

#[test]
fn an_upgrade_goes_one_step_and_a_finished_step_returns_at_once() {
    on_one_node(|client| async move {
        let step = async |version| numbers(&client, version)?.upgrade(|_, n| Ok(n * 10)).await;
        numbers(&client, 1)?.put(&1, &1).await?;
        assert_eq!(cause(step(3).await), Some(SchemaError::SkippedVersion));
        assert_invalid(step(3).await, "first finish the upgrade to version 2");

        let all = async || Ok::<_, Error>([step(2).await?, step(3).await?]);
        let counts = try_join_all([all(), all()]).await?.concat();
        assert_eq!((counts.iter().sum::<u64>(), all().await?), (2, [0, 0]));

        let sixth = numbers(&client, 6)?;
        let jump = |from| sixth.upgrade(|_, n| Ok(n + 1)).starting_from(from);
        assert_eq!(cause(jump(4).dry_run().await), Some(SchemaError::SkippedVersion));
        assert_eq!((jump(3).await?, sixth.get(&1).await?), (1, Some(101)));

        sixth.delete(&1).await?;
        assert_eq!(step(9).await?, 0, "an empty table has nothing to convert");
        Ok(())
    });
}

#[test]
fn an_older_writer_makes_its_steps_due_again() {
    on_one_node(|client| async move {
        let step = async |version| numbers(&client, version)?.upgrade(|_, n| Ok(n + 1)).await;
        numbers(&client, 3)?.put(&1, &1).await?;
        assert_eq!(step(2).await?, 0);

        numbers(&client, 1)?.put(&2, &1).await?;
        assert_eq!(cause(step(3).await), Some(SchemaError::SkippedVersion));
        assert_eq!(step(2).await?, 2);
        Ok(())
    });
}

#[test]
fn a_failed_rehearsal_lists_the_bad_rows_and_changes_nothing() {
    on_one_node(|client| async move {
        let old = numbers(&client, 1)?;
        load(&client, &old, 6, |id| [7, 1, 2, 7, 0, 5][id as usize]).await?;
        client.put(old.stored_key(&2), "{").await?;
        let before = rows(&client, "t/").await?;

        let table = numbers(&client, 2)?;
        table.unique_index("n", |n| *n)?;
        let upgrade = || table.upgrade(|_, n| if n == 0 { Err("zero".into()) } else { Ok(n * 10) });
        let report = upgrade().dry_run().await?;
        assert_eq!((report.rows, report.rewritten, report.bad_rows), (6, 3, 3));
        assert_eq!(
            report.errors.iter().map(Error::kind).collect::<Vec<_>>(),
            [ErrorKind::Undecodable, ErrorKind::ConditionFailed, ErrorKind::Invalid]
        );

        let error = upgrade().await.unwrap_err();
        assert!(!error.may_have_applied());
        for words in ["3 of 6 rows", "the row 2 of", "the row 3 of", "as the row 0 of", "zero"] {
            assert!(error.message().contains(words), "{error}");
        }
        assert_eq!(rows(&client, "t/").await?, before);
        Ok(old.put(&9, &9).await?)
    });
}

#[test]
fn a_rehearsal_foresees_a_value_that_a_later_row_still_holds() {
    on_one_node(|client| async move {
        let table = numbers(&client, 1)?;
        let by_n = table.unique_index("n", |n| *n)?;
        load(&client, &table, 3, |id| id + 1).await?;

        let error = table.upgrade(|_, n| Ok(n + 1)).await.unwrap_err();
        assert!(UniqueViolation::of(&error).is_some() && !error.may_have_applied(), "{error}");
        table.upgrade(|_, n| Ok(n - 1)).await?;
        assert_eq!(by_n.range(..).fetch().await?, [(0, 0), (1, 1), (2, 2)]);
        Ok(())
    });
}

#[test]
fn an_upgrade_removes_only_the_fields_that_it_names() {
    #[derive(Serialize, Deserialize)]
    struct Item {
        n: u8,
    }

    #[derive(Serialize, Deserialize)]
    struct Order {
        #[serde(alias = "name")]
        title: String,
        items: Vec<Item>,
    }

    on_one_node(|client| async move {
        let old = Table::<u64, Value>::new(&client, "t")?.version(1);
        let items = json!([{"n": 1, "note": "x"}]);
        old.put(&1, &json!({"name": "a", "items": items, "card": 4, "phone": 5})).await?;

        let table = Table::<u64, Order>::new(&client, "t")?.version(2);
        let upgrade = || table.upgrade(|_, order| Ok(order)).removing(["name", "card"]);
        assert_invalid(upgrade().await, r#"`.removing(["items.note"])`"#);
        assert_eq!(cause(upgrade().removing(["items.note"]).await), Some(SchemaError::NewerRow));

        upgrade().removing(["items.note"]).keeping(["phone"]).await?;
        assert_eq!(
            old.get(&1).await?,
            Some(json!({"title": "a", "items": [{"n": 1}], "phone": 5}))
        );
        Ok(())
    });
}

#[test]
fn another_function_under_the_same_name_closes_the_index() {
    on_one_node(|client| async move {
        let old = numbers(&client, 1)?;
        let by_old = old.index("n", |n| *n)?;
        load(&client, &old, 100, |id| u64::from(id == 50)).await?;

        let same = numbers(&client, 2)?;
        let by_same = same.index("n", |n| *n)?;
        same.put(&0, &0).await?;
        assert_eq!(keys(by_same.find(&1)).await?, [50]);

        // As after a new variant, only the highest value differs.
        let new = numbers(&client, 2)?;
        let by_new = new.index("n", |n| 2 * n)?;
        assert_eq!(cause(by_new.find(&2).count().await), Some(SchemaError::UnfinishedIndex));
        assert_eq!(keys(by_old.find(&1)).await?, [50]);
        new.put(&100, &1).await?;
        assert_eq!(cause(by_old.find(&1).count().await), Some(SchemaError::UnfinishedIndex));
        assert_eq!(TableView::new(&client, "t")?.closed_indexes().await?, ["n"]);

        new.upgrade(|_, n| Ok(n)).await?;
        assert_eq!((keys(by_new.find(&2)).await?, by_new.check().await?), (vec![50, 100], vec![]));
        Ok(())
    });
}

#[test]
fn an_upgrade_finds_the_one_row_that_no_sample_shows_but_leaves_a_stale_index_open() {
    on_one_node(|client| async move {
        let first = numbers(&client, 1)?;
        first.index("n", |n| *n)?;
        load(&client, &first, 100, |id| id).await?;

        let moved = |n: &u64| if *n == 50 { 51 } else { *n };
        for (version, is_open) in [(2, false), (3, true)] {
            let table = numbers(&client, version)?;
            let by_n = table.index("n", moved)?;
            let calls = std::sync::atomic::AtomicU32::new(0);
            let interrupted = table.upgrade(|_, n| {
                let calls = calls.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                if calls < 100 { Ok(n) } else { Err("interrupted".into()) }
            });
            assert_invalid(interrupted.await, "lower versions are shut out");
            assert_eq!(by_n.find(&51).fetch().await.is_ok(), is_open);

            table.upgrade(|_, n| Ok(n)).await?;
            assert_eq!((keys(by_n.find(&51)).await?, by_n.check().await?), (vec![50, 51], vec![]));
            client.put(b"t/.index/n/\x15\x07\x15\xff", &b"\x15\xff"[..]).await?;
        }
        Ok(())
    });
}

#[test]
fn a_delete_removes_the_rows_that_move_within_its_selection() {
    on_one_node(|client| async move {
        let table = numbers(&client, 1)?;
        let by_n = table.index("n", |n| *n)?;
        load(&client, &table, 300, |id| 10_000 + 10 * id).await?;

        let is_done = Cell::new(false);
        let keep_moving = async |id, step: i64| {
            while !is_done.get() {
                table.update(&id, move |n| *n = n.saturating_add_signed(step)).await?;
            }
            Ok::<_, Error>(())
        };
        let delete = async {
            sleep(SECOND / 20).await;
            by_n.range(..).delete().await.inspect(|_| is_done.set(true))
        };
        let (deleted, ..) = futures::try_join!(delete, keep_moving(0, -1), keep_moving(299, 1))?;
        assert_eq!((deleted, rows(&client, "t/.index/").await?), (300, vec![]));
        Ok(())
    });
}

#[test]
fn a_revert_undoes_swaps_chains_and_cycles_of_unique_values() {
    const ROWS: u64 = 300;
    on_one_node(|client| async move {
        let table = numbers(&client, 1)?;
        let by_n = table.unique_index("n", |n| *n)?;
        load(&client, &table, ROWS, |id| id + 1).await?;
        let good = client.put("good", "").await?;
        let before = table.range(..).fetch().await?;

        let mistakes: [fn(u64) -> u64; 3] = [|id| ROWS - id, |id| id + 2, |id| (id + 1) % ROWS + 1];
        for mistake in mistakes {
            table.range(..).delete().await?;
            load(&client, &table, ROWS, mistake).await?;
            assert_eq!(table.range(..).revert_to(good).await?, ROWS);
            assert_eq!((&table.range(..).fetch().await?, by_n.check().await?), (&before, vec![]));
        }

        // The row 1 waits for the row 0, which waits for a newer row.
        table.range(..2).delete().await?;
        table.put(&0, &2).await?;
        table.put(&ROWS, &1).await?;
        let reverted = table.range(..).revert_to(good).await;
        assert_fails(reverted.clone(), ErrorKind::ConditionFailed, "the row 0 of");
        assert_fails(reverted, ErrorKind::ConditionFailed, "rows not reverted: 2");
        Ok(())
    });
}

#[test]
fn a_revert_undoes_a_cycle_that_no_transaction_can_hold() {
    const ROWS: u64 = 2100;
    on_one_node(|client| async move {
        let table = numbers(&client, 1)?;
        let by_n = table.unique_index("n", |n| *n)?;
        load(&client, &table, ROWS, |id| id).await?;
        let good = client.put("good", "").await?;
        table.range(..).delete().await?;
        load(&client, &table, ROWS, |id| (id + 1) % ROWS).await?;

        assert_eq!(table.range(..).revert_to(good).await?, ROWS);
        assert_eq!(table.range(..).fetch().await?, Vec::from_iter((0..ROWS).map(|id| (id, id))));
        assert_eq!((by_n.range(..).count().await?, by_n.check().await?), (ROWS, vec![]));
        Ok(())
    });
}

#[test]
fn a_revert_restores_lifetimes() {
    on_one_node(|client| async move {
        let table = numbers(&client, 1)?;
        table.put(&0, &0).await?;
        for id in 1..4 {
            table.put_for(100 * SECOND, &id, &id).await?;
        }
        let good = client.put("good", "").await?;

        sleep(10 * SECOND).await;
        table.touch(&0, 5 * TTL).await?;
        table.touch(&1, 5 * TTL).await?;
        table.put(&2, &2).await?;
        table.delete(&3).await?;
        assert_eq!(table.range(..).revert_to(good).await?, 4);
        assert_eq!(table.range(..).revert_to(good).await?, 0);

        assert_eq!(client.ttl(table.stored_key(&0)).await?, Some(Ttl::Unlimited));
        for id in 1..4 {
            let ttl = client.ttl(table.stored_key(&id)).await?;
            let is_right =
                matches!(ttl, Some(Ttl::Remaining(left)) if (87..=91).contains(&left.as_secs()));
            assert!(is_right, "the row {id} has {ttl:?}");
        }
        Ok(())
    });
}
