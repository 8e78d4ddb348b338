//! Tests locks: ordering, fencing, and holders and waiters that pause, die or give up.

use std::cell::RefCell;
use std::time::Duration;

use futures::future::try_join_all;
use futures::poll;
use kontiki::testing::{Builder, Cluster, Machine, Outcome};
use kontiki::{Error, ErrorKind, Fence as _, WriteBatch};
use kontiki_recipes::Lock;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::{SECOND, TTL, assert_invalid, rows, until_rows};

const LINE: &str = "job/.lock/";

#[test]
fn waiters_hold_one_at_a_time_in_turn_with_rising_numbers() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let held = RefCell::new(Vec::new());
        let hold = async |waiter: u32| {
            sleep(waiter * SECOND / 10).await;
            let lock = Lock::new(&client, "job").ttl(TTL).acquire().await?;
            held.borrow_mut().push((waiter, lock.number()));
            sleep(SECOND).await;
            held.borrow_mut().push((waiter, lock.number()));
            lock.release().await
        };
        let began = Instant::now();
        try_join_all((0..5).map(hold)).await?;
        assert!(
            began.elapsed() < 5 * SECOND + SECOND / 2,
            "a release wakes the next at once: {:?}",
            began.elapsed()
        );
        let (waiters, numbers): (Vec<_>, Vec<_>) = held.take().into_iter().unzip();
        assert_eq!(waiters, [0, 0, 1, 1, 2, 2, 3, 3, 4, 4]);
        assert!(numbers.iter().step_by(2).is_sorted_by(|a, b| a < b), "{numbers:?}");
        assert_eq!((rows(&client, "job").await?.len(), client.leases().await?.len()), (0, 0));
        Ok(())
    });
}

/// Jepsen's scenario: a holder is paused until its lease expires, the next holder writes, and the
/// first continues as if nothing had happened.
fn paused_holder(cluster: Builder) {
    cluster.run(|cluster| async move {
        let client = cluster.client().await?;
        let node = cluster.others(cluster.leader_of(LINE).await?)[0];
        let (holds, held) = oneshot::channel();
        let (go_on, goes_on) = oneshot::channel();
        let first = cluster.on(node, |node| async move {
            let client = node.client();
            let lock = Lock::new(&client, "job").ttl(TTL).acquire().await?;
            client.write(WriteBatch::new().guard(&lock).put("total", "first")).await?;
            holds.send(lock.number()).expect("the test waits");
            goes_on.await.expect("the test goes on");
            let late = client.write(WriteBatch::new().guard(&lock).put("total", "late")).await;
            Ok::<_, Error>((late, timeout(Duration::ZERO, lock.lost()).await.is_ok()))
        });

        let second = async {
            let number = held.await.expect("the first holds");
            let take_over = async {
                let lock = Lock::new(&client, "job").acquire().await?;
                assert!(lock.number() > number);
                client.write(WriteBatch::new().guard(&lock).put("total", "second")).await?;
                go_on.send(()).expect("the first waits");
                Ok(lock)
            };
            tokio::try_join!(cluster.freeze(node, 3 * TTL), take_over)
        };
        let (first, _second) = tokio::try_join!(first, second)?;
        let (late, is_told) = first?;
        assert_eq!(
            late.expect_err("the store refuses the former holder").kind(),
            ErrorKind::ConditionFailed
        );
        assert!(is_told);
        assert_eq!(rows(&client, "total").await?[0].value, "second");
        Ok(())
    });
}

#[test]
fn the_write_of_a_holder_that_stood_still_past_its_lease_is_refused() {
    paused_holder(Cluster::builder());
}

#[test]
fn it_is_refused_in_another_partition_too() {
    paused_holder(Cluster::builder().boundaries(["m"]));
}

#[test]
fn a_waiter_whose_lease_has_ended_never_gets_the_lock() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let node = cluster.others(cluster.leader_of(LINE).await?)[0];

        // A waiter that was paused knows that its lease may have expired. A waiter whose lease an
        // operator has revoked does not know that yet.
        for stands_still in [true, false] {
            let holder = Lock::new(&client, "job").acquire().await?;
            let own = client.leases().await?[0].id;
            let waiter = cluster.on(node, |node| async move {
                Lock::new(&node.client(), "job").ttl(TTL).acquire().await.map(drop)
            });
            let end = async {
                until_rows(&client, LINE, 2).await?;
                sleep(SECOND / 10).await;
                if !stands_still {
                    let lease = client
                        .leases()
                        .await?
                        .into_iter()
                        .find(|lease| lease.id != own)
                        .ok_or("no lease")?;
                    client.end_lease(lease.id, lease.at).await?;
                    return Outcome::Ok(holder.release().await?);
                }

                let release = async {
                    until_rows(&client, LINE, 1).await?;
                    Ok(holder.release().await?)
                };
                let (frozen, released) = tokio::join!(cluster.freeze(node, 3 * TTL), release);
                frozen?;
                released
            };
            let (waited, ended) = tokio::join!(waiter, end);
            ended?;
            assert_eq!(waited?.expect_err("its place is gone").kind(), ErrorKind::LeaseEnded);
        }

        Ok(())
    });
}

