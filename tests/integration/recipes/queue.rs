//! Tests queues while workers come and go and jobs fail. Each job completes once, and jobs with the
//! same order key complete in order.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use futures::future::{join, try_join};
use kontiki::admin::{NamespaceChange, QuotaChange};
use kontiki::testing::{Cluster, Machine};
use kontiki::{Client, Error, ErrorKind, Node, Row, ScanOptions, Version, WriteBatch};
use kontiki_recipes::{Lock, Queue};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::index::{Schema, schema, user};
use super::table::keys;
use super::{SECOND, TTL, assert_invalid, rows, text, until_rows};

pub(super) const JOBS: &str = "mail/.queue/jobs/";

/// Pushes pairs of an order key and a body in one write.
pub(super) async fn push_all(
    client: &Client,
    jobs: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
) -> Result<(), Error> {
    let mail = Queue::new(client, "mail");
    let mut batch = WriteBatch::new();
    for (order_key, body) in jobs {
        batch = batch.and(mail.pushing(order_key, body)?);
    }
    client.write(batch).await.map(drop)
}

/// Runs a worker on a node. Each completed job appends `ORDER_KEY BODY NODE` to `sent/`.
async fn worker(node: Arc<Node>) {
    let name = node.id();
    let mail = Queue::new(&node.client(), "mail").ttl(TTL);
    let worked = mail.work(4, async move |job| {
        sleep(SECOND / 5).await;
        Ok(WriteBatch::new()
            .append("sent/", format!("{} {} {name}", text(&job.order_key), text(&job.body))))
    });
    worked.await.expect("a worker outlasts all faults");
}

/// Checks that the jobs of each order key completed once and in order, starting from 0. Returns the
/// workers' names.
fn assert_in_turn(sent: &[Row], each: usize) -> BTreeSet<String> {
    let mut by_key = BTreeMap::<_, Vec<usize>>::new();
    let mut workers = BTreeSet::new();
    for row in sent {
        let words: Vec<_> = text(&row.value).split(' ').map(str::to_owned).collect();
        by_key.entry(words[0].clone()).or_default().push(words[1].parse().expect("a number"));
        workers.insert(words[2].clone());
    }
    assert!(by_key.values().all(|jobs| jobs.iter().copied().eq(0..each)), "{by_key:?}");
    workers
}

#[test]
fn each_job_ends_once_and_in_turn_while_workers_die_stand_still_and_come_back() {
    Cluster::builder().boundaries(["mail/.queue/jobs/32", "n"]).service(worker).run(
        |cluster| async move {
            let client = cluster.client().await?;
            let mail = Queue::new(&client, "mail");
            for job in 0..30 * 12 {
                mail.push(format!("key-{}", job % 30), (job / 30).to_string()).await?;
            }
            cluster.power_cut(1).await?;
            sleep(3 * TTL).await;
            cluster.restart(1).await?;
            sleep(SECOND).await;
            assert!(!rows(&client, JOBS).await?.is_empty(), "the faults meet jobs");
            cluster.freeze(2, 3 * TTL).await?;
            until_rows(&client, JOBS, 0).await?;
            sleep(4 * TTL).await;
            let sent = rows(&client, "sent/").await?;
            assert_eq!((sent.len(), assert_in_turn(&sent, 12).len()), (360, 3));
            assert_eq!(rows(&client, "mail/.queue/crew/member/").await?.len(), 3);
            Ok(())
        },
    );
}

#[test]
fn a_worker_that_is_dropped_hands_its_running_job_over_at_once() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail").ttl(120 * SECOND);
        let began = Notify::new();
        let number = mail.push("key", "body").await?;
        let stuck = mail.work(1, async |_| {
            began.notify_one();
            pending().await
        });
        tokio::select! { biased; worked = stuck => worked?, () = began.notified() => {} }
        let next =
            mail.work(1, async |job| Ok(WriteBatch::new().put("sent/", job.number.to_string())));
        let took = tokio::select! {
            biased;
            worked = next => panic!("{worked:?}"),
            took = until_rows(&client, "sent/", 1) => took?
        };
        assert!(took < SECOND, "{took:?}");
        assert_eq!(rows(&client, "sent/").await?[0].value, number.to_string());
        Ok(())
    });
}

