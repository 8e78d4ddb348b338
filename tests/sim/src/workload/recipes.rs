//! Workloads for `kontiki-recipes`. Contenders take turns holding one lock, and keep attempting
//! writes that are conditional on the lock even after losing it. Other callers push jobs onto a
//! queue and process them. Each job's result is appended under a new key, so a duplicate result is
//! detectable.

use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki_client::{Client, ScanOptions, WriteBatch};
use kontiki_recipes::{Held, Job, JobError, Lock, Queue};
use kontiki_types::{Error, ErrorKind, NamespaceId, Row};
use kontiki_workload::Caller as _;
use tokio::time::sleep;

use super::ledger::text;
use super::{Caller, Shared};
use crate::clock;

const LOCK: &str = "a/k";
/// The prefix of the lock's wait queue, which has an entry for the holder and each waiter.
const LINE: &str = "a/k/.lock/";
const QUEUE: &str = "a/q";
/// The prefix of the unfinished jobs.
const JOBS: &str = "a/q/.queue/jobs/";
const ORDER_KEYS: u64 = 4;
/// The interval at which a holder records that it still relies on its lock.
const RELY_EVERY: Duration = Duration::from_millis(10);
/// The interval between checks for remaining jobs.
const LOOK_EVERY: Duration = Duration::from_millis(200);

fn ttl(shared: &Shared) -> Duration {
    Duration::from_millis(shared.plan.ttl_ms)
}

/// Returns a key in the last initial partition. If there are several partitions, the last one holds
/// neither the lock nor the queue.
fn far(shared: &Shared, rest: &str) -> String {
    format!("{}/{rest}", shared.plan.letters().last().unwrap_or(&'a'))
}

/// Reports a violation if no fault can explain the error.
fn note_error(caller: &Caller, error: &Error) {
    if matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Internal | ErrorKind::Denied) {
        caller.violated(format!("recipes: a caller gets: {error}"));
    }
}

/// Acquires and releases the lock repeatedly.
pub(super) async fn contend(mut caller: Caller) {
    let shared = caller.shared.clone();
    let lock = Lock::new(&caller.client, LOCK).ttl(ttl(&caller.shared));
    while caller.turn().await {
        let held = match lock.acquire().await {
            Ok(held) => held,
            Err(error) => {
                note_error(&caller, &error);
                caller.breathe().await;
                continue;
            }
        };

        let from_us = clock::now_us();
        shared.ledger().turns.holders_us.insert(held.number(), from_us..from_us);

        let rely = async {
            loop {
                shared.ledger().turns.holders_us.insert(held.number(), from_us..clock::now_us());
                sleep(RELY_EVERY).await;
            }
        };
        let until_lost = async {
            tokio::select! {
                biased;
                () = held.lost() => std::future::pending().await,
                () = rely => {}
            }
        };

        tokio::select! {
            biased;
            () = until_lost => {}
            () = hold(&mut caller, &held) => {}
        }

        if caller.chance(3, 4) {
            // If the release fails, the lock expires after its TTL.
            let _ = held.release().await;
        }
    }
}

/// Writes under the lock, and sometimes removes the last waiter from the lock's wait queue.
async fn hold(caller: &mut Caller, held: &Held) {
    for _ in 0..caller.dice.between(1, 3) {
        let write = WriteBatch::new()
            .guard(held)
            .put(far(&caller.shared, "g/0"), held.number().to_string());
        match caller.client.write(write).await {
            Ok(reply) => {
                caller.shared.ledger().turns.guarded.extend([(reply.version.0, held.number())])
            }
            Err(error) => note_error(caller, &error),
        }
        let most_ms = *caller.dice.pick(&[100, 100, 300, caller.shared.plan.ttl_ms]);
        sleep(Duration::from_millis(caller.dice.below(most_ms))).await;
    }
    if caller.chance(1, 8)
        && let Ok(Some(last)) =
            caller.client.scan(ScanOptions::prefix(LINE).reverse().limit(1)).try_next().await
        && last.version.0 > held.number()
        && caller.client.write(WriteBatch::new().guard(held).delete(last.key)).await.is_ok()
    {
        caller.shared.ledger().turns.removed.insert(last.version.0);
    }
}

/// Pushes jobs, and works on the queue until the clients have stopped and no job is left.
pub(super) async fn queue(mut caller: Caller) {
    let shared = caller.shared.clone();
    let client = caller.client.clone();
    let push = async {
        while caller.turn().await {
            let order_key = caller.dice.below(ORDER_KEYS).to_string();
            let body = [caller.dice.below(20) as u8];
            match Queue::new(&client, QUEUE).push(order_key, body).await {
                Ok(job) => shared.ledger().turns.pushed.extend([job]),
                Err(error) => note_error(&caller, &error),
            }
            sleep(Duration::from_millis(caller.dice.between(100, 700))).await;
        }
    };
    work(&shared, &client, push).await;
}

/// Processes jobs while `pushing` runs, and then until no job is left.
async fn work(shared: &Shared, client: &Client, pushing: impl Future<Output = ()>) {
    // A job's body encodes how long the job takes, and whether it fails once.
    let run = async |job: Job| -> Result<WriteBatch, JobError> {
        let body = job.body.first().copied().unwrap_or_default();
        sleep(Duration::from_millis(u64::from(body) * 10)).await;
        if body == 0 && job.failures == 0 {
            return Err("a first attempt fails".into());
        }
        Ok(WriteBatch::new()
            .append(far(shared, "o/"), format!("{} {}", text(&job.order_key), job.number)))
    };

    let drained = async {
        pushing.await;
        while may_have_jobs(client).await {
            sleep(LOOK_EVERY).await;
        }
    };

    // Faults cost attempts, so a growing backoff could outlast the run.
    let queue = Queue::new(client, QUEUE)
        .ttl(ttl(shared))
        .backoff(LOOK_EVERY, LOOK_EVERY)
        .attempts(u32::MAX);
    tokio::select! {
        biased;
        () = drained => {}
        ended = queue.work(2, run) => {
            let is_deleted = client.namespace_id() != NamespaceId::DEFAULT
                && ended.as_ref().is_err_and(|error| error.kind() == ErrorKind::NoNamespace);
            if !is_deleted {
                shared.violated(format!("queue: a worker ends with {ended:?}"));
            }
        }
    }
}

async fn may_have_jobs(client: &Client) -> bool {
    !matches!(client.scan(ScanOptions::prefix(JOBS).limit(1)).try_next().await, Ok(None))
}

/// Reads the results of all jobs, when the clients have stopped.
pub(super) async fn read_results(shared: &Shared, client: &Client) {
    // A machine that was down at the end may have left unfinished jobs.
    if may_have_jobs(client).await {
        work(shared, client, async {}).await;
    }
    let rows: Vec<Row> = loop {
        match client.scan(ScanOptions::prefix(far(shared, "o/"))).try_collect().await {
            Ok(rows) => break rows,
            Err(_) => sleep(LOOK_EVERY).await,
        }
    };
    let result = |row: &Row| {
        text(&row.value)
            .split_once(' ')
            .and_then(|(order_key, job)| Some((order_key.to_owned(), job.parse().ok()?)))
    };
    shared.ledger().turns.results = Some(rows.iter().filter_map(result).collect());
}
