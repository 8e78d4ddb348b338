//! The quick benchmark measures every cell of the table once for a few seconds, and then kills a few leaders. It shows
//! within minutes whether a change affected performance. Figures for publication need repeated, alternating runs.
//!
//! ```text
//!   gRPC            3 server processes <── sockets ── this process (callers)
//!   embedded, 1     this process (callers + node)
//!   embedded, of 3  this process (callers + node 1, leader) ── sockets ── 2 server processes
//! ```

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kontiki::Node;
use kontiki_client::{Client, ClientOptions};
use tokio::time::Instant;

use crate::connection::Connection;
use crate::embedded::EmbeddedLeader;
use crate::keys::{Distribution, Keyspace};
use crate::load::{self, Load};
use crate::machine::Machine;
use crate::operation::Operation;
use crate::processes::{self, ClusterSettings, Members, Servers};
use crate::report::{CallerSite, Cell, Report, Settings};
use crate::{Failure, leaders, stall, workload};

/// The settings of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The server binary.
    pub server: PathBuf,
    /// The directory in which the run creates a temporary subdirectory for its data. Only that subdirectory is removed at the
    /// end.
    pub directory: PathBuf,
    /// The numbers of concurrent callers to measure.
    pub clients: Vec<usize>,
    /// The maximum number of library clients, and therefore of connections to each node.
    pub connections: usize,
    /// The number of user partitions in the gRPC cluster.
    pub partitions: u32,
    /// The unmeasured warm-up time for each benchmark configuration.
    pub warm_up: Duration,
    /// How long each benchmark configuration is measured.
    pub window: Duration,
    /// The number of leaders to kill.
    pub kills: usize,
    /// The seed for choosing keys.
    pub seed: u64,
}

/// The number of nodes in a cluster.
const NODES: u64 = 3;

/// Runs the benchmark.
pub async fn run(plan: &Plan, progress: &dyn Fn(&str)) -> Result<Report, Failure> {
    let started = Instant::now();
    let directory = tempfile::Builder::new().prefix("kontiki-bench-").tempdir_in(&plan.directory);
    let directory = directory.map_err(Failure::doing(format!("making a directory in {}", plan.directory.display())))?;
    let settings = Settings {
        machine: Machine::look(directory.path(), &plan.server)?,
        key_bytes: workload::KEY_BYTES,
        value_bytes: workload::VALUE_BYTES,
        window_ms: plan.window.as_millis(),
        warm_up_ms: plan.warm_up.as_millis(),
    };
    let mut report =
        Report { settings, cold_start_ms: None, grpc_leaders: Vec::new(), cells: Vec::new(), stalls: Vec::new(), took_ms: 0 };
    let mut bench = Bench { plan, directory: directory.path(), progress, report: &mut report };
    bench.grpc().await?;
    bench.embedded_single().await?;
    bench.embedded_leader().await?;
    report.took_ms = started.elapsed().as_millis();
    Ok(report)
}

struct Bench<'a> {
    plan: &'a Plan,
    directory: &'a Path,
    progress: &'a dyn Fn(&str),
    report: &'a mut Report,
}

impl Bench<'_> {
    fn cluster(&self, name: &str, members: &Members, partitions: u32) -> ClusterSettings {
        ClusterSettings {
            binary: self.plan.server.clone(),
            directory: self.directory.to_owned(),
            name: name.to_owned(),
            members: members.clone(),
            partitions,
            http: None,
            flags: Vec::new(),
        }
    }

    fn client_options(&self) -> ClientOptions {
        ClientOptions { seed: Some(self.plan.seed), ..ClientOptions::default() }
    }

    async fn grpc(&mut self) -> Result<(), Failure> {
        (self.progress)("gRPC: starting three server processes");
        let members = Members::on_loopback(NODES)?;
        let addrs = members.addrs();
        let ids: Vec<u64> = members.all().iter().map(|(id, _)| *id).collect();
        let start = Instant::now();
        let mut servers = Servers::start(self.cluster("bench-grpc", &members, self.plan.partitions), &ids)?;
        let first = processes::connect(&mut servers, &addrs, &self.client_options()).await?;
        processes::wait_until_served(&mut servers, &first, addrs.len()).await?;
        self.report.cold_start_ms = Some(start.elapsed().as_secs_f64() * 1000.0);
        self.report.grpc_leaders = leaders::wait_until_placed(&first, servers.settings()).await?;

        let mut clients = vec![first];
        while clients.len() < self.plan.connections {
            clients.push(processes::connect(&mut servers, &addrs, &self.client_options()).await?);
        }

        let pids = servers.pids();
        self.cells(CallerSite::Grpc, &clients, self.plan.partitions, &pids).await?;
        drop(clients);

        for kill in 0..self.plan.kills {
            (self.progress)(&format!("killing a leader with SIGKILL, {} of {}", kill + 1, self.plan.kills));
            let stall = stall::kill_a_leader(&mut servers, &addrs, addrs.len(), self.plan.seed).await?;
            self.report.stalls.push(stall);
        }
        Ok(())
    }

    async fn embedded_single(&mut self) -> Result<(), Failure> {
        (self.progress)("embedded: one node in this process");
        let start = Node::builder(self.directory.join("bench-single")).start();
        let node = start.await.map_err(Failure::doing("starting an embedded node"))?;
        let own = [std::process::id()];
        let result = self.cells(CallerSite::EmbeddedSingle, &[node.client()], 1, &own).await;
        node.stop().await;
        result
    }

    async fn embedded_leader(&mut self) -> Result<(), Failure> {
        (self.progress)("embedded: one node in this process, two server processes");
        let node = EmbeddedLeader::start(self.cluster("bench-leader", &Members::on_loopback(NODES)?, 1)).await?;
        let result = self.cells(CallerSite::EmbeddedLeader, &[node.client()], 1, &node.pids()).await;
        node.stop().await;
        result
    }

    /// Loads the keys, then runs each number of callers with puts and with gets.
    async fn cells(&mut self, place: CallerSite, clients: &[Client], partitions: u32, counted: &[u32]) -> Result<(), Failure> {
        (self.progress)(&format!("{}: writing {} keys", place.name(), workload::KEYS_LOADED));
        let clients: Vec<Connection> = clients.iter().cloned().map(Connection::Library).collect();
        let keyspace = Arc::new(Keyspace::new(workload::KEYS_LOADED, workload::VALUE_BYTES));
        load::fill(&clients, &keyspace, self.plan.seed).await?;

        for operation in [Operation::Put, Operation::Get] {
            for callers in self.plan.clients.clone() {
                let used = &clients[..clients.len().min(callers)];
                let load = Load {
                    connections: used,
                    keyspace: &keyspace,
                    operation,
                    distribution: Distribution::Uniform,
                    callers,
                    rate: None,
                    warm_up: self.plan.warm_up,
                    window: self.plan.window,
                    servers: counted,
                    device: None,
                    seed: self.plan.seed,
                };

                let tally = load.run().await?;
                let connections = if place == CallerSite::Grpc { used.len() } else { 0 };
                let cell = Cell::new(place, operation, callers, connections, partitions, &tally);
                (self.progress)(&format!(
                    "{}: {} with {callers} clients: {:.0}/s, p50 {:.0} us, p99 {:.0} us",
                    place.name(),
                    operation.name(),
                    cell.per_second,
                    cell.p50_us,
                    cell.p99_us
                ));

                self.report.cells.push(cell);
            }
        }

        Ok(())
    }
}
