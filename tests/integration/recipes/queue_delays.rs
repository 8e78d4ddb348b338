//! Delayed jobs run once and never early, and cost a worker nothing while they wait.

use std::cell::RefCell;
use std::time::{Duration, UNIX_EPOCH};

use kontiki::admin::{NamespaceChange, QuotaChange};
use kontiki::testing::{Cluster, Outcome};
use kontiki::{Client, Error, ErrorKind, ReadLevel, ScanOptions, WriteBatch};
use kontiki_recipes::{JobState, Queue};
use tokio::time::{sleep, timeout};

use super::{SECOND, assert_invalid, rows, text, until_rows};

const DELAYED: &str = "mail/.queue/delayed/";
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Pushes jobs of one order key, each with its delay.
async fn push_all(
    client: &Client,
    jobs: impl IntoIterator<Item = (Duration, String)>,
) -> Result<(), Error> {
    let mail = Queue::new(client, "mail");
    let pushes: Vec<_> = jobs
        .into_iter()
        .map(|(delay, body)| mail.pushing_after(delay, "key", body))
        .collect::<Result<_, _>>()?;
    for page in pushes.chunks(1000) {
        client.write(page.iter().cloned().fold(WriteBatch::new(), WriteBatch::and)).await?;
    }
    Ok(())
}

/// Runs a worker until `sent/` has `count` rows, and returns the bodies of the jobs in the order of
/// their completion.
async fn work_until(client: &Client, count: usize) -> Outcome<Vec<String>> {
    let mail = Queue::new(client, "mail");
    let work = mail.work(4, async |job| {
        Ok(WriteBatch::new().append("sent/", text(&job.body).trim().to_owned()))
    });
    tokio::select! {
        biased;
        worked = work => panic!("{worked:?}"),
        done = until_rows(client, "sent/", count) => done?
    };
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
        client
            .write(mail.pushing_after(3 * SECOND, "key", "refused")?.if_absent("row"))
            .await
            .unwrap_err();
        mail.push_after(SECOND / 3, "key", "soon").await?;
        mail.push_after(Duration::ZERO, "key", "now").await?;

        let work = mail.work(4, async |job| {
            ran.borrow_mut().push((text(&job.body), (cluster.now() - began).as_secs()));
            Ok(if job.body == "with a row" {
                mail.pushing_after(3 * SECOND, "key", "successor")?
            } else {
                WriteBatch::new()
            })
        });
        timeout(15 * SECOND, work).await.unwrap_err();
        let expected = [("now", 0), ("soon", 0), ("with a row", 3), ("successor", 6), ("last", 9)];
        assert_eq!(ran.take(), expected.map(|(body, at)| (body.to_owned(), at)));

        assert_invalid(mail.push_after(367 * DAY, "key", "").await, "the limit is 366 days");
        assert_invalid(mail.push_after(Duration::MAX, "key", "").await, "the limit is 366 days");
        Ok(())
    });
}

#[test]
fn a_job_that_fell_due_without_a_worker_runs_before_a_later_push() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail");
        let now = UNIX_EPOCH + Duration::from_millis(client.put("now", "").await?.ms());
        mail.push_at(now + 9 * SECOND, "key", "at a time").await?;
        mail.push_at(UNIX_EPOCH + 200 * 365 * DAY, "key", "not yet").await?;
        // These are more than a step reads.
        push_all(
            &client,
            (0..300u32).rev().map(|job| (SECOND + job * SECOND / 100, job.to_string())),
        )
        .await?;
        sleep(5 * SECOND).await;
        mail.push("key", "pushed").await?;
        mail.push_at(UNIX_EPOCH, "key", "in the past").await?;

        let last = ["pushed", "in the past", "at a time"].map(str::to_owned);
        assert_eq!(
            work_until(&client, 303).await?,
            (0..300).map(|job| job.to_string()).chain(last).collect::<Vec<_>>()
        );
        Ok(())
    });
}

