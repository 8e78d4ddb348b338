//! Compares embedded nodes that have threads of their own with nodes that share the runtimes of their idle hosts.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use kontiki::{Node, PartitionId};
use tokio::runtime::{Builder, Runtime};

use crate::connection::Connection;
use crate::figure::{Figure, Limit, Spread};
use crate::keys::{Distribution, Keyspace};
use crate::load::{self, Load};
use crate::operation::Operation;
use crate::processes::Members;
use crate::{Failure, leaders};

/// The number of worker threads of each host.
const WORKERS: usize = 2;
const KEYS: u64 = 64;
const VALUE_BYTES: usize = 16;
const WINDOW: Duration = Duration::from_millis(400);
const READY_WITHIN: Duration = Duration::from_secs(30);

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// A cluster whose hosts each have a runtime, as separate processes would. The first node leads.
struct Hosts {
    nodes: Vec<Node>,
    runtimes: Vec<Runtime>,
    keyspace: Arc<Keyspace>,
}

impl Hosts {
    async fn start(count: u64, shares_runtime: bool, directory: &Path) -> Outcome<Self> {
        let members = Members::on_loopback(count)?;
        let mut hosts = Self { nodes: Vec::new(), runtimes: Vec::new(), keyspace: Arc::new(Keyspace::new(KEYS, VALUE_BYTES)) };
        let mut starts = Vec::new();
        for (id, addr) in members.all() {
            let builder = Node::builder(directory.join(id.to_string())).node_id(*id).listen(addr).members(members.all().to_vec());
            let builder = if shares_runtime { builder.share_runtime() } else { builder };
            let runtime = Builder::new_multi_thread().worker_threads(WORKERS).enable_all().build()?;
            starts.push(runtime.spawn(builder.partitions(1).start()));
            hosts.runtimes.push(runtime);
        }
        hosts.nodes = try_join_all(starts).await?.into_iter().collect::<Result<_, _>>()?;
        try_join_all(hosts.nodes.iter().map(|node| node.ready(READY_WITHIN))).await?;

        let client = hosts.nodes[0].client();
        let keyspace = hosts.keyspace.clone();
        let prepare = async move {
            leaders::lead(&client, 1, PartitionId(2)).await?;
            load::fill(&[Connection::Library(client)], &keyspace, 1).await
        };
        hosts.runtimes[0].spawn(prepare).await??;
        Ok(hosts)
    }

    /// Measures callers on the first host.
    async fn per_second(&self, operation: Operation, callers: usize) -> Outcome<f64> {
        let connections = [Connection::Library(self.nodes[0].client())];
        let keyspace = self.keyspace.clone();
        let turn = async move {
            let load = Load {
                connections: &connections,
                keyspace: &keyspace,
                operation,
                distribution: Distribution::Uniform,
                callers,
                rate: None,
                warm_up: WINDOW / 4,
                window: WINDOW,
                servers: &[],
                device: None,
                seed: 1,
            };
            load.run().await
        };

        let tally = self.runtimes[0].spawn(turn).await??;
        match tally.first_error {
            Some(error) => Err(error.into()),
            None => Ok(tally.per_second()),
        }
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        self.nodes.clear();
        // A plain drop of a runtime panics in async code.
        self.runtimes.drain(..).for_each(Runtime::shutdown_background);
    }
}

/// Runs the benchmark, with its data below `directory`.
pub async fn run(directory: &Path, rounds: u64) -> Result<Vec<Figure>, Failure> {
    let mut figures = Vec::new();
    for (experiment, nodes) in [("one node", 1), ("three nodes", 3)] {
        figures.extend(measure(experiment, nodes, directory, rounds).await.map_err(Failure::doing(experiment))?);
    }
    Ok(figures)
}

async fn measure(experiment: &'static str, nodes: u64, directory: &Path, rounds: u64) -> Outcome<Vec<Figure>> {
    let directory = tempfile::Builder::new().prefix("kontiki-bench-").tempdir_in(directory)?;
    let own = Hosts::start(nodes, false, &directory.path().join("own")).await?;
    let shared = Hosts::start(nodes, true, &directory.path().join("shared")).await?;

    let mut figures = Vec::new();
    for (operation, callers) in [(Operation::Put, 1), (Operation::Put, 64), (Operation::Get, 1), (Operation::Get, 64)] {
        let mut ratios = Vec::new();
        for _ in 0..rounds {
            ratios.push(own.per_second(operation, callers).await? / shared.per_second(operation, callers).await?);
        }

        let Spread { median, least, most } = Spread::of(&ratios);
        let name = format!("{} on own threads, callers: {callers} ({least:.2} to {most:.2})", operation.name());
        figures.push(Figure { experiment, name, value: median, unit: "x shared", limit: Limit::None, note: String::new() });
    }

    join_all(own.nodes.iter().chain(&shared.nodes).map(Node::stop)).await;
    Ok(figures)
}
