//! The test data that one Kontiki version writes and a later version checks. It is written in two
//! halves, with a restart between them. A function that writes data must never change once a
//! release's data has been made with it, so each addition gets its own function.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki_client::rpc::Join;
use kontiki_client::{Client, ScanOptions, WriteBatch};
use kontiki_tests::ports::free_addr;
use kontiki_tests::processes::DEADLINE;
use kontiki_types::access::{Fingerprint, Right};
use kontiki_types::counter::{AddRefusal, Increment};
use kontiki_types::lease::Lifetime;
use kontiki_types::namespace::{NamespaceChange, QuotaChange};
use kontiki_types::partitioning::{BoundaryReason, SettingsChange, SplitLimit};
use kontiki_types::{
    Bytes, ErrorKind, NamespaceId, NodeId, PartitionId, RequestId, SessionId, StoreId, Version, key,
};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

/// The partition boundaries of a store.
pub(crate) const CUTS: [&str; 3] = ["b", "c", "d"];
/// A key in each partition.
const PLACES: [&str; 4] = ["a", "b", "c", "d"];

/// The names of the two halves of the test data, as passed to [`ends`].
pub(crate) const HALVES: [&str; 2] = ["flushed", "logged"];
const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// A description of one store's contents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Left {
    /// The cluster's id.
    pub(crate) cluster: String,
    /// The addresses of its nodes, in id order.
    pub(crate) addrs: Vec<String>,
    /// When the store was written, in milliseconds since the Unix epoch. This matters because
    /// sessions expire some time after their last write.
    pub(crate) made_ms: u64,
    /// All rows of the store: key and value in hex, and the version.
    pub(crate) rows: Vec<(String, String, u64)>,
    /// The requests whose responses are known.
    pub(crate) requests: Vec<Answered>,
    /// Whether [`reshape`] ran after the rows were written.
    #[serde(default)]
    pub(crate) is_reshaped: bool,
    /// Whether [`ends`] ran in both halves of the test data.
    #[serde(default)]
    pub(crate) has_ends: bool,
    /// Whether [`namespaces`] ran in the first half of the test data.
    #[serde(default)]
    pub(crate) has_namespaces: bool,
    /// Whether both halves of the test data include the etcd-compatible namespace of the module
    /// `pinned`.
    #[serde(default)]
    pub(crate) has_pinned: bool,
    /// Whether the node key from [`revoked`] was revoked before the backups.
    #[serde(default)]
    pub(crate) has_revoked: bool,
    /// Whether [`successor`] ran in the first half of the test data.
    #[serde(default)]
    pub(crate) has_successor: bool,
    /// The sessions that [`counters`] used, one for each half of the test data.
    #[serde(default)]
    pub(crate) counted: Vec<SessionId>,
    /// Whether [`reasons`] ran before [`reshape`].
    #[serde(default)]
    pub(crate) has_reasons: bool,
    /// Whether [`check`] ran in the first half of the test data, and again after [`reshape`].
    #[serde(default)]
    pub(crate) is_checked: bool,
    /// The address of the node that [`membership`] has readmitted, if that function ran after
    /// [`reshape`].
    #[serde(default)]
    pub(crate) readmitted: Option<String>,
    /// Whether [`super::pinned::logins`] ran before the incremental backup.
    #[serde(default)]
    pub(crate) has_logins: bool,
}

/// A request that has received a response, and is repeated later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Answered {
    /// The key prefix, which selects the partition.
    place: String,
    partition: u64,
    opened: u64,
    sequence: u64,
    /// The version of the write, or `None` if its condition did not hold.
    version: Option<u64>,
}

impl Answered {
    /// Sends the request, either for the first time or as a retry.
    async fn send(&self, client: &Client) -> Option<u64> {
        let session =
            SessionId { partition: PartitionId(self.partition), opened: Version(self.opened) };
        let id = RequestId { session, sequence: self.sequence, acknowledged_below: 0 };
        let claim = format!("{}/claim", self.place);
        let last = format!("{}/last", self.place);
        let batch = match self.sequence % 2 {
            1 => WriteBatch::new().put(last, self.sequence.to_string()),
            _ => WriteBatch::new().if_absent(claim.clone()).put(claim, "never"),
        };
        match client.write_with(batch, Some(id)).await {
            Ok(seen) => Some(seen.value.version.0),
            Err(error) if error.kind() == ErrorKind::ConditionFailed => None,
            Err(error) => panic!("{self:?}: {error}"),
        }
    }
}

