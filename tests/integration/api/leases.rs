//! Tests keys with a TTL, leases and appends through every kind of client. `lease_faults` tests the
//! time bounds.

use std::time::Duration;

use kontiki::{
    Branch, Bytes, Client, ErrorKind, LeaseId, Lifetime, OpResult, ReadLevel, RequestId,
    WriteBatch, limits,
};
use kontiki_tests::processes::DEADLINE;
use tokio::time::{Instant, timeout};

use super::case::{Case, refused};
use super::setups::with_streaming_clients;
use super::watches::{Reader, told};

const SHORT: Duration = Duration::from_secs(1);
const LONG: Duration = Duration::from_secs(600);

with_streaming_clients!(
    timed_keys(case),
    ended_by_a_call(case, other),
    ended_by_silence(case),
    granted_by_the_first_write(case),
    appends(case),
    bad_input(case)
);

impl Case {
    /// Scans at a version, and returns the TTL or lease of the expiring rows at that version.
    async fn lifetimes(&self, version: kontiki::Version) -> Vec<(Bytes, Lifetime)> {
        self.rows(self.starting("").level(ReadLevel::Snapshot(version))).await;
        let rows =
            self.client.lifetimes(self.prefix, self.key("~"), version).await.expect("lifetimes");
        rows.into_iter().map(|row| (row.key, row.lifetime)).collect()
    }

    async fn write(&self, batch: WriteBatch) -> kontiki::Version {
        self.client.write(batch).await.expect("write").version
    }
}

async fn timed_keys(case: &Case) {
    let mut reader =
        Reader::begin(&case.client, case.everything().with_previous().without_puts()).await;
    let timed = |ttl, name| WriteBatch::new().put_for(ttl, case.key(name), "timed");
    // Overwriting a key replaces its expiry.
    let first = case
        .write(timed(LONG, "a/kept").and(timed(LONG, "k/later")).and(timed(LONG, "q/ends")))
        .await;
    case.write(
        timed(SHORT, "a/kept")
            .put(case.key("a/kept"), "for ever")
            .and(timed(SHORT, "k/later"))
            .and(timed(LONG, "k/later")),
    )
    .await;
    let sent = Instant::now();
    let version = case.write(timed(SHORT, "q/ends").if_value(case.key("q/ends"), "timed")).await;
    let events = reader.take(1).await;
    assert!(sent.elapsed() >= SHORT, "it has ended after {:?}", sent.elapsed());
    assert_eq!(
        events[0].previous.as_ref().map(|row| (&row.value[..], row.version)),
        Some((&b"timed"[..], version))
    );
    assert_eq!(told(case.prefix, [events, reader.caught_up().await].concat()), ["q/ends expired"]);
    let rows = case.rows(case.starting("")).await;
    assert_eq!(rows.iter().map(|row| &row.value).collect::<Vec<_>>(), ["for ever", "timed"]);
    let then =
        case.client.get_with(case.key("q/ends"), ReadLevel::Snapshot(version)).await.expect("get");
    assert_eq!(then.value.map(|row| row.value), Some("timed".into()));

    let long = |name| (Bytes::from(case.key(name)), Lifetime::Timed { ttl_ms: 600_000 });
    assert_eq!(case.lifetimes(first).await, ["a/kept", "k/later", "q/ends"].map(long));
    assert_eq!(
        case.lifetimes(case.client.snapshot_version().await.expect("a version")).await,
        [long("k/later")]
    );

    // A plain put leaves the deadline of `a/kept` readable, and `q/ends` has expired. A later,
    // shorter TTL must not count.
    let left = || case.client.lifetimes(case.prefix, case.key("~"), first);
    let rows = left().await.expect("lifetimes");
    let is_running =
        |left_ms: Option<u64>| left_ms.is_some_and(|ms| (500_000..600_000).contains(&ms));
    assert!(
        is_running(rows[0].left_ms) && is_running(rows[1].left_ms) && rows[2].left_ms == Some(0),
        "{rows:?}"
    );
    case.write(timed(LONG / 2, "a/kept")).await;
    assert_eq!(left().await.expect("lifetimes")[0].left_ms, None);
}

