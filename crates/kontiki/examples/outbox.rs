//! A transactional outbox. An order and its confirmation mail are committed together, so a crash
//! cannot leave one without the other. A worker then delivers the mail to an external system, at
//! least once.
//!
//!     cargo run --example outbox --features recipes

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use kontiki::recipes::{Queue, Table};
use kontiki::{Client, Error, Node, WriteBatch};
use tokio::sync::Semaphore;

/// Stores an order and queues its confirmation, unless the order already exists.
async fn place(
    client: &Client,
    orders: &Table<u64, String>,
    outbox: &Queue,
    id: u64,
    item: &str,
) -> Result<(), Error> {
    client
        .transact(async |tx| {
            if orders.get_in(tx, &id).await?.is_none() {
                orders.put_in(tx, &id, &item.to_owned()).await?;
                tx.also(outbox.pushing("anna@example.com", format!("order {id}: {item}"))?);
            }
            Ok(())
        })
        .await
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let scratch = tempfile::tempdir()?;
    let node = Node::open(scratch.path()).await?;
    let client = node.client();
    let orders = Table::new(&client, "orders")?.version(1);
    let outbox = Queue::new(&client, "outbox");
    for (id, item) in [(1, "rope"), (1, "rope"), (2, "sail"), (3, "oar")] {
        place(&client, &orders, &outbox, id, item).await?;
    }

    // This map stands in for the mail service, which uses the job's number as an idempotency key.
    let delivered = RefCell::new(BTreeMap::new());
    let acknowledged = Semaphore::new(0);
    let all_acknowledged = async { drop(acknowledged.acquire_many(3).await) };
    // A service would stop at a signal. The worker then lets its running jobs finish.
    let relay = outbox.work_until(all_acknowledged, Duration::from_secs(10), 4, async |job| {
        delivered.borrow_mut().insert(job.number, job.body.clone());
        if job.body.ends_with(b"sail") && job.failures == 0 {
            return Err("the mail was accepted, but the response was lost".into());
        }
        acknowledged.add_permits(1);
        Ok(WriteBatch::new())
    });
    relay.await?;

    let mails: Vec<_> = delivered.take().into_values().collect();
    assert_eq!(mails, ["order 1: rope", "order 2: sail", "order 3: oar"]);
    println!("{} confirmations were delivered", mails.len());
    node.stop().await;
    Ok(())
}
