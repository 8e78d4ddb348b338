//! Measures gets, puts and memory with millions of small keys against etcd, then with more keys, and under a long steady
//! load.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::cluster::await_quiet;
use super::fill::fill;
use super::{Cluster, Run, SMALL_VALUE_BYTES, page_cache, rate, timeline};
use crate::connection::Connection;
use crate::figure::{Figure, Limit, Spread};
use crate::keys::Keyspace;
use crate::load::Load;
use crate::operation::Operation;
use crate::usage::Usage;
use crate::{Failure, leaders};

pub(super) const FLAGS: [&str; 2] = ["--memory", "512MiB"];
/// Connections that the callers of plain gRPC and of etcd share.
const CONNECTIONS: usize = 12;
/// The rate of the steady load, as a fraction of the peak rate.
const STEADY_SHARE: f64 = 0.7;
/// The number of callers for the steady load. There must be enough of them to sustain its rate during a stall.
pub(super) const STEADY_CALLERS: usize = 1024;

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

    /// Returns the median, over all rounds, of this throughput divided by that of `other` in the same round.
    fn times(&self, other: &Self) -> f64 {
        Spread::of(&self.0.iter().zip(&other.0).map(|(ours, theirs)| ours / theirs).collect::<Vec<_>>()).median
    }
}

/// Measures each access path once per round. Each measurement waits until the background work of the previous one has ended.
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

/// Returns the median rate of the client library.
async fn library_rate(run: &Run<'_>, cluster: &Cluster, keyspace: &Arc<Keyspace>, operation: Operation) -> Result<f64, Failure> {
    let library = cluster.library();
    let rates = in_turns(run, &[Way::to(cluster, &library)], keyspace, operation).await?;
    Ok(rates[0].median())
}

/// Writes the keys from number `from` on, and waits for the compactions that they cause. The compactions would otherwise use CPU
/// time during the following measurements of Kontiki or etcd.
async fn fill_and_settle(run: &Run<'_>, cluster: &Cluster, keyspace: &Keyspace, from: u64) -> Result<(), Failure> {
    fill(run, &cluster.library()[0], keyspace, from).await?;
    cluster.await_compactions(run).await
}

pub(super) async fn filled_cluster(run: &Run<'_>) -> Result<(Cluster, Arc<Keyspace>), Failure> {
    let keys = run.plan.keys;
    (run.say)(&format!("writing {keys} keys to Kontiki"));
    let cluster = run.start(&FLAGS).await?;
    let keyspace = Arc::new(Keyspace::new(keys, SMALL_VALUE_BYTES));
    cluster.make_one_partition(run).await?;
    fill_and_settle(run, &cluster, &keyspace, 0).await?;
    Ok((cluster, keyspace))
}

pub(super) async fn connections(connect: impl AsyncFn() -> Result<Connection, Failure>) -> Result<Vec<Connection>, Failure> {
    futures::future::try_join_all((0..CONNECTIONS).map(|_| connect())).await
}

/// Opens plain gRPC connections to the leader of a cluster's only partition.
pub(super) async fn to_leader(cluster: &Cluster) -> Result<Vec<Connection>, Failure> {
    let leader = leaders::of_user_partitions(&cluster.client).await?.first().copied();
    let leader = leader.and_then(|node| cluster.servers.settings().members.addr(node));
    let leader = leader.ok_or_else(|| Failure::new("the partition has no leader"))?;
    connections(async || Connection::grpc(leader).await).await
}

pub(super) async fn measure(run: &Run<'_>) -> Result<Vec<Figure>, Failure> {
    let (cluster, keyspace) = filled_cluster(run).await?;
    let (mut figures, gets, puts) = beside_etcd(run, &cluster, &keyspace).await?;
    if run.plan.growth > 1 {
        let keys = run.plan.keys * run.plan.growth;
        (run.say)(&format!("growing to {keys} keys"));
        let keyspace = Arc::new(Keyspace::new(keys, SMALL_VALUE_BYTES));
        fill_and_settle(run, &cluster, &keyspace, run.plan.keys).await?;
        for (operation, before) in [(Operation::Get, gets), (Operation::Put, puts)] {
            let now = library_rate(run, &cluster, &keyspace, operation).await?;
            let name = format!("{} with {keys} keys, of the rate with {}", operation.name(), run.plan.keys);
            figures.push(run.figure("keys", name, now / before, "times", Limit::AtLeast(0.6)));
        }
    }
    Ok(figures)
}

/// Compares Kontiki with etcd. Also returns the client library's rates of gets and of puts.
async fn beside_etcd(run: &Run<'_>, cluster: &Cluster, keyspace: &Arc<Keyspace>) -> Result<(Vec<Figure>, f64, f64), Failure> {
    let directory = run.scratch()?;
    let mut etcd = run.etcd.as_ref().map(|etcd| etcd.start(directory.path())).transpose()?;
    let mut theirs = Vec::new();
    if let Some(etcd) = &mut etcd {
        (run.say)(&format!("writing {} keys to etcd", run.plan.keys));
        let leader = etcd.leader().await?;
        theirs = connections(async || Connection::etcd(etcd.members().addr(leader).unwrap_or_default()).await).await?;
        fill(run, &theirs[0], keyspace, 0).await?;
    }
    let library = cluster.library();
    let plain = to_leader(cluster).await?;
    let mut ways = vec![Way::to(cluster, &library), Way::to(cluster, &plain)];
    ways.extend(etcd.as_ref().map(|etcd| Way { connections: &theirs, data: etcd.databases(), pids: etcd.pids() }));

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
            figures.push(run.figure("keys", format!("{name}, times etcd"), rates[way].times(etcd), "times", target));
        }
    }
    let megabytes = |pids: Vec<u32>| Usage::of(&pids).map(|usage| usage.resident_bytes as f64 / 1e6);
    let memory = megabytes(cluster.servers.pids())?;
    figures.push(run.figure("keys", "memory of three nodes", memory, "MB", Limit::None));
    if let Some(etcd) = &etcd {
        figures.push(run.figure("keys", "memory, times etcd", memory / megabytes(etcd.pids())?, "times", Limit::AtMost(0.25)));
    }
    Ok((figures, gets[0].median(), puts[0].median()))
}

pub(super) async fn steady(run: &Run<'_>) -> Result<Vec<Figure>, Failure> {
    let (cluster, keyspace) = filled_cluster(run).await?;
    let library = cluster.library();
    let asked = STEADY_SHARE * library_rate(run, &cluster, &keyspace, Operation::Put).await?;
    (run.say)(&format!("{asked:.0} puts per second for {} s", run.plan.steady_for));
    let window = Duration::from_secs(run.plan.steady_for);
    let load = Load { callers: STEADY_CALLERS, window, ..run.turn(&library, &keyspace, Operation::Put, 0) };
    let (tally, seconds) = timeline::record(&cluster, load, asked).await?;
    timeline::report(run, &seconds);
    Ok(vec![
        run.figure("steady", "puts", tally.per_second(), "per second", Limit::Beside(asked)),
        run.figure("steady", "99.9th percentile", tally.latency_us(0.999) / 1000.0, "ms", Limit::AtMost(50.0)),
        run.figure("steady", "failed calls", tally.errors as f64, "calls", Limit::AtMost(0.0)),
    ])
}
