//! `kontiki::testing::node`, in ordinary tests.

use std::time::Duration;

use kontiki::testing::node;
use kontiki::{Error, Level, WriteBatch};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn calls_take_no_paused_time_and_sleep_expires_keys_and_dropped_leases() -> Result<(), Error>
{
    let node = node().await;
    let client = node.client();
    let since = Instant::now();
    let held = client.lease("held", 5 * SECOND).await?;
    let dropped = client.lease("dropped", 5 * SECOND).await?;
    let batch = WriteBatch::new().put_for(30 * SECOND, "session", "anna");
    client.write(batch.put_with(&held, "held", "").put_with(&dropped, "dropped", "")).await?;
    drop(dropped);
    for _ in 0..200 {
        client.put("key", "value").await?;
    }
    assert!(since.elapsed() < SECOND / 10, "{:?}", since.elapsed());
    for (wait, expected) in
        [(0, [true, true, true]), (29, [true, true, false]), (2, [false, true, false])]
    {
        sleep(wait * SECOND).await;
        let rows = client.get_many(["session", "held", "dropped"]).await?;
        assert_eq!(
            rows.iter().map(Option::is_some).collect::<Vec<_>>(),
            expected,
            "after {:?}",
            since.elapsed()
        );
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_key_expires_on_time_after_minutes_without_a_call() -> Result<(), Error> {
    let node = node().await;
    node.client().write(WriteBatch::new().put_for(150 * SECOND, "session", "anna")).await?;
    sleep(149 * SECOND).await;
    assert!(node.client().get("session").await?.is_some());
    sleep(2 * SECOND).await;
    assert_eq!(node.client().get("session").await?, None);
    Ok(())
}

/// Returns how often the runtime has run out of work, and advanced its paused clock.
fn wake_ups() -> u64 {
    Handle::current().metrics().worker_park_count(0)
}

#[tokio::test(start_paused = true)]
async fn an_unused_node_seldom_wakes_and_still_expires_and_serves_on_time() -> Result<(), Error> {
    let node = node().await;
    let client = node.client();
    let lease = client.lease("lease", 1800 * SECOND).await?;
    let batch = WriteBatch::new().put_for(3600 * SECOND, "session", "anna");
    client.write(batch.put_with(&lease, "leased", "")).await?;
    drop(lease);

    for key in ["leased", "session"] {
        let before = wake_ups();
        sleep(1799 * SECOND).await;
        let per_second = (wake_ups() - before) as f64 / 1799.0;
        assert!(per_second < 12.0, "{per_second} wake-ups a second, and 47 on a node in use");

        assert!(client.get(key).await?.is_some(), "{key}");
        sleep(SECOND * 3 / 2).await;
        assert_eq!(client.get(key).await?, None, "{key}");
    }

    // No call wakes the node before this key expires.
    client.write(WriteBatch::new().put_for(600 * SECOND, "session", "anna")).await?;
    sleep(601 * SECOND).await;
    let since = Instant::now();
    assert_eq!(client.get("session").await?, None);
    client.split_at("m").await?;
    client.write(WriteBatch::new().put("a", "1").put("z", "1")).await?;
    assert!(since.elapsed() < 2 * SECOND, "{:?}", since.elapsed());

    sleep(600 * SECOND).await;
    let since = Instant::now();
    node.stop().await;
    assert!(since.elapsed() < SECOND, "{:?}", since.elapsed());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_node_is_a_separate_store_with_all_features() -> Result<(), Error> {
    let (one, other) = tokio::join!(node(), node());
    assert_eq!(one.status().cluster_level, Level::NEWEST);
    one.client().split_at("m").await?;
    one.client().write(WriteBatch::new().put("a", "1").put("z", "1")).await?;
    assert!(one.client().get("z").await?.is_some() && other.client().get("z").await?.is_none());
    for _ in 0..3 {
        one.client().put("larger than a log segment", vec![7; 512 * 1024]).await?;
    }
    one.stop().await;
    Ok(())
}
