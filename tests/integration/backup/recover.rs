//! Tests `recover`, which builds a new cluster from the surviving nodes. The result is checked
//! against the clients' history: each partition must hold a prefix of its log, of the length that
//! `recover` reports. Clients then keep working with the new cluster.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use kontiki_checker::history::Operation;
use kontiki_client::Client;
use kontiki_client::admin::NodeStatus;
use kontiki_tests::callers::History;
use kontiki_tests::checks::kept::{Look, Rows, counts, ends_at, newest, prefix};
use kontiki_tests::load::{Load, by_partition, cuts, groups, none, rows};
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE, Server};
use kontiki_tests::progress::{leaders, statuses};
use kontiki_tests::{abandoned, program};
use kontiki_types::{ErrorKind, ReadLevel};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::{ASK_EVERY, STORAGE, goes_on, json, serve, state, text};

/// Names and contents of all files.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    let mut folders = vec![dir.to_path_buf()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).expect("readable") {
            let path = entry.expect("readable").path();
            if path.is_dir() {
                folders.push(path);
            } else {
                found.insert(path.clone(), fs::read(&path).expect("readable"));
            }
        }
    }
    found
}

/// Waits until the logs of all nodes end at the same indexes.
async fn logs_are_alike(client: &Client) {
    let until = Instant::now() + DEADLINE;
    loop {
        let statuses = client.status().await.expect("status");
        let ends = statuses.iter().filter_map(|(_, status)| status.as_ref().ok());
        let ends: Vec<Vec<_>> = ends
            .map(|node| node.partitions.iter().map(|one| (one.id, one.last_index)).collect())
            .collect();
        if ends.len() == 3 && ends.iter().all(|end| *end == ends[0]) {
            return;
        }
        assert!(Instant::now() < until, "logs differ: {ends:?}");
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_left_of_a_cluster_becomes_a_new_one() {
    let mut cluster = Cluster::start(3, Cuts::Even(3)).await;
    let client = cluster.client().await.with_timeout(DEADLINE);
    for at in 0..300u64 {
        client
            .put(format!("{:02x}/{at:04}", at * 7 % 256), format!("value {at}"))
            .await
            .expect("put");
    }
    let expected = state(&client, ReadLevel::Linearizable).await;
    logs_are_alike(&client).await;
    let dirs: Vec<String> = cluster.nodes().iter().map(|node| text(node.data())).collect();
    let home = cluster.folder().join("recovered");
    let to = text(&home.join("node-1"));

    program::run(["recover", "--from", &dirs[0], "--to", &to])
        .await
        .expect_failure(STORAGE, &["is in use"]);
    cluster.kill_all().await;
    let healthy = ["recover", "--from", &dirs[0], "--from", &dirs[1], "--to", &to];
    program::run(healthy).await.expect_failure(2, &["the cluster is healthy", "--force"]);
    program::run(["recover", "--from", &dirs[0], "--from", &dirs[0], "--to", &to])
        .await
        .expect_failure(STORAGE, &["both belong to node n1"]);
    program::run(["recover", "--from", &text(cluster.folder()), "--to", &to])
        .await
        .expect_failure(STORAGE, &["no IDENTITY"]);
    // A directory without a log is reported by the path that was given, not by the path of its
    // temporary copy.
    let log = Path::new(&dirs[1]).join("log");
    fs::rename(&log, cluster.folder().join("log-away")).expect("moves");
    let said = program::run(["recover", "--from", &dirs[1], "--to", &to]).await;
    said.expect_failure(STORAGE, &[&dirs[1], "its segments are missing", "-inf", "--accept-loss"]);
    assert!(!said.err.contains("restoring"), "{}", said.err);
    // Beside a sound directory, it supplies nothing, and does not count towards a majority.
    let both = [
        "-o",
        "json",
        "recover",
        "--from",
        &dirs[1],
        "--from",
        &dirs[2],
        "--to",
        &text(&home.join("both")),
    ];
    for partition in json(program::run(both).await)["partitions"].as_array().expect("partitions") {
        assert!(partition["taken_from"] == 3 && partition["majority_seen"] == false, "{partition}");
    }
    fs::rename(cluster.folder().join("log-away"), &log).expect("moves back");

    let before = contents(Path::new(&dirs[2]));
    let recovered =
        json(program::run(["-o", "json", "recover", "--from", &dirs[2], "--to", &to]).await);
    assert!(contents(Path::new(&dirs[2])) == before, "the directory that is left stays as it was");
    assert_eq!(recovered["rows"].as_u64(), Some(expected.len() as u64));
    let partitions = recovered["partitions"].as_array().expect("partitions");
    assert_eq!(partitions.len(), 4);
    for partition in partitions {
        assert_eq!(
            (&partition["taken_from"], &partition["not_seen"]),
            (&3.into(), &serde_json::json!([1, 2])),
            "{partition}"
        );
        assert_eq!(partition["majority_seen"], false);
    }
    let old = cluster.node(3).addr().to_owned();
    let mut server = serve(&home, &old).await;
    let new = Client::connect([&old]).await.expect("it answers").with_timeout(DEADLINE);
    assert_eq!(state(&new, ReadLevel::Linearizable).await, expected);
    new.put("after", "it takes writes").await.expect("put");
    let error = client.put("k", "v").await.expect_err("a client of the old cluster");
    assert_eq!(error.kind(), ErrorKind::HistoryChanged, "{error}");
    let error = new
        .get_with("after", ReadLevel::AtLeast(client.token()))
        .await
        .expect_err("a token of the old cluster");
    assert_eq!(error.kind(), ErrorKind::HistoryChanged, "{error}");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_node_that_was_ready_has_the_data_of_the_first() {
    let mut cluster = Cluster::of(|folder| vec![Server::alone(folder)]);
    cluster.start_all();
    cluster.all_ready().await;
    let client = cluster.client().await.with_timeout(DEADLINE);
    client.put("order", "paid").await.expect("put");
    let expected = state(&client, ReadLevel::Linearizable).await;

    cluster.add(Server::joining(cluster.folder(), 2, &cluster.addrs())).await;
    cluster.kill_all().await;

    let home = cluster.folder().join("recovered");
    let (from, to) = (text(cluster.nodes()[1].data()), text(&home.join("node-1")));
    let said = program::run(["recover", "--from", &from, "--to", &to]).await.expect_ok();
    assert!(said.contains("MAY BE LOST"), "{said}");
    let addr = cluster.node(2).addr().to_owned();
    let mut server = serve(&home, &addr).await;
    let new = Client::connect([&addr]).await.expect("it answers").with_timeout(DEADLINE);
    assert_eq!(state(&new, ReadLevel::Linearizable).await, expected);
    server.stop().await;
}

/// Waits until every node has applied the registration of each node's current start.
async fn starts_are_registered(cluster: &Cluster) {
    let client = cluster.client().await.with_timeout(DEADLINE);
    let until = Instant::now() + DEADLINE;
    loop {
        let map = client.refresh_map().await.expect("a map");
        let is_registered = |status: &NodeStatus| {
            map.node(status.node.id)
                .is_some_and(|listed| listed.incarnation.nonce == status.node.incarnation.nonce)
        };
        if statuses(&client)
            .await
            .expect("status")
            .values()
            .filter(|status| is_registered(status))
            .count()
            == cluster.nodes().len()
        {
            break;
        }
        assert!(Instant::now() < until, "the starts are not registered in time");
        sleep(ASK_EVERY).await;
    }

    logs_are_alike(&client).await;
    let has_applied = |status: &NodeStatus| {
        status.partitions.iter().all(|one| one.applied_index == one.last_index)
    };
    while !statuses(&client).await.expect("status").values().all(has_applied) {
        assert!(Instant::now() < until, "the registrations are not applied in time");
        sleep(ASK_EVERY).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_that_were_taken_in_turn_lead_to_recover_which_accepts_them() {
    let mut cluster = Cluster::start(3, Cuts::Even(1)).await;
    cluster.client().await.with_timeout(DEADLINE).put("key", "kept").await.expect("put");
    let folder = cluster.folder().to_owned();
    let at = |name: &str| text(&folder.join(name));
    for id in 1..=3 {
        starts_are_registered(&cluster).await;
        let node = cluster.node(id);
        node.stop().await;
        let copied = std::process::Command::new("cp")
            .arg("-a")
            .arg(node.data())
            .arg(at(&format!("snapshot-{id}")))
            .status();
        assert!(copied.expect("cp runs").success());
        node.start();
        cluster.all_ready().await;
    }
    cluster.kill_all().await;

    let dirs: Vec<String> = cluster.nodes().iter().map(|node| text(node.data())).collect();
    let to = at("recovered/node-1");
    let recover = async |from: [&str; 3]| {
        program::run([
            "recover", "--from", from[0], "--from", from[1], "--from", from[2], "--to", &to,
        ])
        .await
    };
    let said = recover([&at("snapshot-1"), &dirs[1], &dirs[2]]).await;
    said.expect_failure(2, &["n1 would not serve", "older copy", "Start these nodes except n1"]);

    for (id, dir) in (1..).zip(&dirs) {
        fs::remove_dir_all(dir).expect("removed");
        fs::rename(at(&format!("snapshot-{id}")), dir).expect("moved");
    }
    cluster.start_all();
    let until = Instant::now() + DEADLINE;
    loop {
        let said = program::run_at(&cluster.addrs()[2..], &["doctor"]).await;
        if said.out.contains("`kontiki recover --from DIR --to NEW_DIR`")
            && said.out.contains("older copy")
        {
            break;
        }
        assert!(Instant::now() < until, "doctor does not name recover: {}{}", said.out, said.err);
        sleep(ASK_EVERY).await;
    }
    cluster.kill_all().await;

    recover([&dirs[0], &dirs[1], &dirs[2]]).await.expect_ok();
    let addr = cluster.node(1).addr();
    let mut server = serve(&folder.join("recovered"), addr).await;
    let new = Client::connect([addr]).await.expect("it answers").with_timeout(DEADLINE);
    assert_eq!(new.get("key").await.expect("get").expect("there").value, "kept");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recover_finishes_the_transactions_that_were_under_way() {
    let mut cluster = Cluster::start(1, Cuts::At(vec!["m".into()])).await;
    let client = cluster.client().await.with_timeout(DEADLINE);
    abandoned::prepare(&client, "b", "y", "undecided").await.expect("prepared");
    abandoned::commit(&client, "a", "z", "committed").await.expect("committed");
    cluster.kill_all().await;
    let home = cluster.folder().join("recovered");
    program::run([
        "recover",
        "--force",
        "--from",
        &text(cluster.node(1).data()),
        "--to",
        &text(&home.join("node-1")),
    ])
    .await
    .expect_ok();
    let mut server = serve(&home, cluster.node(1).addr()).await;
    let new =
        Client::connect([cluster.node(1).addr()]).await.expect("it answers").with_timeout(DEADLINE);
    let keys: Vec<_> = state(&new, ReadLevel::Linearizable).await.into_keys().collect();
    assert_eq!(keys, ["a", "z"]);
    server.stop().await;
}

/// Polls the commit index of each partition.
struct Looking {
    /// The number of running nodes, or 0 to stop polling. The highest reported index is the commit
    /// index only if all running nodes responded.
    running: Arc<AtomicUsize>,
    looks: JoinHandle<BTreeMap<u64, Vec<Look>>>,
}

impl Looking {
    fn begin(client: Client, history: Arc<History>, nodes: usize) -> Self {
        let running = Arc::new(AtomicUsize::new(nodes));
        let looks = tokio::spawn(look_on(client, history, running.clone()));
        Self { running, looks }
    }

    /// Sets the number of nodes that are still running.
    fn run_still(&self, nodes: usize) {
        self.running.store(nodes, Ordering::Relaxed);
    }

    async fn end(self) -> BTreeMap<u64, Vec<Look>> {
        self.run_still(0);
        self.looks.await.expect("no panic")
    }
}

async fn look_on(
    client: Client,
    history: Arc<History>,
    running: Arc<AtomicUsize>,
) -> BTreeMap<u64, Vec<Look>> {
    let mut looks: BTreeMap<u64, Vec<Look>> = BTreeMap::new();
    loop {
        let nodes = running.load(Ordering::Relaxed);
        let before_us = history.now_us();
        if nodes == 0 {
            return looks;
        }
        let statuses = statuses(&client).await.unwrap_or_default();
        let after_us = history.now_us();
        for partition in leaders(&statuses).keys().filter(|_| statuses.len() >= nodes) {
            let held = statuses
                .values()
                .flat_map(|status| &status.partitions)
                .filter(|held| held.id.0 == *partition);
            let committed =
                held.map(|held| held.committed_index.max(held.applied_index)).max().unwrap_or(0);
            looks.entry(*partition).or_default().push(Look { before_us, after_us, committed });
        }
        sleep(ASK_EVERY).await;
    }
}

/// The number of acknowledged writes that survived (present or overwritten), and the number that
/// were lost.
#[derive(Debug, Default)]
struct Share {
    kept: usize,
    lost: usize,
}

/// Checks the recovered rows against the clients' history and the report of `recover`.
fn check(
    operations: &[Operation],
    rows: &Rows,
    looks: &BTreeMap<u64, Vec<Look>>,
    said: &serde_json::Value,
) -> Share {
    let mut violations = Vec::new();
    let mut share = Share::default();
    let partitions = said["partitions"].as_array().expect("partitions");
    let last = |id: u64| {
        let of = partitions
            .iter()
            .find(|partition| partition["partition"] == id)
            .unwrap_or_else(|| panic!("no p{id} in {said}"));
        of["last"]["index"].as_u64().expect("an index")
    };

    for (id, (operations, rows)) in by_partition(operations, rows) {
        let looks = looks.get(&id).unwrap_or_else(|| panic!("nobody looked at p{id}"));
        violations.extend(prefix(&operations, &rows));
        violations.extend(ends_at(&operations, &rows, looks, last(id)));
        let end = newest(&operations, &rows);
        let is_in = |write: &Operation| write.version().is_some_and(|version| version <= end);
        violations.extend(counts(&operations, &rows, end));
        let acknowledged = operations.iter().filter(|operation| operation.is_acknowledged_write());
        let (kept, lost): (Vec<_>, Vec<_>) = acknowledged.partition(|write| is_in(write));
        println!(
            "p{id}: {} looks, the log ends with entry {}: {} kept, {} lost",
            looks.len(),
            last(id),
            kept.len(),
            lost.len()
        );
        share = Share { kept: share.kept + kept.len(), lost: share.lost + lost.len() };
    }

    let foreign =
        rows.keys().filter(|key| !groups().iter().any(|group| key.starts_with(&group.prefix)));
    violations.extend(foreign.map(|key| format!("{key}: nobody wrote it")));
    none(&violations);
    share
}

/// Kills all nodes under load, in the order of `deaths`. Only the disks of the nodes in `left`, a
/// minority, survive. Of those nodes, the one that dies last must be listed last. A new cluster is
/// recovered from these disks, checked and used.
async fn a_majority_is_lost(nodes: u64, deaths: &[&[u64]], left: &[u64]) -> Share {
    let mut cluster = Cluster::prepare(nodes, cuts());
    // With this replication factor, every node of a cluster of up to five nodes gets a replica of
    // each partition.
    cluster.each_with("--replicas", "5");
    cluster.start_all();
    cluster.all_ready().await;
    let client = cluster.client().await;
    // Use a short timeout, so that the clients finish soon after all nodes have died.
    let load = Load::of(client.clone(), client.with_timeout(Duration::from_millis(500))).await;
    let mut running = nodes as usize;
    let looking =
        Looking::begin(client.with_timeout(Duration::from_secs(2)), load.shared_history(), running);
    load.writes(300).await;
    for dying in deaths {
        cluster.kill_together(dying).await;
        running -= dying.len();
        looking.run_still(running);
        if running > nodes as usize / 2 {
            load.writes(300).await;
        }
    }
    let looks = looking.end().await;
    let operations = load.stop().await;

    let from: Vec<String> = left
        .iter()
        .flat_map(|node| ["--from".to_owned(), text(cluster.nodes()[*node as usize - 1].data())])
        .collect();
    let mut next = Cluster::of(|folder| vec![Server::alone_with(folder, &cuts())]);
    let to = text(next.nodes()[0].data());
    let other = text(&next.folder().join("other"));
    let recover = |options: &str, to: &str| -> Vec<String> {
        let words = options.split_whitespace().chain(["recover"]).map(str::to_owned);
        words.chain(from.clone()).chain(["--to".to_owned(), to.to_owned()]).collect()
    };
    let lines = program::run(recover("", &other)).await.expect_ok();
    let said = json(program::run(recover("-o json", &to)).await);
    let lost: Vec<u64> = (1..=nodes).filter(|node| !left.contains(node)).collect();
    let names: Vec<String> = lost.iter().map(|node| format!("n{node}")).collect();
    for partition in said["partitions"].as_array().expect("partitions") {
        let told = (&partition["majority_seen"], &partition["not_seen"]);
        assert_eq!(told, (&false.into(), &serde_json::json!(lost)), "{partition}");
        // The node that died last has the newest log of every user partition.
        assert!(
            partition["partition"] == 1 || partition["taken_from"].as_u64() == left.last().copied(),
            "{partition}"
        );
        let lost =
            format!("what {} knew after entry {}", names.join(", "), partition["last"]["index"]);
        assert!(
            lines.contains("MAY BE LOST") && lines.contains(&lost),
            "`{lost}` is missing in {lines}"
        );
    }
    next.start_all();
    next.all_ready().await;
    let rows = rows(&next.client().await.with_timeout(DEADLINE)).await;
    let share = check(&operations, &rows, &looks, &said);
    goes_on(&mut next, &rows).await;
    share
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_left_of_two_nodes_that_die_at_once_is_all_but_the_end_of_each_log() {
    let Share { kept, lost } = a_majority_is_lost(3, &[&[1, 2], &[3]], &[3]).await;
    assert!(kept > 200 && lost < kept, "{kept} kept, {lost} lost");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_lost_nodes_alone_knew_is_lost_and_nothing_else() {
    let Share { kept, lost } = a_majority_is_lost(3, &[&[3], &[1, 2]], &[3]).await;
    assert!(kept > 200 && lost > 200, "{kept} kept, {lost} lost: this shows little");
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_nodes_that_are_left_the_one_with_the_newer_log_is_taken() {
    let Share { kept, lost } = a_majority_is_lost(5, &[&[4], &[1, 2, 3], &[5]], &[4, 5]).await;
    assert!(kept > 400 && lost < kept, "{kept} kept, {lost} lost");
}
