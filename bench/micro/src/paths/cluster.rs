//! All layers together: nodes of the test kit on one thread, with simulated network, disks and time. Timers, threads
//! and batch sizes are the same in each run, so a count repeats to the instruction, which real nodes do not give. The
//! count includes the simulated network; the engine is the one in memory.

use std::error::Error;

use kontiki_bench::Failure;
use kontiki_bench::workload::{self, Source};
use kontiki_client::Client;
use kontiki_testing::Cluster;

use super::{SEED, WRITERS};
use crate::meter::{Allocated, counting_begins, counting_ends};

/// What every caller does.
#[derive(Clone, Copy)]
enum Call {
    Put,
    Get,
}

/// Keys that are written before anything is counted, and then written again or read.
const KEYS: u64 = 1024;

/// Makes `count` calls in all, by callers that each wait for their answer.
async fn calls(client: &Client, callers: u64, call: Call, count: u64) -> Result<(), Failure> {
    let (each, pool) = (count / callers, Source::pool(SEED));
    let caller = |number: u64| {
        let (client, mut source) = (client.clone(), Source::new(number, &pool));
        tokio::spawn(async move {
            for n in number * each..(number + 1) * each {
                let key = workload::key(n % KEYS);
                match call {
                    Call::Put => {
                        client.put(key, source.value()).await.map_err(Failure::doing("a put"))?;
                    }
                    Call::Get => {
                        let row = client.get(key).await.map_err(Failure::doing("a get"))?;
                        row.ok_or_else(|| Failure::new("a key was not there"))?;
                    }
                }
            }
            Ok::<_, Failure>(())
        })
    };
    let callers: Vec<_> = (0..callers).map(caller).collect();
    for caller in callers {
        caller.await.map_err(Failure::doing("a caller"))??;
    }
    Ok(())
}

async fn counted(client: Client, callers: u64, call: Call, count: u64) -> Result<Allocated, Failure> {
    calls(&client, WRITERS, Call::Put, KEYS).await?;
    let begun = counting_begins();
    calls(&client, callers, call, count).await?;
    Ok(counting_ends(&begun))
}

/// One node, called in its own process.
fn node(call: Call, count: u64) -> Result<Allocated, Failure> {
    let run = Cluster::builder().seed(SEED).nodes(1).check(move |cluster| async move {
        let ended = cluster.on(1, move |node| counted(node.client(), WRITERS, call, count)).await?;
        ended.map_err(|failure| Box::<dyn Error>::from(failure.to_string()))
    });
    run.map_err(Failure::doing("a simulated node"))
}

/// Three nodes, called over the network.
fn cluster(partitions: u32, callers: u64, call: Call, count: u64) -> Result<Allocated, Failure> {
    let run = Cluster::builder().seed(SEED).partitions(partitions).check(move |cluster| async move {
        let ended = counted(cluster.client().await?, callers, call, count).await;
        ended.map_err(|failure| Box::<dyn Error>::from(failure.to_string()))
    });
    run.map_err(Failure::doing("a simulated cluster"))
}

pub(super) fn node_put(count: u64) -> Result<Allocated, Failure> {
    node(Call::Put, count)
}

pub(super) fn node_get(count: u64) -> Result<Allocated, Failure> {
    node(Call::Get, count)
}

pub(super) fn cluster_put(count: u64) -> Result<Allocated, Failure> {
    cluster(1, WRITERS, Call::Put, count)
}

pub(super) fn cluster_get(count: u64) -> Result<Allocated, Failure> {
    cluster(1, WRITERS, Call::Get, count)
}

pub(super) fn cluster_put_alone(count: u64) -> Result<Allocated, Failure> {
    cluster(1, 1, Call::Put, count)
}

pub(super) fn cluster_put_spread(count: u64) -> Result<Allocated, Failure> {
    cluster(64, WRITERS, Call::Put, count)
}

pub(super) fn cluster_get_spread(count: u64) -> Result<Allocated, Failure> {
    cluster(64, WRITERS, Call::Get, count)
}
