//! Measures the CPU time that the leader spends on the gets of an embedded follower. The baseline is a cluster that is kept at
//! the last cluster level (feature version) at which a follower forwards every get to the leader.

use std::sync::Arc;

use kontiki::Level;

use super::{NODES, Run, rate};
use crate::connection::Connection;
use crate::embedded::EmbeddedLeader;
use crate::figure::{Figure, Limit, Spread};
use crate::keys::Keyspace;
use crate::load::{self, Load};
use crate::operation::Operation;
use crate::processes::Members;
use crate::workload::{KEYS_LOADED, VALUE_BYTES};
use crate::{Failure, leaders};

/// The server process that leads the partition.
const LEADER: u64 = 2;

pub(super) async fn measure(run: &Run<'_>) -> Result<Vec<Figure>, Failure> {
    let mut figures = Vec::new();
    let mut costs = Vec::new();
    for (name, level) in [("forwarded get", Level::COUNTERS), ("get on a follower", Level::NEWEST)] {
        let directory = run.scratch()?;
        let settings = run.settings(&directory, Members::on_own_hosts(NODES)?);
        let nodes = EmbeddedLeader::start_led_by(settings, LEADER, Some(level)).await?;
        let measured = gets(run, &nodes).await;
        nodes.stop().await;
        let (per_second, cpu_us) = measured?;
        figures.push(run.figure("follower", name, per_second, "per second", Limit::None));
        figures.push(run.figure("follower", format!("{name}, processor time of the leader"), cpu_us, "us", Limit::None));
        costs.push(cpu_us);
    }
    let name = "processor time of the leader, times a forwarded get's";
    figures.push(run.figure("follower", name, costs[1] / costs[0], "times", Limit::AtMost(0.25)));
    Ok(figures)
}

/// Returns the median gets per second, and the leader's median CPU time per get in microseconds.
async fn gets(run: &Run<'_>, nodes: &EmbeddedLeader) -> Result<(f64, f64), Failure> {
    let library = [Connection::Library(nodes.client())];
    let keyspace = Arc::new(Keyspace::new(KEYS_LOADED, VALUE_BYTES));
    load::fill(&library, &keyspace, run.plan.seed).await?;
    let leader = [nodes.pid(LEADER)?];
    let mut rates = Vec::new();
    let mut costs = Vec::new();
    for round in 1..=run.plan.rounds {
        let tally = Load { servers: &leader, ..run.turn(&library, &keyspace, Operation::Get, round) }.run().await?;
        if leaders::of_user_partitions(&nodes.client()).await? != [LEADER] {
            return Err(Failure::new(format!("node {LEADER} has lost the leadership during a turn")));
        }
        rates.push(rate(&tally)?);
        costs.extend(tally.cpu_us(tally.servers));
    }
    Ok((Spread::of(&rates).median, Spread::of(&costs).median))
}
