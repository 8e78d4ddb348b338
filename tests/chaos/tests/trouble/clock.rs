//! Checks that injected clock jumps and drift take effect in a server, by looking at the timestamps
//! of its writes. The long runs (`--nemesis clock`) check that these faults break nothing.

use kontiki_chaos::cluster::Cluster;
use kontiki_chaos::preload::Suffering;
use tokio::time::{Duration, Instant};

use super::{WITHIN, client, shape, start};

const HOUR_MS: u64 = 3_600_000;
/// The drift that makes the wall clock run twice as fast.
const DRIFT_PPM: i64 = 1_000_000;
/// How long the drifting clock is observed. It is long enough to distinguish double speed from
/// normal speed.
const WATCHED: Duration = Duration::from_secs(2);

fn suffer(cluster: &mut Cluster, suffering: Suffering) {
    for node in 1..=3 {
        cluster.node(node).expect("there").suffer(suffering).expect("told");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_see_a_clock_that_jumps_and_one_that_drifts() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut cluster = start(shape(folder.path())).expect("starts");
    let client = client(&cluster, WITHIN).await;
    let write = async || client.put("key", "value").await.expect("put").ms();
    let before = write().await;
    suffer(&mut cluster, Suffering { clock_offset_ms: HOUR_MS as i64, ..Suffering::default() });
    let after = write().await;
    assert!(
        after - before >= HOUR_MS,
        "an hour ahead, and stamps went on by {} ms",
        after - before
    );

    suffer(
        &mut cluster,
        Suffering {
            clock_offset_ms: HOUR_MS as i64,
            clock_drift_ppm: DRIFT_PPM,
            ..Suffering::default()
        },
    );
    let from = write().await;
    let since = Instant::now();
    let mut now = from;
    while since.elapsed() < WATCHED {
        now = write().await;
    }
    let stamped = now - from;
    let real = since.elapsed().as_millis() as u64;
    assert!(
        stamped > real * 3 / 2,
        "twice as fast, and stamps went on by {stamped} ms in {real} ms"
    );
}
