//! A job waits only for its own order key or a free slot, whatever other jobs do and however shards
//! move.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use kontiki::testing::{Cluster, Outcome};
use kontiki::{Client, Error, Node, WriteBatch};
use kontiki_recipes::Queue;
use tokio::sync::mpsc::unbounded_channel;
use tokio::task::JoinHandle;
use tokio::task::coop::consume_budget;
use tokio::time::sleep;

use super::queue::{JOBS, push_all};
use super::{SECOND, rows, text, until_rows};

/// With this many order keys, every shard has some.
const QUICK_JOBS: usize = 300;

/// What the workers of a test share. The first letter of a job's body says what the job does, and
/// an upper-case one makes it last until `may_end` is set.
#[derive(Default)]
struct Probe {
    running: Mutex<BTreeSet<String>>,
    /// The number and the failures of each attempt, by order key.
    attempts: Mutex<BTreeMap<String, Vec<(u128, u32)>>>,
    has_overlap: AtomicBool,
    may_end: AtomicBool,
}

fn start_worker(client: &Client, probe: &Arc<Probe>) -> JoinHandle<Result<(), Error>> {
    let mail = Queue::new(client, "mail");
    let probe = Arc::clone(probe);
    tokio::spawn(async move {
        let work = mail.work(256, async move |job| {
            let key = text(&job.order_key);
            probe.has_overlap.fetch_or(
                !probe.running.lock().expect("no holder panics").insert(key.clone()),
                Relaxed,
            );
            probe
                .attempts
                .lock()
                .expect("no holder panics")
                .entry(key.clone())
                .or_default()
                .push((job.number, job.failures));
            let _running = scopeguard::guard((), |()| {
                probe.running.lock().expect("no holder panics").remove(&key);
            });

            let kind = job.body[0];
            while kind.is_ascii_uppercase() && !probe.may_end.load(Relaxed) {
                sleep(SECOND / 5).await;
            }
            if kind == b's' {
                sleep(SECOND / 3).await;
            }

            match kind {
                b'f' if !probe.may_end.load(Relaxed) => Err("the receiver is down".into()),
                b'F' if job.failures == 0 => Err("the receiver is down".into()),
                b'q' => Ok(WriteBatch::new().append("quick/", "")),
                _ => Ok(WriteBatch::new()),
            }
        });
        work.await
    })
}

async fn assert_quick_jobs_run(client: &Client) -> Outcome {
    push_all(client, (0..QUICK_JOBS).map(|key| (format!("quick-{key}"), "quick"))).await?;
    let took = until_rows(client, "quick/", QUICK_JOBS).await?;
    assert!(took < 2 * SECOND, "{took:?}");
    Ok(())
}

/// Lets all jobs end. Checks that those of each order key ran one at a time and in order, and that
/// no attempt was repeated.
async fn assert_drains(client: &Client, probe: &Probe) -> Outcome {
    probe.may_end.store(true, Relaxed);
    until_rows(client, JOBS, 0).await?;

    assert!(!probe.has_overlap.load(Relaxed));
    for (key, attempts) in probe.attempts.lock().expect("no holder panics").iter() {
        assert!(attempts.is_sorted_by(|a, b| a < b), "{key}: {attempts:?}");
    }
    Ok(())
}

#[test]
fn failing_jobs_and_backlogs_hold_up_only_their_order_keys() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let probe = Arc::new(Probe::default());
        push_all(&client, (0..2).map(|key| (format!("failing-{key}"), vec![b'f'; 600_000])))
            .await?;
        push_all(&client, [("failing-0", vec![b'b'; 600_000]), ("failing-0", vec![b'b'; 10])])
            .await?;
        push_all(
            &client,
            (0..1200).map(|job| ("backlog", if job == 0 { "Long" } else { "behind" })),
        )
        .await?;
        start_worker(&client, &probe);
        sleep(2 * SECOND).await;

        assert_quick_jobs_run(&client).await?;
        assert_drains(&client, &probe).await?;
        assert_eq!(probe.attempts.lock().expect("no holder panics")["backlog"].len(), 1200);
        Ok(())
    });
}

#[test]
fn shards_move_at_once_and_their_long_jobs_run_on() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let probe = Arc::new(Probe::default());
        start_worker(&client, &probe);
        let videos = |body: &'static str| (0..40).map(move |key| (format!("video-{key}"), body));
        push_all(
            &client,
            videos("Long").take(20).chain(videos("Fails once").skip(20)).chain(videos("behind")),
        )
        .await?;
        sleep(3 * SECOND).await;

        // Some shards move twice, and some return to the worker that still runs their jobs.
        for _ in 0..2 {
            start_worker(&client, &probe);
            sleep(5 * SECOND).await;
        }

        assert_quick_jobs_run(&client).await?;

        assert_drains(&client, &probe).await?;
        let attempts = probe.attempts.lock().expect("no holder panics");
        assert!(
            (0..40).all(|key| attempts[&format!("video-{key}")].len() == 2 + key / 20),
            "{attempts:?}"
        );
        Ok(())
    });
}

#[test]
fn jobs_run_in_turn_while_workers_keep_joining() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let probe = Arc::new(Probe::default());
        push_all(&client, (0..30 * 15).map(|job| (format!("key-{}", job % 30), "slow"))).await?;
        for worker in 1..8 {
            start_worker(&cluster.client().await?, &probe);
            sleep(SECOND / 7 * worker).await;
        }
        assert!(!rows(&client, JOBS).await?.is_empty(), "the moves meet jobs");
        assert_drains(&client, &probe).await
    });
}

/// The reads of an embedded node need not wait, unlike those of a simulated cluster.
#[tokio::test]
async fn jobs_run_while_a_backlog_is_read() -> Outcome {
    let folder = tempfile::tempdir()?;
    let node = Node::open(folder.path()).await?;
    let client = node.client();
    for _ in 0..10 {
        push_all(&client, (0..500).map(|_| ("backlog", ""))).await?;
    }
    push_all(&client, (0..QUICK_JOBS).map(|key| (format!("quick-{key}"), ""))).await?;

    // The quick jobs in the backlog's shard are found last. The first job never waits, but needs
    // the task's cooperative budget.
    let (started, mut starts) = unbounded_channel();
    let has_resumed = AtomicBool::new(false);
    let mail = Queue::new(&client, "mail");
    let work = mail.work(2 * QUICK_JOBS, async |job| {
        if job.order_key == "backlog" {
            for _ in 0..2000 {
                consume_budget().await;
            }
            has_resumed.store(true, Relaxed);
        } else {
            started.send(has_resumed.load(Relaxed))?;
        }
        pending().await
    });
    let last_start = async {
        for _ in 1..QUICK_JOBS {
            starts.recv().await;
        }
        starts.recv().await
    };
    tokio::select! {
        ended = work => panic!("{ended:?}"),
        had_resumed = last_start => assert_eq!(had_resumed, Some(true)),
    }
    node.stop().await;
    Ok(())
}
