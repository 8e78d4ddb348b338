//! The experiment that measures what the order of a watch over many partitions costs its reader and
//! the writers.

use kontiki_client::WatchOptions;
use tokio::time::Instant;

use super::audience::Audience;
use super::events::write_to;
use super::score::{Sample, Target};
use super::store::{self, At};
use super::writers::Rows;
use super::{Outcome, Plan};
use crate::cluster::Cluster;
use crate::figure::Limit;
use crate::workload::VALUE_BYTES;

const PARTITIONS: u64 = 64;
/// Each share of these rows has a partition of its own.
const SPREAD: Rows = Rows { letter: 'o', shares: PARTITIONS, value_bytes: VALUE_BYTES };
const HOT: Rows = Rows { shares: 1, ..SPREAD };

/// Returns the servers' flags that create the partitions.
pub(super) fn flags() -> Vec<String> {
    let boundaries: Vec<_> = (1..PARTITIONS).map(|number| SPREAD.share(number)).collect();
    vec!["--boundaries".to_owned(), boundaries.join(",")]
}

pub(super) async fn measure(plan: &Plan, store: &mut Cluster) -> Outcome<Vec<Sample>> {
    let link = store::links(store, 1, At::All).await?.pop().ok_or("no client")?;
    let mut samples = Vec::new();
    for (rows, load) in [(HOT, "one hot partition"), (SPREAD, "spread writes")] {
        for (options, order) in
            [(WatchOptions::all().unordered(), "unordered"), (WatchOptions::all(), "ordered")]
        {
            let name = format!("{load}, {order}");
            let audience = Audience::one(&link, options.clone()).await?;
            let unlimited =
                write_to(plan, store, audience, "1 watcher".to_owned(), rows, None).await?;

            let audience = Audience::one(&link, options).await?;
            let entries_before = log_entries(store).await?;
            let began = Instant::now();
            let steady =
                write_to(plan, store, audience, "1 watcher".to_owned(), rows, Some(plan.rate))
                    .await?;
            let seconds = began.elapsed().as_secs_f64();
            let entries = log_entries(store).await? - entries_before;

            let delay_ms = |quantile| steady.heard.lags.value_at_quantile(quantile) as f64 / 1e3;
            let figures = [
                ("most puts", unlimited.puts_per_second, "/s"),
                ("median delay", delay_ms(0.5), "ms"),
                ("99 % delay", delay_ms(0.99), "ms"),
                ("log entries", entries as f64 / seconds, "/s"),
            ];
            let sample = |(what, value, unit)| {
                Sample::new(format!("{name}: {what}"), value, unit, Target::Own(Limit::None))
            };
            samples.extend(figures.map(sample));
        }
    }
    Ok(samples)
}

/// Returns how many log entries the first node has applied, over all partitions.
async fn log_entries(store: &mut Cluster) -> Outcome<u64> {
    let statuses = store.client().await?.status().await?;
    let (_, status) = statuses.into_iter().next().ok_or("the cluster has no node")?;
    Ok(status?.partitions.iter().map(|replica| replica.applied_index).sum())
}
