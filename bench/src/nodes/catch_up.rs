//! Measures the catch-up of a wiped replica. Its process is stopped, its directory is removed, and it is restarted with the
//! same command. It joins as a new node and receives a snapshot.
//!
//! ```text
//!   fill ── wipe, under load, at the default rate      the effect on writers, compared with periods without the stream
//!        ── wipe, no writers, without a rate cap       the speed, and the memory of sender and receiver
//!             └─ before its directory is removed, its SST files are copied over loopback: the machine's limit
//! ```

use std::time::Duration;

use kontiki::{NodeId, PartitionId, PartitionMap};
use kontiki_client::Client;
use tokio::time::{Instant, sleep};

use super::turns::Turns;
use super::writers::Writers;
use super::{Bench, Limit, NODES, copy, fill, watch};
use crate::processes::{self, Servers};
use crate::{Failure, usage};

/// The partition that holds all the data.
const DATA: PartitionId = PartitionId(2);
/// The number of closed-loop writers.
const WRITERS: u64 = 8;
/// The interval for sampling memory and progress.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// The time limit for restoring redundancy.
const BACK_WITHIN: Duration = Duration::from_secs(1800);
/// A snapshot rate limit so high that it has no effect.
const NO_CAP: &str = "64GiB";
/// The minimum fraction of their throughput that clients must keep while the leader sends a snapshot.
const KEPT_MIN: f64 = 0.8;
/// The minimum catch-up speed relative to a plain file copy. Unlike a copy, catch-up also verifies, sorts and indexes the data,
/// and writes it twice.
const COPY_FRACTION_MIN: f64 = 0.3;
/// The maximum memory growth. The goal is tens of megabytes.
const GROWTH_MB_MAX: f64 = 100.0;
/// The data partition's snapshot counts as started once more than `1 / BEGUN_PART` of the data has been sent. The first bytes may
/// belong to the system partition's snapshot.
const BEGUN_PART: u64 = 100;

/// The measurements of one catch-up.
#[derive(Default)]
struct CatchUp {
    took: Duration,
    /// The times of the first and the last poll at which the snapshot stream had made progress.
    stream: Option<(Instant, Instant)>,
    /// The bytes of rows that had been sent by the last poll at which the snapshot stream had made progress.
    streamed_bytes: u64,
    sender: Memory,
    receiver: Memory,
}

/// Resident memory, in bytes.
#[derive(Clone, Copy, Default)]
struct Memory {
    before: u64,
    peak: u64,
}

impl Memory {
    fn see(&mut self, bytes: u64) {
        if self.before == 0 {
            self.before = bytes;
        }
        self.peak = self.peak.max(bytes);
    }

    fn growth_mb(self) -> f64 {
        self.peak.saturating_sub(self.before) as f64 / 1e6
    }

    fn note(self) -> String {
        format!("from {:.0} MB to {:.0} MB", self.before as f64 / 1e6, self.peak as f64 / 1e6)
    }
}

/// The sender (`leader`) and the receiver (`victim`) of the snapshot. They are identified by the process numbers of this harness,
/// not by node ids.
#[derive(Clone, Copy)]
struct Roles {
    leader: u64,
    victim: u64,
    /// The victim's node id before it is wiped.
    was: NodeId,
}

pub(super) async fn run(bench: &mut Bench<'_>) -> Result<(), Failure> {
    let prepared = bench.cluster(NODES, 0, 1)?;
    let (mut servers, client) = bench.start(&prepared).await?;
    fill::rows(bench, &client, 0, fill::rows_of(bench.plan.bytes)).await?;
    under_load(bench, &mut servers, &client).await?;
    bench.say("restarting all nodes without a rate cap");
    servers.set_flags(&["--snapshot-rate", NO_CAP]);
    for node in 1..=NODES {
        servers.stop_node(node).await?;
    }
    for node in 1..=NODES {
        servers.start_node(node)?;
    }
    processes::wait_until_served(&mut servers, &client, NODES as usize).await?;
    // Wait for compactions, which would otherwise use half of the CPU time during the measurement.
    let http = servers.settings().http.as_ref().map(|http| http.addrs()).unwrap_or_default();
    for addr in http {
        watch::compacted(bench, &mut servers, &addr).await?;
    }
    as_fast_as_it_goes(bench, &mut servers, &client).await
}

