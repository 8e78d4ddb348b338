//! Measures gets, puts and memory with millions of small keys, against etcd.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use super::cluster::await_quiet;
use super::fill::fill;
use super::{Cluster, Run, SMALL_VALUE_BYTES, page_cache, rate};
use crate::connection::Connection;
use crate::figure::{Figure, Limit, Spread};
use crate::keys::Keyspace;
use crate::operation::Operation;
use crate::usage::Usage;
use crate::{Failure, leaders};

const FLAGS: [&str; 2] = ["--memory", "512MiB"];
/// Connections that the callers of plain gRPC and of etcd share.
const CONNECTIONS: usize = 12;

/// An access path to a store.
struct Way<'a> {
    connections: &'a [Connection],
    /// The directories of the store's data files.
    data: Vec<PathBuf>,
    /// The processes of its servers.
    pids: Vec<u32>,
}

impl<'a> Way<'a> {
    fn to(cluster: &Cluster, connections: &'a [Connection]) -> Self {
        Self { connections, data: cluster.tables(), pids: cluster.servers.pids() }
    }
}

/// The throughput of one access path in each round.
struct Rates(Vec<f64>);

impl Rates {
    fn median(&self) -> f64 {
        Spread::of(&self.0).median
    }

    /// Returns the median, over all rounds, of this throughput divided by that of `other` in the
    /// same round.
    fn times(&self, other: &Self) -> f64 {
        Spread::of(
            &self.0.iter().zip(&other.0).map(|(ours, theirs)| ours / theirs).collect::<Vec<_>>(),
        )
        .median
    }
}

/// Measures each access path once per round. Each measurement waits until the background work of
/// the previous one has ended.
async fn in_turns(
    run: &Run<'_>,
    ways: &[Way<'_>],
    keyspace: &Arc<Keyspace>,
    operation: Operation,
) -> Result<Vec<Rates>, Failure> {
    let mut rates: Vec<Rates> = ways.iter().map(|_| Rates(Vec::new())).collect();
    let mut turn = 0;
    let pids = ways.iter().flat_map(|way| way.pids.iter().copied()).collect::<BTreeSet<_>>();
    let pids = Vec::from_iter(pids);
    for round in 1..=run.plan.rounds {
        (run.say)(&format!("{}, round {round}", operation.name()));
        for (way, rates) in ways.iter().zip(&mut rates) {
            turn += 1;
            await_quiet(&pids).await?;
            page_cache::load(&way.data)?;
            rates.0.push(rate(&run.turn(way.connections, keyspace, operation, turn).run().await?)?);
        }
    }
    Ok(rates)
}

async fn filled_cluster(run: &Run<'_>) -> Result<(Cluster, Arc<Keyspace>), Failure> {
    let keys = run.plan.keys;
    (run.say)(&format!("writing {keys} keys to Kontiki"));
    let cluster = run.start(&FLAGS).await?;
    let keyspace = Arc::new(Keyspace::new(keys, SMALL_VALUE_BYTES));
    cluster.disable_splits().await?;
    fill(run, &cluster.library()[0], &keyspace).await?;
    cluster.await_compactions(run).await?;
    Ok((cluster, keyspace))
}

async fn connections(
    connect: impl AsyncFn() -> Result<Connection, Failure>,
) -> Result<Vec<Connection>, Failure> {
    futures::future::try_join_all((0..CONNECTIONS).map(|_| connect())).await
}

/// Opens plain gRPC connections to the leader of a cluster's only partition.
async fn to_leader(cluster: &Cluster) -> Result<Vec<Connection>, Failure> {
    let leader = leaders::of_user_partitions(&cluster.client).await?.first().copied();
    let leader = leader.and_then(|node| cluster.servers.settings().members.addr(node));
    let leader = leader.ok_or_else(|| Failure::new("the partition has no leader"))?;
    connections(async || Connection::grpc(leader).await).await
}

pub(super) async fn measure(run: &Run<'_>) -> Result<Vec<Figure>, Failure> {
    let (cluster, keyspace) = &filled_cluster(run).await?;
    let directory = run.scratch()?;
    let mut etcd = run.etcd.as_ref().map(|etcd| etcd.start(directory.path())).transpose()?;
    let mut theirs = Vec::new();
    if let Some(etcd) = &mut etcd {
        (run.say)(&format!("writing {} keys to etcd", run.plan.keys));
        let leader = etcd.leader().await?;
        theirs = connections(async || {
            Connection::etcd(etcd.members().addr(leader).unwrap_or_default()).await
        })
        .await?;
        fill(run, &theirs[0], keyspace).await?;
    }
    let library = cluster.library();
    let plain = to_leader(cluster).await?;
    let mut ways = vec![Way::to(cluster, &library), Way::to(cluster, &plain)];
    ways.extend(etcd.as_ref().map(|etcd| Way {
        connections: &theirs,
        data: etcd.databases(),
        pids: etcd.pids(),
    }));

    let gets = in_turns(run, &ways, keyspace, Operation::Get).await?;
    let puts = in_turns(run, &ways, keyspace, Operation::Put).await?;
    let mut figures = Vec::new();
    let rows = [
        ("get, client library", &gets, 0, Limit::AtLeast(3.0)),
        ("get, plain gRPC", &gets, 1, Limit::AtLeast(1.4)),
        ("put, client library", &puts, 0, Limit::None),
        ("put, plain gRPC", &puts, 1, Limit::None),
    ];
    for (name, rates, way, target) in rows {
        figures.push(run.figure("keys", name, rates[way].median(), "per second", Limit::None));
        if let Some(etcd) = rates.get(2) {
            figures.push(run.figure(
                "keys",
                format!("{name}, times etcd"),
                rates[way].times(etcd),
                "times",
                target,
            ));
        }
    }
    let megabytes =
        |pids: Vec<u32>| Usage::of(&pids).map(|usage| usage.resident_bytes as f64 / 1e6);
    let memory = megabytes(cluster.servers.pids())?;
    figures.push(run.figure("keys", "memory of three nodes", memory, "MB", Limit::None));
    if let Some(etcd) = &etcd {
        figures.push(run.figure(
            "keys",
            "memory, times etcd",
            memory / megabytes(etcd.pids())?,
            "times",
            Limit::AtMost(0.25),
        ));
    }
    Ok(figures)
}
