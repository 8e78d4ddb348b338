//! The demo. It starts three nodes as real processes, imports real data, kills a leader in the
//! middle of writes, and verifies that no acknowledged write was lost. It prints each step, and
//! exits with 0 only if every claim held.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a program: it starts processes, writes files and looks at the clock"
)]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki_checker::history::{Operation, Outcome};
use kontiki_client::{Client, ClientOptions, ScanOptions};
use kontiki_launcher::{ensure, until};
use kontiki_tests::callers::{Callers, Role};
use kontiki_tests::catalogue::{self, Catalogue};
use kontiki_tests::checks::{self, Finals};
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE};
use kontiki_tests::{program, progress};
use kontiki_types::{NamespaceId, PartitionId, ReadLevel, Row, key};
use tokio::time::{Instant, sleep};

/// The longest that writes stall on an idle machine when a leader is killed: failure detection
/// (0.95 to 1.2 s) and an election.
const USUAL_STALL_MAX: Duration = Duration::from_secs(2);
const PARTITIONS: usize = 6;
const WRITERS_PER_PARTITION: usize = 2;
/// How long writes run before and after the kill, which is long enough to show normal behaviour.
const FLOW: Duration = Duration::from_secs(2);
/// The keys written during the kill have this suffix, followed by a number.
const NOTE: &str = "/note-";

/// An assertion of the demo that did not hold, or an error while checking one.
type Failed = String;

#[tokio::main]
async fn main() -> ExitCode {
    let began = Instant::now();
    let ended = tokio::select! {
        ended = demo() => ended,
        _ = tokio::signal::ctrl_c() => Err("interrupted".to_owned()),
    };
    match ended {
        Ok(claims) => {
            println!("\nAll {claims} claims held. {:.1} s.", began.elapsed().as_secs_f64());
            ExitCode::SUCCESS
        }
        Err(failed) => {
            eprintln!("\nFAILED: {failed}");
            ExitCode::FAILURE
        }
    }
}

/// Counts and prints the demo's assertions that held.
#[derive(Default)]
struct Claims(u32);

impl Claims {
    fn holds(&mut self, held: bool, claim: impl Into<String>) -> Result<(), Failed> {
        let claim = claim.into();
        if !held {
            return Err(format!("this claim does not hold: {claim}"));
        }
        self.0 += 1;
        println!("   ok   {claim}");
        Ok(())
    }
}

fn title(text: &str) {
    println!("\n{text}\n{}", "-".repeat(text.chars().count()));
}

fn say(text: impl AsRef<str>) {
    for line in text.as_ref().trim_end().lines() {
        println!("   {line}");
    }
}

fn ms(duration: Duration) -> String {
    format!("{:.0} ms", duration.as_secs_f64() * 1000.0)
}

fn kilobytes(bytes: usize) -> String {
    format!("{:.1} kB", bytes as f64 / 1000.0)
}

async fn demo() -> Result<u32, Failed> {
    let mut claims = Claims::default();
    println!("Kontiki: three nodes on this machine, a real import, and a leader that is killed.");
    let root =
        Path::new(env!("CARGO_MANIFEST_DIR")).parent().ok_or("the sources are gone")?.to_path_buf();
    let catalogue = catalogue::of_this_build(&root).await?;
    let mut cluster = start(&catalogue).await?;
    let client = connect(&cluster).await?;

    import(&cluster, &catalogue, &mut claims).await?;
    read_back(&client, &catalogue, &mut claims).await?;
    let leaders = partitions(&cluster, &client, &catalogue).await?;
    let history = kill_a_leader(&mut cluster, &client, &catalogue, &leaders, &mut claims).await?;
    prove(&client, &catalogue, &history, &mut claims).await?;
    restart(&mut cluster, &client, leaders.victim, &mut claims).await?;

    title("Stopping");
    for id in 1..=3 {
        let status = cluster.node(id).stop().await;
        claims.holds(status.success(), format!("node {id} stops cleanly on SIGTERM"))?;
    }
    Ok(claims.0)
}

