//! Simulates the creation of a cluster, during which a seed takes one founder away.
//!
//! Once another founder has the map, every partition must serve without the lost one. Before that,
//! the cluster may wait for it. When it returns, with or without its disk, all nodes must become
//! ready and hold the same data.

use std::time::Duration;

use kontiki_testing::dice::Dice;
use kontiki_testing::{Cluster, Outcome};
use kontiki_types::{NodeId, PartitionId};
use tokio::time::sleep;

/// One key of each partition. All but the first are also the split keys.
const KEYS: [&str; 4] = ["a", "g", "n", "t"];
const SERVES_WITHIN: Duration = Duration::from_secs(15);
const MILLISECOND: Duration = Duration::from_millis(1);

/// The step of a founding after which the fault strikes. Any node may have taken it.
#[derive(Clone, Copy, Debug)]
enum Moment {
    Started,
    Opened(PartitionId),
    /// A replica has voted for the first voter, and probably lacks the first entry.
    Voted(PartitionId),
    HasMap,
}

#[derive(Clone, Copy, Debug)]
struct Plan {
    founders: u64,
    spreads_leaders: bool,
    moment: Moment,
    delay_ms: u64,
    victim: NodeId,
    loses_disk: bool,
}

impl Plan {
    fn draw(seed: u64) -> Self {
        let mut dice = Dice::of(seed, "founding");
        let founders = *dice.pick(&[3, 3, 3, 5]);
        let partition = PartitionId(dice.between(1, 2));
        let moments =
            [Moment::Started, Moment::Opened(partition), Moment::Voted(partition), Moment::HasMap];
        let delay_ms_max = *dice.pick(&[0, 0, 10, 200]);
        Self {
            founders,
            spreads_leaders: dice.chance(1, 2),
            moment: *dice.pick(&moments),
            delay_ms: dice.between(0, delay_ms_max),
            // The first founder begins most groups.
            victim: NodeId(if dice.chance(1, 2) { 1 } else { dice.between(1, founders) }),
            loses_disk: dice.chance(1, 2),
        }
    }
}

/// Runs a seed.
///
/// # Errors
/// If the cluster does not serve or converge, or a node panics.
pub fn run(seed: u64) -> Result<(), String> {
    let plan = Plan::draw(seed);
    let builder = Cluster::builder()
        .seed(seed)
        .nodes(plan.founders)
        .boundaries(&KEYS[1..])
        .spread_leaders(plan.spreads_leaders);
    let checked = builder.check(move |cluster| found(cluster, plan));
    checked.map_err(|failure| format!("{plan:?}\n{failure}\n"))
}

async fn found(cluster: Cluster, plan: Plan) -> Outcome {
    for node in cluster.nodes() {
        cluster.wipe(node).await?;
    }
    cluster.restart_all().await;
    while !has_come(&cluster, plan.moment)? {
        sleep(MILLISECOND).await;
    }
    sleep(Duration::from_millis(plan.delay_ms)).await;
    cluster.power_cut(plan.victim).await?;

    sleep(SERVES_WITHIN / 3).await;
    if has_come(&cluster, Moment::HasMap)? {
        write(&cluster).await?;
    }

    if plan.loses_disk {
        cluster.wipe(plan.victim).await?;
    }
    cluster.restart(plan.victim).await?;
    sleep(SERVES_WITHIN / 3).await;
    // A supervisor restarts a node that has asked for it.
    if cluster.status(plan.victim)?.is_none_or(|status| status.fault.is_some()) {
        cluster.restart(plan.victim).await?;
    }
    cluster.ready().await?;
    write(&cluster).await?;
    Ok(cluster.converged().await?)
}

fn has_come(cluster: &Cluster, moment: Moment) -> Outcome<bool> {
    for node in cluster.nodes() {
        let Some(running) = cluster.host(node)?.running() else { continue };
        let replica = |id| running.status().partitions.into_iter().find(|one| one.id == id);
        let has_come = match moment {
            Moment::Started => true,
            Moment::Opened(partition) => replica(partition).is_some(),
            Moment::Voted(partition) => {
                replica(partition).is_some_and(|one| one.term > 0 && one.replica.0 > 1)
            }
            Moment::HasMap => !running.held_map().partitions.is_empty(),
        };
        if has_come {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn write(cluster: &Cluster) -> Outcome {
    let client = cluster.client().await?.with_timeout(SERVES_WITHIN);
    for key in KEYS {
        client.put(key, "written").await?;
    }
    Ok(())
}