/// Writes the first half of the test data: short, long and empty values, and keys with arbitrary
/// bytes. The second half overwrites and deletes some of them.
pub(crate) async fn begin(client: &Client) {
    for place in PLACES {
        for at in 0..40_u32 {
            client
                .put(
                    format!("{place}/key/{at:03}"),
                    format!("value {at} {}", "x".repeat(at as usize)),
                )
                .await
                .expect("put");
        }
        client.put(format!("{place}/empty"), Bytes::new()).await.expect("put");
        client.put(format!("{place}/long"), format!("{place}-").repeat(5000)).await.expect("put");
        client
            .put([place.as_bytes(), &[0, 255, 0, 1, 10]].concat(), &b"\x00\x9f\x92\x96"[..])
            .await
            .expect("put");
        client.put(format!("{place}/claim"), "first").await.expect("put");
    }
}

/// Writes to one partition with a session that another partition opened. [`end`] overwrites the
/// row. Needs cluster level 10.
pub(crate) async fn adopted(client: &Client) -> Answered {
    let SessionId { partition, opened } = client.open_session("a").await.expect("a session").value;
    let request = Answered {
        place: "c".to_owned(),
        partition: partition.0,
        opened: opened.0,
        sequence: 1,
        version: None,
    };
    Answered { version: Some(request.send(client).await.expect("applied")), ..request }
}

/// Returns the TLS key fingerprint and the id of a removed node. It is used from cluster level 10
/// on.
pub(crate) fn revoked() -> BTreeMap<Fingerprint, NodeId> {
    [(Fingerprint([7; 32]), NodeId(9))].into()
}

/// Writes the second half of the test data on top of the first, and returns a description of the
/// store.
pub(crate) async fn end(client: &Client, addrs: Vec<String>, made_ms: u64) -> Left {
    let mut requests = Vec::new();
    for place in PLACES {
        for at in (0..40_u32).step_by(3) {
            client.put(format!("{place}/key/{at:03}"), format!("again {at}")).await.expect("put");
        }
        assert!(client.delete(format!("{place}/key/001")).await.expect("delete").existed);
        assert_eq!(
            client
                .delete_range(format!("{place}/key/010"), format!("{place}/key/020"))
                .await
                .expect("delete"),
            10
        );

        let session = client.open_session(place).await.expect("a session").value;
        for sequence in 1..=3 {
            let partition = session.partition.0;
            let opened = session.opened.0;
            let mut request =
                Answered { place: place.to_owned(), partition, opened, sequence, version: None };
            request.version = request.send(client).await;
            assert_eq!(request.version.is_some(), sequence != 2, "only the second one is refused");
            requests.push(request);
        }

        // Overwrite the key, so that applying the last request again would be visible.
        client.put(format!("{place}/last"), "another").await.expect("put");

        // Delete the key, so that the second request's condition would now hold.
        client.delete(format!("{place}/claim")).await.expect("delete");
    }

    let cluster = client.cluster().expect("it is known").to_string();
    Left {
        cluster,
        addrs,
        made_ms,
        rows: rows(client).await,
        requests,
        is_reshaped: false,
        has_ends: false,
        has_namespaces: false,
        has_pinned: false,
        has_revoked: false,
        has_successor: false,
        counted: Vec::new(),
        has_reasons: false,
        is_checked: false,
        readmitted: None,
        has_logins: false,
    }
}

/// Changes the partition settings, merges, and then makes a split that only the Raft log holds. No
/// row changes. Earlier requests are later retried after both the merge and the split. Needs
/// cluster level 6.
pub(crate) async fn reshape(client: &Client) {
    let change =
        SettingsChange::default().split_size(SplitLimit::At(1 << 30)).split_load(SplitLimit::Off);
    client.change_partition_settings(change).await.expect("changed");
    assert!(client.merge_at("d").await.expect("merged").changed);
    assert!(client.split_at("a/d").await.expect("split").changed);
}

/// Checks the effects of [`reshape`].
async fn is_reshaped(client: &Client) {
    let settings = client.partition_settings().await.expect("read");
    assert_eq!(
        (settings.split_size, settings.split_load, settings.merge),
        (SplitLimit::At(1 << 30), SplitLimit::Off, false)
    );
    let map = client.refresh_map().await.expect("a map");
    let cuts: Vec<_> = map.partitions[2..]
        .iter()
        .filter(|held| key::namespace_of(&held.range.start) == NamespaceId::DEFAULT)
        .map(|held| held.range.start.slice(key::NAMESPACE_PREFIX_BYTES..))
        .collect();
    assert_eq!(cuts, ["a/d", "b", "c"]);
}

