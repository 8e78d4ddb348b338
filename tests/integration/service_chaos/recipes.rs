//! A correct use of each recipe passes under all faults, and recovers.
//! `make drill NAME=recipes-chaos` runs these.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki::recipes::{Election, Instance, Lock, Queue, Registry, Table, Watched};
use kontiki::testing::chaos::{Fault, Run};
use kontiki::testing::{Chaos, Outcome};
use kontiki::{Client, Error, ErrorKind, ScanOptions, WriteBatch};
use tokio::time::sleep;

fn chaos() -> Chaos {
    Chaos::new().seeds(50).with([Fault::Cancellation]).recovers_within(Duration::from_secs(30))
}

async fn number(client: &Client, key: &'static str) -> Outcome<u64> {
    let Some(row) = client.get(key).await? else { return Ok(0) };
    Ok(str::from_utf8(&row.value)?.parse()?)
}

/// Checks a total to which each operation has added at most 1, and each successful one exactly 1.
fn assert_counted<T, S>(run: &Run<T, S>, total: u64) {
    let possible = run.values().count()..=run.operations().len();
    assert!(possible.contains(&(total as usize)), "{total} is not in {possible:?}");
}

#[test]
#[ignore = "a drill of 50 seeds"]
fn lock() {
    let test = chaos().workload(async |op| {
        let held = Lock::new(op.client(), "invoices").acquire().await?;
        let next = number(op.client(), "last").await? + 1;
        op.client().write(WriteBatch::new().guard(&held).put("last", next.to_string())).await?;
        Ok(next)
    });
    test.verify(async |run| {
        assert_eq!(
            run.values().collect::<BTreeSet<_>>().len(),
            run.values().count(),
            "a number was issued twice"
        );
        assert!(
            Lock::new(run.client(), "invoices").try_acquire().await?.is_some(),
            "the lock is still held"
        );
        Ok(())
    });
}

async fn lead(election: &Election, client: &Client, name: String) -> Result<(), Error> {
    let term = election.campaign(name.clone()).await?;
    client.write(WriteBatch::new().guard(&term).put("leader", name)).await?;
    term.lost().await;
    Ok(())
}

#[test]
#[ignore = "a drill of 50 seeds"]
fn election() {
    let chaos = chaos().service(async |node| {
        let client = node.client();
        let name = node.id().to_string();
        let election = Election::new(&client, "boss");
        let leader = election.follow().await?;
        tokio::spawn(async move {
            loop {
                let _ = lead(&election, &client, name.clone()).await;
                sleep(Duration::from_millis(200)).await;
            }
        });
        Ok(leader)
    });
    chaos.workload(async |op| Ok(op.service().now().ok_or("no leader")?.number)).verify(
        async |run| {
            let leader = run.client().get("leader").await?.ok_or("nobody has led")?.value;
            for known in run.services() {
                assert_eq!(known.now().map(|known| known.value), Some(leader.clone()));
            }
            Ok(())
        },
    );
}

#[test]
#[ignore = "a drill of 50 seeds"]
fn registry() {
    let chaos = chaos().service(async |node| {
        let registry = Registry::new(&node.client());
        let registration =
            registry.register("api", Instance::at(format!("node-{}:80", node.id().0))).await?;
        Ok((registration, registry.resolve("api").await?))
    });
    chaos.workload(async |op| Ok(op.service().1.now().len())).verify(async |run| {
        run.services().iter().for_each(|service| assert_eq!(service.1.now().len(), 3));
        Ok(())
    });
}

#[test]
#[ignore = "a drill of 50 seeds"]
fn watched() {
    let chaos = chaos()
        .service(async |node| Ok(Watched::or_insert(&node.client(), "limit", &0_u64).await?));
    chaos.workload(async |op| Ok(op.service().update(|limit| *limit += 1).await?)).verify(
        async |run| {
            let limit = number(run.client(), "limit").await?;
            assert_counted(&run, limit);
            run.services().iter().for_each(|watched| assert_eq!(*watched.get(), limit));
            Ok(())
        },
    );
}

#[test]
#[ignore = "a drill of 50 seeds"]
fn queue() {
    let chaos = chaos().service(async |node| {
        let queue = Queue::new(&node.client(), "mail");
        let worker = queue.clone();
        tokio::spawn(async move {
            let worked = worker
                .work(2, async |job| {
                    Ok(WriteBatch::new().add([b"sent/", &job.body[..]].concat(), 1))
                })
                .await;
            assert_eq!(worked.expect_err("it never ends by itself").kind(), ErrorKind::Stopped);
        });
        Ok(queue)
    });
    let test = chaos.workload(async |op| {
        op.service().push(op.random(5).to_string(), op.id().to_string()).await?;
        Ok(op.id())
    });
    test.verify(async |run| {
        let sent: Vec<_> = run.client().scan(ScanOptions::prefix("sent/")).try_collect().await?;
        assert!(sent.iter().all(|row| row.value == "1"), "a job has completed twice");
        for id in run.values() {
            assert!(
                sent.iter().any(|row| row.key == format!("sent/{id}")),
                "job {id} has not completed"
            );
        }
        Ok(())
    });
}

#[test]
#[ignore = "a drill of 50 seeds"]
fn table() {
    let chaos = chaos().service(async |node| {
        let scores = Table::<u64, u64>::new(&node.client(), "scores")?.version(1);
        let by_score = scores.index("score", |score| *score)?;
        let mirror = scores.mirror().await?;
        Ok((scores, by_score, mirror))
    });
    let test = chaos.workload(async |op| {
        let player = op.random(5);
        let (scores, ..) = op.service();
        let raise = op.client().transact(async |tx| {
            let score = scores.get_in(tx, &player).await?.unwrap_or(0);
            scores.put_in(tx, &player, &(score + 1)).await
        });
        Ok(raise.await?)
    });
    test.verify(async |run| {
        let service = Arc::clone(&run.services()[0]);
        let inspect = move |_| async move {
            Ok::<_, Error>((service.0.range(..).fetch().await?, service.1.check().await?))
        };
        let (rows, mismatches) = run.cluster().on(1, inspect).await??;
        assert!(mismatches.is_empty(), "{mismatches:?}");
        assert_counted(&run, rows.iter().map(|(_, score)| score).sum());
        for service in run.services() {
            assert_eq!(service.2.range(..)?, rows);
        }
        Ok(())
    });
}