#[test]
fn the_result_of_a_worker_whose_claim_has_ended_is_refused() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail");
        let attempts = AtomicUsize::new(0);
        let ended = Notify::new();
        mail.push("key", "body").await?;

        let work = mail.work(1, async |_| {
            let attempt = attempts.fetch_add(1, Relaxed);
            if attempt == 0 {
                cluster.hold([Machine::Test], cluster.nodes()).await?;
                ended.notify_one();
            }
            Ok(WriteBatch::new().append("sent/", attempt.to_string()))
        });

        // The network delays the job's result until the worker's lease has been revoked.
        let overtake = async {
            ended.notified().await;
            let end = cluster.on(1, |node| async move {
                let lease = node.client().leases().await?.remove(0);
                node.client().end_lease(lease.id, lease.at).await
            });
            assert!(end.await??);
            cluster.heal().await;
            until_rows(&client, JOBS, 0).await
        };
        tokio::select! { biased; worked = work => panic!("{worked:?}"), done = overtake => done? };
        assert_eq!(
            rows(&client, "sent/").await?.iter().map(|row| text(&row.value)).collect::<Vec<_>>(),
            ["1"]
        );
        Ok(())
    });
}

#[test]
fn a_failing_job_pauses_holds_up_only_its_key_and_becomes_a_dead_letter() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail").attempts(3).skip_dead_jobs();
        let ran = RefCell::new(Vec::new());
        let bad = mail.push("key", "bad").await?;
        mail.push("key", "behind").await?;
        mail.push("other", "refused").await?;

        // Use so many order keys that some map to the same shard as the
        // failing job's.
        let beside = (0..300).map(|key| mail.pushing(key.to_string(), "beside"));
        client
            .write(
                beside
                    .collect::<Result<Vec<_>, _>>()?
                    .into_iter()
                    .fold(WriteBatch::new(), WriteBatch::and),
            )
            .await?;

        let began = Instant::now();
        let work = mail.work(32, async |job| {
            ran.borrow_mut().push((text(&job.body), job.failures, began.elapsed().as_secs()));
            match &job.body[..] {
                b"bad" => Err("no such mailbox".into()),
                b"refused" => Ok(WriteBatch::new().if_exists("absent").put("sent/refused", "")),
                _ => Ok(WriteBatch::new().put(format!("sent/{}", job.number), "")),
            }
        });
        tokio::select! {
            biased;
            worked = work => panic!("{worked:?}"),
            done = until_rows(&client, JOBS, 0) => done?
        };

        let ran = ran.take();
        let of = |body: &str| {
            ran.iter().filter(|run| run.0 == body).map(|run| (run.1, run.2)).collect::<Vec<_>>()
        };
        assert_eq!((of("bad").len(), of("behind").len(), of("beside").len()), (3, 1, 300));
        assert!(
            of("bad")[2] >= (2, 3)
                && of("behind")[0].1 >= 3
                && of("beside").iter().all(|run| *run < (0, 3)),
            "{ran:?}"
        );
        assert_eq!(
            rows(&client, "sent/").await?.len(),
            301,
            "numbers differ, and a refused batch writes nothing"
        );

        let dead = mail.dead_letters(10).await?;
        assert_eq!(
            (dead.len(), dead[0].job.number, dead[0].job.failures, &*dead[0].error),
            (2, bad, 3, "no such mailbox")
        );
        assert!(dead[1].error.contains("`absent`"), "{dead:?}");
        Ok(())
    });
}

#[test]
fn a_backlog_longer_than_a_page_runs_in_turn() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail");
        let ran = RefCell::new(Vec::new());
        let size = |job: usize| if job < 5 { 200_000 } else { job };
        let jobs = (0..600)
            .map(|job| mail.pushing("key", vec![0; size(job)]))
            .collect::<Result<Vec<_>, _>>()?;
        client.write(jobs.into_iter().fold(WriteBatch::new(), WriteBatch::and)).await?;
        let work = mail.work(8, async |job| {
            ran.borrow_mut().push(job.body.len());
            Ok(WriteBatch::new().put(if job.body.len() == 599 { "sent/last" } else { "other" }, ""))
        });
        tokio::select! {
            biased;
            worked = work => panic!("{worked:?}"),
            done = until_rows(&client, "sent/", 1) => done?
        };
        assert!(ran.take().into_iter().eq((0..600).map(size)));
        Ok(())
    });
}

