//! Delayed jobs run once and never early, and cost a worker nothing while they wait.

use std::cell::RefCell;
use std::time::Duration;

use kontiki::testing::{Cluster, Outcome};
use kontiki::{Client, Error, ErrorKind, NamespaceChange, QuotaChange, WriteBatch};
use kontiki_recipes::Queue;
use tokio::time::{sleep, timeout};

use super::queue::JOBS;
use super::{SECOND, TTL, assert_invalid, rows, text, until_rows};

const DELAYED: &str = "mail/.queue/delayed/";
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Pushes jobs of one order key, each with its delay.
async fn push_all(client: &Client, jobs: impl IntoIterator<Item = (Duration, String)>) -> Result<(), Error> {
    let mail = Queue::new(client, "mail");
    let pushes: Vec<_> =
        jobs.into_iter().map(|(delay, body)| mail.pushing_after(delay, "key", body)).collect::<Result<_, _>>()?;
    for page in pushes.chunks(1000) {
        client.write(page.iter().cloned().fold(WriteBatch::new(), WriteBatch::and)).await?;
    }
    Ok(())
}

/// Runs a worker until `sent/` has `count` rows, and returns the bodies of the jobs in the order of their completion.
async fn work_until(client: &Client, count: usize) -> Outcome<Vec<String>> {
    let mail = Queue::new(client, "mail");
    let work = mail.work(4, async |job| Ok(WriteBatch::new().append("sent/", text(&job.body).trim().to_owned())));
    tokio::select! { biased; worked = work => panic!("{worked:?}"), done = until_rows(client, "sent/", count) => done? };
    Ok(rows(client, "sent/").await?.iter().map(|row| text(&row.value)).collect())
}

#[test]
fn a_delayed_job_joins_its_order_key_when_it_is_due() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail");
        let began = cluster.now();
        let ran = RefCell::new(Vec::new());
        mail.push_after(9 * SECOND, "key", "last").await?;
        client.write(mail.pushing_after(3 * SECOND, "key", "with a row")?.put("row", "")).await?;
        client.write(mail.pushing_after(3 * SECOND, "key", "refused")?.if_absent("row")).await.unwrap_err();
        mail.push_after(Duration::from_nanos(1), "key", "soon").await?;
        mail.push_after(Duration::ZERO, "key", "now").await?;

        let work = mail.work(4, async |job| {
            ran.borrow_mut().push((text(&job.body), (cluster.now() - began).as_secs()));
            Ok(if job.body == "with a row" { mail.pushing_after(3 * SECOND, "key", "successor")? } else { WriteBatch::new() })
        });
        timeout(15 * SECOND, work).await.unwrap_err();
        let expected = [("now", 0), ("soon", 0), ("with a row", 3), ("successor", 6), ("last", 9)];
        assert_eq!(ran.take(), expected.map(|(body, at)| (body.to_owned(), at)));
        assert_eq!(rows(&client, DELAYED).await?, []);

        assert_invalid(mail.push_after(367 * DAY, "key", "").await, "the limit is 366 days");
        assert_invalid(mail.push_after(Duration::MAX, "key", "").await, "the limit is 366 days");
        client.put("mail/.queue/delayed/by-hand", "").await?;
        assert_invalid(mail.work(1, async |_| Ok(WriteBatch::new())).await, "`mail/.queue/delayed/by-hand` is not a job");
        Ok(())
    });
}

