//! Upgrades a cluster of the released program to the current one, node by node and under load, and
//! rolls back while the cluster level has not risen. Clients of both versions work throughout. No
//! acknowledged write is lost, and no call fails.
//!
//! ```text
//!   released  released  released     each kind of node leads everything for a while
//!   current   released  released     the level stays, and every node may roll back
//!   current   current   released ──> roll back each node ─> all current: the level rises
//!                                                           the released program refuses to start, and says why
//! ```

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kontiki_applications::{Application, Deployment, Figures, Identity, Jobs, Shop, Size};
use kontiki_checker::history::{Operation, Outcome};
use kontiki_client::Client;
use kontiki_tests::checks::kept::Rows;
use kontiki_tests::load::{self, Load};
use kontiki_tests::processes::{Cluster, DEADLINE};
use kontiki_tests::program;
use kontiki_tests::progress::{all_led, caught_up, level_risen, statuses};
use kontiki_types::{Error, Level, NodeId, PartitionId};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Child;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::{left, released};

/// All partitions.
const PARTITIONS: [u64; 4] = [1, 2, 3, 4];
/// The polling interval.
const ASK_EVERY: Duration = Duration::from_millis(50);
/// The number of acknowledged writes to wait for at each stage of the upgrade.
const WRITES: u64 = 300;
/// The exit code for errors in a data directory.
pub(crate) const STORAGE: i32 = 5;

/// Clients that run the released program: one continuous import, and a series of processes that put
/// a row and read it back.
pub(crate) struct OldClients {
    stopping: Arc<AtomicBool>,
    import: JoinHandle<(Child, Rows)>,
    calls: JoinHandle<Rows>,
}

impl OldClients {
    pub(crate) fn start(cluster: &Cluster, program: &Path) -> Self {
        let stopping = Arc::new(AtomicBool::new(false));
        let endpoints = cluster.addrs().join(",");
        let import = tokio::spawn(import(program.to_owned(), endpoints.clone(), stopping.clone()));
        let calls = tokio::spawn(call(program.to_owned(), endpoints, stopping.clone()));
        Self { stopping, import, calls }
    }

    /// Lets the clients finish, and returns the rows that were acknowledged to them.
    pub(crate) async fn end(self) -> Rows {
        self.stopping.store(true, Ordering::Relaxed);
        let (import, mut rows) = self.import.await.expect("it ends");
        let ended = import.wait_with_output().await.expect("it ends");
        let said = String::from_utf8_lossy(&ended.stderr);
        assert!(ended.status.success(), "the import of the released program failed: {said}");
        rows.extend(self.calls.await.expect("it ends"));
        rows
    }
}

/// Runs one import process, and keeps feeding it rows.
async fn import(old: PathBuf, endpoints: String, stopping: Arc<AtomicBool>) -> (Child, Rows) {
    let mut import = program::command_of(&old, ["--endpoints", &endpoints, "import", "-"]);
    let mut import = import
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("starts");
    let mut input = import.stdin.take().expect("piped");
    let mut rows = Rows::new();
    while !stopping.load(Ordering::Relaxed) {
        let key = format!("a/old/import/{:06}", rows.len());
        let value = rows.len().to_string();
        let line = format!("{}\n", serde_json::json!({ "key": key, "value": value }));
        input.write_all(line.as_bytes()).await.expect("it reads");
        rows.insert(key, value);
        sleep(Duration::from_millis(5)).await;
    }
    (import, rows)
}

/// Runs a new process for each call.
async fn call(old: PathBuf, endpoints: String, stopping: Arc<AtomicBool>) -> Rows {
    let run = async |args: &[&str]| {
        let all = ["--endpoints", &endpoints].into_iter().chain(args.iter().copied());
        program::end(program::command_of(&old, all)).await.expect_ok()
    };
    let mut rows = Rows::new();
    while !stopping.load(Ordering::Relaxed) {
        let key = format!("{}/old/put/{:06}", ["a", "b", "c"][rows.len() % 3], rows.len());
        let value = format!("v{}", rows.len());
        run(&["put", &key, &value]).await;
        assert_eq!(run(&["get", &key]).await.trim_end(), value);
        rows.insert(key, value);
    }
    rows
}

