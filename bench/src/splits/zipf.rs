//! Runs a Zipfian load of half gets and half puts on text keys against an unsplit cluster. It measures how evenly the load is
//! spread over the leaders once splits and leadership transfers have ended, and how the nodes' load estimates compare with real
//! CPU time. Each node has its own loopback address, so that the placement planner treats it as a separate machine.

use std::time::Duration;

use kontiki::{Client, NodeId, PartitionId, SettingsChange, SplitLimit};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{Cluster, Led, NODES, Order, Outcome, Run, figure, per_node};
use crate::figure::{Figure, Limit};
use crate::keys::{Chooser, Distribution};
use crate::processes::Members;
use crate::usage::Usage;
use crate::workload::{KEYS, Source, VALUE_BYTES, mix};

/// The window over which leaders average their load.
const WINDOW: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_secs(1);

pub(super) async fn measure(run: &Run<'_>) -> Outcome<Vec<Figure>> {
    let settings = SettingsChange::default().split_load(SplitLimit::At(run.plan.split_load));
    let mut cluster = run.start(Members::on_own_hosts(NODES)?, settings).await?;
    let pool = Source::pool(run.plan.seed);
    let chooser = Chooser::new(Distribution::Zipfian, KEYS)?;
    let mut callers = JoinSet::new();
    for caller in 0..run.plan.callers {
        let source = Source::new(run.plan.seed.wrapping_add(caller), &pool);
        callers.spawn(call(cluster.client.clone(), source, chooser.clone(), run.plan.order));
    }
    tokio::select! {
        figures = watch(run, &mut cluster) => figures,
        Some(ended) = callers.join_next() => Err(ended?.into()),
    }
}

/// Makes calls until one fails, and returns its error.
async fn call(client: Client, mut source: Source, chooser: Chooser, order: Order) -> kontiki::Error {
    loop {
        let rank = source.choose(&chooser);
        let key = format!("user{:020}", if order == Order::Sorted { rank } else { mix(rank) });
        let done = match source.below(2) {
            0 => client.get(key).await.map(drop),
            _ => client.put(key, source.bytes(VALUE_BYTES)).await.map(drop),
        };
        if let Err(error) = done {
            return error;
        }
    }
}

async fn watch(run: &Run<'_>, cluster: &mut Cluster) -> Outcome<Vec<Figure>> {
    let start = Instant::now();
    let (priced_before, used_before) = window(cluster).await?;
    let leader = (0..priced_before.len()).max_by_key(|node| priced_before[*node]).unwrap_or_default();
    let mut leaders = Vec::<(PartitionId, NodeId)>::new();
    let mut changed = start;
    while changed.elapsed().as_secs() < run.plan.settled_after && start.elapsed().as_secs() < run.plan.settle_within {
        sleep(LOOK_EVERY).await;
        let Some(led) = cluster.led().await? else { continue };
        let now: Vec<_> = led.iter().map(|(partition, (leader, _))| (*partition, *leader)).collect();
        if now != leaders {
            (run.say)(&format!("after {} s: {}", start.elapsed().as_secs(), shown(&led)));
            changed = if leaders.is_empty() { changed } else { Instant::now() };
            leaders = now;
        }
    }

    let (priced, used) = window(cluster).await?;
    let unevenness = |loads: &[u64]| (loads.iter().max().unwrap_or(&0) * NODES) as f64 / loads.iter().sum::<u64>() as f64;
    let of = |name: &str, value, unit, limit| figure("zipf", name, value, unit, limit);
    let ms = |us: u64| us as f64 / 1e3;
    Ok(vec![
        of("busiest node's load of the mean, at the start", unevenness(&priced_before), "times", Limit::None),
        of("busiest node's load of the mean, in the end", unevenness(&priced), "times", Limit::AtMost(1.5)),
        of("partitions in the end", leaders.len() as f64, "partitions", Limit::None),
        of("last split or hand-over after", (changed - start).as_secs_f64(), "s", Limit::None),
        of(
            "priced load of the one leader, beside its processor time",
            ms(priced_before[leader]),
            "ms/s",
            Limit::Beside(ms(used_before[leader])),
        ),
        of(
            "priced load in the end, beside all nodes' processor time",
            ms(priced.iter().sum()),
            "ms/s",
            Limit::Beside(ms(used.iter().sum())),
        ),
    ])
}

/// Returns, for each node, the estimated load of the partitions that it leads and its real CPU time, in microseconds per
/// second over one window.
async fn window(cluster: &mut Cluster) -> Outcome<(Vec<u64>, Vec<u64>)> {
    let pids = (1..=NODES).map(|node| cluster.servers.pid(node)).collect::<Result<Vec<_>, _>>()?;
    let usages = || pids.iter().map(|pid| Usage::of(&[*pid])).collect::<Result<Vec<_>, _>>();
    let before = usages()?;
    let start = Instant::now();
    sleep(WINDOW).await;
    let per_second = |(now, before): (Usage, Usage)| (now.since(before).cpu.div_duration_f64(start.elapsed()) * 1e6) as u64;
    let used = usages()?.into_iter().zip(before).map(per_second).collect();
    while start.elapsed() < 2 * WINDOW {
        if let Some(led) = cluster.led().await? {
            return Ok((per_node(&led, |figures| figures.load_us), used));
        }
        sleep(LOOK_EVERY).await;
    }
    Err("some partition has no leader that reports figures".into())
}

fn shown(led: &Led) -> String {
    let partitions = led.iter().map(|(id, (leader, figures))| format!("{id} on {leader} {} ms/s", figures.load_us / 1000));
    partitions.collect::<Vec<_>>().join(", ")
}