#[test]
fn delays_and_backoffs_go_on_after_a_clock_was_far_ahead() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        cluster.jump_clock(1, 86_400_000).await?;
        client.put("ahead", "").await?;
        cluster.jump_clock(1, -86_400_000).await?;

        let mail = Queue::new(&client, "mail");
        let ran = RefCell::new(Vec::new());
        let work = mail.work(1, async |job| {
            ran.borrow_mut().push(cluster.now());
            if job.failures < 2 {
                Err("not yet".into())
            } else {
                Ok(WriteBatch::new().put("sent/", ""))
            }
        });
        let push = async {
            sleep(8 * SECOND).await;
            ran.borrow_mut().push(cluster.now());
            mail.push_after(5 * SECOND, "key", "").await?;
            until_rows(&client, "sent/", 1).await
        };
        tokio::select! { biased; worked = work => panic!("{worked:?}"), done = push => done? };
        assert_eq!(
            ran.take().windows(2).map(|times| (times[1] - times[0]).as_secs()).collect::<Vec<_>>(),
            [5, 1, 2]
        );
        Ok(())
    });
}

#[test]
fn a_delay_goes_on_across_workers_after_a_clock_was_far_ahead() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        cluster.jump_clock(1, 86_400_000).await?;
        client.put("ahead", "").await?;
        cluster.jump_clock(1, -86_400_000).await?;

        let mail = Queue::new(&client, "mail");
        let began = cluster.now();
        let ran = RefCell::new(Vec::new());
        let run = async |_| {
            ran.borrow_mut().push((cluster.now() - began).as_secs());
            Ok(WriteBatch::new())
        };
        // The second job does not gain from the readings that were stored before its push.
        for _ in 0..2 {
            mail.push_after(20 * SECOND, "key", "").await?;
            for _ in 0..5 {
                mail.work_until(sleep(6 * SECOND), SECOND, 1, &run).await?;
            }
        }
        assert!(matches!(ran.borrow()[..], [20..24, 50..58]), "{ran:?}");
        Ok(())
    });
}

/// Adds a delayed job as Kontiki 0.1.12 pushes it, and 0.1.13 before it knows the cluster level.
fn pushing(batch: WriteBatch, delay: Duration, job: u32) -> WriteBatch {
    let prefix = format!("{DELAYED}{:011}/", delay.as_millis());
    let timer = batch.append_for(delay, format!("{prefix}timer/"), "");
    timer.append(format!("{prefix}waiting/"), format!("\x01\0\0\0\0\0\x03key\0\0{job}"))
}

#[test]
fn an_overdue_job_of_the_previous_format_keeps_its_place() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail");
        client
            .write(
                [1, 9]
                    .into_iter()
                    .fold(WriteBatch::new(), |batch, job| pushing(batch, SECOND, job)),
            )
            .await?;
        let cancelled = mail.jobs(JobState::Delayed, None, 2).await?.remove(1).job.number;
        assert!(mail.cancel("key", cancelled).await?);

        // An old worker moves a job that was due earlier to the inbox a little late, and stops.
        sleep(3 * SECOND / 2).await;
        mail.push("key", "0").await?;
        sleep(SECOND).await;
        mail.push_after(SECOND, "key", "2").await?;
        sleep(5 * SECOND).await;
        mail.push("key", "3").await?;
        assert_eq!(work_until(&client, 4).await?, ["0", "1", "2", "3"]);
        Ok(())
    });
}

#[test]
fn a_job_does_not_wait_for_delayed_jobs_that_were_pushed_after_it() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        Queue::new(&client, "mail").push("key", "first").await?;
        push_all(&client, (0..2000).map(|_| (DAY, String::new()))).await?;
        assert_eq!(work_until(&client, 1).await?, ["first"]);

        let done = rows(&client, "sent/").await?[0].version;
        let mut unfiled = client
            .scan(ScanOptions::prefix("mail/.queue/jobs/").level(ReadLevel::Snapshot(done)))
            .fetch()
            .await?;
        unfiled.retain(|row| row.key["mail/.queue/jobs/00".len()] == b'.');
        assert!(unfiled.len() > 1000, "{}", unfiled.len());
        Ok(())
    });
}

