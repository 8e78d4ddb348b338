//! A saga built on the job queue: reserve a seat, charge a card, and release the seat again if the
//! card is declined.
//!
//! Each step returns a batch that contains its own writes and enqueues the next step. The queue
//! commits that batch together with the completion of the job, so after a crash the saga continues,
//! and no step's writes are applied twice.
//!
//!     cargo run --example saga --features recipes

use kontiki::recipes::{JobError, Queue, Table};
use kontiki::{Client, Node, WriteBatch};
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Step {
    Reserve,
    Charge,
    Release,
    Confirmed,
    Cancelled,
}

#[derive(Serialize, Deserialize)]
struct Order {
    id: u64,
    seat: String,
    card: String,
    step: Step,
}

/// Stands in for a payment service. A step can run more than once, so a real call must pass on the
/// idempotency key.
async fn charge(card: &str, _idempotency_key: u128) -> bool {
    card == "valid"
}

fn enqueue(steps: &Queue, order: &Order) -> Result<WriteBatch, JobError> {
    Ok(steps.pushing(order.id.to_string(), serde_json::to_vec(order)?)?)
}

async fn work(
    client: &Client,
    steps: &Queue,
    results: &Table<u64, Step>,
) -> Result<(), kontiki::Error> {
    let run = steps.work(4, async |job| {
        let order: Order = serde_json::from_slice(&job.body)?;
        let batch = WriteBatch::new();
        let seat = format!("seats/{}", order.seat);
        let (batch, step) = match order.step {
            Step::Reserve if client.get(seat.clone()).await?.is_some() => (batch, Step::Cancelled),
            // If another order takes the seat first, the condition fails and this step runs again.
            Step::Reserve => (batch.if_absent(&seat).put(seat, order.id.to_string()), Step::Charge),
            Step::Charge if charge(&order.card, job.number).await => (batch, Step::Confirmed),
            Step::Charge => (batch, Step::Release),
            Step::Release => (batch.delete(seat), Step::Cancelled),
            Step::Confirmed | Step::Cancelled => {
                // This write is not part of the batch, which is safe because repeating it changes
                // nothing.
                results.put(&order.id, &order.step).await?;
                return Ok(batch);
            }
        };
        Ok(batch.and(enqueue(steps, &Order { step, ..order })?))
    });
    run.await
}

#[tokio::main]
async fn main() -> Result<(), JobError> {
    let scratch = tempfile::tempdir()?;
    let node = Node::open(scratch.path()).await?;
    let client = node.client();
    let steps = Queue::new(&client, "steps");
    let results = Table::new(&client, "results")?.version(1);
    for (id, seat, card) in [(1, "12A", "valid"), (2, "12B", "expired")] {
        client
            .write(enqueue(
                &steps,
                &Order { id, seat: seat.into(), card: card.into(), step: Step::Reserve },
            )?)
            .await?;
    }

    let mut worker = Box::pin(work(&client, &steps, &results));
    let mut finished = results.mirror().await?;
    while finished.range(..)?.len() < 2 {
        tokio::select! {
            stopped = &mut worker => stopped?,
            changed = finished.changed() => changed?,
        }
    }
    drop(worker);

    assert_eq!(finished.range(..)?, [(1, Step::Confirmed), (2, Step::Cancelled)]);
    assert!(client.get("seats/12A").await?.is_some() && client.get("seats/12B").await?.is_none());
    for (id, result) in finished.range(..)? {
        println!("order {id}: {result:?}");
    }
    node.stop().await;
    Ok(())
}
