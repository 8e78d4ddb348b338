//! The cost of a cluster that gets no requests.

use std::time::Duration;

use serde::Serialize;
use tokio::time::sleep;

use crate::cluster::{Cluster, System};
use crate::processes::Layout;
use crate::usage::Usage;
use crate::{Failure, Harness, leaders};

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
pub(super) async fn measure(harness: &Harness<'_>, partitions: u32) -> Result<Idle, Failure> {
    let layout = Layout { partitions, ..Layout::of(&harness.server) };
    let mut cluster = Cluster::start(harness, System::Kontiki(layout)).await?;
    leaders::wait_until_gathered(&cluster.client().await?).await?;
    sleep(SETTLES).await;
    let look =
        || cluster.pids().into_iter().map(|pid| Usage::of(&[pid])).collect::<Result<Vec<_>, _>>();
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
