//! The operator's machine. It hands leaderships over when a fault says so, finds out when every partition serves again
//! after the heal, and reads every key at the end.

use std::sync::Arc;
use std::time::Duration;

use kontiki_client::Client;
use kontiki_testing::machines::Ended;
use kontiki_types::NodeId;
use kontiki_workload::{Caller as _, object};
use tokio::time::sleep;

use super::{Caller, Order, Phase, Shared, access};
use crate::clock;

/// One attempt of the operator's.
const ATTEMPT: Duration = Duration::from_millis(1_000);
/// Attempts at a change of members, and the time between them.
const INSIST_TIMES: usize = 10;
const INSIST_AFTER: Duration = Duration::from_millis(400);

pub(crate) async fn run(shared: Arc<Shared>) -> Ended {
    shared.phase(Phase::Preparing).await;
    let client = shared.connect_as(None, shared.plan.seed ^ 0x6f70).await;
    tokio::spawn(access::run(Arc::clone(&shared), client.clone()));
    let client = client.with_timeout(ATTEMPT);
    while !shared.is(Phase::Healed) {
        let wanted = shared.orders.lock().pop_front();
        match wanted {
            None => sleep(Duration::from_millis(10)).await,
            Some(Order::Transfer(to)) => transfer_all(&client, to).await,
            // Those take long, and are repeated until they are granted.
            Some(order) => drop(tokio::spawn(insist(Arc::clone(&shared), client.clone(), order))),
        }
    }
    ask_every_partition(&shared, &client).await;
    shared.phase(Phase::Reading).await;
    read_every_key(&shared, client).await;
    std::future::pending().await
}

async fn transfer_all(client: &Client, to: NodeId) {
    let partitions: Vec<_> = client.map().partitions.iter().map(|descriptor| descriptor.id).collect();
    let moved = partitions.iter().map(|partition| client.transfer_leader(*partition, to));
    for moved in futures::future::join_all(moved).await {
        if let Err(error) = moved {
            tracing::debug!(%error, %to, "not handed over");
        }
    }
}

async fn insist(shared: Arc<Shared>, client: Client, order: Order) {
    for _ in 0..INSIST_TIMES {
        let granted = match order {
            Order::Transfer(_) => return,
            Order::Leave(node) => client.decommission(node).await,
            Order::Remove(node) => client.remove_node(node, false).await,
        };
        let Err(error) = granted else {
            shared.story.tell(format!("{order:?} is granted"));
            return;
        };
        tracing::debug!(%error, ?order, "not granted");
        sleep(INSIST_AFTER).await;
    }
    shared.story.tell(format!("{order:?} is not granted"));
}

async fn ask_every_partition(shared: &Arc<Shared>, client: &Client) {
    let ask = |letter: char| async move {
        // Written once: what it is does not matter, that it is taken does.
        while client.put(format!("{letter}/probe"), "served").await.is_err() {
            sleep(Duration::from_millis(50)).await;
        }
        shared.served.lock().insert(letter, clock::now_us());
    };
    futures::future::join_all(shared.plan.letters().into_iter().map(ask)).await;
}

/// One read of each key that the history knows, repeated until it succeeds.
async fn read_every_key(shared: &Arc<Shared>, client: Client) {
    let mut objects = object::all(shared.recorder.lock().operations());
    let caller = Caller::new(shared, client);
    *shared.unread.lock() = Some(objects.len());
    while let Some((key, kind)) = objects.last() {
        if object::read(&caller, key, *kind).await {
            objects.pop();
            *shared.unread.lock() = Some(objects.len());
        } else {
            caller.breathe().await;
        }
    }
}
