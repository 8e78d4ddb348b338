//! Measures how long writes stall during a split. One caller on each side of the split key puts continuously, and the result is
//! its slowest put around the split. An equally long window without a split gives the machine's baseline.

use std::time::Duration;

use futures::future::try_join_all;
use kontiki::{Client, SettingsChange};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{NODES, Outcome, Run, figure};
use crate::figure::{Figure, Limit};
use crate::processes::Members;
use crate::workload::VALUE_BYTES;

/// The time for callers to open their sessions and find the leaders.
const WARM_UP: Duration = Duration::from_millis(100);
/// How long the measurement continues after the split call returns. It is also the length of the baseline window.
const WINDOW: Duration = Duration::from_millis(100);

/// The latency of the slowest put in each round, in ms.
#[derive(Default)]
struct Longest {
    child: Vec<f64>,
    parent: Vec<f64>,
    undisturbed: Vec<f64>,
}

pub(super) async fn measure(run: &Run<'_>) -> Outcome<Vec<Figure>> {
    let mut figures = Vec::new();
    for (experiment, callers, target_ms) in [("split, idle", 0, 10.0), ("split, busy", run.plan.callers, 50.0)] {
        (run.say)(&format!("{experiment}: {} splits", run.plan.splits));
        let mut cluster = run.start(Members::on_own_hosts(NODES)?, SettingsChange::default()).await?;
        let mut longest = Longest::default();
        for round in 0..run.plan.splits {
            cluster.servers.check()?;
            split_once(&cluster.client, round, callers, &mut longest).await?;
        }
        for percent in [50, 99] {
            let of = |name: &str, took: &[f64], limit| {
                figure(experiment, format!("longest put {name}, p{percent}"), percentile(took, percent), "ms", limit)
            };
            let target = if percent == 99 { Limit::AtMost(target_ms) } else { Limit::None };
            let undisturbed = Limit::Beside(percentile(&longest.undisturbed, percent));
            let both = [of("to the child", &longest.child, target), of("to the parent", &longest.parent, undisturbed)];
            both.iter().for_each(|figure| (run.say)(&figure.line()));
            figures.extend(both);
        }
    }
    Ok(figures)
}

/// Runs one round, with its own keys in the last partition. Callers 0 and 1, left and right of the split key, are measured.
async fn split_once(client: &Client, round: u32, callers: u64, longest: &mut Longest) -> Outcome<()> {
    let (running, is_over) = watch::channel(());
    let caller = |number: u64| {
        let key = format!("round/{round:04}/{}/{number}", ["left", "right"][number as usize % 2]);
        tokio::spawn(put_until(client.clone(), key, is_over.clone()))
    };
    let callers: Vec<_> = (0..2 + callers).map(caller).collect();
    sleep(WARM_UP).await;
    let calm = Instant::now();
    sleep(WINDOW).await;
    let asked = Instant::now();
    let halves = client.split_at(format!("round/{round:04}/m")).await?.partitions;
    sleep(WINDOW).await;
    drop(running);
    let puts = try_join_all(callers).await?.into_iter().collect::<Outcome<Vec<_>>>()?;
    let [left, right] = &halves[..] else { return Err(format!("a split has made {} partitions", halves.len()).into()) };
    let (child, parent) = if left.id > right.id { (&puts[0], &puts[1]) } else { (&puts[1], &puts[0]) };
    let over = Instant::now();
    longest.child.push(longest_ms(child, asked..over));
    longest.parent.push(longest_ms(parent, asked..over));
    longest.undisturbed.push(longest_ms(parent, calm..asked));
    Ok(())
}

/// When each put ended, and how long it took.
type Puts = Vec<(Instant, Duration)>;

async fn put_until(client: Client, key: String, is_over: watch::Receiver<()>) -> Outcome<Puts> {
    let mut puts = Vec::new();
    while is_over.has_changed().is_ok() {
        let since = Instant::now();
        client.put(key.clone(), vec![0; VALUE_BYTES]).await?;
        puts.push((Instant::now(), since.elapsed()));
    }
    Ok(puts)
}

fn longest_ms(puts: &Puts, ended: std::ops::Range<Instant>) -> f64 {
    let inside = puts.iter().filter(|(at, _)| ended.contains(at));
    inside.map(|(_, took)| *took).max().unwrap_or_default().as_secs_f64() * 1e3
}

/// Returns a percentile by the nearest-rank method.
fn percentile(values: &[f64], percent: usize) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get((sorted.len() * percent).div_ceil(100).saturating_sub(1)).copied().unwrap_or_default()
}
