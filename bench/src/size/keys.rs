//! Measures gets, puts and memory with millions of small keys, against etcd.

use std::sync::Arc;

use kontiki::admin::{SettingsChange, SplitLimit};

use super::fill::fill;
use super::{Run, SMALL_VALUE_BYTES, await_quiet, page_cache, rate};
use crate::Outcome;
use crate::cluster::{Cluster, System};
use crate::connection::Connection;
use crate::figure::{Figure, Limit};
use crate::keys::Keyspace;
use crate::operation::Operation;
use crate::processes::NODES;
use crate::rounds::{Results, in_turns};
use crate::usage::Usage;

const FLAGS: [&str; 2] = ["--memory", "512MiB"];
/// Connections that the callers of plain gRPC and of etcd share.
const CONNECTIONS: usize = 12;

/// An access path to a store.
#[derive(Clone, Copy, PartialEq)]
enum Way {
    Library,
    Grpc,
    Etcd,
}

/// The filled stores, with connections to them.
struct Stores {
    keyspace: Arc<Keyspace>,
    kontiki: Cluster,
    library: [Connection; 1],
    plain: Vec<Connection>,
    etcd: Option<(Cluster, Vec<Connection>)>,
}

impl Stores {
    async fn fill(run: &Run<'_>) -> Outcome<Self> {
        let keyspace = Arc::new(Keyspace::new(run.plan.keys, SMALL_VALUE_BYTES));
        run.harness.say(&format!("writing {} keys to Kontiki", run.plan.keys));
        let mut kontiki = run.start(&FLAGS).await?;

        // All keys stay in one partition, as etcd has them.
        let client = kontiki.client().await?;
        let whole =
            SettingsChange::default().split_size(SplitLimit::Off).split_load(SplitLimit::Off);
        client.change_partition_settings(whole).await?;
        let library = [Connection::Library(client)];
        fill(run, &library[0], &keyspace).await?;
        let waited = await_quiet(&kontiki.pids()).await?;
        run.harness.say(&format!("waited {} s for compactions", waited.as_secs()));

        let mut etcd = None;
        if let Some(program) = &run.harness.etcd {
            run.harness.say(&format!("writing {} keys to etcd", run.plan.keys));
            let mut cluster = Cluster::start(run.harness, System::Etcd(program)).await?;
            let connections = cluster.at_leaders(CONNECTIONS).await?;
            fill(run, &connections[0], &keyspace).await?;
            etcd = Some((cluster, connections));
        }

        let plain = kontiki.at_leaders(CONNECTIONS).await?;
        Ok(Self { keyspace, kontiki, library, plain, etcd })
    }

    /// Measures the throughput of each access path. Each turn waits until the background work of
    /// the previous one has ended.
    async fn rates(&self, run: &Run<'_>, operation: Operation) -> Outcome<Results<Way>> {
        let mut pids = self.kontiki.pids();
        pids.extend(self.etcd.iter().flat_map(|(etcd, _)| etcd.pids()));
        let nodes = || 1..=NODES;
        let tables = || nodes().map(|node| page_cache::tables_of(&self.kontiki.data_dir(node)));

        let mut turn = 0;
        let measure = async |round, way| -> Outcome<Option<f64>> {
            let (connections, files): (&[_], Vec<_>) = match (way, &self.etcd) {
                (Way::Library, _) => {
                    run.harness.say(&format!("{}, round {round}", operation.name()));
                    (&self.library, tables().collect())
                }
                (Way::Grpc, _) => (&self.plain, tables().collect()),
                (Way::Etcd, Some((etcd, connections))) => {
                    let database = |node| etcd.data_dir(node).join("member/snap");
                    (connections, nodes().map(database).collect())
                }
                (Way::Etcd, None) => return Ok(None),
            };

            turn += 1;
            await_quiet(&pids).await?;
            page_cache::load(&files)?;
            let tally = run.turn(connections, &self.keyspace, operation, turn).run().await?;
            Ok(Some(rate(&tally)?))
        };
        in_turns(run.plan.rounds, &[Way::Library, Way::Grpc, Way::Etcd], measure).await
    }
}

pub(super) async fn measure(run: &Run<'_>) -> Outcome<Vec<Figure>> {
    let stores = Stores::fill(run).await?;
    let gets = stores.rates(run, Operation::Get).await?;
    let puts = stores.rates(run, Operation::Put).await?;

    let mut figures = Vec::new();
    let rows = [
        ("get, client library", &gets, Way::Library, Limit::AtLeast(3.0)),
        ("get, plain gRPC", &gets, Way::Grpc, Limit::AtLeast(1.4)),
        ("put, client library", &puts, Way::Library, Limit::None),
        ("put, plain gRPC", &puts, Way::Grpc, Limit::None),
    ];
    for (name, rates, way, target) in rows {
        let ours = rates.series(way);
        let rate = ours.spread().unwrap_or_default().median;
        figures.push(run.figure("keys", name, rate, "per second", Limit::None));
        if let Some(ratio) = ours.times(&rates.series(Way::Etcd)) {
            let name = format!("{name}, times etcd");
            figures.push(run.figure("keys", name, ratio.median, "times", target));
        }
    }

    let megabytes = |cluster: &Cluster| {
        Usage::of(&cluster.pids()).map(|usage| usage.resident_bytes as f64 / 1e6)
    };
    let memory = megabytes(&stores.kontiki)?;
    figures.push(run.figure("keys", "memory of three nodes", memory, "MB", Limit::None));
    if let Some((etcd, _)) = &stores.etcd {
        let ratio = memory / megabytes(etcd)?;
        figures.push(run.figure("keys", "memory, times etcd", ratio, "times", Limit::AtMost(0.25)));
    }
    Ok(figures)
}