#[test]
fn wrong_settings_and_sizes_are_refused() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail");
        let run = async |_| Ok(WriteBatch::new());
        assert_invalid(mail.work(0, run).await, "concurrency 0");
        assert_invalid(mail.clone().attempts(0).work(1, run).await, "0 attempts");
        assert_invalid(
            mail.clone().backoff(2 * SECOND, SECOND).work(1, run).await,
            "from 2s to 1s",
        );
        assert_invalid(
            mail.clone().timeout(std::time::Duration::ZERO).work(1, run).await,
            "timeout is zero",
        );
        assert_invalid(mail.clone().ttl(SECOND / 10).work(1, run).await, "the TTL is 100 ms");
        assert_invalid(mail.push([0; 1025], "").await, "order key is 1025, the limit is 1024");
        assert_invalid(
            mail.push("", vec![0; 1 << 20]).await,
            "body is 1048576, the limit is 1044480",
        );
        assert_invalid(Queue::new(&client, "").push("", "").await, "is empty");
        Ok(())
    });
}

#[test]
fn rows_that_are_no_jobs_become_dead_letters_and_hold_back_nothing() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail");
        let mut batch = WriteBatch::new();
        for key in
            ["delayed/x", "jobs/29-busy/x", "jobs/29-wake/x", "jobs/29-key/\0\x01kx", "jobs/29/x"]
        {
            batch = batch.put(format!("mail/.queue/{key}"), "text");
        }
        // The second job's order key belongs to another shard.
        for value in ["text", "\x01\0\0\0\0\0\x04anna\0\0text"] {
            batch = batch.append("mail/.queue/jobs/29/", value);
        }
        client.write(batch.and(mail.pushing("k", "")?)).await?;
        assert_eq!(mail.stats().await?.due, 1);

        let work = mail.work(1, async |_| Ok(WriteBatch::new().append("sent/", "")));
        tokio::select! {
            biased;
            worked = work => panic!("{worked:?}"),
            done = until_rows(&client, JOBS, 0) => done?
        };
        let dead = mail.dead_letters(9).await?;
        assert_eq!((rows(&client, "sent/").await?.len(), dead.len()), (1, 7), "{dead:?}");
        for letter in dead {
            assert!(
                letter.job.body.ends_with(b"text") && letter.error.contains("is not a job"),
                "{letter:?}"
            );
            assert!(
                !mail.retry("", letter.job.number).await?
                    && mail.cancel("", letter.job.number).await?
            );
        }
        Ok(())
    });
}

#[test]
fn a_refused_push_does_not_fail_those_beside_it() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail");
        // For 4 s, this split refuses the appends for "k". The shard of "anna" is a later one.
        let soon = Version::from_ms(client.put("now", "").await?.ms() + 4000);
        client.split_at(WriteBatch::appended("mail/.queue/jobs/29/", soon, 0)).await?;
        client.refresh_map().await?;

        let (refused, pushed) = join(mail.push("k", ""), mail.push("anna", "")).await;
        assert_invalid(refused, "a partition begins at");
        assert!(mail.cancel("anna", pushed?).await?);
        Ok(())
    });
}

#[test]
fn a_push_in_a_transaction_is_refused_and_its_neighbour_is_not() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail");
        let pushes = Notify::new();
        let mistaken = client.transact(async |tx| {
            tx.scan(ScanOptions::prefix("mail/.queue/jobs/29/")).await?;
            pushes.notify_one();
            mail.push("k", "").await?;
            tx.put("pushed", "");
            Ok(())
        });
        let beside = async {
            pushes.notified().await;
            mail.push("anna", "").await
        };

        let (beside, mistaken) = join(beside, mistaken).await;
        beside?;
        assert_invalid(mistaken, "outside of the transaction");
        assert_eq!(rows(&client, JOBS).await?.len(), 1);
        Ok(())
    });
}