/// Picks the leader of the data partition and one of its followers.
async fn roles(servers: &mut Servers, client: &Client) -> Result<Roles, Failure> {
    let map = client.refresh_map().await.map_err(Failure::doing("asking for the map"))?;
    let leaders = watch::leaders(client).await?;
    let members = servers.settings().members.all().to_vec();
    let process = |node: NodeId| {
        let addr = map.node(node).map(|info| info.addr.clone());
        members.iter().find(|(_, known)| Some(known) == addr.as_ref()).map(|(process, _)| *process)
    };
    let leader = leaders.get(&DATA).and_then(|node| process(*node));
    let follower = map.get(DATA).and_then(|data| {
        let others = data.replicas.iter().map(|replica| replica.node);
        others.filter(|node| Some(node) != leaders.get(&DATA)).find_map(|node| Some((process(node)?, node)))
    });
    match (leader, follower) {
        (Some(leader), Some((victim, was))) => Ok(Roles { leader, victim, was }),
        _ => Err(Failure::new(format!("{DATA} has no leader or no follower that is known here: {leaders:?}, {map:?}"))),
    }
}

/// Measures closed-loop writers under the default snapshot rate limit, both while the snapshot streams and while it is paused.
async fn under_load(bench: &mut Bench<'_>, servers: &mut Servers, client: &Client) -> Result<(), Failure> {
    let roles = roles(servers, client).await?;
    wipe(servers, roles).await?;
    bench.say("the wiped node starts again, the rate cap is the default");

    let mut writers = Writers::start(client, WRITERS, Duration::ZERO, bench.plan.seed);
    let mut turns = Turns::new(roles.victim);
    let seen = catch_up(bench, servers, client, roles, Some(&mut turns)).await?;
    let (began, ended) = seen.stream.ok_or_else(|| Failure::new("no snapshot was seen under way: use more --gigabytes"))?;
    let whole = writers.between(began, ended);

    let (flowing, held) = turns.rates(&writers)?;
    let first_error = writers.finish().await?;
    let note = format!(
        "{:.0} writes per second in {} turns in which it streams, {:.0} in {} between them, in which the receiver stands still; longest call of all {:.0} ms, {} failed{}; \
         sender, receiver and load share the processors",
        flowing.writes,
        flowing.turns,
        held.writes,
        held.turns,
        whole.longest_ms,
        whole.failed,
        first_error.map(|error| format!(" ({error})")).unwrap_or_default()
    );

    let part = flowing.writes / held.writes;
    bench.note("the sender's writes while it streams, of those without", (part, ""), Limit::AtLeast(KEPT_MIN), note);

    let cap = kontiki::SnapshotOptions::default().bytes_per_second as f64 / 1e6;
    bench.note(
        "snapshot stream at the default cap",
        (flowing.bytes / 1e6, "MB/s"),
        Limit::AtMost(1.05 * cap),
        "the cap, and one part in twenty",
    );
    Ok(())
}

/// Measures catch-up without a snapshot rate limit and without writers.
async fn as_fast_as_it_goes(bench: &mut Bench<'_>, servers: &mut Servers, client: &Client) -> Result<(), Failure> {
    let roles = roles(servers, client).await?;
    servers.stop_node(roles.victim).await?;
    let directory = servers.settings().data_dir(roles.victim);
    bench.say("copying the tables of the stopped node over loopback");

    let copying = tokio::task::spawn_blocking(move || copy::over_loopback(&directory));
    let copied = copying.await.map_err(Failure::doing("the copy ended early"))??;
    remove(servers, roles.victim)?;
    bench.say("the wiped node starts again, without a rate cap");

    let seen = catch_up(bench, servers, client, roles, None).await?;
    let bytes = bench.plan.bytes as f64;
    let copy_mb = copied.rate() / 1e6;
    let whole_mb = bytes / seen.took.as_secs_f64() / 1e6;

    let note = format!(
        "{:.2} GB of rows, {:.1} s from the start of the process until every partition had its replicas; beside it: {:.2} GB of tables copied \
         over loopback with an fsync at the end in {:.1} s; the default cap of {} MiB/s was off",
        bytes / 1e9,
        seen.took.as_secs_f64(),
        copied.bytes as f64 / 1e9,
        copied.took.as_secs_f64(),
        kontiki::SnapshotOptions::default().bytes_per_second >> 20
    );
    bench.note("catch-up of a wiped replica", (whole_mb, "MB/s"), Limit::AtLeast(COPY_FRACTION_MIN * copy_mb), note);

    if let Some((began, ended)) = seen.stream {
        let rate = seen.streamed_bytes as f64 / (ended - began).as_secs_f64().max(0.001) / 1e6;
        bench.note("of that the stream alone", (rate, "MB/s"), Limit::Beside(copy_mb), "");
    }
    bench.note("memory of the sender, growth", (seen.sender.growth_mb(), "MB"), Limit::AtMost(GROWTH_MB_MAX), seen.sender.note());

    let note = format!("{}; before: when it had joined", seen.receiver.note());
    bench.note("memory of the receiver, growth", (seen.receiver.growth_mb(), "MB"), Limit::AtMost(GROWTH_MB_MAX), note);
    Ok(())
}

