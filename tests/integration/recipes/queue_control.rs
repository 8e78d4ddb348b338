//! What an application and an operator can tell a queue, and learn from it.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::try_join_all;
use kontiki::admin::key;
use kontiki::testing::{Cluster, Outcome};
use kontiki::{Client, Error, ErrorKind, NodeId, WriteBatch};
use kontiki_recipes::{Job, JobFailure, JobState, Queue, WorkerReport};
use tokio::time::{sleep, timeout};

use super::queue::{JOBS, push_all};
use super::{SECOND, TTL, rows, text, until_rows};

async fn sent(client: &Client) -> Result<Vec<String>, Error> {
    Ok(rows(client, "sent/").await?.iter().map(|row| text(&row.value)).collect())
}

/// Returns the due, delayed, running and dead jobs.
async fn counts(mail: &Queue) -> Result<[u64; 4], Error> {
    let stats = mail.stats().await?;
    Ok([stats.due, stats.delayed, stats.running, stats.dead])
}

/// Runs a worker for as long as the test runs.
async fn beside(
    work: impl Future<Output = Result<(), Error>>,
    test: impl Future<Output = Outcome>,
) -> Outcome {
    tokio::select! { biased; worked = work => panic!("{worked:?}"), tested = test => tested }
}

#[test]
fn a_dead_job_holds_back_its_successors_until_it_is_retried_cancelled_or_deleted() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let is_told = Arc::new(AtomicBool::new(false));
        let told = Arc::clone(&is_told);
        let mail = Queue::new(&client, "mail").on_report(move |report| {
            told.fetch_or(report.longest_wait > 9 * SECOND, Relaxed);
        });
        push_all(
            &client,
            [("a", "bad"), ("b", "bad"), ("c", "bad"), ("a", "a"), ("b", "b"), ("c", "c")],
        )
        .await?;

        let is_mended = Cell::new(false);
        let work = mail.work(4, async |job| match job.body == "bad" && !is_mended.get() {
            true => Err(JobFailure::permanent("no such mailbox").into()),
            false => Ok(WriteBatch::new().append("sent/", job.body)),
        });
        let test = async {
            sleep(35 * SECOND).await;
            assert!(is_told.load(Relaxed), "the jobs that are held back are reported");
            assert_eq!(counts(&mail).await?, [3, 0, 0, 3]);
            assert!(mail.stats().await?.oldest_due >= Some(15 * SECOND));
            let mut dead = mail.jobs(JobState::Dead, None, 2).await?;
            let rest = mail.jobs(JobState::Dead, Some(&dead[1].key[..]), 2).await?;
            dead.extend(rest);
            assert!(
                dead.len() == 3 && dead.iter().all(|dead| dead.error == "no such mailbox"),
                "{dead:?}"
            );

            is_mended.set(true);
            assert!(
                !mail.retry("b", dead[0].job.number).await?
                    && mail.retry("a", dead[0].job.number).await?
            );
            assert!(until_rows(&client, "sent/", 2).await? < SECOND);
            assert!(
                mail.cancel("b", dead[1].job.number).await?
                    && !mail.cancel("b", dead[1].job.number).await?
            );
            assert!(until_rows(&client, "sent/", 3).await? < SECOND);
            client.delete(dead[2].key.clone()).await?;
            until_rows(&client, JOBS, 0).await?;
            assert_eq!(sent(&client).await?, ["bad", "a", "b", "c"]);
            Ok(())
        };
        beside(work, test).await
    });
}

#[test]
fn jobs_time_out_choose_their_pause_and_are_reported() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let reports = Arc::new(Mutex::new(Vec::<WorkerReport>::new()));
        let kept = Arc::clone(&reports);
        let mail = Queue::new(&client, "mail")
            .timeout(12 * SECOND)
            .attempts(2)
            .backoff(600 * SECOND, 600 * SECOND);
        let mail = mail
            .on_report(move |report| kept.lock().expect("no holder panics").push(report.clone()));
        let hangs = mail.push("a", "hangs").await?;

        let work = mail.work(1, async |job| match (&job.body[..], job.failures) {
            (b"hangs", 0) => pending().await,
            (b"hangs", _) => Err("it has failed again".into()),
            (_, 0) => Err(JobFailure::retry_after(3 * SECOND, "too many requests").into()),
            _ => Ok(WriteBatch::new().append("sent/", "")),
        });
        let test = async {
            sleep(SECOND).await;
            mail.push("b", "snoozes").await?;
            assert_eq!(counts(&mail).await?, [1, 0, 1, 0]);
            assert!((14..16).contains(&until_rows(&client, "sent/", 1).await?.as_secs()));

            let delayed = mail.jobs(JobState::Delayed, None, 9).await?;
            assert!(
                delayed.len() == 1 && delayed[0].error.contains("timeout of 12s"),
                "{delayed:?}"
            );
            assert!(mail.retry("a", hangs).await?);
            sleep(16 * SECOND).await;
            Ok(())
        };
        beside(work, test).await?;

        let reports = reports.lock().expect("no holder panics");
        let figures = reports
            .iter()
            .map(|report| (report.running, report.completed, report.failed, report.died));
        assert_eq!(figures.collect::<Vec<_>>(), [(1, 0, 0, 0), (0, 1, 3, 1), (0, 0, 0, 0)]);
        assert!(reports[1].longest_wait > 10 * SECOND, "{reports:?}");
        Ok(())
    });
}