async fn start(catalogue: &Catalogue) -> Result<Cluster, Failed> {
    title("Three nodes");
    let cuts = catalogue::even_cuts(catalogue, PARTITIONS);
    say(format!("Three `kontiki server` processes; the keys are cut at {}.", cuts.join(", ")));
    let own = std::env::current_exe().map_err(|error| error.to_string())?;
    // Store the data next to the program, because the temporary folder may be in memory, where
    // fsync does nothing.
    let folder = own.parent().ok_or("the program has no folder")?;
    let began = Instant::now();
    let mut cluster = Cluster::prepare_in(folder, 3, Cuts::At(cuts));
    say(format!("Data and logs are in {} until the demo ends.", cluster.folder().display()));
    cluster.start_all();
    for id in 1..=3 {
        let node = cluster.node(id);
        node.ready().await?;
        say(format!(
            "node {id}   {}   process {}   ready after {}",
            node.addr(),
            node.pid().unwrap_or(0),
            ms(began.elapsed())
        ));
    }
    Ok(cluster)
}

/// Connects a client that retries for longer than any outage in the demo.
async fn connect(cluster: &Cluster) -> Result<Client, Failed> {
    let options = ClientOptions { timeout: DEADLINE, ..ClientOptions::default() };
    Client::connect_with(cluster.addrs(), options).await.map_err(|error| error.to_string())
}

