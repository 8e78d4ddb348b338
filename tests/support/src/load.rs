//! The background load of a test: [`Callers`] on three partitions. Their stalls are reported, and
//! their history is checked at the end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki_checker::history::Operation;
use kontiki_client::{Client, ClientOptions, ScanOptions};
use tokio::time::{Instant, sleep};

use crate::callers::{Callers, History, Role};
use crate::checks::kept::Rows;
use crate::checks::{Finals, LONE_COUNTER, SHARED_COUNTER, judge};
use crate::processes::{Cluster, Cuts, DEADLINE};

/// The minimum number of acknowledged writes for a test to be meaningful.
const ENOUGH: usize = 200;
/// The key prefix for each of the three partitions, which are split at `b` and `c`.
const PREFIXES: [&str; 3] = ["a/", "b/", "c/"];
/// The polling interval.
const ASK_EVERY: Duration = Duration::from_millis(100);
/// The longest tolerated gap between acknowledged writes when no node has crashed. It allows for a
/// leadership handover or two on a busy machine.
const GOES_ON_WITHIN_MS: u128 = 5_000;
/// The longest tolerated gap when nodes have crashed, which also allows for one or more elections.
const RECOVERS_WITHIN_MS: u128 = 10_000;
/// The maximum number of violations shown.
const SHOWN: usize = 20;

/// A group of keys that share a prefix and lie in one partition.
#[derive(Clone, Debug)]
pub struct Group {
    /// The partition.
    pub partition: u64,
    /// The prefix of its keys, which ends with `/`.
    pub prefix: String,
}

/// Returns the split keys `b` and `c`, which make three user partitions.
pub fn cuts() -> Cuts {
    Cuts::At(["b", "c"].map(str::to_owned).to_vec())
}

/// Returns the groups of keys, one for each user partition.
pub fn groups() -> Vec<Group> {
    groups_in("")
}

/// Like `groups`, with `folder` appended to each prefix.
fn groups_in(folder: &str) -> Vec<Group> {
    (2..)
        .zip(PREFIXES)
        .map(|(partition, prefix)| Group { partition, prefix: format!("{prefix}{folder}") })
        .collect()
}

/// A running workload, with the checks to apply at the end.
#[derive(Debug)]
pub struct Load {
    /// A client whose calls may time out during an outage.
    pub client: Client,
    patient: Client,
    callers: Callers,
    groups: Vec<Group>,
}

impl Load {
    /// Starts the clients, and waits until each partition has acknowledged a write.
    ///
    /// # Panics
    ///
    /// If a partition acknowledges no write in time.
    pub async fn start(cluster: &Cluster) -> Self {
        Self::of(cluster.client().await, patient(cluster).await).await
    }

    /// Like [`Load::start`], but uses separate keys, for a cluster that holds the data of an
    /// earlier load.
    ///
    /// # Panics
    ///
    /// If a partition acknowledges no write in time.
    pub async fn start_beside(cluster: &Cluster) -> Self {
        Self::on(cluster.client().await, patient(cluster).await, groups_in("again/")).await
    }

    /// Like [`Load::start`], but with the given clients. The timeout of `patient` must exceed any
    /// outage in the test, or the callers that use it stop.
    ///
    /// # Panics
    ///
    /// If a partition acknowledges no write in time.
    pub async fn of(client: Client, patient: Client) -> Self {
        Self::on(client, patient, groups()).await
    }

    /// Like [`Load::of`], but on the given groups of keys.
    ///
    /// # Panics
    ///
    /// If a partition acknowledges no write in time.
    pub async fn on(client: Client, patient: Client, groups: Vec<Group>) -> Self {
        Self::paced(client, patient, groups, Duration::ZERO).await
    }

    /// Like [`Load::start`], but with about 200 calls a second, for a test that mostly waits or has
    /// unoptimised nodes.
    ///
    /// # Panics
    ///
    /// If a partition acknowledges no write in time.
    pub async fn start_light(cluster: &Cluster) -> Self {
        Self::paced(
            cluster.client().await,
            patient(cluster).await,
            groups(),
            Duration::from_millis(100),
        )
        .await
    }

