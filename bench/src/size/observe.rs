//! Measures the cost of the observability features: sampled traces, replica checks, and the pages of the console.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kontiki_console::Console;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::codegen::http;
use tonic::transport::server::{Server, TcpIncoming};
use tower::service_fn;

use super::keys::{FLAGS, filled_cluster};
use super::{Cluster, Run, SMALL_VALUE_BYTES, page_cache, rate};
use crate::figure::{Figure, Limit, Spread};
use crate::keys::Keyspace;
use crate::load::Load;
use crate::operation::Operation;
use crate::{Failure, workload};

const OPERATIONS: [Operation; 2] = [Operation::Get, Operation::Put];
/// The number of keys used to measure tracing. They fit in the caches, so that slow reads do not hide the cost of tracing.
const TRACED_KEYS: u64 = 20_000;
/// The rate at which latencies are measured, as a fraction of the peak rate.
const LOAD_SHARE: f64 = 0.3;
/// Twice the number of bytes that a background check reads in a second.
const TWICE_THE_PACE: u64 = 2 << 20;
const CONSOLE_PARTITIONS: u16 = 200;
const CONSOLE_PAGES: [&str; 9] =
    ["overview", "nodes", "partitions", "slow", "keys", "leases", "transactions", "namespaces", "audit"];

/// Compares a cluster that traces one call in a hundred with one that traces none, measuring them alternately.
pub(super) async fn tracing(run: &Run<'_>) -> Result<Vec<Figure>, Failure> {
    let mut tasks = JoinSet::new();
    let batches = Arc::new(AtomicU64::new(0));
    let collector = start_collector(&mut tasks, batches.clone())?;
    let clusters = [run.start(&[]).await?, run.start(&["--otlp", &collector]).await?];
    let keyspace = Arc::new(Keyspace::new(TRACED_KEYS, SMALL_VALUE_BYTES));
    let mut figures = Vec::new();
    for cluster in &clusters {
        super::fill::fill(run, &cluster.library()[0], &keyspace, 0).await?;
    }

    for operation in OPERATIONS {
        let mut ratios = Vec::new();
        for round in 0..run.plan.rounds {
            let mut rates = [0.0; 2];
            for at in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
                rates[at] = rate(&run.turn(&clusters[at].library(), &keyspace, operation, round).run().await?)?;
            }
            (run.say)(&format!("{}: {:.0} a second without traces, {:.0} with them", operation.name(), rates[0], rates[1]));
            ratios.push(rates[1] / rates[0]);
        }
        let name = format!("{} with one call in a hundred traced", operation.name());
        figures.push(run.figure("tracing", name, Spread::of(&ratios).median, "times", Limit::AtLeast(0.97)));
    }

    let batches = batches.load(Ordering::Relaxed) as f64;
    figures.push(run.figure(
        "tracing",
        "batches of spans that the collector has received",
        batches,
        "batches",
        Limit::AtLeast(1.0),
    ));
    Ok(figures)
}

/// Starts a trace collector that counts the requests it receives and discards their spans. Returns the collector's URL.
fn start_collector(tasks: &mut JoinSet<()>, batches: Arc<AtomicU64>) -> Result<String, Failure> {
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).map_err(Failure::doing("starting a collector"))?;
    let url = format!("http://{}", incoming.local_addr().map_err(Failure::doing("starting a collector"))?);
    let service = service_fn(move |request: http::Request<tonic::body::Body>| {
        batches.fetch_add(1, Ordering::Relaxed);
        let discard = service_fn(|_: tonic::Request<()>| async { Ok::<_, tonic::Status>(tonic::Response::new(())) });
        async move {
            let mut grpc = tonic::server::Grpc::new(tonic_prost::ProstCodec::<(), ()>::default());
            Ok::<_, Infallible>(grpc.unary(discard, request).await)
        }
    });
    // The error is ignored, because a failed collector shows up in the reported number of batches.
    tasks.spawn(async move { drop(Server::builder().serve_with_incoming(service, incoming).await) });
    Ok(url)
}

