//! Tests what each read level guarantees, and the error that it returns when it cannot meet that
//! guarantee.

use std::time::Duration;

use kontiki_client::ScanOptions;
use kontiki_types::{Bytes, ErrorKind, ReadLevel, Token, Version};
use tokio::time::sleep;

use super::case::{Case, refused};
use super::setups::with_every_client;

with_every_client!(linearizable, at_least, bounded_stale, snapshot, clocks);

/// A linearizable read sees every write acknowledged before.
async fn linearizable(case: &Case) {
    for number in 0..30 {
        let version = case.put("a/linear", number.to_string()).await;
        let seen =
            case.client.get_with(case.key("a/linear"), ReadLevel::Linearizable).await.expect("get");
        let row = seen.value.expect("it was put");
        assert_eq!(
            (row.value, row.version, seen.age_ms),
            (Bytes::from(number.to_string()), version, 0)
        );
        assert!(seen.token.at(case.partition("a/linear")) >= version);
    }
}

/// A read with the read token of a write sees that write, whichever replica responds.
async fn at_least(case: &Case) {
    for number in 0..30 {
        let version = case.put("i/token", number.to_string()).await;
        let mut token = Token::default();
        token.observe(case.partition("i/token"), version);
        let seen = case
            .client
            .get_with(case.key("i/token"), ReadLevel::AtLeast(token))
            .await
            .expect("get");
        let row = seen.value.expect("it was put");
        assert!(row.version >= version, "{} is older than {version}", row.version);
        let own = ReadLevel::AtLeast(case.client.token());
        let rows = case.client.batch_get([case.key("i/token")], own).await.expect("batch get");
        assert_eq!(
            rows[0].as_ref().map(|row| row.value.clone()),
            Some(Bytes::from(number.to_string()))
        );
    }
    // No replica ever reaches a version that was never written, so the read waits until the
    // caller's timeout.
    let mut future = Token::default();
    future.observe(case.partition("i/token"), Version(u64::MAX - 1));
    let client = case.client.with_timeout(Duration::from_millis(600));
    let waited = client.get_with(case.key("i/token"), ReadLevel::AtLeast(future)).await;
    refused(waited, ErrorKind::Unavailable, "unavailable: no answer within 600ms*");
}

/// A bounded-staleness read reports a staleness within the bound, and sees every write that was
/// acknowledged longer ago than the reported staleness.
async fn bounded_stale(case: &Case) {
    let first = case.put("q/stale", "1").await;
    let level = || ReadLevel::BoundedStale { age_ms_max: 30_000 };

    // Every replica soon has the write. A read with the read token waits until its replica has the
    // write.
    case.client
        .get_with(case.key("q/stale"), ReadLevel::AtLeast(case.client.token()))
        .await
        .expect("get");
    for _ in 0..20 {
        let seen = case.client.get_with(case.key("q/stale"), level()).await.expect("get");
        assert!(seen.age_ms <= 30_000, "{} ms old", seen.age_ms);
        if let Some(row) = seen.value {
            assert_eq!((row.value.as_ref(), row.version), (&b"1"[..], first));
        }
    }

    let names = case.names(case.starting("q/stale").level(level())).await;
    assert!(names.len() <= 1, "{names:?}");

    let bound = Duration::from_millis(250);
    for number in 0..12 {
        let written = case.put("q/bound", number.to_string()).await;
        sleep(bound).await;
        let young = ReadLevel::BoundedStale { age_ms_max: bound.as_millis() as u64 };
        let seen = case.client.get_with(case.key("q/bound"), young).await.expect("get");
        assert!(seen.age_ms <= 250, "{} ms old", seen.age_ms);
        let version = seen.value.map(|row| row.version);
        assert!(
            version >= Some(written),
            "{version:?} is older than {written}, which was acknowledged {bound:?} before"
        );
    }
}

/// A snapshot is the state at its version, for every kind of read, whatever was written since.
async fn snapshot(case: &Case) {
    let key = case.key("a/snap");
    let first = case.put("a/snap", "1").await;
    let second = case.put("a/snap", "2").await;
    let deleted = case.client.delete(key.clone()).await.expect("delete").version;
    let third = case.put("a/snap", "3").await;
    let before = Version(first.0 - 1);
    for (at, value) in [
        (before, None),
        (first, Some("1")),
        (second, Some("2")),
        (deleted, None),
        (third, Some("3")),
    ] {
        let seen = case.client.get_with(key.clone(), ReadLevel::Snapshot(at)).await.expect("get");
        let found = seen.value.map(|row| String::from_utf8_lossy(&row.value).into_owned());
        assert_eq!(found.as_deref(), value, "at {at}");
        let rows = case.rows(ScanOptions::prefix(key.clone()).level(ReadLevel::Snapshot(at))).await;
        assert_eq!(
            rows.first().map(|row| row.value.clone()),
            value.map(Bytes::from),
            "scan at {at}"
        );
    }
    let future =
        case.client.get_with(key.clone(), ReadLevel::Snapshot(Version(u64::MAX - 7))).await;
    let sentence = "version 18446744073709551608 lies in the future: the newest is *; read at a \
                    version from an earlier reply";
    refused(future, ErrorKind::Version, sentence);
}

/// A client can advance a partition's clock to a version, after which reads at that version can no
/// longer change.
async fn clocks(case: &Case) {
    let key = case.key("a/clock");
    let now =
        case.client.rpc().clock(key.clone(), ReadLevel::Linearizable).await.expect("clock").value;
    let ahead = Version::from_ms(now.ms() + 5);
    let moved = case.client.rpc().advance_clock(key.clone(), ahead).await.expect("advance");
    assert!(moved.value >= ahead);
    assert!(case.put("a/clock", "x").await > ahead, "a write is newer than a clock that was moved");
    assert_eq!(
        case.client.get_with(key.clone(), ReadLevel::Snapshot(ahead)).await.expect("get").value,
        None
    );
    let year = Version::from_ms(now.ms() + 365 * 24 * 3600 * 1000);
    let refusal = case.client.rpc().advance_clock(key, year).await;
    refused(
        refusal,
        ErrorKind::Version,
        "version * lies in the future: the newest is *; read at a version from an earlier reply",
    );
}