#[test]
fn delayed_jobs_of_the_previous_format_are_adopted_from_behind_a_split() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let batch = (0..20).fold(WriteBatch::new(), |batch, job| pushing(batch, SECOND, job));
        client.write(pushing(batch, 366 * DAY, 20)).await?;
        sleep(3 * SECOND).await;
        client.split_at(rows(&client, DELAYED).await?[10].key.clone()).await?;
        assert_eq!(Queue::new(&client, "mail").stats().await?.due, 20);

        assert_eq!(
            work_until(&client, 20).await?,
            (0..20).map(|job| job.to_string()).collect::<Vec<_>>()
        );
        assert_eq!(
            (rows(&client, DELAYED).await?, Queue::new(&client, "mail").stats().await?.delayed),
            (vec![], 1)
        );
        Ok(())
    });
}

#[test]
fn waiting_jobs_add_no_call_to_an_idle_worker() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let calls = async || {
            let metrics = cluster.on(1, |node| async move { node.metrics() }).await?;
            let counts =
                metrics.lines().filter(|line| line.starts_with("kontiki_operations_total{"));
            Ok::<_, Error>(
                counts.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>(),
            )
        };

        let mail = Queue::new(&client, "mail");
        let idle = async || {
            sleep(5 * SECOND).await;
            let before = calls().await?;
            sleep(100 * SECOND).await;
            Ok::<_, Error>(calls().await? - before)
        };
        let patient = mail.clone().ttl(600 * SECOND);
        let work = patient.work(4, async |_| Ok(WriteBatch::new()));
        let with_worker = tokio::select! {
            biased;
            worked = work => panic!("{worked:?}"),
            cost = idle() => cost?
        };
        let without = idle().await?;
        assert!(
            with_worker < without + 64.0,
            "an empty queue costs {with_worker} - {without} calls"
        );

        let mut costs = Vec::new();
        for jobs in [500, 2500] {
            push_all(&client, (0..jobs).map(|_| (DAY, String::new()))).await?;
            // The first worker files the jobs.
            timeout(5 * SECOND, mail.work(4, async |_| Ok(WriteBatch::new()))).await.unwrap_err();
            sleep(SECOND).await;

            let before = calls().await?;
            timeout(25 * SECOND, mail.work(4, async |_| Ok(WriteBatch::new()))).await.unwrap_err();
            sleep(SECOND).await;
            costs.push(calls().await? - before);
        }
        assert!(costs[0] > 64.0 && costs[1] <= costs[0] + 10.0, "{costs:?}");
        Ok(())
    });
}

#[test]
fn a_full_namespace_runs_its_delayed_jobs_and_accepts_no_further_ones() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client =
            cluster.client().await?.create_namespace("full", QuotaChange::default()).await?;
        let mail = Queue::new(&client, "mail").attempts(1);
        mail.push_after(4 * SECOND, "key", "").await?;
        let quotas = QuotaChange::default().bytes(1);
        client.change_namespace(NamespaceChange::SetQuotas { name: "full".into(), quotas }).await?;
        sleep(3 * SECOND).await;
        assert_eq!(
            mail.push_after(SECOND, "key", "").await.map_err(|error| error.kind()),
            Err(ErrorKind::QuotaExceeded)
        );

        let work = mail.work(1, async |_| Ok(mail.pushing_after(SECOND, "key", [0; 1000])?));
        let dead = until_rows(&client, "mail/.queue/dead/", 1);
        tokio::select! { biased; worked = work => panic!("{worked:?}"), dead = dead => dead? };
        assert_eq!(
            mail.dead_letters(1).await?[0].job.body,
            "",
            "the first job could not push a larger one"
        );
        Ok(())
    });
}
