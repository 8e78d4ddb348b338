//! The cost of a cluster that gets no requests.

use std::path::Path;
use std::time::Duration;

use kontiki_client::ClientOptions;
use serde::Serialize;
use tokio::time::sleep;

use super::Plan;
use super::store::settings;
use crate::processes::{self, Servers};
use crate::usage::Usage;
use crate::{Failure, leaders};

/// How long to wait after startup for leaders to move, log files to be created, and partitions to
/// quiesce.
const SETTLES: Duration = Duration::from_secs(12);
/// The measured time.
const WINDOW: Duration = Duration::from_secs(10);

/// The cost of three idle nodes.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Idle {
    /// The number of user partitions, each with a replica on every node.
    pub partitions: u32,
    /// The highest CPU use of any node, in percent of a core.
    pub cpu_percent: f64,
    /// The highest resident memory of any node.
    pub resident_bytes: u64,
}

/// Starts a cluster and measures it without load.
pub(super) async fn measure(
    plan: &Plan,
    partitions: u32,
    directory: &Path,
) -> Result<Idle, Failure> {
    let cluster = settings(plan, partitions, directory)?;
    let addrs = cluster.members.addrs();
    let ids = cluster.members.all().iter().map(|(id, _)| *id).collect::<Vec<_>>();
    let mut servers = Servers::start(cluster, &ids)?;
    let client = processes::connect(&mut servers, &addrs, &ClientOptions::default()).await?;
    processes::wait_until_served(&mut servers, &client, ids.len()).await?;
    leaders::wait_until_placed(&client, servers.settings()).await?;
    drop(client);
    sleep(SETTLES).await;
    let look =
        || servers.pids().into_iter().map(|pid| Usage::of(&[pid])).collect::<Result<Vec<_>, _>>();
    let before = look()?;
    sleep(WINDOW).await;
    let used: Vec<Usage> =
        look()?.into_iter().zip(before).map(|(after, before)| after.since(before)).collect();
    let cpu = used.iter().map(|usage| usage.cpu).max().unwrap_or_default();
    Ok(Idle {
        partitions,
        cpu_percent: 100.0 * cpu.as_secs_f64() / WINDOW.as_secs_f64(),
        resident_bytes: used.iter().map(|usage| usage.resident_bytes).max().unwrap_or_default(),
    })
}
