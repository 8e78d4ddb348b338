//! Code as it could be written for version 0.1.12. It uses what that version added, and only has to compile.

use std::time::Duration;

use kontiki::recipes::{Job, Queue, Table};
use kontiki::{Client, Error, Level, WriteBatch, limits};
use tokio::task::JoinHandle;

type Task<T> = JoinHandle<Result<T, Error>>;

const _: Level = Level::WRITE_LIMITS;
const _: [usize; 4] = [
    limits::WRITE_RAISED_OPS_MAX,
    limits::WRITE_RAISED_CONDITIONS_MAX,
    limits::CONDITION_RAISED_RANGES_MAX,
    limits::CONDITION_KEYS_MAX,
];

const _: fn(Duration, String) -> WriteBatch = |ttl, line| WriteBatch::new().append_for(ttl, "history/", line);
const _: fn(&Queue, Duration) -> Result<WriteBatch, Error> = |queue, delay| queue.pushing_after(delay, "order/7", b"remind");

const _: fn(Queue, Duration) -> Task<()> =
    |queue, delay| tokio::spawn(async move { queue.push_after(delay, "order/7", b"remind").await });

const _: fn(Table<String, u64>) -> Task<u64> = |table| {
    tokio::spawn(async move {
        let _: Vec<Option<u64>> = table.get_many(["anna", "bert"]).await?;
        let rows: u64 = table.range(..).count().await?;
        Ok(rows - table.range(..).delete().await?)
    })
};

const _: fn(Client, Table<u64, String>, Job) -> Task<u64> = |client, table, job| {
    tokio::spawn(async move {
        let work = client.transact(async |tx| {
            let _: Vec<Option<String>> = table.get_many_in(tx, &[1, 2]).await?;
            job.complete_in(tx)?;
            table.range(..).count_in(tx).await
        });
        work.await
    })
};