/// Writes a key with a TTL, an append, a lease with keys in two partitions, and a lease that is
/// revoked. Runs in each half of the test data, and needs cluster level 7.
pub(crate) async fn ends(client: &Client, half: &str) {
    let [lease, ended] = [(); 2].map(|()| client.new_lease("a/lease", YEAR));
    let leased = ["a", "c"].iter().fold(WriteBatch::new(), |batch, place| {
        batch.put_with(&lease, format!("{place}/leased/{half}"), "leased")
    });
    let batch = leased
        .put_for(YEAR, format!("b/timed/{half}"), "timed")
        .append("b/log/", "appended")
        .put_with(&ended, "a/ended", "");
    client.write(batch).await.expect("written");
    ended.end().await.expect("ended");
}

/// Checks the expiring rows of [`ends`]. A restored or recovered copy has only those with a TTL.
pub(crate) async fn has_ends(client: &Client, is_copy: bool) {
    let version = client.snapshot_version().await.expect("a version");
    let mut expected = Vec::from(HALVES.map(|half| {
        (format!("b/timed/{half}").into(), Lifetime::Timed { ttl_ms: YEAR.as_millis() as u64 })
    }));
    let leases = client.leases().await.expect("listed");
    assert_eq!(leases.len(), if is_copy { 0 } else { HALVES.len() });
    for lease in leases {
        let status = client.lease_status(lease.id).await.expect("asked").expect("it is there");
        assert_eq!((&status.at[..], status.keys.len()), (&b"a/lease"[..], 2));
        assert!(
            Duration::from_millis(status.left_ms) > YEAR - Duration::from_secs(3600),
            "{status:?}"
        );
        expected.extend(status.keys.into_iter().map(|key| (key, Lifetime::Leased(lease.id))));
    }
    expected.sort_by(|a: &(Bytes, _), b| a.0.cmp(&b.0));
    // A copy has the time that is left.
    let in_years = |lifetime| match lifetime {
        Lifetime::Timed { ttl_ms } if is_copy => {
            Lifetime::Timed { ttl_ms: ttl_ms.next_multiple_of(YEAR.as_millis() as u64) }
        }
        other => other,
    };
    let found = client.lifetimes("", "", version).await.expect("lifetimes");
    assert_eq!(
        found.into_iter().map(|row| (row.key, in_years(row.lifetime))).collect::<Vec<_>>(),
        expected
    );
}

/// Creates a namespace that is then deleted, and one with an alias, quotas, a key and a user. Needs
/// cluster level 8.
pub(crate) async fn namespaces(client: &Client) {
    client
        .create_namespace("gone", QuotaChange::default())
        .await
        .expect("created")
        .put("k", "gone")
        .await
        .expect("put");
    let kept = client
        .create_namespace("first", QuotaChange::default().bytes(1 << 30).weight(2))
        .await
        .expect("created");
    kept.put("k", "kept").await.expect("put");
    client.add_user("tenant", None).await.expect("added");
    client
        .grant("tenant", [Right::Write.on_namespace(kept.namespace_id())])
        .await
        .expect("granted");
    let rename = NamespaceChange::Rename { name: "first".into(), to: "kept".into(), keep: true };
    for change in [rename, NamespaceChange::Delete { name: "gone".into(), now: true }] {
        client.change_namespace(change).await.expect("changed");
    }
}

/// Checks the effects of [`namespaces`].
pub(crate) async fn has_namespaces(client: &Client) {
    let all = client.namespaces().await.expect("listed").namespaces;
    let ([_, kept] | [_, kept, _]) = &all[..] else { panic!("{all:?}") };
    assert_eq!(
        (kept.name.as_str(), kept.is_called("first"), kept.quotas.bytes, kept.quotas.weight),
        ("kept", true, 1 << 30, 2)
    );
    assert_eq!(
        client.namespace_of(kept).get("k").await.expect("get").expect("it is there").value,
        "kept"
    );
    assert_eq!(
        client.users().await.expect("listed").users["tenant"].grants,
        [Right::Write.on_namespace(kept.id)]
    );
}

/// Renames the remaining namespace to the name of the deleted one, and then back. Runs after
/// [`namespaces`], and needs cluster level 11.
pub(crate) async fn successor(client: &Client) {
    for (name, to, keep) in
        [("kept", "gone", false), ("gone", "first", false), ("first", "kept", true)]
    {
        let rename = NamespaceChange::Rename { name: name.into(), to: to.into(), keep };
        client.change_namespace(rename).await.expect("renamed");
    }
}

