//! Compares the tail latency of puts with etcd's, at the same offered rate: half of what etcd sustains. Both are called over plain
//! gRPC. Each measurement has a new cluster, and the machine to itself.

use std::sync::Arc;
use std::time::Duration;

use super::Run;
use super::keys::{STEADY_CALLERS, connections, to_leader};
use crate::connection::Connection;
use crate::etcd::{Etcd, HOW_TO_INSTALL};
use crate::figure::{Figure, Limit};
use crate::keys::Keyspace;
use crate::load::{Load, Tally};
use crate::operation::Operation;
use crate::{Failure, workload};

const VALUE_BYTES: usize = 1024;

pub(super) async fn measure(run: &Run<'_>) -> Result<Vec<Figure>, Failure> {
    let Some(etcd) = &run.etcd else {
        (run.say)(HOW_TO_INSTALL);
        return Ok(Vec::new());
    };
    (run.say)("finding the rate that etcd sustains");
    let rate = super::rate(&on_etcd(run, etcd, None).await?)? / 2.0;
    (run.say)(&format!("{rate:.0} puts per second for {} s, to etcd and then to Kontiki", run.plan.latency_for));
    let theirs = on_etcd(run, etcd, Some(rate)).await?;
    let cluster = run.start(&[]).await?;
    let ours = puts(run, &to_leader(&cluster).await?, Some(rate)).await?;

    let mut figures = Vec::new();
    for (system, tally) in [("etcd", &theirs), ("Kontiki", &ours)] {
        figures.push(run.figure("latency", format!("{system}: puts"), tally.per_second(), "per second", Limit::Beside(rate)));
        figures.push(run.figure("latency", format!("{system}: failed calls"), tally.errors as f64, "calls", Limit::AtMost(0.0)));
        for (name, quantile) in [("median", 0.5), ("99th percentile", 0.99), ("99.9th percentile", 0.999)] {
            let ms = tally.latency_us(quantile) / 1000.0;
            figures.push(run.figure("latency", format!("{system}: {name}"), ms, "ms", Limit::None));
        }
    }
    let times = ours.latency_us(0.999) / theirs.latency_us(0.999);
    figures.push(run.figure("latency", "99.9th percentile, times etcd", times, "times", Limit::AtMost(0.5)));
    Ok(figures)
}

async fn on_etcd(run: &Run<'_>, etcd: &Etcd, rate: Option<f64>) -> Result<Tally, Failure> {
    let directory = run.scratch()?;
    let mut servers = etcd.start(directory.path())?;
    let leader = servers.leader().await?;
    let plain = connections(async || Connection::etcd(servers.members().addr(leader).unwrap_or_default()).await).await?;
    puts(run, &plain, rate).await
}

/// Puts at `rate`, or else as fast as possible for a fifth of the time.
async fn puts(run: &Run<'_>, connections: &[Connection], rate: Option<f64>) -> Result<Tally, Failure> {
    // The file system may still be freeing the previous cluster's files.
    nix::unistd::sync();
    let keyspace = Arc::new(Keyspace::new(workload::KEYS, VALUE_BYTES));
    let window = Duration::from_secs(run.plan.latency_for);
    let load = run.turn(connections, &keyspace, Operation::Put, 0);
    let (callers, window) = if rate.is_some() { (STEADY_CALLERS, window) } else { (load.callers, window / 5) };
    Load { callers, rate, window, ..load }.run().await
}
