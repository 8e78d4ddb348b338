//! Measures an import of large values in random key order, with the default settings, and compares two builds. Bytes are counted
//! at the device, so nothing else should write to it.

use tokio::time::Instant;

use super::fill::fill;
use super::{NODES, Run};
use crate::disk::Device;
use crate::figure::{Figure, Limit};
use crate::{Failure, usage};

pub(super) async fn measure(run: &Run<'_>) -> Result<Vec<Figure>, Failure> {
    let mut before = Vec::new();
    if let Some(server) = run.plan.baseline.clone() {
        before = import(&Run { server, directory: run.directory.clone(), etcd: None, ..*run }).await?;
    }
    let mut figures = Vec::new();
    let mut before = before.into_iter();
    for (name, value, unit, target) in import(run).await? {
        let other = before.next().map(|(_, other, ..)| other);
        figures.push(run.figure("import", name, value, unit, other.map_or(Limit::None, Limit::Beside)));
        if let Some(other) = other.filter(|_| target != Limit::None) {
            figures.push(run.figure("import", format!("{name}, times the baseline"), value / other, "times", target));
        }
    }
    Ok(figures)
}

/// Fills a new cluster. Returns each result with its name, its unit, and its target as a multiple of the baseline.
async fn import(run: &Run<'_>) -> Result<Vec<(&'static str, f64, &'static str, Limit)>, Failure> {
    (run.say)(&format!("importing {} GB with {}", run.plan.gigabytes, run.server.display()));
    let cluster = run.start(&[]).await?;
    let device = Device::under(&run.directory);
    let written = || {
        nix::unistd::sync();
        device.as_ref().and_then(Device::written_bytes)
    };

    let at_start = written();
    let start = Instant::now();
    let filled = fill(run, &cluster.library()[0], &run.large_rows(), 0).await?;
    let at_end = written();
    cluster.await_compactions(run).await?;

    let pids = cluster.servers.pids();
    let peaks: Vec<u64> = pids.iter().copied().map(usage::peak_resident_bytes).collect::<Result<_, _>>()?;
    let mut results = vec![
        ("rate", filled.megabytes_per_second, "MB/s", Limit::AtLeast(2.0)),
        ("time until compactions have ended", start.elapsed().as_secs_f64(), "s", Limit::None),
        ("processor time of the nodes", usage::Usage::of(&pids)?.cpu.as_secs_f64(), "s", Limit::None),
        ("peak memory of a node", peaks.into_iter().max().unwrap_or(0) as f64 / 1e6, "MB", Limit::None),
    ];

    (run.say)(&format!("{} calls failed and were repeated", filled.failed_calls));
    for (name, bytes, target) in [
        ("written by a node during the import", at_end, Limit::None),
        ("written by a node in all", written(), Limit::AtMost(0.5)),
    ] {
        let times =
            bytes.zip(at_start).map(|(after, before)| (after - before) as f64 / NODES as f64 / (run.plan.gigabytes * 1e9));
        results.extend(times.map(|times| (name, times, "times the data", target)));
    }
    Ok(results)
}
