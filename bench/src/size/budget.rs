//! Measures nodes whose data is many times their memory budget: an import, gets, puts, and many
//! concurrent large puts.

use std::sync::Arc;

use super::Run;
use super::fill::fill;
use crate::cluster::Cluster;
use crate::connection::Connection;
use crate::figure::{Figure, Limit};
use crate::keys::Keyspace;
use crate::load::Load;
use crate::operation::Operation;
use crate::{Failure, usage};

const BUDGET_MIB: u64 = 256;
/// The number and size of the concurrent large puts, which together are several times the budget.
const LARGE_PUTS: usize = 1600;
const LARGE_PUT_BYTES: usize = 512 * 1024;

pub(super) async fn measure(run: &Run<'_>) -> Result<Vec<Figure>, Failure> {
    let mut cluster =
        run.start(&["--memory", &format!("{BUDGET_MIB}MiB"), "--retention", "1m"]).await?;
    let keyspace = run.large_rows();
    let library = [Connection::Library(cluster.client().await?)];
    let filled = fill(run, &library[0], &keyspace).await?;
    let mut figures = vec![
        run.figure("budget", "import", filled.megabytes_per_second, "MB/s", Limit::None),
        run.figure(
            "budget",
            "failed calls of the import",
            filled.failed_calls as f64,
            "calls",
            Limit::AtMost(0.0),
        ),
        peak_memory(run, &cluster, "the import")?,
    ];
    for operation in [Operation::Get, Operation::Put] {
        let tally = run.turn(&library, &keyspace, operation, 1).run().await?;
        figures.push(run.figure(
            "budget",
            operation.name(),
            tally.per_second(),
            "per second",
            Limit::None,
        ));
        let name = format!("failed calls of {}", operation.name());
        figures.push(run.figure("budget", name, tally.errors as f64, "calls", Limit::AtMost(0.0)));
    }
    figures.push(peak_memory(run, &cluster, "gets and puts")?);

    // The puts go to all nodes, so some are forwarded. Rejecting a put is a valid response to this
    // load.
    let mut plain = Vec::new();
    for addr in cluster.members.addrs() {
        plain.push(Connection::grpc(&addr).await?);
    }
    let few_keys = Arc::new(Keyspace::new(16, LARGE_PUT_BYTES));
    let tally = Load { callers: LARGE_PUTS, ..run.turn(&plain, &few_keys, Operation::Put, 2) }
        .run()
        .await?;
    figures.push(run.figure("budget", "large puts", tally.per_second(), "per second", Limit::None));
    figures.push(peak_memory(run, &cluster, "large puts")?);
    Ok(figures)
}

/// Returns the highest peak resident memory of any node.
fn peak_memory(run: &Run<'_>, cluster: &Cluster, after: &str) -> Result<Figure, Failure> {
    let peaks: Vec<u64> =
        cluster.pids().into_iter().map(usage::peak_resident_bytes).collect::<Result<_, _>>()?;
    let mib = peaks.into_iter().max().unwrap_or(0) as f64 / f64::from(1 << 20);
    Ok(run.figure(
        "budget",
        format!("peak memory of a node after {after}"),
        mib,
        "MiB",
        Limit::AtMost(BUDGET_MIB as f64),
    ))
}