/// Stops the follower `roles.victim` and removes its data.
async fn wipe(servers: &mut Servers, roles: Roles) -> Result<(), Failure> {
    servers.stop_node(roles.victim).await?;
    remove(servers, roles.victim)
}

fn remove(servers: &Servers, node: u64) -> Result<(), Failure> {
    let directory = servers.settings().data_dir(node);
    std::fs::remove_dir_all(&directory).map_err(Failure::doing(format!("removing {}", directory.display())))
}

/// Starts the wiped node, and samples all nodes until each partition has three voters again, none of them with the node's
/// old id.
async fn catch_up(
    bench: &Bench<'_>,
    servers: &mut Servers,
    client: &Client,
    roles: Roles,
    mut turns: Option<&mut Turns>,
) -> Result<CatchUp, Failure> {
    let http = servers.settings().http.as_ref().and_then(|http| http.addr(roles.leader)).unwrap_or_default().to_owned();
    let addr = servers.settings().members.addr(roles.victim).unwrap_or_default().to_owned();
    let is_back = |map: &PartitionMap| {
        let without = map.partitions.iter().all(|partition| partition.replica_on(roles.was).is_none());
        without && watch::is_settled(map, NODES as usize)
    };

    let sender = servers.pid(roles.leader)?;
    let mut seen = CatchUp::default();
    let sent_before = watch::gauge(&http, "snapshots_sent_bytes").await?;
    seen.sender.see(usage::resident_bytes(sender)?);
    let start = Instant::now();
    servers.start_node(roles.victim)?;

    let receiver = servers.pid(roles.victim)?;
    let mut said = start;
    loop {
        servers.check()?;
        let sent = watch::gauge(&http, "snapshots_sent_bytes").await?.saturating_sub(sent_before);
        let now = Instant::now();
        if sent > bench.plan.bytes / BEGUN_PART && sent > seen.streamed_bytes {
            seen.stream = Some((seen.stream.map_or(now, |(began, _)| began), now));
            seen.streamed_bytes = sent;
        }

        if let (Some(turns), Some(_)) = (&mut turns, seen.stream) {
            turns.look(servers, now, sent)?;
        }
        seen.sender.see(usage::resident_bytes(sender)?);

        let map = client.refresh_map().await.ok();
        if map.as_ref().is_some_and(|map| watch::node_at(map, &addr).is_some_and(|node| node != roles.was)) {
            seen.receiver.see(usage::resident_bytes(receiver)?);
        }

        if map.as_ref().is_some_and(|map| is_back(map)) {
            seen.took = start.elapsed();
            return Ok(seen);
        }

        if said.elapsed() > Duration::from_secs(5) {
            said = now;
            bench.say(format!("{:.2} of {:.2} GB sent", sent as f64 / 1e9, bench.plan.bytes as f64 / 1e9));
        }

        if start.elapsed() > BACK_WITHIN {
            return Err(Failure::new(format!("redundancy was not back after {BACK_WITHIN:?}; the map: {map:?}")));
        }
        sleep(LOOK_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_is_from_the_first_look_to_the_highest() {
        let mut memory = Memory::default();
        for bytes in [50_000_000, 90_000_000, 40_000_000] {
            memory.see(bytes);
        }
        assert_eq!(memory.growth_mb(), 40.0);
        assert_eq!(memory.note(), "from 50 MB to 90 MB");
    }
}