/// Revoking a lease deletes its keys in all partitions, except those that were overwritten without
/// the lease.
async fn ended_by_a_call(case: &Case, other: &Client) {
    let lease = case.client.lease(case.key("k/lease"), LONG).await.expect("granted");
    let heir = case.client.lease(case.key("k/heir"), LONG).await.expect("granted");
    assert_eq!(case.get("k/lease").await, None, "the key at which it lies is not touched");
    let names = ["a/1", "a/plain", "k/1", "k/2", "k/deleted", "k/moved", "k/plain", "q/1"];
    let version = case
        .write(
            names
                .iter()
                .fold(WriteBatch::new(), |batch, name| batch.put_with(&lease, case.key(name), "v")),
        )
        .await;
    let lifetimes = case.lifetimes(version).await;
    assert_eq!(
        lifetimes,
        names.map(|name| (Bytes::from(case.key(name)), Lifetime::Leased(lease.id())))
    );
    case.put("a/plain", "v").await;
    case.put("k/plain", "v").await;
    case.write(WriteBatch::new().delete(case.key("k/deleted")).put_with(
        &heir,
        case.key("k/moved"),
        "v",
    ))
    .await;

    let status = other.lease_status(lease.id()).await.expect("asked").expect("it is there");
    assert_eq!((&status.at, status.ttl_ms, status.key_count), (&lease.at(), 600_000, 4));
    assert_eq!(status.keys, ["a/1", "k/1", "k/2", "q/1"].map(|name| case.key(name)));
    assert!((500_000..=600_000).contains(&status.left_ms), "{status:?}");
    let listed = other.leases().await.expect("listed");
    assert_eq!(
        listed.iter().find(|listed| listed.id == lease.id()).map(|listed| listed.key_count),
        Some(4)
    );

    let mut reader = Reader::begin(&case.client, case.everything()).await;
    assert!(other.end_lease(lease.id(), lease.at()).await.expect("ended"));
    assert_eq!(
        case.names(case.starting("k/")).await,
        ["k/moved", "k/plain"],
        "its own partition does not wait"
    );
    let events = [reader.take(4).await, reader.caught_up().await].concat();
    assert_eq!(
        told(case.prefix, events),
        ["a/1 expired", "k/1 expired", "k/2 expired", "q/1 expired"]
    );
    assert!(!other.end_lease(lease.id(), lease.at()).await.expect("it is so"));
    assert_eq!(other.lease_status(lease.id()).await.expect("asked"), None);

    let late = case
        .client
        .write(WriteBatch::new().put(case.key("a/beside"), "v").put_with(
            &lease,
            case.key("k/late"),
            "v",
        ))
        .await;
    refused(
        late,
        ErrorKind::LeaseEnded,
        "the lease at `*k/lease` has expired or was revoked; grant a new one, and put its keys \
         again",
    );
    heir.end().await.expect("ended");
    assert!(heir.has_ended() && heir.is_in_doubt());
    assert_eq!(case.names(case.starting("")).await, ["a/plain", "k/plain"]);
}

async fn ended_by_silence(case: &Case) {
    let mut reader = Reader::begin(&case.client, case.everything().without_puts()).await;
    let lease = case.client.new_lease(case.key("k"), SHORT * 2);
    let sent = Instant::now();
    case.write(
        ["k/1", "k/2", "q/1"]
            .iter()
            .fold(WriteBatch::new(), |batch, name| batch.put_with(&lease, case.key(name), "v")),
    )
    .await;
    drop(lease);
    let mut events = reader.take(3).await;
    assert!(sent.elapsed() >= SHORT * 2, "it has ended after {:?}", sent.elapsed());
    events.sort_by(|a, b| a.key.cmp(&b.key));
    assert_eq!(events[0].version, events[1].version, "the keys of one partition end together");
    assert_eq!(told(case.prefix, events), ["k/1 expired", "k/2 expired", "q/1 expired"]);
}

