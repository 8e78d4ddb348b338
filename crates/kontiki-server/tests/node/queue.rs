//! Three nodes work through a long queue, whose head lies behind all finished jobs. `JOBS` sets
//! their number.

use std::ops::Range;

use kontiki_client::{Client, ScanOptions, WriteBatch};
use kontiki_server::Node;
use kontiki_types::{NamespaceId, key};
use tokio::time::Instant;

use crate::{PATIENCE, eventually, start_when_free, stop, three, three_options};

/// The jobs that one write pushes, and that one transaction takes.
const PUSHED: u64 = 1000;
const TAKEN: u64 = 50;
/// How much longer than the second tenth the last may take. A cost that grows with the finished
/// jobs would make it six times.
const SLOWDOWN_MAX: f64 = 1.3;

fn name(job: u64) -> String {
    format!("jobs/{job:012}")
}

async fn push(client: &Client, jobs: Range<u64>) {
    let batch = jobs.fold(WriteBatch::new(), |batch, job| {
        batch.put(name(job), format!("send the mail of order {job}"))
    });
    client.write(batch).await.expect("pushed");
}

/// Takes jobs from the head of the queue, and checks that they are the expected ones.
async fn take(client: &Client, jobs: Range<u64>) {
    let taken = client.transact(async |txn| {
        let rows = txn.scan(ScanOptions::prefix("jobs/").limit(TAKEN)).await?;
        rows.iter().for_each(|row| txn.delete(row.key.clone()));
        Ok(rows)
    });
    let keys: Vec<_> = taken.await.expect("taken").into_iter().map(|row| row.key).collect();
    assert_eq!(keys, jobs.map(name).collect::<Vec<_>>());
}

/// Kills the node that leads the head of the queue, and returns its position in `nodes`.
async fn kill_leader(client: &Client, nodes: &mut Vec<Node>, head: u64) -> usize {
    let map = client.refresh_map().await.expect("a map");
    let partition = map
        .lookup(&key::internal(NamespaceId::DEFAULT, name(head).as_bytes()))
        .expect("a partition")
        .id;
    let leads = |node: &Node| {
        node.status()
            .partitions
            .iter()
            .any(|one| one.id == partition && one.leader == Some(node.id()))
    };
    let mut leader = None;
    eventually("the queue has a leader", async || {
        leader = nodes.iter().position(leads);
        leader.is_some()
    })
    .await;

    let leader = leader.expect("just found");
    drop(nodes.remove(leader));
    leader
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement of some minutes: scripts/drill queue"]
async fn no_call_fails_and_the_last_tenth_is_as_fast_as_the_second() {
    let jobs: u64 =
        std::env::var("JOBS").map_or(2_000_000, |jobs| jobs.parse().expect("JOBS is a number"));
    let per_tenth = (jobs / 10).max(1).next_multiple_of(PUSHED);
    let root = tempfile::tempdir().expect("a folder");
    let options: Vec<_> =
        three_options(root.path()).into_iter().map(|options| options.partitions(1)).collect();
    let mut nodes = three::start(&options).await;
    let client = Client::connect(options.iter().map(|options| options.options().listen.clone()))
        .await
        .expect("connects");

    let mut seconds = Vec::new();
    for tenth in 0..10 {
        let head = tenth * per_tenth;
        let killed =
            if tenth == 6 { Some(kill_leader(&client, &mut nodes, head).await) } else { None };

        let began = Instant::now();
        for pushed in (head..head + per_tenth).step_by(PUSHED as usize) {
            push(&client, pushed..pushed + PUSHED).await;
            for first in (pushed..pushed + PUSHED).step_by(TAKEN as usize) {
                take(&client, first..first + TAKEN).await;
            }
        }
        seconds.push(began.elapsed().as_secs_f64());
        println!("tenth {}: {per_tenth} jobs in {:.1?}", tenth + 1, began.elapsed());

        // The node returns, so that both compared tenths have three replicas.
        if let Some(killed) = killed {
            let node = start_when_free(&options[killed]).await;
            node.ready(PATIENCE).await.expect("ready");
            nodes.push(node);
        }
    }
    take(&client, 0..0).await;
    stop(nodes).await;

    let slowdown = seconds[9] / seconds[1];
    println!("no call failed, and the last tenth took {slowdown:.2} times as long as the second");
    assert!(slowdown <= SLOWDOWN_MAX);
}
