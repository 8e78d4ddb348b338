//! Measures the write outage after a leader dies, from SIGKILL to the first acknowledged put that
//! was sent after it. Both systems are probed in the same way: with a put every few milliseconds to
//! each surviving node, over connections opened beforehand. With several partitions, the outage
//! lasts until each has taken a put.
//!
//! A leader that falls silent closes no connection, so a caller also has to notice that its call is
//! lost. That outage is therefore measured through the client library, with its default timeouts.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use kontiki::Client;
use kontiki::admin::{NamespaceId, key};
use nix::sys::signal::Signal;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval};

use crate::cluster::{Cluster, Protocol};
use crate::connection::Connection;
use crate::processes::NODES;
use crate::workload::{self, Source};
use crate::{Failure, leaders};

/// The interval between puts to the same node, and therefore the precision of the result.
const PUT_EVERY: Duration = Duration::from_millis(10);
/// The time limit for the cluster to accept a put.
const BACK_WITHIN: Duration = Duration::from_secs(20);
/// The number of puts after SIGSTOP, of which the slowest counts. The first may still be answered
/// before the process stops.
const PUTS_AFTER_PAUSE: u64 = 10;

/// Kills the leader, measures the outage, restarts the node, and waits until all three nodes are
/// healthy. Returns the outage in milliseconds.
pub(super) async fn kill_leader(cluster: &mut Cluster) -> Result<f64, Failure> {
    // Drawing the value takes milliseconds, which must not count towards the outage.
    let value = Source::pool(0).slice(..workload::VALUE_BYTES);
    let mut keys = vec![0];
    if cluster.protocol == Protocol::Kontiki {
        let client = cluster.client().await?;
        leaders::wait_until_gathered(&client).await?;
        keys = key_of_each_partition(&client);
    }

    let leader = cluster.leader().await?;
    let mut left = Vec::new();
    for node in (1..=NODES).filter(|node| *node != leader) {
        left.push(cluster.connection(node).await?);
    }

    let killed = Instant::now();
    cluster.children.kill(leader)?;
    let outages_ms =
        try_join_all(keys.iter().map(|key| first_put(killed, &left, *key, &value))).await?;

    cluster.children.spawn(leader)?;
    cluster.wait_until_served().await?;
    Ok(outages_ms.into_iter().fold(0.0, f64::max))
}

/// Pauses the leader of Kontiki's only user partition while one caller puts, and then resumes it.
/// Returns the longest time that a put took, in milliseconds.
pub(super) async fn pause_leader(cluster: &mut Cluster) -> Result<f64, Failure> {
    let client = cluster.client().await?;
    let leader = cluster.leader().await?;

    // These puts tell the client who leads, and wake the partition.
    slowest_put(&client).await?;
    cluster.children.signal(leader, Signal::SIGSTOP)?;
    let slowest = slowest_put(&client).await;
    cluster.children.signal(leader, Signal::SIGCONT)?;

    cluster.wait_until_served().await?;
    Ok(slowest?.as_secs_f64() * 1000.0)
}

async fn slowest_put(client: &Client) -> Result<Duration, Failure> {
    let mut slowest = Duration::ZERO;
    for number in 0..PUTS_AFTER_PAUSE {
        let sent = Instant::now();
        client
            .put(workload::key(number), vec![0; workload::VALUE_BYTES])
            .await
            .map_err(Failure::doing("putting"))?;
        slowest = slowest.max(sent.elapsed());
    }
    Ok(slowest)
}

/// Returns the number of one key in each user partition, according to the client's map.
fn key_of_each_partition(client: &Client) -> Vec<u64> {
    let map = client.map();
    let mut keys = BTreeMap::new();
    for number in 0..workload::KEYS_LOADED {
        if let Some(partition) =
            map.lookup(&key::internal(NamespaceId::DEFAULT, &workload::key(number)))
        {
            keys.entry(partition.id).or_insert(number);
        }
    }
    keys.into_values().collect()
}

async fn first_put(
    killed: Instant,
    left: &[Connection],
    key: u64,
    value: &Bytes,
) -> Result<f64, Failure> {
    let mut puts = JoinSet::new();
    let mut next = interval(PUT_EVERY);
    let mut last_error = String::new();
    while killed.elapsed() < BACK_WITHIN {
        tokio::select! {
            _ = next.tick() => for connection in left {
                let mut connection = connection.clone();
                let value = value.clone();
                puts.spawn(async move { connection.put(workload::key(key), value).await });
            },
            Some(put) = puts.join_next() => match put {
                Ok(Ok(())) => return Ok(killed.elapsed().as_secs_f64() * 1000.0),
                Ok(Err(error)) => last_error = error,
                Err(error) => last_error = error.to_string(),
            },
        }
    }
    Err(Failure::new(format!(
        "no put was acknowledged within {BACK_WITHIN:?} of the leader's death: {last_error}"
    )))
}
