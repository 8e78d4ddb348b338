//! Measures the memory of `backup verify --compare`.

use futures::{StreamExt as _, TryStreamExt as _};
use kontiki_client::WriteBatch;
use kontiki_tests::program;
use tokio::time::sleep;

use super::chains::{run, start};
use super::{ASK_EVERY, json};

fn peak_kib(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))?
        .split_whitespace()
        .next()?
        .parse()
        .ok()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes a gigabyte; see `make drill NAME=proof-memory`"]
async fn the_memory_of_a_comparison_is_flat_from_100_mb_to_1_gb() {
    let (cluster, client) = start("1h").await;
    let mut peaks = Vec::new();
    // Each batch has 100 rows of 1000 bytes.
    for (batches, name, base) in [(0..1000, "100MB", ""), (1000..10_000, "1GB", " --base 100MB")] {
        let batch = |at: u32| {
            (0..100).fold(WriteBatch::new(), |batch, row| {
                batch.put(format!("{at:05}/{row:02}"), vec![b'x'; 1000])
            })
        };
        let writes =
            futures::stream::iter(batches).map(|at| client.write(batch(at))).buffer_unordered(4);
        writes.try_for_each(|_| async { Ok(()) }).await.expect("written");
        json(run(&cluster, &format!("backup --to {name}{base}")).await);
        let mut command = program::command([
            "--endpoints",
            &cluster.addrs()[0],
            "backup",
            "verify",
            "--compare",
            name,
        ]);
        let mut child = command.current_dir(cluster.folder()).spawn().expect("starts");
        let mut peak = 0;
        while let Some(kib) = child.id().and_then(peak_kib) {
            peak = kib;
            sleep(ASK_EVERY).await;
        }
        assert!(child.wait().await.expect("it ends").success());
        println!("{name}: at most {} MiB", peak / 1024);
        peaks.push(peak);
    }
    assert!(peaks[0] > 0 && peaks[1] < peaks[0] + 16 * 1024, "{peaks:?} KiB");
}