    async fn paced(client: Client, patient: Client, groups: Vec<Group>, pause: Duration) -> Self {
        let mut callers = Callers::default();
        callers.pause = pause;
        for Group { partition, prefix } in &groups {
            let mut spawn = |client, role, name: &str| {
                callers.spawn(
                    client,
                    *partition,
                    role,
                    format!("{}{name}", prefix.trim_end_matches('/')),
                );
            };
            for _ in 0..2 {
                spawn(&client, Role::Count, SHARED_COUNTER);
                spawn(&client, Role::Put, "/register");
            }
            spawn(&client, Role::Get, "/register");
            spawn(&patient, Role::CountAlone, LONE_COUNTER);
            spawn(&patient, Role::Claim, "/claim/");
        }
        let load = Self { client, patient, callers, groups };
        load.serves().await;
        load
    }

    /// What the clients saw so far.
    pub fn history(&self) -> &History {
        &self.callers.history
    }

    /// Returns a shared handle to the history, for use in another task.
    pub fn shared_history(&self) -> Arc<History> {
        Arc::clone(&self.callers.history)
    }

    /// Waits until each partition has acknowledged a write that was issued after this call began.
    ///
    /// # Panics
    /// If that does not happen before the deadline.
    pub async fn serves(&self) {
        let partitions: Vec<u64> = self.groups.iter().map(|group| group.partition).collect();
        self.history().served(&partitions, DEADLINE).await.unwrap_or_else(|why| panic!("{why}"));
    }

    /// Waits until every client has discovered at least `nodes` nodes by itself.
    ///
    /// # Panics
    ///
    /// If a client does not discover them in time.
    pub async fn knows(&self, nodes: usize) {
        let until = Instant::now() + DEADLINE;
        while [&self.client, &self.patient].iter().any(|client| client.map().nodes.len() < nodes) {
            assert!(
                Instant::now() < until,
                "a client knows fewer than {nodes} nodes after {DEADLINE:?}"
            );
            sleep(ASK_EVERY).await;
        }
    }

    /// Waits until `more` further writes are acknowledged.
    ///
    /// # Panics
    ///
    /// If the writes are not acknowledged in time.
    pub async fn writes(&self, more: u64) {
        let done = self.history().writes();
        self.history().written(done + more, DEADLINE).await.unwrap_or_else(|why| panic!("{why}"));
    }

    /// Prints each partition's longest time without an acknowledged write since `from_us`. Returns
    /// the maximum, in ms.
    pub fn tell(&self, what: &str, from_us: u64) -> u128 {
        let stalls = self.history().stalls(from_us);
        let now = self.history().now_us();
        let stalls: Vec<u128> =
            self.groups.iter().map(|group| stalls[&group.partition].as_millis()).collect();
        println!(
            "{what}: took {} ms, longest time without an acknowledgement by partition, ms: \
             {stalls:?}",
            (now - from_us) / 1000
        );
        stalls.into_iter().max().unwrap_or(0)
    }

    /// Asserts that the clients kept making progress since `from_us`, with no long gap between
    /// acknowledgements in any partition.
    ///
    /// # Panics
    ///
    /// If a gap was too long.
    pub fn went_on(&self, what: &str, from_us: u64) {
        self.stalled_below(GOES_ON_WITHIN_MS, what, from_us);
    }

    /// Like `went_on`, but with the longer limit for tests in which nodes crashed.
    ///
    /// # Panics
    ///
    /// If a gap between acknowledgements was too long.
    pub fn recovered(&self, what: &str, from_us: u64) {
        self.stalled_below(RECOVERS_WITHIN_MS, what, from_us);
    }

