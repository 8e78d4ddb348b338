//! Measures the upgrade of a million rows beside writers. The node is another process, so this
//! one's memory is the upgrade's.
#![allow(
    clippy::disallowed_methods,
    reason = "a measurement: it reads its size from the environment, and its memory from /proc"
)]

use std::cell::Cell;
use std::time::Duration;

use futures::TryStreamExt as _;
use futures::future::try_join_all;
use kontiki::testing::Outcome;
use kontiki::testing::dice::Dice;
use kontiki::{Error, ScanOptions, WriteBatch};
use kontiki_recipes::Table;
use kontiki_tests::processes::{Cluster, Cuts};
use tokio::time::{Instant, sleep};

use super::SECOND;
use super::index::{User, user};

const WRITERS: u64 = 4;
/// The rehearsal also needs 8 bytes for each unique value, in a vector that doubles.
const GROWTH_KIB_MAX: u64 = 8 * 1024;

fn heap_kib() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    status.split("RssAnon:").nth(1)?.split_whitespace().next()?.parse().ok()
}

#[tokio::test]
#[ignore = "a measurement of some minutes: scripts/drill table-upgrade"]
async fn memory_is_small_and_no_write_fails() -> Outcome {
    let count: u64 = std::env::var("ROWS").map_or(Ok(1_000_000), |rows| rows.parse())?;
    let cluster = Cluster::start(1, Cuts::Even(1)).await;
    let client = kontiki::Client::connect(cluster.addrs()).await?;
    let users = Table::<u64, User>::new(&client, "users")?.version(2);
    users.unique_index("mail", |user| user.mail.clone())?;

    for first in (0..count).step_by(4000) {
        let add = |batch: WriteBatch, id| {
            batch.put(users.stored_key(&id), format!(r#"{{"mail":"{id}@EXAMPLE.COM","age":1}}"#))
        };
        client.write((first..count.min(first + 4000)).fold(WriteBatch::new(), add)).await?;
    }

    let began = Instant::now();
    let done = Cell::new(false);
    let writes = Cell::new(0);
    let slowest = Cell::new(Duration::ZERO);
    let write = async |writer| {
        let mut dice = Dice::of(writer, "rows");
        while !done.get() {
            let id = dice.below(count);
            let sent = Instant::now();
            users.put(&id, &user(&format!("{id}@{writer}.example.com"), 2)).await?;
            writes.set(writes.get() + 1);
            slowest.set(slowest.get().max(sent.elapsed()));
        }
        Ok::<_, Error>(())
    };

    let sample = async {
        let mut samples = Vec::new();
        while !done.get() {
            samples.extend(heap_kib());
            sleep(SECOND / 10).await;
        }
        Ok(samples)
    };

    let upgrade = async {
        users
            .upgrade(|_, old| Ok(user(&old.mail.to_lowercase(), old.age)))
            .await
            .inspect(|_| done.set(true))
    };
    let (rewritten, samples, _) = futures::try_join!(
        upgrade,
        sample,
        try_join_all((0..WRITERS).map(|writer| write(writer + 1)))
    )?;
    let early = samples[samples.len() / 10];
    let peak = samples.iter().copied().fold(0, u64::max);
    println!("upgraded {count} rows in {:.1?}, and rewrote {rewritten}", began.elapsed());
    println!(
        "{} writes beside it, none failed, and the slowest took {:.0?}",
        writes.get(),
        slowest.get()
    );
    println!("memory: {early} KiB after a tenth of the time, and at most {peak} KiB");
    assert!(peak - early < GROWTH_KIB_MAX + count * 24 / 1024 && rewritten + writes.get() >= count);

    let entries = client.scan(ScanOptions::prefix("users/.index/").keys_only());
    assert_eq!(entries.try_fold(0, |seen, _| async move { Ok(seen + 1) }).await?, count);
    Ok(())
}