/// Compares the latency of calls with and without background replica checks. The check period is shorter than one pass over the
/// data takes, so a check is always in progress, and it reads at the same rate as with the default period.
pub(super) async fn checks(run: &Run<'_>) -> Result<Vec<Figure>, Failure> {
    let (mut cluster, keyspace) = filled_cluster(run).await?;
    let library = cluster.library();
    let mut figures = Vec::new();
    let mut rates = Vec::new();
    let start = Instant::now();
    let mut check = cluster.client.check_replicas();
    let mut bytes = 0;
    while let Some(span) = check.next().await.map_err(Failure::doing("checking the replicas"))? {
        span.finding.map_or(Ok(()), |finding| Err(Failure::new(format!("the check has failed: {}", finding.detail))))?;
        bytes += span.bytes;
    }

    figures.push(run.figure(
        "checks",
        "a check on request",
        bytes as f64 / 1e6 / start.elapsed().as_secs_f64(),
        "MB/s",
        Limit::None,
    ));

    for operation in OPERATIONS {
        rates.push(LOAD_SHARE * rate(&run.turn(&library, &keyspace, operation, 0).run().await?)?);
    }

    // Choose a period of about half the time that one pass over the data takes. A much shorter period would also shrink the key
    // ranges (spans) that are checked in one step, and each step costs two log entries.
    let period = format!("{}s", (bytes / TWICE_THE_PACE).max(1));

    // For each operation, the 99th percentile latencies of all rounds without a check, and of those with one.
    let mut latencies: [[Vec<f64>; 2]; 2] = Default::default();
    for round in 1..=run.plan.rounds {
        for at in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
            cluster.restart_with(run, &[FLAGS[0], FLAGS[1], "--check-period", ["off", &period][at]]).await?;
            page_cache::load(&cluster.tables())?;
            for ((operation, asked), latencies) in OPERATIONS.into_iter().zip(&rates).zip(&mut latencies) {
                let turn = run.turn(&library, &keyspace, operation, 2 * round + at as u64);
                let tally = Load { rate: Some(*asked), warm_up: turn.window / 2, ..turn }.run().await?;
                rate(&tally)?;
                (run.say)(&format!("{}, checks {}: {:.0} us", operation.name(), ["off", "on"][at], tally.latency_us(0.99)));
                latencies[at].push(tally.latency_us(0.99));
            }
        }
    }

    for (operation, [without, with]) in OPERATIONS.into_iter().zip(&latencies) {
        let name = format!("{} during a check, 99th percentile", operation.name());
        figures.push(run.figure(
            "checks",
            name,
            Spread::of(with).median / Spread::of(without).median,
            "times",
            Limit::AtMost(1.1),
        ));
    }

    Ok(figures)
}

/// Measures each page of the console, with the keys spread over many partitions.
pub(super) async fn console(run: &Run<'_>) -> Result<Vec<Figure>, Failure> {
    let (cluster, _) = filled_cluster(run).await?;
    split(run, &cluster).await?;
    let console = Console::new(cluster.client.clone());
    let mut figures = Vec::new();
    let key: String = workload::key(0).iter().map(|byte| format!("%{byte:02x}")).collect();
    for (page, more) in CONSOLE_PAGES.map(|page| (page, String::new())).into_iter().chain([("value", format!("&key={key}"))]) {
        let request = http::Request::get(format!("/?page={page}{more}")).header(http::header::HOST, "localhost").body(());
        let request = request.map_err(Failure::doing("building a request"))?;
        let mut slowest_ms = 0.0_f64;
        for _ in 0..run.plan.rounds {
            let start = Instant::now();
            let status = console.respond(&request).await.status();
            if !status.is_success() {
                return Err(Failure::new(format!("the page `{page}` has the status {status}")));
            }
            slowest_ms = slowest_ms.max(start.elapsed().as_secs_f64() * 1000.0);
        }
        figures.push(run.figure("console", format!("{page}, the slowest request"), slowest_ms, "ms", Limit::AtMost(200.0)));
    }
    Ok(figures)
}

async fn split(run: &Run<'_>, cluster: &Cluster) -> Result<(), Failure> {
    for number in 1..CONSOLE_PARTITIONS {
        if number % 20 == 1 {
            (run.say)(&format!("splitting: {number} of {CONSOLE_PARTITIONS} partitions"));
        }
        let at = (u16::MAX / CONSOLE_PARTITIONS * number).to_be_bytes().to_vec();
        cluster.client.split_at(at).await.map_err(Failure::doing("splitting"))?;
    }
    Ok(())
}