/// A failed write grants no lease. The else branch of a conditional write grants one, just as its
/// then branch does.
async fn granted_by_the_first_write(case: &Case) {
    let lease = case.client.new_lease(case.key("a"), SHORT * 6);
    let leased = |name| WriteBatch::new().put_with(&lease, case.key(name), "v");
    refused(
        case.client.write(leased("q/1").if_exists(case.key("k"))).await,
        ErrorKind::ConditionFailed,
        "condition 0 *",
    );
    assert_eq!(case.client.lease_status(lease.id()).await.expect("asked"), None);
    let (branch, reply) = case
        .client
        .write_or_else(leased("q/1").if_exists(case.key("k")), leased("a/2"))
        .await
        .expect("written");
    assert_eq!((branch, reply.results), (Branch::Else, vec![OpResult::Put]));
    assert_eq!(case.names(case.starting("")).await, ["a/2"]);
    assert!(case.client.end_lease(lease.id(), lease.at()).await.expect("ended"));
    timeout(DEADLINE, lease.ended()).await.expect("its holder hears of it with the next renewal");
}

async fn appends(case: &Case) {
    let near = case.key("a/log/");
    let far = case.key("q/log/");
    let appending = (0..20).map(async |number: u8| {
        let version = case.write(WriteBatch::new().append(&near, vec![number])).await;
        (WriteBatch::appended(&near, version, 0), Bytes::from(vec![number]))
    });
    let mut expected = futures::future::join_all(appending).await;
    expected.sort();
    let rows = async |prefix| {
        case.rows(case.starting(prefix))
            .await
            .into_iter()
            .map(|row| (row.key, row.value))
            .collect::<Vec<_>>()
    };
    assert_eq!(rows("a/log/").await, expected);

    // In a write across partitions, an appended key contains the operation's index in the whole
    // batch, and a retry creates no second key.
    let lease = case.client.new_lease(case.key("k"), LONG);
    let session = case.client.open_session(case.key("a")).await.expect("a session").value;
    let request = Some(RequestId { session, sequence: 1, acknowledged_below: 0 });
    let batch =
        WriteBatch::new().append(&far, "first").put(case.key("a"), "v").append(&far, "second");
    let version =
        case.client.write_with(batch.clone(), request).await.expect("written").value.version;
    assert_eq!(
        case.client.write_with(batch, request).await.expect("answered again").value.version,
        version
    );
    let leased = case.write(WriteBatch::new().append_with(&lease, &far, "leased")).await;
    let expected = [(version, 0, "first"), (version, 2, "second"), (leased, 0, "leased")];
    assert_eq!(
        rows("q/log/").await,
        expected.map(|(version, index, value)| (
            WriteBatch::appended(&far, version, index),
            value.into()
        ))
    );
    let mut reader = Reader::begin(&case.client, case.everything()).await;
    lease.end().await.expect("ended");
    assert_eq!(reader.take(1).await[0].key, WriteBatch::appended(&far, leased, 0));
}

async fn bad_input(case: &Case) {
    let client = &case.client;
    let key = case.key("k");
    for (ttl, ms) in
        [(Duration::ZERO, 0), (Duration::from_millis(499), 499), (Duration::MAX, u64::MAX)]
    {
        let sentence =
            format!("invalid request: the TTL is {ms} ms; give one from 500 ms to 366 days");
        refused(
            client.write(WriteBatch::new().put_for(ttl, key.clone(), "v")).await,
            ErrorKind::Invalid,
            &sentence,
        );
        refused(client.lease(key.clone(), ttl).await, ErrorKind::Invalid, &sentence);
    }
    refused(client.lease("", LONG).await, ErrorKind::Invalid, "*empty*");
    refused(
        client.write(WriteBatch::new().append("", "v")).await,
        ErrorKind::Invalid,
        "*the prefix of an append is empty*",
    );
    refused(
        client.write(WriteBatch::new().append(vec![b'k'; limits::KEY_BYTES_MAX - 9], "v")).await,
        ErrorKind::Invalid,
        "*16385*",
    );
    assert!(!client.end_lease(LeaseId(7), key.clone()).await.expect("there is none"));

    let lease = client.lease(key, LONG).await.expect("granted");
    let put = |batch: WriteBatch, at: usize| {
        batch.put_with(&lease, case.key(&format!("k/full/{at}")), "")
    };
    case.write((0..limits::LEASE_KEYS_MAX).fold(WriteBatch::new(), put)).await;
    refused(
        client.write(put(WriteBatch::new(), limits::LEASE_KEYS_MAX)).await,
        ErrorKind::Invalid,
        "*4096*",
    );
    case.write(put(WriteBatch::new(), 0)).await;
    lease.end().await.expect("ended");
    assert_eq!(case.names(case.starting("k/full/")).await, [""; 0]);
}
