//! The operator's machine. It makes the administrative calls that faults request, measures when
//! every partition serves again after all faults are healed, and reads every key at the end.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use kontiki_client::Client;
use kontiki_scenarios::{expiry, recipes};
use kontiki_testing::machines::Ended;
use kontiki_types::NodeId;
use kontiki_types::namespace::DEFAULT_NAME;
use kontiki_workload::{Caller as _, object};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::{Caller, Order, Phase, Shared, access, health, reshape, scenarios};
use crate::clock;
use crate::faults::Kind;
use crate::plan::Extra;

/// The timeout of one attempt.
const ATTEMPT: Duration = Duration::from_millis(1_000);
/// The number of attempts at a membership change, split or merge.
const INSIST_TIMES: usize = 10;
/// The maximum number of splits and merges in flight.
const RESHAPES_MAX: usize = 2;
/// The pause between two attempts.
const INSIST_AFTER: Duration = Duration::from_millis(400);

pub(crate) async fn run(shared: Arc<Shared>) -> Ended {
    shared.phase(Phase::Preparing).await;
    let client = shared.connect_as(None, shared.plan.seed ^ 0x6f70).await;
    tokio::spawn(access::run(Arc::clone(&shared), client.clone()));
    tokio::task::spawn_local(health::run(Arc::clone(&shared), client.clone()));

    for prefix in
        expiry::prefixes(&*shared).into_iter().filter(|_| shared.plan.extras.contains(&Extra::Ends))
    {
        tokio::spawn(scenarios::poll(Arc::clone(&shared), client.clone(), prefix));
    }

    let client = client.with_timeout(ATTEMPT);
    let mut reshaping = VecDeque::new();
    while !shared.is(Phase::Healed) {
        let wanted = shared.orders.lock().pop_front();
        match wanted {
            None => sleep(Duration::from_millis(10)).await,
            Some(Order::Transfer(to)) => transfer_all(&client, to).await,
            Some(order @ (Order::Split(_) | Order::Merge(_))) => {
                // Drop the oldest request. The cluster runs one split or merge at a time, so a new
                // request would queue behind all those that cannot succeed.
                if reshaping.len() == RESHAPES_MAX {
                    reshaping.pop_front().inspect(JoinHandle::abort);
                }
                reshaping.push_back(tokio::spawn(insist(
                    Arc::clone(&shared),
                    client.clone(),
                    order,
                )));
            }
            // The other administrative calls are slow, so they run in the background and are
            // retried on failure.
            Some(order) => drop(tokio::spawn(insist(Arc::clone(&shared), client.clone(), order))),
        }
    }

    ask_every_partition(&shared, &client).await;
    shared.phase(Phase::Stopping).await;
    reshaping.iter().for_each(JoinHandle::abort);
    shared.phase(Phase::Reading).await;

    if shared.plan.kinds.contains(&Kind::Replicas) {
        tokio::spawn(follow_replication(Arc::clone(&shared), client.clone()));
    }
    if shared.plan.extras.contains(&Extra::Recipes) {
        recipes::read_results(&*shared, &client).await;
    }
    read_every_key(&shared, client).await;
    std::future::pending().await
}

/// Keeps reading the replication factors, because a change whose call has timed out may still be
/// applied.
async fn follow_replication(shared: Arc<Shared>, client: Client) {
    loop {
        if let Ok(factors) = client.replication().await {
            *shared.replication.lock() = Some(factors);
        }
        sleep(INSIST_AFTER).await;
    }
}

async fn transfer_all(client: &Client, to: NodeId) {
    let partitions: Vec<_> =
        client.map().partitions.iter().map(|descriptor| descriptor.id).collect();
    let moved = partitions.iter().map(|partition| client.transfer_leader(*partition, to));
    for moved in futures::future::join_all(moved).await {
        if let Err(error) = moved {
            tracing::debug!(%error, %to, "not handed over");
        }
    }
}

async fn insist(shared: Arc<Shared>, client: Client, order: Order) {
    let merge_at =
        if let Order::Merge(number) = order { reshape::bound(&client, number).await } else { None };
    let mut why = "the clients have stopped".to_owned();
    for _ in (0..INSIST_TIMES).take_while(|_| !shared.is(Phase::Stopping)) {
        let granted = match (&order, &merge_at) {
            (Order::Transfer(_), _) | (Order::Merge(_), None) => return,
            (Order::Leave(node), _) => {
                client.decommission(*node).await.map(|()| "granted".to_owned())
            }
            (Order::Remove(node), _) => {
                client.remove_node(*node, false).await.map(|()| "granted".to_owned())
            }
            (Order::Readmit(addr), _) => {
                *shared.readmits.lock().entry(addr.clone()).or_default() += 1;
                client.readmit(addr).await.map(|()| "granted".to_owned())
            }
            (Order::Replicas(factor), _) => {
                client.set_replicas(*factor).await.map(|()| "granted".to_owned())
            }
            (Order::NamespaceReplicas(factor), _) => client
                .set_namespace_replicas(DEFAULT_NAME, *factor)
                .await
                .map(|()| "granted".to_owned()),
            (Order::Evict(node, partition), _) => reshape::evict(&client, *node, *partition).await,
            (Order::Move(number), _) => reshape::move_any(&client, *number).await,
            (Order::Split(at), _) => reshape::split(&shared, &client, at).await,
            (Order::Merge(_), Some(at)) => reshape::merge(&shared, &client, at).await,
            (Order::Automate { split_load_ms }, _) => {
                reshape::automate(&client, *split_load_ms).await
            }
        };

        match granted {
            Ok(outcome) => return shared.story.tell(format!("{order}: {outcome}")),
            Err(error) => why = error.to_string(),
        }
        tracing::debug!(why, %order, "not granted");
        sleep(INSIST_AFTER).await;
    }
    shared.story.tell(format!("{order}: not granted: {why}"));
}

async fn ask_every_partition(shared: &Arc<Shared>, client: &Client) {
    let ask = |letter: char| async move {
        // Only the success of this write matters, not its value.
        while client.put(format!("{letter}/probe"), "served").await.is_err() {
            sleep(Duration::from_millis(50)).await;
        }
        // Also probe the partitions that splits may have created. A linearizable read is enough,
        // because it needs a leader with a quorum.
        let children = shared.plan.cuts_of(letter).into_iter().filter(|_| shared.plan.reshapes());
        futures::future::join_all(children.collect::<BTreeSet<_>>().into_iter().map(async |key| {
            while client.get(key.clone()).await.is_err() {
                sleep(Duration::from_millis(50)).await;
            }
        }))
        .await;
        shared.served.lock().insert(letter, clock::now_us());
    };
    futures::future::join_all(shared.plan.letters().into_iter().map(ask)).await;
}

/// Reads each key in the history once, retrying until the read succeeds.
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