#[test]
fn a_holder_that_is_cut_off_is_told_a_delay_before_the_next_begins() {
    Cluster::builder().run(|cluster| async move {
        let node = cluster.others(cluster.leader_of(LINE).await?)[0];
        let lock =
            Lock::new(&cluster.client().await?, "job").ttl(TTL).delay(3 * SECOND).acquire().await?;
        assert!(timeout(3 * TTL, lock.lost()).await.is_err(), "it is renewed");
        cluster.isolate(Machine::Test).await?;
        let next = async {
            cluster
                .on(node, |node| async move {
                    Lock::new(&node.client(), "job").acquire().await.map(drop)
                })
                .await??;
            Ok::<_, Error>(cluster.now())
        };
        let told = async {
            lock.lost().await;
            cluster.now()
        };
        let (began, told) = tokio::join!(next, told);
        let between = began?.saturating_sub(told);
        assert!((3 * SECOND..4 * SECOND).contains(&between), "{between:?}");
        Ok(())
    });
}

#[test]
fn a_holder_that_an_operator_removes_is_told_at_once() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let lock = Lock::new(&client, "job").ttl(60 * SECOND).acquire().await?;
        let remove = async {
            sleep(SECOND).await;
            client.delete(lock.fence().0).await
        };
        let (told, removed) = tokio::join!(timeout(SECOND + SECOND / 5, lock.lost()), remove);
        assert!(removed?.existed && told.is_ok());
        assert_eq!(lock.release().await.expect_err("it was lost").kind(), ErrorKind::LeaseEnded);
        assert_eq!(client.leases().await?, []);
        Ok(())
    });
}

#[test]
fn a_release_fails_only_if_the_lock_was_lost_before_it_began() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?.with_timeout(60 * SECOND);
        let lock = Lock::new(&client, "job").ttl(TTL);
        let cut_off = async || {
            cluster.isolate(Machine::Test).await?;
            sleep(3 * TTL).await;
            cluster.heal().await;
            Ok::<_, Error>(())
        };

        let held = lock.acquire().await?;
        cut_off().await?;
        assert_eq!(held.release().await.expect_err("it was lost").kind(), ErrorKind::LeaseEnded);

        // The lease expires while the release is on its way.
        let held = lock.acquire().await?;
        cluster.isolate(Machine::Test).await?;
        tokio::try_join!(held.release(), cut_off())?;

        // The holder has stopped relying on its lock, but no other caller could acquire it.
        let held = lock.ttl(3 * TTL).acquire().await?;
        cluster.blackout().await;
        held.lost().await;
        cluster.restart_all().await;
        Ok(held.release().await?)
    });
}

#[test]
fn whoever_is_dropped_or_gives_up_leaves_the_line_long_before_its_ttl() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let lock = Lock::new(&client, "job").ttl(120 * SECOND);
        let held = lock.try_acquire().await?.ok_or("it is free")?;
        assert!(
            lock.try_acquire().await?.is_none() && lock.acquire_within(SECOND).await?.is_none()
        );
        assert_eq!(rows(&client, LINE).await?.len(), 1);
        assert!(poll!(Box::pin(lock.acquire())).is_pending());
        for cancelled_after_ms in [1, 2, 4, 8, 16, 500] {
            assert!(
                timeout(Duration::from_millis(cancelled_after_ms), lock.acquire()).await.is_err()
            );
        }
        sleep(SECOND).await;
        assert_eq!(rows(&client, LINE).await?.len(), 1);
        drop(held);
        lock.acquire_within(SECOND).await?.ok_or("the dropped holder has left")?.release().await?;
        assert_eq!(client.leases().await?, []);
        Ok(())
    });
}

#[test]
fn holder_and_waiter_keep_their_places_through_an_outage_longer_than_their_ttl() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?;
        let lock = Lock::new(&client, "job").ttl(3 * TTL);
        let held = lock.acquire().await?;
        let outage = async {
            sleep(SECOND).await;
            cluster.blackout().await;
            sleep(15 * SECOND).await;
            cluster.restart_all().await;
            sleep(8 * SECOND).await;
            client.write(WriteBatch::new().guard(&held).put("total", "kept")).await?;
            held.release().await
        };
        tokio::try_join!(lock.acquire(), outage)?.0.release().await?;
        Ok(())
    });
}

#[test]
fn names_do_not_meet_and_wrong_ones_are_refused() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await?;
        client.put("job/latest", "").await?;
        let names = ["job", "job/", "job/daily", "jo", "job/lock"];
        let held =
            try_join_all(names.map(async |name| Lock::new(&client, name).try_acquire().await))
                .await?;
        assert!(held.iter().all(Option::is_some));
        assert_invalid(Lock::new(&client, "").acquire().await, "is empty");
        assert_invalid(Lock::new(&client, "job/.lock").acquire().await, "contains `/.lock`");
        assert_invalid(
            Lock::new(&client, [b'n'; 1025]).acquire().await,
            "is 1025, the limit is 1024",
        );
        assert_invalid(
            Lock::new(&client, "x").ttl(SECOND / 10).delay(SECOND).acquire().await,
            "the TTL is 100 ms",
        );
        assert_invalid(Lock::new(&client, "x").ttl(Duration::MAX).acquire().await, "366 days");
        assert_invalid(Lock::new(&client, "x").delay(Duration::MAX).acquire().await, "366 days");
        Ok(())
    });
}

#[test]
fn a_lock_is_lost_with_its_namespace() {
    for now in [false, true] {
        Cluster::builder().run(move |cluster| async move {
            let client = cluster.client().await?;
            kontiki_tests::progress::level_risen(&client, 60 * SECOND).await?;
            let team = client.create_namespace("team", Default::default()).await?;
            let held = Lock::new(&team, "job").ttl(60 * SECOND).acquire().await?;
            let mut lost = std::pin::pin!(held.lost());
            assert!(timeout(SECOND, &mut lost).await.is_err());
            client
                .change_namespace(kontiki::admin::NamespaceChange::Delete {
                    name: "team".into(),
                    now,
                })
                .await?;
            Ok(timeout(SECOND, lost).await?)
        });
    }
}
