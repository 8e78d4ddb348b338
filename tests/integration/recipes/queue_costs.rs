//! What a job, a cancellation and a tick cost does not grow with the queue.

use std::cell::Cell;
use std::time::Duration;

use futures::future::try_join_all;
use kontiki::admin::QuotaChange;
use kontiki::testing::{Cluster, Outcome};
use kontiki::{Client, WriteBatch};
use kontiki_recipes::Queue;
use tokio::time::sleep;

use super::queue::push_all;
use super::{SECOND, rows, text};

/// Nodes count bytes only in a cluster that has namespaces.
async fn counted_client(cluster: &Cluster) -> Outcome<Client> {
    let client =
        cluster.client().await?.create_namespace("counted", QuotaChange::default()).await?;
    sleep(SECOND).await;
    Ok(client)
}

/// Returns the bytes of the keys and values of all calls so far.
async fn bytes(cluster: &Cluster) -> Outcome<f64> {
    let metrics = cluster.on(1, |node| async move { node.metrics() }).await?;
    let counts =
        metrics.lines().filter(|line| line.starts_with("kontiki_namespace_call_bytes_total{"));
    Ok(counts.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum())
}

#[test]
fn a_worker_with_one_slot_reads_few_jobs_for_each_that_it_runs() {
    for (backlog, order_keys) in [(3000, 3000), (120, 1)] {
        Cluster::builder().nodes(1).run(move |cluster| async move {
            let client = counted_client(&cluster).await?;
            for jobs in Vec::from_iter(0..backlog).chunks(1000) {
                let jobs = jobs.iter().map(|job: &u32| ((job % order_keys).to_string(), [0; 2000]));
                push_all(&client, jobs).await?;
            }

            let before = bytes(&cluster).await?;
            let done = Cell::new(0);
            let stop = async {
                while done.get() < 100 {
                    sleep(SECOND / 50).await;
                }
            };
            let mail = Queue::new(&client, "mail");
            let work = mail.work_until(stop, SECOND, 1, async |_| {
                done.set(done.get() + 1);
                Ok(WriteBatch::new())
            });
            work.await?;
            let each = (bytes(&cluster).await? - before) / f64::from(done.get());
            assert!((4000.0..30_000.0).contains(&each), "{each} bytes with {order_keys} keys");
            Ok(())
        });
    }
}

#[test]
fn a_cancel_reads_no_other_delayed_job_and_leaves_nothing_behind() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = counted_client(&cluster).await?;
        let mail = Queue::new(&client, "mail");
        let work = || mail.work_until(sleep(SECOND), SECOND, 4, async |_| Ok(WriteBatch::new()));
        let pushes = (0..200).map(|job| mail.push_after((1000 + job) * SECOND, "key", ""));
        let mut numbers = try_join_all(pushes).await?;
        work().await?;

        let last = numbers.pop().ok_or("no job")?;
        let before = bytes(&cluster).await?;
        assert!(mail.cancel("key", last).await? && !mail.cancel("key", last).await?);
        let cost = bytes(&cluster).await? - before;
        assert!((100.0..3000.0).contains(&cost), "{cost}");

        // A worker of 0.1.13 leaves a claim, and no index.
        client.put("mail/.queue/crew/lane/00", "taken over").await?;
        client.delete(rows(&client, "mail/.queue/by-number/").await?.remove(7).key).await?;
        for number in numbers {
            assert!(mail.cancel("key", number).await?);
        }
        work().await?;
        let left = rows(&client, "mail/").await?.into_iter().map(|row| text(&row.key));
        assert_eq!(Vec::from_iter(left), ["mail/.queue/crew/lane/00", "mail/.queue/turn/41"]);
        Ok(())
    });
}

#[test]
fn schedules_that_are_due_together_are_each_written_once() {
    const SCHEDULES: u32 = 200;
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = counted_client(&cluster).await?;
        let mail = Queue::new(&client, "mail");
        mail.pause().await?;
        let names = Vec::from_iter((0..SCHEDULES).map(|number| number.to_string()));
        let now_ms = client.put("now", "").await?.ms();
        sleep(Duration::from_millis(21_000 - now_ms % 20_000)).await;
        try_join_all(names.iter().map(|name| mail.every(name, "*/20 * * * * *", "UTC", [0; 1000])))
            .await?;
        sleep(20 * SECOND).await;

        let before = bytes(&cluster).await?;
        mail.work_until(sleep(15 * SECOND), SECOND, 1, async |_| Ok(WriteBatch::new())).await?;
        let each = (bytes(&cluster).await? - before) / f64::from(SCHEDULES);
        assert!(each < 6000.0, "{each} bytes for each schedule");
        assert_eq!(mail.stats().await?.due, u64::from(SCHEDULES));
        Ok(())
    });
}