#[test]
fn a_graceful_stop_finishes_what_it_can_and_gives_back_the_rest() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail").attempts(1);
        push_all(&client, [("a", "2"), ("b", "100"), ("a", "0")]).await?;

        let began = cluster.now();
        let work = mail.work_until(sleep(SECOND), 3 * SECOND, 4, async |job| {
            sleep(Duration::from_secs(text(&job.body).parse()?)).await;
            Ok(WriteBatch::new().append("sent/", job.body))
        });
        work.await?;
        assert_eq!(
            ((cluster.now() - began).as_secs(), sent(&client).await?),
            (4, vec!["2".to_owned()])
        );

        let work = mail
            .work(4, async |job| Ok(WriteBatch::new().append("sent/", job.failures.to_string())));
        timeout(SECOND, work).await.unwrap_err();
        assert_eq!(sent(&client).await?, ["2", "0", "0"]);
        Ok(())
    });
}

#[test]
fn paused_cancelled_and_deleted_jobs_do_not_start_and_others_start_at_once() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail");
        let ran = RefCell::new(Vec::new());
        let work = mail.work(1, async |job| {
            ran.borrow_mut().push((job.number, cluster.now()));
            sleep(SECOND).await;
            Ok(WriteBatch::new())
        });

        let test = async {
            let delayed = mail.push_after(4 * SECOND, "key", "").await?;
            sleep(3 * SECOND).await;
            assert!(mail.cancel("key", delayed).await?);
            sleep(SECOND / 2).await;
            let began = cluster.now();
            client.put("key", "").await?;
            let put = cluster.now() - began;
            let first = mail.push("key", "").await?;
            sleep(SECOND / 2).await;
            let start = ran.borrow()[0];
            assert!(
                start.0 == first && start.1 - began < 10 * put + SECOND / 20,
                "{start:?}, {began:?}, {put:?}"
            );

            mail.pause().await?;
            let pushes: Vec<_> = (0..50).map(|key| mail.push(key.to_string(), "")).collect();
            let mut numbers = try_join_all(pushes).await?;
            sleep(3 * SECOND).await;
            let mut listed: Vec<_> = mail
                .jobs(JobState::Due, None, 99)
                .await?
                .iter()
                .map(|due| due.job.number)
                .collect();
            listed.sort_unstable();
            numbers.sort_unstable();
            assert!(listed == numbers && mail.stats().await?.is_paused, "{listed:?}, {numbers:?}");

            mail.resume().await?;
            sleep(5 * SECOND / 2).await;
            client.delete_range(JOBS, "mail/.queue/jobs0").await?;
            let started = ran.borrow().len();
            sleep(5 * SECOND).await;
            assert!(started > 1 && ran.borrow().len() == started, "{ran:?}");
            Ok(())
        };
        beside(work, test).await
    });
}

#[test]
fn a_cancelled_job_whose_transaction_is_refused_ends_in_no_other_way() {
    static ENDED: AtomicU64 = AtomicU64::new(0);
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail").on_report(|report| {
            ENDED.fetch_add(report.completed + report.failed, Relaxed);
        });
        mail.push("key", "").await?;

        let refusal = Cell::new(None);
        let work = mail.work_until(sleep(2 * SECOND), SECOND, 1, async |job| {
            assert!(mail.cancel("key", job.number).await?);
            let completed = client.transact(async |tx| job.complete_in(tx)).await;
            refusal.set(completed.err().map(|error| error.kind()));
            Ok(WriteBatch::new().append("sent/", ""))
        });
        work.await?;

        assert_eq!((refusal.get(), ENDED.load(Relaxed)), (Some(ErrorKind::ConditionFailed), 0));
        assert_eq!((counts(&mail).await?, sent(&client).await?.len()), ([0; 4], 0));
        Ok(())
    });
}