/// Returns the namespaces that have taken over the name of another.
async fn successors(client: &Client) -> Vec<String> {
    let all = client.namespaces().await.expect("listed").namespaces;
    all.into_iter().filter(|one| one.named_at > Version::ZERO).map(|one| one.name).collect()
}

/// Creates a namespace with the name that [`successor`] has freed, to check that the store
/// remembers the name's earlier use. This changes the store.
pub(crate) async fn takes_the_freed_name(client: &Client) {
    client.create_namespace("gone", QuotaChange::default()).await.expect("created");
    assert_eq!(successors(client).await, ["kept", "gone"]);
}

/// Updates two keys that [`ends`] has written, which keep their TTL and lease. Returns the session,
/// which stores the results of the adds and one rejection. Runs in each half of the test data, and
/// needs cluster level 12.
pub(crate) async fn counters(client: &Client, half: &str) -> SessionId {
    let session = client.open_session("b").await.expect("a session").value;
    count(client, half, session).await;
    session
}

/// Sends or retries the requests of [`counters`]. After the second request, the first would no
/// longer be rejected if it were applied again.
async fn count(client: &Client, half: &str, session: SessionId) {
    let timed = format!("b/timed/{half}");
    let request = |sequence| Some(RequestId { session, sequence, acknowledged_below: 0 });
    let error = client
        .write_with(WriteBatch::new().add(timed.clone(), 1), request(1))
        .await
        .expect_err("it held text");
    assert_eq!(error.refused_add().map(|add| add.reason), Some(AddRefusal::NotANumber), "{error}");
    let puts = WriteBatch::new()
        .put_keeping_ttl(timed.clone(), "5")
        .put_keeping_ttl(format!("c/leased/{half}"), "leased");
    let batch = puts
        .add(timed, -7)
        .add(format!("c/counter/{half}"), Increment::by(3).at_least(0).at_most(3));
    let results = client.write_with(batch, request(2)).await.expect("written").value.results;
    assert_eq!([results[2].number(), results[3].number()], [Some(-2), Some(3)]);
}

/// Causes an automatic split in the remaining namespace, so that the split's reason is recorded.
/// Also disables merging, which is on in a new cluster. Leaves no rows. Runs after [`namespaces`],
/// and needs cluster level 13.
pub(crate) async fn reasons(client: &Client) {
    assert!(client.partition_settings().await.expect("read").merge);
    let change = SettingsChange::default().split_size(SplitLimit::At(1 << 20)).merge(false);
    client.change_partition_settings(change).await.expect("changed");
    let kept = client.namespace_of(&client.namespaces().await.expect("listed").namespaces[1]);
    for number in 0..12 {
        kept.put(format!("large/{number:02}"), vec![0; 100_000]).await.expect("put");
    }
    has_reasons(client).await;
    kept.delete_range("large/", "large0").await.expect("deleted");
}

