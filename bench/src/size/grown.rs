//! Measures a store that has grown with the default partition settings, first on three nodes and then after two more have joined.
//! Its throughput is compared with that of the same cluster after its partitions have been merged into one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki::{NodeId, PartitionId, SettingsChange, SplitLimit};
use tokio::time::{Instant, sleep};

use super::{Cluster, NODES, NODES_MAX, Run, rate};
use crate::figure::{Figure, Limit, Spread};
use crate::keys::{Distribution, Keyspace};
use crate::load::Load;
use crate::nodes::watch;
use crate::operation::Operation;
use crate::{Failure, txn};

/// Shortens the retention, because the disk cannot hold the default hour of old versions.
const FLAGS: [&str; 2] = ["--retention", "1m"];
const OPERATIONS: [Operation; 3] = [Operation::Get, Operation::Service, Operation::Put];
/// The time limit for the replicas to be distributed over five nodes.
const SETTLES_WITHIN: Duration = Duration::from_secs(7200);
const LOOK_EVERY: Duration = Duration::from_secs(1);

pub(super) async fn on_three_nodes(run: &Run<'_>, kept: &mut Option<Cluster>) -> Result<Vec<Figure>, Failure> {
    let cluster = run.filled(kept, &FLAGS).await?;
    let keyspace = run.large_rows();
    let of = |name: &str, value, unit, limit| run.figure("grown", name, value, unit, limit);
    let mut figures = Vec::new();
    let mut rates = Vec::new();
    for operation in OPERATIONS {
        let rate = median_rate(run, cluster, &keyspace, operation).await?;
        figures.push(of(operation.name(), rate, "per second", Limit::None));
        rates.push(rate);
    }

    cluster.await_compactions(run).await?;
    let directory = run.scratch()?;
    let transfers = txn::among_other_keys(&cluster.client, run.etcd.as_ref(), directory.path(), run.plan.rounds).await;
    let (ours, times_etcd) = transfers.map_err(Failure::doing("measuring transfers"))?;
    figures.push(of("transfers", ours, "per second", Limit::None));
    figures.extend(times_etcd.map(|times| of("transfers, times etcd", times, "times", Limit::AtLeast(3.0))));

    let partitions = cluster.make_one_partition(run).await?;
    figures.push(of("grown by itself into", partitions as f64, "partitions", Limit::None));
    for (operation, grown) in OPERATIONS.into_iter().zip(rates) {
        // If the store never split, measuring its single partition again would only show noise.
        let (name, one) = match partitions {
            1 => ("which it is", grown),
            _ => ("after merging", median_rate(run, cluster, &keyspace, operation).await?),
        };
        figures.push(of(
            &format!("{}, times one partition ({name})", operation.name()),
            grown / one,
            "times",
            Limit::AtLeast(0.9),
        ));
    }
    Ok(figures)
}

pub(super) async fn on_five_nodes(run: &Run<'_>, kept: &mut Option<Cluster>) -> Result<Vec<Figure>, Failure> {
    let cluster = run.filled(kept, &FLAGS).await?;
    let keyspace = run.large_rows();
    let of = |name: &str, value, unit, limit| run.figure("five nodes", name, value, unit, limit);
    cluster.make_one_partition(run).await?;
    let one = median_rate(run, cluster, &keyspace, Operation::Put).await?;
    let mut figures = vec![of("put in one partition on three nodes", one, "per second", Limit::None)];

    let defaults = SettingsChange::default().split_size(SplitLimit::Auto).split_load(SplitLimit::Auto);
    cluster.client.change_partition_settings(defaults).await.map_err(Failure::doing("switching splits on"))?;
    let seed = cluster.addresses.addrs().swap_remove(0);
    for (node, addr) in cluster.addresses.all().iter().filter(|(node, _)| *node > NODES) {
        cluster.servers.join_node(*node, addr, &seed)?;
    }
    let (took, partitions, bytes) = settled(run, cluster).await?;
    let fullest = bytes.iter().max().copied().unwrap_or(0);
    let mean = bytes.iter().sum::<u64>() as f64 / NODES_MAX as f64;
    figures.extend([
        of("from the join to the last split or move", took.as_secs_f64(), "s", Limit::None),
        of("settled in", partitions as f64, "partitions", Limit::None),
        of("fullest node, times the mean", fullest as f64 / mean, "times", Limit::AtMost(1.5)),
    ]);
    let puts = median_rate(run, cluster, &keyspace, Operation::Put).await?;
    figures.push(of("put, times one partition", puts / one, "times", Limit::AtLeast(0.6)));
    Ok(figures)
}

/// Waits for compactions to finish, and then returns the client library's median throughput over several rounds.
async fn median_rate(run: &Run<'_>, cluster: &Cluster, keyspace: &Arc<Keyspace>, operation: Operation) -> Result<f64, Failure> {
    cluster.await_compactions(run).await?;
    let library = cluster.library();
    let mut rates = Vec::new();
    let distribution = if operation.is_mix() { Distribution::Zipfian } else { Distribution::Uniform };
    // Each call uses new round numbers, and so new seeds. Otherwise it would read the keys that an earlier call has left in the
    // cache.
    let before = cluster.rounds.replace(cluster.rounds.get() + run.plan.rounds);
    for round in before + 1..=cluster.rounds.get() {
        rates.push(rate(&Load { distribution, ..run.turn(&library, keyspace, operation, round) }.run().await?)?);
    }
    (run.say)(&format!("{}: {rates:.0?} per second", operation.name()));
    Ok(Spread::of(&rates).median)
}

/// Waits until the partition map has five nodes and has stopped changing. Returns the time until its last change, the number of
/// user partitions, and the total replica size of each node that has replicas.
async fn settled(run: &Run<'_>, cluster: &mut Cluster) -> Result<(Duration, usize, Vec<u64>), Failure> {
    let start = Instant::now();
    let mut changed = Instant::now();
    let mut before = Vec::new();
    while start.elapsed() < SETTLES_WITHIN {
        sleep(LOOK_EVERY).await;
        cluster.servers.check()?;
        let (Ok(map), Ok(reports)) = (cluster.client.refresh_map().await, cluster.client.replica_reports().await) else {
            continue;
        };
        let user: Vec<_> = map.partitions.iter().filter(|partition| partition.id != PartitionId::SYSTEM).cloned().collect();
        let members = map.nodes.iter().filter(|node| node.state.is_member()).count() as u64;

        if user != before {
            let nodes: Vec<Vec<u64>> = user.iter().map(|of| of.replicas.iter().map(|replica| replica.node.0).collect()).collect();
            (run.say)(&format!("after {} s, the partitions are on the nodes {nodes:?}", start.elapsed().as_secs()));
        }

        if user != before || members < NODES_MAX || !watch::is_settled(&map, NODES as usize) {
            changed = Instant::now();
            before = user;
            continue;
        }

        let sizes: BTreeMap<PartitionId, u64> =
            reports.iter().filter_map(|report| Some((report.descriptor.id, report.figures.as_ref()?.size_bytes))).collect();
        if changed.elapsed().as_secs() >= run.plan.settled_after && user.iter().all(|partition| sizes.contains_key(&partition.id))
        {
            let mut bytes = BTreeMap::<NodeId, u64>::new();
            for partition in &user {
                partition.replicas.iter().for_each(|replica| *bytes.entry(replica.node).or_default() += sizes[&partition.id]);
            }
            return Ok((changed - start, user.len(), bytes.into_values().collect()));
        }
    }

    Err(Failure::new(format!("replicas were still being split or moved after {SETTLES_WITHIN:?}")))
}