#[test]
fn a_large_queue_is_counted_in_part_and_listed() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail");
        for _ in 0..12 {
            push_all(&client, (0..4).map(|_| ("k", vec![0; 500_000]))).await?;
        }
        // This order key's shard is a later one.
        let delayed = mail.push_after(600 * SECOND, "123456789", "").await?;

        let stats = mail.stats().await?;
        assert!(
            stats.is_partial && (32..48).contains(&stats.due) && stats.delayed == 1,
            "{stats:?}"
        );
        assert_eq!(mail.jobs(JobState::Delayed, None, 9).await?[0].job.number, delayed);
        assert_eq!(mail.jobs(JobState::Due, None, 3).await?.len(), 3);
        Ok(())
    });
}

#[test]
fn a_job_that_kills_its_worker_dies_alone() {
    static MUST_DIE: AtomicBool = AtomicBool::new(false);
    let builder = Cluster::builder().nodes(1).service(|node| async move {
        let mail = Queue::new(&node.client(), "mail").ttl(TTL).attempts(3);
        let worked = mail.work(16, async move |job| {
            if job.body == "huge" {
                sleep(SECOND / 2).await;
                MUST_DIE.store(true, Relaxed);
                pending::<()>().await;
            }
            sleep(2 * SECOND).await;
            Ok(WriteBatch::new().append("sent/", ""))
        });
        worked.await.expect("a worker outlasts all faults");
    });
    builder.run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail");
        push_all(
            &client,
            (0..9).map(|key| (key.to_string(), if key == 0 { "huge" } else { "small" })),
        )
        .await?;
        for _ in 0..3 {
            while !MUST_DIE.swap(false, Relaxed) {
                sleep(SECOND / 10).await;
            }
            cluster.restart(1).await?;
        }

        until_rows(&client, "sent/", 8).await?;
        until_rows(&client, "mail/.queue/dead/", 1).await?;
        let dead = mail.dead_letters(9).await?.remove(0);
        assert!(dead.job.body == "huge" && dead.error.contains("crashed"), "{dead:?}");
        Ok(())
    });
}

#[test]
fn a_stopping_worker_hands_back_the_starts_that_were_in_flight() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail");
        mail.push("long", "").await?;
        let run = async |job: Job| {
            if job.order_key == "long" {
                pending::<()>().await;
            }
            Ok(WriteBatch::new().append("sent/", job.failures.to_string()))
        };

        let stopping = mail.work_until(sleep(2 * SECOND), 600 * SECOND, 16, &run);
        let staying = async {
            sleep(SECOND).await;
            mail.work(16, &run).await
        };
        let test = async {
            let callers = (0..8).map(async |caller| {
                sleep(Duration::from_millis(1900 + caller)).await;
                for job in 0..30 {
                    mail.push(format!("{caller}-{}", job % 10), "").await?;
                }
                Ok::<_, Error>(())
            });
            try_join_all(callers).await?;
            assert!(until_rows(&client, "sent/", 240).await? < 3 * SECOND);
            assert!(sent(&client).await?.iter().all(|failures| failures == "0"));
            Ok(())
        };
        beside(stopping, beside(staying, test)).await
    });
}

#[test]
fn a_dead_job_holds_back_its_successor_beside_a_lagging_replica() {
    // The order key `k` belongs to shard 29.
    const WAIT_LISTS: &str = "mail/.queue/jobs/29-key/";
    let builder = Cluster::builder().boundaries([WAIT_LISTS, "mail/.queue/jobs/29-wake/"]);
    builder.run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail");
        mail.push("k", "dead").await?;
        let map = client.refresh_map().await?;
        for partition in map.partitions.iter() {
            client.transfer_leader(partition.id, NodeId(1)).await?;
        }
        sleep(SECOND / 3).await;

        let lagging = map.lookup(&key::internal(client.namespace_id(), WAIT_LISTS.as_bytes()));
        let until_us = (cluster.now() + 4 * SECOND).as_micros() as u64;
        cluster.host(3)?.applies.stall_until_us(lagging.map(|partition| partition.id), until_us);
        let fail = async |_| Err(JobFailure::permanent("refused").into());
        mail.work_until(sleep(SECOND), SECOND, 4, fail).await?;

        mail.push("k", "successor").await?;
        let worked = cluster.on(3, |node| async move {
            let run = async |_| Ok(WriteBatch::new());
            Queue::new(&node.client(), "mail").work_until(sleep(6 * SECOND), SECOND, 4, run).await
        });
        worked.await??;
        assert_eq!(counts(&mail).await?, [1, 0, 0, 1]);
        Ok(())
    });
}