/// Waits until the split from [`reasons`] is reported with its reason. The initial split keys must
/// be reported as manual.
async fn has_reasons(client: &Client) {
    let reported = async {
        loop {
            let reports = client.replica_reports().await.expect("reported");
            let all: BTreeMap<_, _> =
                reports.into_iter().flat_map(|report| report.boundaries).collect();
            if all.values().any(|reason| *reason == BoundaryReason::Size) {
                return all;
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    let all = timeout(DEADLINE, reported).await.expect("a boundary has the reason `size`");
    assert_eq!(all[&key::internal(NamespaceId::DEFAULT, b"b")], BoundaryReason::Manual);
}

/// Runs a replica check on all partitions. Each partition must have `replicas` replicas with
/// identical data. Needs cluster level 14.
pub(crate) async fn check(client: &Client, replicas: usize) {
    let mut check = client.check_replicas();
    let mut records = 0;
    while let Some(span) = check.next().await.expect("checked") {
        assert_eq!((span.replicas as usize, &span.finding), (replicas, &None), "{span:?}");
        records += span.records;
    }
    assert!(records > 0, "nothing was compared");
}

/// Waits until every replica reports that the replica check of [`check`] has completed.
async fn is_checked(client: &Client) {
    let reported = async {
        loop {
            let reports = client.replica_reports().await.expect("reported");
            assert!(reports.iter().all(|report| report.finding.is_none()), "{reports:?}");
            if !reports.is_empty() && reports.iter().all(|report| report.checked_ms.is_some()) {
                return;
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(DEADLINE, reported).await.expect("every replica has been checked");
}

/// Raises the replication factors of the cluster and of the remaining namespace above the number of
/// nodes, so that no replica moves. Then adds a node that never runs, removes it, and readmits it.
/// Returns that node's address. Needs cluster level 15.
pub(crate) async fn membership(client: &Client) -> String {
    client.set_replicas(5).await.expect("set");
    client.set_namespace_replicas("kept", Some(5)).await.expect("set");
    let addr = free_addr();
    let level = client.refresh_map().await.expect("a map").level;
    let store = StoreId([9; 16]);
    let zone = String::new();
    let cluster_name = "kontiki".to_owned();
    let joined = client
        .rpc()
        .join(Join { addr: addr.clone(), store, zone, cluster_name, former: None, level })
        .await
        .expect("joined");
    client.remove_node(joined.node, false).await.expect("removed");
    client.readmit(&addr).await.expect("readmitted");
    addr
}

/// Checks the effects of [`membership`].
async fn has_membership(client: &Client, readmitted: &str) {
    let kept = client.namespace("kept").await.expect("it exists").namespace_id();
    let factors = client.replication().await.expect("read");
    assert_eq!((factors.cluster, factors.namespaces), (5, BTreeMap::from([(kept, 5)])));
    assert_eq!(client.readmitted_addresses().await.expect("read"), [readmitted]);
}

/// Writes a row on more range conditions than lower levels allow, in its own partition and in
/// another. Runs in the second half of the test data, and needs cluster level 17.
pub(crate) async fn raised_limits(client: &Client) {
    let ranges = ["b", "c"]
        .into_iter()
        .flat_map(|place| (0..20).map(move |at| format!("{place}/range/{at:02}")));
    let batch = ranges.fold(WriteBatch::new(), |batch, start| {
        batch.if_unchanged(start.clone(), start + "z", Version::MAX)
    });
    client.write(batch.put("b/raised", "written")).await.expect("written");
}

/// Touches a key, keeps its TTL, and fails to keep that of an absent key, which a replay must not
/// create. Runs after [`counters`] in the second half of the test data, and needs cluster level 18.
pub(crate) async fn strict(client: &Client) {
    let timed = format!("b/timed/{}", HALVES[1]);
    client
        .write(WriteBatch::new().touch(timed.clone(), YEAR).touch("c/absent", YEAR))
        .await
        .expect("touched");
    client.write(WriteBatch::new().put_keeping_ttl(timed, "-2")).await.expect("written");

    let keep = || WriteBatch::new().put_keeping_ttl("c/absent", "never");
    for batch in [keep(), keep().put("b/absent", "never")] {
        assert_eq!(
            client.write(batch).await.expect_err("it has no TTL").kind(),
            ErrorKind::ConditionFailed
        );
    }
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Everything in a store.
pub(crate) async fn rows(client: &Client) -> Vec<(String, String, u64)> {
    let rows = client
        .scan(ScanOptions::all())
        .map_ok(|row| (hex(&row.key), hex(&row.value), row.version.0));
    rows.try_collect().await.expect("it can be read")
}

impl Left {
    /// Checks that the store is unchanged, and that a repeated request gets its original response
    /// and is not applied again.
    pub(crate) async fn is_in(&self, client: &Client) {
        assert_eq!(client.cluster().map(|id| id.to_string()).as_ref(), Some(&self.cluster));
        assert_eq!(rows(client).await, self.rows);

        for request in &self.requests {
            assert_eq!(request.send(client).await, request.version, "{request:?}");
        }

        for (half, session) in HALVES.into_iter().zip(&self.counted) {
            count(client, half, *session).await;
        }
        assert_eq!(rows(client).await, self.rows, "a request was applied again");

        if self.is_reshaped {
            is_reshaped(client).await;
        }
        if self.has_reasons {
            has_reasons(client).await;
        }
        if self.is_checked {
            is_checked(client).await;
        }

        if let Some(readmitted) = &self.readmitted {
            has_membership(client, readmitted).await;
        }
        if self.has_ends {
            has_ends(client, false).await;
        }
        if self.has_namespaces {
            has_namespaces(client).await;
        }

        if self.has_successor {
            assert_eq!(successors(client).await, ["kept"]);
        }
        if self.has_pinned {
            super::pinned::is_in(client, false).await;
        }

        if self.has_logins {
            super::pinned::has_logins(client).await;
        }
        if self.has_revoked {
            assert_eq!(client.rpc().revoked_node_keys().await.expect("listed"), revoked());
        }
    }

    /// Returns what a restored or recovered copy must hold: keys and values, without versions and
    /// without leased keys.
    pub(crate) fn pairs(&self) -> Vec<(String, String)> {
        self.rows
            .iter()
            .filter(|(_, value, _)| *value != hex(b"leased"))
            .map(|(key, value, _)| (key.clone(), value.clone()))
            .collect()
    }
}