    fn stalled_below(&self, most_ms: u128, what: &str, from_us: u64) {
        let stalled = self.tell(what, from_us);
        assert!(
            stalled < most_ms,
            "{what}: some partition acknowledged no write for {stalled} ms, the limit is {most_ms} \
             ms"
        );
    }

    /// Lets the clients finish their calls, whether or not the cluster responds, and returns the
    /// history.
    ///
    /// # Panics
    ///
    /// If a client does not finish, or there was too little load.
    pub async fn stop(self) -> Vec<Operation> {
        let operations = self.callers.stop(DEADLINE).await.unwrap_or_else(|why| panic!("{why}"));
        let acknowledged =
            operations.iter().filter(|operation| operation.is_acknowledged_write()).count();
        println!("{} calls, {acknowledged} writes acknowledged", operations.len());
        assert!(
            acknowledged >= ENOUGH,
            "only {acknowledged} writes were acknowledged: this proves little"
        );
        operations
    }

    /// Waits for enough writes, lets the clients finish, checks the history, and returns it.
    ///
    /// # Panics
    ///
    /// If there is a violation, or the writes are not acknowledged in time.
    pub async fn end(self) -> Vec<Operation> {
        self.end_beside(&Rows::new()).await
    }

    /// Like `end`, for a store that also holds the rows `others`, which must be unchanged.
    ///
    /// # Panics
    ///
    /// If there is a violation, or the writes are not acknowledged in time.
    pub async fn end_beside(self, others: &Rows) -> Vec<Operation> {
        self.serves().await;
        self.history().written(ENOUGH as u64, DEADLINE).await.unwrap_or_else(|why| panic!("{why}"));

        let client = self.client.clone().with_timeout(DEADLINE);
        let operations = self.stop().await;
        let mut finals = finals(&client).await;
        let mut violations = Vec::new();
        for (key, value) in others {
            match finals.remove(key) {
                Some((found, _)) if found == *value => {}
                found => violations.push(format!(
                    "{key}: nobody has changed it, it was {value}, and now it is {found:?}"
                )),
            }
        }
        violations.extend(judge(&operations, &finals));
        none(&violations);
        operations
    }
}

/// Connects a client whose timeout exceeds any outage in a test.
pub async fn patient(cluster: &Cluster) -> Client {
    cluster
        .client_with(ClientOptions { timeout: Duration::from_secs(90), ..ClientOptions::default() })
        .await
}

/// Returns everything in a store, read with one scan at one version.
///
/// # Panics
/// If it cannot be read.
pub async fn finals(client: &Client) -> Finals {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let rows = client
        .scan(ScanOptions::default())
        .map_ok(|row| (text(&row.key), (text(&row.value), row.version.0)));
    rows.try_collect().await.expect("the store can be read")
}

/// Returns all keys and values in a store, without their versions.
///
/// # Panics
/// If it cannot be read.
pub async fn rows(client: &Client) -> Rows {
    finals(client).await.into_iter().map(|(key, (value, _))| (key, value)).collect()
}

/// Asserts that there are no violations.
///
/// # Panics
///
/// If there are any, showing the first few.
#[track_caller]
pub fn none(violations: &[String]) {
    let shown = violations.iter().take(SHOWN).cloned().collect::<Vec<_>>().join("\n  ");
    assert!(violations.is_empty(), "{} violations:\n  {shown}", violations.len());
}

/// Groups the operations and the rows by user partition, according to their key prefixes.
pub fn by_partition(
    operations: &[Operation],
    rows: &Rows,
) -> BTreeMap<u64, (Vec<Operation>, Rows)> {
    let part = |Group { partition, prefix }| {
        let of_group = operations
            .iter()
            .filter(|operation| operation.key.starts_with(&prefix))
            .cloned()
            .collect();
        let rows = rows.iter().filter(|(key, _)| key.starts_with(&prefix));
        (partition, (of_group, rows.map(|(key, value)| (key.clone(), value.clone())).collect()))
    };
    groups().into_iter().map(part).collect()
}