#[test]
fn delayed_jobs_run_once_in_order_and_never_early_while_clocks_jump_and_nodes_die() {
    let boundaries = ["mail/.queue/delayed/00000008000/waiting/", "mail/.queue/jobs/"];
    let builder = Cluster::builder().boundaries(boundaries).service(|node| async move {
        let mail = Queue::new(&node.client(), "mail").ttl(TTL);
        let worked = mail.work(4, async move |job| Ok(WriteBatch::new().append("sent/", job.body)));
        worked.await.expect("a worker outlasts all faults");
    });
    builder.run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail");
        let due = RefCell::new(Vec::new());
        let push = async {
            for job in 0..60 {
                due.borrow_mut().push(cluster.now() + 8 * SECOND);
                mail.push_after(8 * SECOND, "key", job.to_string()).await?;
                sleep(SECOND / 3).await;
            }
            Outcome::Ok(())
        };
        let faults = async {
            for (node, minutes) in [(1u64, 10), (2, -10), (3, 20)] {
                sleep(3 * SECOND).await;
                cluster.jump_clock(node, minutes * 60_000).await?;
                cluster.power_cut(node).await?;
                sleep(2 * TTL).await;
                cluster.restart(node).await?;
            }
            Ok(())
        };
        let check = async {
            loop {
                let sent = rows(&client, "sent/").await?;
                assert!(sent.iter().map(|row| text(&row.value)).eq((0..sent.len()).map(|job| job.to_string())), "{sent:?}");
                assert!(due.borrow()[..sent.len()].iter().all(|due| *due <= cluster.now()), "a job has run early");
                if sent.len() == 60 {
                    return Ok(());
                }
                sleep(SECOND / 20).await;
            }
        };
        futures::try_join!(push, faults, check)?;
        assert_eq!((rows(&client, DELAYED).await?, rows(&client, JOBS).await?), (vec![], vec![]));
        Ok(())
    });
}

#[test]
fn jobs_that_fell_due_without_a_worker_wait_outside_the_lanes_and_then_run_in_order() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        // The jobs exceed the pages of a search, of one delay, and the size of one write.
        let large = (0..6u32).map(|job| (SECOND + job * SECOND / 1000, format!("{job}{}", " ".repeat(800_000))));
        for job in large {
            push_all(&client, [job]).await?;
        }
        push_all(&client, (6..600).map(|job| (2 * SECOND, job.to_string()))).await?;
        push_all(&client, (600..1700u32).map(|job| (2 * SECOND + job * SECOND / 1000, job.to_string()))).await?;
        push_all(&client, [(DAY, "not yet".to_owned())]).await?;
        sleep(6 * SECOND).await;
        assert_eq!(rows(&client, JOBS).await?, [], "workers of older releases read only the lanes");

        let sent: Vec<u32> = work_until(&client, 1700).await?.iter().map(|body| body.parse()).collect::<Result<_, _>>()?;
        assert!(sent.iter().copied().filter(|job| (6..600).contains(job)).eq(6..600), "equal delays keep their order");
        assert_eq!(rows(&client, DELAYED).await?.len(), 2);
        Ok(())
    });
}

#[test]
fn waiting_jobs_add_no_call_to_an_idle_worker() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let calls = async || {
            let metrics = cluster.on(1, |node| async move { node.metrics() }).await?;
            let counts = metrics.lines().filter(|line| line.starts_with("kontiki_operations_total{"));
            Ok::<_, Error>(counts.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>())
        };

        let mut costs = Vec::new();
        for jobs in [1000, 9000] {
            push_all(&client, (0..jobs).map(|_| (DAY, String::new()))).await?;
            let before = calls().await?;
            timeout(20 * SECOND, Queue::new(&client, "mail").work(4, async |_| Ok(WriteBatch::new()))).await.unwrap_err();
            sleep(SECOND).await;
            costs.push(calls().await? - before);
        }
        assert!(costs[0] > 64.0 && costs[1] <= costs[0] + 3.0, "{costs:?}");
        Ok(())
    });
}

#[test]
fn a_full_namespace_runs_its_delayed_jobs_and_accepts_no_further_ones() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?.create_namespace("full", QuotaChange::default()).await?;
        let mail = Queue::new(&client, "mail").attempts(1);
        mail.push_after(4 * SECOND, "key", "").await?;
        let quotas = QuotaChange::default().bytes(1);
        client.change_namespace(NamespaceChange::SetQuotas { name: "full".into(), quotas }).await?;
        sleep(3 * SECOND).await;
        assert_eq!(mail.push_after(SECOND, "key", "").await.map_err(|error| error.kind()), Err(ErrorKind::QuotaExceeded));

        let work = mail.work(1, async |_| Ok(mail.pushing_after(SECOND, "key", [0; 1000])?));
        let dead = until_rows(&client, "mail/.queue/dead/", 1);
        tokio::select! { biased; worked = work => panic!("{worked:?}"), dead = dead => dead? };
        assert_eq!(mail.dead_letters(1).await?[0].job.body, "", "the first job could not push a larger one");
        Ok(())
    });
}
