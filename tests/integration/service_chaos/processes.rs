//! Pauses and clock jumps reach the code that runs beside a node.
#![allow(
    clippy::disallowed_methods,
    reason = "the tests read the clocks that a service would read"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime};

use kontiki::ErrorKind;
use kontiki::testing::Cluster;
use tokio::sync::Notify;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn a_paused_process_runs_no_code_and_then_sees_that_time_has_passed() {
    Cluster::builder().run(|cluster| async move {
        let wakeups = Arc::new(AtomicU64::new(0));
        let signal = Arc::new(Notify::new());
        let counted = Arc::clone(&wakeups);
        let awaited = Arc::clone(&signal);
        let service = cluster.on(2, |_| async move {
            let by_std = Instant::now();
            let by_tokio = tokio::time::Instant::now();
            let _ = tokio::time::timeout(SECOND, awaited.notified()).await;
            counted.fetch_add(1, Relaxed);
            [by_std.elapsed(), by_tokio.elapsed()]
        });

        let pause = async {
            sleep(SECOND / 10).await;
            // The longer of two pauses counts.
            tokio::try_join!(cluster.pause(2, 3 * SECOND), cluster.pause(2, SECOND))
        };
        let meanwhile = async {
            sleep(2 * SECOND).await;
            signal.notify_one();
            sleep(SECOND).await;
            assert_eq!(wakeups.load(Relaxed), 0);
            Ok(())
        };
        let (elapsed, ..) = tokio::try_join!(service, pause, meanwhile)?;

        assert!(
            elapsed.iter().all(|elapsed| (3_090..3_110).contains(&elapsed.as_millis())),
            "{elapsed:?}"
        );
        cluster.on(2, |node| async move { node.client().put("k", "v").await }).await??;
        Ok(())
    });
}

#[test]
fn a_pause_ends_with_its_process() {
    Cluster::builder().run(|cluster| async move {
        assert!(tokio::time::timeout(SECOND, cluster.pause(2, Duration::MAX)).await.is_err());
        cluster.crash(2).await?;
        assert_eq!(
            cluster.pause(2, SECOND).await.expect_err("it is dead").kind(),
            ErrorKind::Unavailable
        );

        cluster.restart(2).await?;
        cluster.ready().await?;
        cluster.on(2, |node| async move { node.client().put("k", "v").await }).await??;
        Ok(())
    });
}

#[test]
fn a_clock_jump_reaches_the_service_of_one_machine() {
    Cluster::builder().run(|cluster| async move {
        cluster.jump_clock(2, -20_000).await?;
        for (node, behind_s) in [(1, 0), (2, 20)] {
            let there = cluster.on(node, |_| async { SystemTime::now() }).await?;
            assert_eq!(there.elapsed()?.as_secs(), behind_s);
        }
        Ok(())
    });
}