/// One instance of an application, which uses the current client library.
struct Running<A: Application> {
    deployment: Arc<Deployment<A>>,
    instance: JoinHandle<Result<Figures, Error>>,
}

impl<A: Application> Running<A> {
    async fn start(client: &Client) -> Self {
        let began = Instant::now();
        let size = Size { scale: 1, ranges_max: 16 };
        let installed =
            Deployment::install(client, size, Arc::new(move || began.elapsed()), 1).await;
        let deployment = installed.unwrap_or_else(|error| panic!("{}: {error}", A::NAME));

        let instance = tokio::spawn(Arc::clone(&deployment).serve(client.with_timeout(DEADLINE)));
        Self { deployment, instance }
    }

    /// Checks that no request has failed, and that all answers and data are those of the model.
    async fn end(self, client: &Client) {
        self.deployment.stop();
        let figures = self
            .instance
            .await
            .expect("it ends")
            .unwrap_or_else(|error| panic!("{}: {error}", A::NAME));
        println!("{}: {figures:?}", A::NAME);
        assert!(figures.commits > 0 && figures.errors.is_empty(), "{}: {figures:?}", A::NAME);

        self.deployment.check(client).await.unwrap_or_else(|error| panic!("{}: {error}", A::NAME));
    }
}

/// Starts three nodes of the released program.
pub(crate) async fn released_cluster() -> Cluster {
    let mut cluster = Cluster::prepare(3, load::cuts());
    for id in 1..=3 {
        cluster.node(id).run_by(&released());
    }
    cluster.start_all();
    cluster.all_ready().await;
    cluster
}

/// Restarts a node with another program, while the other nodes keep running.
pub(crate) async fn change(cluster: &mut Cluster, client: &Client, id: u64, program: &Path) {
    let node = cluster.node(id);
    assert!(node.stop().await.success(), "a node that is told to stop does so in order");

    // The client now knows that the node is gone, and must notice its return even if the node leads
    // nothing.
    statuses(client).await.unwrap_or_else(|why| panic!("{why}"));

    node.run_by(program);
    node.start();
    node.ready().await.unwrap_or_else(|why| panic!("{why}"));
    caught_up(client, id, DEADLINE).await.unwrap_or_else(|why| panic!("{why}"));
}

/// Makes a node lead all partitions, and waits for some writes to succeed.
pub(crate) async fn led_by(load: &Load, id: u64) {
    let until = Instant::now() + DEADLINE;
    loop {
        let leaders = all_led(&load.client, &PARTITIONS, DEADLINE)
            .await
            .unwrap_or_else(|why| panic!("{why}"));
        let others: Vec<u64> = leaders
            .into_iter()
            .filter(|(_, leader)| *leader != id)
            .map(|(partition, _)| partition)
            .collect();
        if others.is_empty() {
            break;
        }
        assert!(Instant::now() < until, "n{id} does not lead {others:?}");
        for partition in others {
            // The transfer is refused while the node lags, so the next iteration retries.
            let _ = load.client.transfer_leader(PartitionId(partition), NodeId(id)).await;
        }
        sleep(ASK_EVERY).await;
    }
    load.writes(WRITES).await;
}

/// Returns the cluster level that each node reports.
async fn levels(client: &Client) -> Vec<Level> {
    let statuses = statuses(client).await.unwrap_or_else(|why| panic!("{why}"));
    statuses.values().map(|status| status.cluster_level).collect()
}

async fn newest_level_reached(client: &Client) {
    let until = Instant::now() + DEADLINE;
    while levels(client).await != [Level::NEWEST; 3] {
        assert!(Instant::now() < until, "the level does not rise: {:?}", levels(client).await);
        sleep(ASK_EVERY).await;
    }
}

/// Checks that no call failed. Graceful restarts must be invisible to a client that retries.
pub(crate) fn nothing_failed(operations: &[Operation]) {
    // Conditions may fail, because two clients increment the same key.
    let failed = operations
        .iter()
        .filter(|operation| !operation.is_ok() && operation.outcome != Outcome::Refused);
    load::none(&failed.map(|operation| format!("{operation:?}")).collect::<Vec<_>>());
}

