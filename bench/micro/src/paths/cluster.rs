//! All layers together: test kit nodes on one thread, with simulated network, disks and time.
//! Timers, threads and batch sizes are the same in each run, so the instruction count is exactly
//! reproducible, unlike with real nodes. The count includes the simulated network, and the engine
//! is the in-memory one.

use std::error::Error;
use std::time::Duration;

use kontiki_bench::workload::{self, Source};
use kontiki_bench::{Failure, leaders};
use kontiki_client::Client;
use kontiki_testing::{Cluster, Machine};

use super::{SEED, WRITERS};
use crate::meter::{Allocated, counting_begins, counting_ends};

/// What every caller does.
#[derive(Clone, Copy)]
enum Call {
    Put,
    Get,
}

/// The number of keys that are written before counting begins, and then overwritten or read.
const KEYS: u64 = 1024;

/// Makes `count` calls in total. Each caller waits for a response before its next call.
async fn calls(client: &Client, callers: u64, call: Call, count: u64) -> Result<(), Failure> {
    let each = count / callers;
    let pool = Source::pool(SEED);
    let caller = |number: u64| {
        let client = client.clone();
        let mut source = Source::new(number, &pool);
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

async fn counted(
    client: Client,
    callers: u64,
    call: Call,
    count: u64,
) -> Result<Allocated, Failure> {
    calls(&client, WRITERS, Call::Put, KEYS).await?;
    let begun = counting_begins();
    calls(&client, callers, call, count).await?;
    Ok(counting_ends(&begun))
}

/// Counts calls to a single node from within its process.
fn node(call: Call, count: u64) -> Result<Allocated, Failure> {
    let run = Cluster::builder().seed(SEED).nodes(1).check(move |cluster| async move {
        let ended = cluster.on(1, move |node| counted(node.client(), WRITERS, call, count)).await?;
        ended.map_err(|failure| Box::<dyn Error>::from(failure.to_string()))
    });
    run.map_err(Failure::doing("a simulated node"))
}

/// Counts calls to three nodes over the network.
fn cluster(partitions: u32, callers: u64, call: Call, count: u64) -> Result<Allocated, Failure> {
    let run =
        Cluster::builder().seed(SEED).partitions(partitions).check(move |cluster| async move {
            let client = cluster.client().await?;
            if partitions > 1 {
                // Leadership transfers must not count as the cost of the calls.
                leaders::wait_until_gathered(&client).await?;
            } else if matches!(call, Call::Get) {
                // The client would read from a follower that happened to answer its probes sooner.
                let followers = cluster.others(cluster.leader_of(workload::key(0)).await?);
                cluster.delay([Machine::Test], followers, Duration::from_millis(50)).await?;
            }

            let ended = counted(client, callers, call, count).await;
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
