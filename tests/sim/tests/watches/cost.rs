//! Measures what the order of a busy watch over many partitions costs: the delay of its events, in
//! simulated time, and the writers' rate and the log entries beside it.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures::future::{try_join, try_join_all};
use kontiki_client::WatchOptions;
use kontiki_testing::{Cluster, Outcome};
use tokio::time::{Instant, sleep};

const WRITERS: u64 = 4;
const WRITING: Duration = Duration::from_secs(2);

/// The writers and watchers of one measurement. Each writer sends its next put as soon as the last
/// is acknowledged.
#[derive(Clone, Copy, Debug)]
struct Load {
    partitions: u64,
    /// How many of the partitions are written.
    written: u64,
    watchers: u32,
    is_ordered: bool,
}

#[derive(Debug)]
struct Cost {
    /// The delays from sending a put to receiving its event.
    median: Duration,
    longest: Duration,
    puts: u64,
    /// The entries that all partitions have appended to their logs.
    entries: u64,
}

fn entries(cluster: &Cluster) -> Outcome<u64> {
    let status = cluster.status(cluster.nodes()[0])?.ok_or("the node runs")?;
    Ok(status.partitions.iter().map(|replica| replica.applied_index).sum())
}

async fn run(cluster: Cluster, load: Load) -> Outcome<Cost> {
    let writer = cluster.client().await?;
    try_join_all((0..load.partitions).map(|partition| writer.put(format!("{partition:02}/"), "0")))
        .await?;

    let mut watches = Vec::new();
    for _ in 0..load.watchers {
        let options =
            if load.is_ordered { WatchOptions::all() } else { WatchOptions::all().unordered() };
        let mut watch = cluster.client().await?.watch(options);
        while watch.next().await.ok_or("no end")??.age.is_none() {}
        watches.push(watch);
    }

    let entries_before = entries(&cluster)?;
    let began = Instant::now();
    let puts = Cell::new(0);
    let writing = try_join_all((0..WRITERS).map(async |_| {
        while began.elapsed() < WRITING {
            let number = puts.replace(puts.get() + 1);
            // The squares of a large number's multiples visit the partitions in no regular order.
            let partition = (number * number * 2_654_435_761 % 1_000_003) % load.written;
            writer
                .put(format!("{partition:02}/{number}"), began.elapsed().as_micros().to_string())
                .await?;
        }
        Outcome::Ok(())
    }));

    let delays = RefCell::new(Vec::new());
    let reading = try_join_all(watches.into_iter().zip(0..).map(async |(mut watch, number)| {
        // Watchers that start at different times would also ask for progress at different times.
        sleep(Duration::from_millis(17) * number).await;
        let mut received = 0;
        while began.elapsed() < WRITING || received < puts.get() {
            for event in watch.next().await.ok_or("no end")??.events {
                let sent = Duration::from_micros(event.value_str()?.ok_or("a put")?.parse()?);
                delays.borrow_mut().push(began.elapsed() - sent);
                received += 1;
            }
        }
        Outcome::Ok(())
    }));
    try_join(writing, reading).await?;

    let mut delays = delays.take();
    delays.sort();
    Ok(Cost {
        median: delays[delays.len() / 2],
        longest: delays[delays.len() - 1],
        puts: puts.get(),
        entries: entries(&cluster)? - entries_before,
    })
}

fn measure(load: Load) -> Cost {
    let boundaries = (1..load.partitions).map(|partition| format!("{partition:02}"));
    let builder = Cluster::builder()
        .boundaries(boundaries)
        .latency(Duration::from_millis(1))
        .fsync(Duration::from_millis(2));
    let cost = builder.run(move |cluster| run(cluster, load));
    println!("{load:?}: {cost:?}");
    cost
}

#[test]
fn order_costs_nothing_within_one_partition() {
    let load = Load { partitions: 1, written: 1, watchers: 1, is_ordered: true };
    let [ordered, unordered] = [load, Load { is_ordered: false, ..load }].map(measure);
    assert!(ordered.longest <= unordered.longest, "{ordered:?}, {unordered:?}");
    assert_eq!(
        (ordered.median, ordered.puts, ordered.entries),
        (unordered.median, unordered.puts, unordered.entries)
    );
}

#[test]
fn busy_watchers_share_a_limited_number_of_log_entries() {
    let load = Load { partitions: 16, written: 1, watchers: 6, is_ordered: true };
    let ordered = measure(load);
    let unordered = measure(Load { watchers: 1, is_ordered: false, ..load });
    assert!(ordered.longest < Duration::from_millis(250), "{ordered:?}");
    assert!(
        ordered.entries < unordered.entries + 600 * WRITING.as_secs(),
        "{ordered:?}, {unordered:?}"
    );
}

#[test]
#[ignore = "takes minutes, and only prints the figures of docs/internals/design/watch.md"]
fn figures() {
    for (partitions, written, watchers) in [(64, 1, 1), (64, 64, 1), (64, 1, 6), (2, 1, 1)] {
        for is_ordered in [true, false] {
            measure(Load { partitions, written, watchers, is_ordered });
        }
    }
}