/// Checks that the released program rejects a data directory of a higher cluster level, and says
/// why.
async fn rollback_is_refused(cluster: &mut Cluster, (old, old_level): (&Path, Level), new: &Path) {
    let node = cluster.node(3);
    node.stop().await;
    node.run_by(old);
    let (code, said) = node.refuses().await;
    assert_eq!(code, Some(STORAGE), "{said}");
    let refusal = format!(
        "IDENTITY has format {}, this program knows {old_level}; it was written by a newer version",
        Level::NEWEST
    );
    assert!(said.contains(&refusal), "{said}");
    node.run_by(new);
    node.start();
    node.ready().await.unwrap_or_else(|why| panic!("{why}"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs the released program: make upgrade"]
async fn a_cluster_is_upgraded_node_by_node_and_goes_back_until_its_level_rises() {
    let old = released();
    let new = program::kontiki();
    let mut cluster = released_cluster().await;
    let load = Load::start_light(&cluster).await;
    let others = OldClients::start(&cluster, &old);
    let old_level = level_risen(&load.client, DEADLINE).await.unwrap_or_else(|why| panic!("{why}"));

    for (id, program) in [(1, &new), (2, &new), (2, &old), (1, &old), (3, &new), (1, &new)] {
        change(&mut cluster, &load.client, id, program).await;
        for leader in 1..=3 {
            led_by(&load, leader).await;
        }
        assert_eq!(
            levels(&load.client).await,
            [old_level; 3],
            "a node of the released program is left"
        );
        println!("n{id} runs {}", program.display());
    }

    change(&mut cluster, &load.client, 2, &new).await;
    newest_level_reached(&load.client).await;
    println!("the cluster is at level {}", Level::NEWEST);
    load.writes(WRITES).await;

    if old_level < Level::NEWEST {
        rollback_is_refused(&mut cluster, (&old, old_level), &new).await;
    } else {
        change(&mut cluster, &load.client, 3, &old).await;
        led_by(&load, 3).await;
    }

    // The replicas must be equal, although each switched between the two programs at different log
    // entries.
    left::check(&load.client.with_timeout(DEADLINE), 3).await;

    let rows = others.end().await;
    println!("{} rows were put by clients of the released program", rows.len());
    nothing_failed(&load.end_beside(&rows).await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs the released program: make upgrade"]
async fn applications_run_through_an_upgrade_and_a_rollback() {
    let old = released();
    let new = program::kontiki();
    let mut cluster = released_cluster().await;
    let load = Load::start_light(&cluster).await;
    let old_level = level_risen(&load.client, DEADLINE).await.unwrap_or_else(|why| panic!("{why}"));

    let shop = Running::<Shop>::start(&load.client).await;
    let identity = Running::<Identity>::start(&load.client).await;
    let jobs = Running::<Jobs>::start(&load.client).await;
    for (id, program) in [(1, &new), (2, &new), (2, &old), (1, &old), (3, &new), (1, &new)] {
        change(&mut cluster, &load.client, id, program).await;
        led_by(&load, id).await;
        assert_eq!(
            levels(&load.client).await,
            [old_level; 3],
            "a node of the released program is left"
        );
    }

    change(&mut cluster, &load.client, 2, &new).await;
    newest_level_reached(&load.client).await;
    load.writes(WRITES).await;

    shop.end(&load.client).await;
    identity.end(&load.client).await;
    jobs.end(&load.client).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs the released program: make upgrade"]
async fn a_cluster_is_created_by_released_and_present_programs_together() {
    // The first member chooses the cluster's id, so test it with both the released and the current
    // program.
    for older in [&[1][..], &[3], &[2, 3]] {
        let mut cluster = Cluster::prepare(3, load::cuts());
        for id in older {
            cluster.node(*id).run_by(&released());
        }
        cluster.start_all();
        cluster.all_ready().await;
        let load = Load::start_light(&cluster).await;
        for leader in 1..=3 {
            led_by(&load, leader).await;
        }
        nothing_failed(&load.end().await);
    }
}