async fn import(
    cluster: &Cluster,
    catalogue: &Catalogue,
    claims: &mut Claims,
) -> Result<(), Failed> {
    title("Import: the packages that this very build is made of");
    let mut sizes: Vec<(usize, &String)> =
        catalogue.iter().map(|(key, document)| (document.len(), key)).collect();
    sizes.sort();
    let total: usize = sizes.iter().map(|(size, _)| size).sum();
    let of = |at: usize| format!("{} ({})", kilobytes(sizes[at].0), sizes[at].1);
    say(format!(
        "`cargo metadata` has {} documents, {} of JSON, one key per crate/version:",
        sizes.len(),
        kilobytes(total)
    ));
    say(format!(
        "the smallest has {}, the middle one {}, the largest {}.",
        of(0),
        of(sizes.len() / 2),
        of(sizes.len() - 1)
    ));
    let file: PathBuf = cluster.folder().join("packages.jsonl");
    let line = |(key, document): (&String, &String)| {
        serde_json::json!({ "key": key, "value": document }).to_string() + "\n"
    };
    std::fs::write(&file, catalogue.iter().map(line).collect::<String>())
        .map_err(|error| error.to_string())?;
    say("$ kontiki import packages.jsonl");
    let said = program::run_at(&cluster.addrs(), &["import", &file.to_string_lossy()]).await;
    say(&said.out);
    if said.code != Some(0) {
        return Err(format!("the import failed: {}", said.err.trim()));
    }
    claims.holds(
        said.out.contains(&format!("{} rows", catalogue.len())),
        "the import ends, and has put every document",
    )
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

async fn rows(client: &Client, options: ScanOptions) -> Result<Vec<Row>, Failed> {
    client.scan(options).try_collect().await.map_err(|error| error.to_string())
}

async fn read_back(
    client: &Client,
    catalogue: &Catalogue,
    claims: &mut Claims,
) -> Result<(), Failed> {
    title("Reading it back");
    let began = Instant::now();
    for chunk in catalogue.iter().collect::<Vec<_>>().chunks(64) {
        let keys: Vec<_> = chunk.iter().map(|(key, _)| *key).collect();
        let found = client
            .batch_get(keys, ReadLevel::Linearizable)
            .await
            .map_err(|error| error.to_string())?;
        for ((key, document), row) in chunk.iter().zip(found) {
            if row.as_ref().map(|row| row.value.as_ref()) != Some(document.as_bytes()) {
                return Err(format!("`{key}` does not hold the document that was imported"));
            }
        }
    }
    let count = catalogue.len();
    claims.holds(
        true,
        format!("each of the {count} documents reads back byte for byte ({})", ms(began.elapsed())),
    )?;

    let began = Instant::now();
    let all = rows(client, ScanOptions::all()).await?;
    let same = all
        .iter()
        .map(|row| (text(&row.key), text(&row.value)))
        .eq(catalogue.iter().map(|(k, v)| (k.clone(), v.clone())));
    claims.holds(
        same,
        format!(
            "one scan over {PARTITIONS} partitions gives all of them in order, at one version ({})",
            ms(began.elapsed())
        ),
    )?;

    let found = rows(client, ScanOptions::prefix("tokio").keys_only()).await?;
    let keys: Vec<String> = found.iter().map(|row| text(&row.key)).collect();
    say(format!("keys that start with `tokio`: {}", keys.join("  ")));
    let expected: Vec<String> =
        catalogue.keys().filter(|key| key.starts_with("tokio")).cloned().collect();
    claims.holds(keys == expected, "a scan by prefix gives exactly the keys with that prefix")?;
    let newest = rows(client, ScanOptions::all().reverse().keys_only().limit(3)).await?;
    let keys: Vec<String> = newest.iter().map(|row| text(&row.key)).collect();
    let expected: Vec<String> = catalogue.keys().rev().take(3).cloned().collect();
    claims.holds(
        keys == expected,
        format!("a scan in reverse begins with the last keys: {}", keys.join("  ")),
    )
}

/// The current leaders, and the node to kill.
struct Leaders {
    /// The leader of each user partition.
    by_partition: BTreeMap<u64, u64>,
    /// The node that leads the most partitions.
    victim: u64,
}

impl Leaders {
    fn led_by_victim(&self) -> Vec<u64> {
        self.by_partition
            .iter()
            .filter(|(_, leader)| **leader == self.victim)
            .map(|(partition, _)| *partition)
            .collect()
    }
}

/// Waits until the leaders have measured the imported data, which they do about once a second.
async fn measured(cluster: &Cluster) -> Result<(), Failed> {
    let has_sizes = || async {
        let said = program::run_at(&cluster.addrs(), &["partitions", "--output", "json"]).await;
        let listed: serde_json::Value =
            serde_json::from_str(&said.out).map_err(|_| said.err.clone())?;
        let partitions = listed["partitions"].as_array().ok_or("no partitions are listed")?;
        let is_measured = |partition: &serde_json::Value| {
            partition["size_bytes"].as_u64().is_some_and(|bytes| bytes > 0)
        };
        ensure(partitions.iter().all(is_measured), "a partition has no size".to_owned())
    };
    until(DEADLINE, Duration::from_millis(200), has_sizes).await
}

async fn partitions(
    cluster: &Cluster,
    client: &Client,
    catalogue: &Catalogue,
) -> Result<Leaders, Failed> {
    title("Partitions and their leaders");
    let map = client.map();
    let users: Vec<u64> = map
        .partitions
        .iter()
        .map(|partition| partition.id)
        .filter(|id| *id != PartitionId::SYSTEM)
        .map(|id| id.0)
        .collect();
    let mut by_partition = progress::all_led(client, &users, DEADLINE).await?;
    by_partition.retain(|partition, _| users.contains(partition));
    measured(cluster).await?;
    say("$ kontiki partitions");
    say(program::run_at(&cluster.addrs(), &["partitions"]).await.expect_ok());
    let mut led: BTreeMap<u64, usize> = BTreeMap::new();
    by_partition.values().for_each(|leader| *led.entry(*leader).or_default() += 1);
    let (victim, count) =
        led.iter().max_by_key(|(_, count)| **count).ok_or("nobody leads anything")?;
    say(format!(
        "{} documents in {} partitions; node {victim} leads {count} of them.",
        catalogue.len(),
        users.len()
    ));
    Ok(Leaders { victim: *victim, by_partition })
}

/// The partition of a user key.
fn partition_of(client: &Client, name: &str) -> Result<u64, Failed> {
    let internal = key::internal(NamespaceId::DEFAULT, name.as_bytes());
    client
        .map()
        .lookup(&internal)
        .map(|descriptor| descriptor.id.0)
        .ok_or_else(|| format!("the map has no place for {name}"))
}

async fn kill_a_leader(
    cluster: &mut Cluster,
    client: &Client,
    catalogue: &Catalogue,
    leaders: &Leaders,
    claims: &mut Claims,
) -> Result<Vec<Operation>, Failed> {
    title("SIGKILL in the middle of writes");
    let mut writers = Callers::default();
    let mut by_partition: BTreeMap<u64, Vec<&String>> = BTreeMap::new();
    for package in catalogue.keys() {
        by_partition.entry(partition_of(client, package)?).or_default().push(package);
    }
    let mut id = 0;
    for (partition, packages) in &by_partition {
        for package in packages.iter().take(WRITERS_PER_PARTITION) {
            id += 1;
            writers.spawn(client, *partition, Role::Claim, format!("{package}{NOTE}{id}-"));
        }
    }
    let all: Vec<u64> = by_partition.keys().copied().collect();
    let history = writers.history.clone();
    history.served(&all, DEADLINE).await?;
    let flow_us = history.now_us();
    sleep(FLOW).await;
    let before = history.stalls(flow_us).into_values().max().unwrap_or_default();
    let rate = history.writes() as f64 / FLOW.as_secs_f64();
    say(format!(
        "{id} writers, each write acknowledged by a majority after fsync: {rate:.0} writes/s."
    ));
    if program::run_at(&cluster.addrs(), &["--version"]).await.out.contains("unoptimised") {
        say("That is the rate of an unoptimised build. An installed program is several times \
             faster; `make bench` measures it.");
    }

    let victim = leaders.victim;
    let led = leaders.led_by_victim();
    let pid = cluster.node(victim).pid().unwrap_or(0);
    let killed_us = history.now_us();
    cluster.node(victim).kill().await;
    say(format!("kill -9 {pid}: node {victim} is gone, the leader of partitions {led:?}."));
    history.served(&all, DEADLINE).await?;
    sleep(FLOW).await;
    let operations = writers.stop(DEADLINE).await?;
    let mut worst = Duration::ZERO;
    for (partition, gap) in history.stalls(killed_us.saturating_sub(50_000)) {
        let role =
            if led.contains(&partition) { "its leader was killed" } else { "led by another node" };
        say(format!(
            "partition {partition}: longest time without an acknowledgement {:>8}   {role}",
            ms(gap)
        ));
        worst = if led.contains(&partition) { worst.max(gap) } else { worst };
    }
    say(format!("Before the kill the longest pause in any partition was {}.", ms(before)));
    if worst >= USUAL_STALL_MAX {
        say(format!(
            "This machine seems busy: on an idle one, writes resume within {}.",
            ms(USUAL_STALL_MAX)
        ));
    }
    claims
        .holds(worst < DEADLINE, format!("writes go on in every partition, after {}", ms(worst)))?;
    Ok(operations)
}

async fn prove(
    client: &Client,
    catalogue: &Catalogue,
    history: &[Operation],
    claims: &mut Claims,
) -> Result<(), Failed> {
    title("Nothing acknowledged is lost");
    let all = rows(client, ScanOptions::all()).await?;
    let mut notes = Finals::new();
    let mut documents = 0;
    for row in &all {
        let name = text(&row.key);
        if catalogue.get(&name).is_some_and(|document| document.as_bytes() == row.value.as_ref()) {
            documents += 1;
        } else {
            notes.insert(name, (text(&row.value), row.version.0));
        }
    }

    claims.holds(
        documents == catalogue.len(),
        format!("all {} documents are there, unchanged", catalogue.len()),
    )?;
    let acknowledged = history.iter().filter(|operation| operation.is_acknowledged_write()).count();
    let open = history
        .iter()
        .filter(|operation| matches!(operation.outcome, Outcome::Unknown { .. }))
        .count();
    let violations = checks::judge(history, &notes);
    for violation in violations.iter().take(10) {
        say(format!("violation: {violation}"));
    }

    let what = format!(
        "all {acknowledged} acknowledged writes are there with their values and versions, none was \
         applied twice, none is invented ({open} ended without an answer)"
    );
    claims.holds(violations.is_empty() && acknowledged > 0, what)
}

async fn restart(
    cluster: &mut Cluster,
    client: &Client,
    victim: u64,
    claims: &mut Claims,
) -> Result<(), Failed> {
    title("The node comes back");
    let began = Instant::now();
    cluster.node(victim).start();
    cluster.node(victim).ready().await?;
    say(format!("node {victim} is ready after {}", ms(began.elapsed())));
    let caught_up = progress::caught_up(client, victim, DEADLINE).await?;
    say(format!("it has caught up after {}:", ms(began.elapsed())));
    for (partition, (applied, committed)) in &caught_up {
        say(format!(
            "partition {partition}: applied up to {applied} on node {victim}; committed in the \
             cluster were {committed}"
        ));
    }
    let behind = caught_up.values().filter(|(applied, committed)| applied < committed).count();
    claims.holds(
        behind == 0,
        format!("node {victim} has applied everything, in all {} partitions", caught_up.len()),
    )
}