#[test]
fn a_queue_in_a_full_namespace_is_drained_under_a_lock() {
    Cluster::builder().run(|cluster| async move {
        let client =
            cluster.client().await?.create_namespace("full", QuotaChange::default()).await?;
        let mail = Queue::new(&client, "mail").ttl(TTL).attempts(2);
        for job in ["1", "2", "3", "poison"] {
            mail.push(job, job).await?;
        }
        let quotas = QuotaChange::default().bytes(1);
        client.change_namespace(NamespaceChange::SetQuotas { name: "full".into(), quotas }).await?;
        sleep(3 * SECOND).await;
        assert_eq!(
            mail.push("4", "4").await.map_err(|error| error.kind()),
            Err(ErrorKind::QuotaExceeded)
        );

        let held = Lock::new(&client, "drain").acquire().await?;
        // A job's result and its error are each larger than the job itself, so the namespace grows
        // whether the job succeeds or fails.
        let work = mail.work(2, async |job| match &job.body[..] {
            b"poison" => Err("e".repeat(2000).into()),
            _ => Ok(WriteBatch::new().append("sent/", vec![0; 1000])),
        });
        tokio::select! {
            biased;
            ended = work => panic!("the worker ends with {ended:?}"),
            drained = try_join(
                until_rows(&client, "mail/.queue/dead/", 1),
                until_rows(&client, "sent/", 3)
            ) => drained?,
        };
        assert_eq!(mail.dead_letters(10).await?[0].job.body, "poison");
        Ok(held.release().await?)
    });
}

#[test]
fn a_failure_that_a_full_namespace_refuses_is_recorded_when_there_is_room() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client =
            cluster.client().await?.create_namespace("full", QuotaChange::default()).await?;
        let limit = async |bytes| {
            let quotas = QuotaChange::default().bytes(bytes);
            client
                .change_namespace(NamespaceChange::SetQuotas { name: "full".into(), quotas })
                .await
        };
        // With such keys, a dead letter adds more than a full namespace allows a job.
        let queue = Queue::new(&client, "q".repeat(1024)).attempts(1);
        queue.push([b'k'; 1024], "").await?;
        queue.push_after(5 * SECOND, "other", "").await?;

        let work = queue.work(1, async |job| {
            if job.order_key == "other" {
                return Ok(WriteBatch::new());
            }
            limit(1).await?;
            sleep(3 * SECOND).await;
            Err("e".repeat(1000).into())
        });
        let make_room = async {
            sleep(7 * SECOND).await;
            let stats = queue.stats().await?;
            assert_eq!([stats.due, stats.delayed, stats.running, stats.dead], [0, 0, 1, 0]);
            limit(1 << 30).await?;
            sleep(4 * SECOND).await;
            queue.dead_letters(1).await
        };
        let dead = tokio::select! {
            biased;
            ended = work => panic!("{ended:?}"),
            dead = make_room => dead?
        };
        assert_eq!(dead[0].error, "e".repeat(1000));
        Ok(())
    });
}

#[test]
fn a_job_that_completes_in_a_transaction_changes_an_indexed_table_once() {
    let builder = Cluster::builder().boundaries(["n", "users/.rows/"]).service(|node| async move {
        let client = node.client();
        let Schema { users, .. } = schema(&client).expect("the schema is valid");
        let mail = Queue::new(&client, "mail").ttl(TTL);
        let worked = mail.work(4, async move |job| {
            let id = u64::from(job.body[0]);
            let counted = client.transact(async |tx| {
                let age = users.get_in(tx, &id).await?.map_or(0, |user| user.age);
                users.put_in(tx, &id, &user(&id.to_string(), age + 1)).await?;
                job.complete_in(tx)
            });
            counted.await?;

            // A crash after the commit does not repeat the job.
            sleep(SECOND / 2).await;
            Ok(WriteBatch::new())
        });
        worked.await.expect("a worker outlasts all faults");
    });
    builder.run(|cluster| async move {
        let client = cluster.client().await?;
        push_all(&client, (0..150u8).map(|job| ((job % 20).to_string(), [job % 3]))).await?;
        sleep(SECOND).await;
        cluster.power_cut(1).await?;
        sleep(TTL).await;
        cluster.restart(1).await?;
        assert!(!rows(&client, JOBS).await?.is_empty(), "the faults meet jobs");
        cluster.freeze(2, 2 * TTL).await?;
        until_rows(&client, JOBS, 0).await?;

        assert_eq!(keys(schema(&client)?.by_age.find(&50)).await?, [0, 1, 2]);
        assert_eq!(Queue::new(&client, "mail").dead_letters(1).await?, []);
        Ok(())
    });
}

#[test]
fn a_job_is_completed_only_by_a_transaction_that_commits_and_only_once() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let other = client.create_namespace("other", QuotaChange::default()).await?;
        let mail = Queue::new(&client, "mail").attempts(2).skip_dead_jobs();
        push_all(&client, [("key", "refused"), ("key", "twice")]).await?;

        let errors = RefCell::new(Vec::new());
        let work = mail.work(1, async |job| {
            let complete = async |client: &Client, batch: WriteBatch| {
                let completed = client
                    .transact(async |tx| job.complete_in(tx).map(|()| tx.also(batch.clone())))
                    .await;
                completed.inspect_err(|error| errors.borrow_mut().push(error.kind()))
            };
            if job.body == "refused" {
                complete(
                    if job.failures == 0 { &other } else { &client },
                    WriteBatch::new().if_exists("absent"),
                )
                .await?;
            }
            complete(&client, WriteBatch::new().append("sent/", "first")).await?;
            complete(&client, WriteBatch::new().append("sent/", "second")).await.ok();
            Ok(WriteBatch::new().append("sent/", "returned"))
        });
        tokio::time::timeout(5 * SECOND, work).await.unwrap_err();

        assert_eq!(
            errors.take(),
            [ErrorKind::Invalid, ErrorKind::ConditionFailed, ErrorKind::ConditionFailed]
        );
        assert_eq!(
            rows(&client, "sent/").await?.iter().map(|row| text(&row.value)).collect::<Vec<_>>(),
            ["first"]
        );
        let dead = mail.dead_letters(9).await?;
        assert!(dead.len() == 2 && dead[1].error.contains("has returned a batch"), "{dead:?}");
        assert_invalid(
            client.transact(async |tx| dead[0].job.complete_in(tx)).await,
            "is a dead letter",
        );
        Ok(())
    });
}

#[test]
fn a_step_that_fails_after_the_transaction_is_retried_without_its_writes() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail");
        let number = mail.push("key", "").await?;
        let attempts = AtomicUsize::new(0);
        let work = mail.work(1, async |job| {
            let pay = client.transact(async |tx| {
                job.complete_in(tx)?;
                tx.also(WriteBatch::new().append("paid/", ""));
                Ok(())
            });
            pay.await?;
            match attempts.fetch_add(1, Relaxed) {
                0 | 1 => Err("the mail server is down".into()),
                _ => Ok(WriteBatch::new().append("sent/", "")),
            }
        });
        let repair = async {
            for _ in 0..2 {
                until_rows(&client, "mail/.queue/dead/", 1).await?;
                let letter = mail.dead_letters(1).await?.remove(0);
                assert!(letter.error.contains("the mail server is down"), "{letter:?}");
                assert!(mail.retry("key", number).await?);
            }
            until_rows(&client, "sent/", 1).await
        };
        tokio::select! { biased; worked = work => panic!("{worked:?}"), done = repair => done? };
        assert_eq!((rows(&client, "paid/").await?.len(), mail.stats().await?), (1, <_>::default()));
        Ok(())
    });
}

#[test]
fn a_step_that_fails_after_the_transaction_leaves_its_dead_letter_after_an_outage() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let mail = Queue::new(&client, "mail").ttl(TTL);
        mail.push("key", "").await?;
        let work = mail.work(1, async |job| {
            client.transact(async |tx| job.complete_in(tx)).await?;
            cluster.power_cut(1).await.expect("the node runs");
            Err("the mail server is down".into())
        });
        let outage = async {
            sleep(10 * TTL).await;
            cluster.restart(1).await?;
            until_rows(&client, "mail/.queue/dead/", 1).await
        };
        tokio::select! { biased; worked = work => panic!("{worked:?}"), done = outage => done? };
        Ok(())
    });
}

#[test]
fn a_push_is_refused_in_another_namespace() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        let jobs = client.create_namespace("jobs", QuotaChange::default()).await?;
        let push = Queue::new(&jobs, "mail").pushing("key", "")?;
        let order = || WriteBatch::new().put("order", "");
        let says = "belongs to another namespace";

        assert_invalid(client.write(order().and(push.clone())).await, says);
        assert_invalid(client.write_or_else(order(), push.clone()).await, says);
        let in_transaction = client.transact(async |tx| {
            tx.also(order().and(push.clone()));
            Ok(())
        });
        assert_invalid(in_transaction.await, says);
        let both = Queue::new(&client, "mail").pushing("key", "")?.and(push.clone());
        assert_invalid(jobs.write(both).await, says);
        assert_eq!(client.scan(ScanOptions::all()).fetch().await?, []);

        jobs.write(push).await?;
        Ok(())
    });
}
