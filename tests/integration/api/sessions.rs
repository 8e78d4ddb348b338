//! Tests exactly-once writes with caller-supplied request ids. A retry gets the first response, a
//! request that is too old is refused, and two clients that share a session get an error.

use futures::StreamExt as _;
use kontiki_client::WriteBatch;
use kontiki_types::{ErrorKind, Reject, RequestId, SessionId, Version};

use super::case::{Case, refused};
use super::setups::with_every_client;

with_every_client!(retries, everywhere, too_old, window, shared);

fn request(session: SessionId, sequence: u64, acknowledged_below: u64) -> Option<RequestId> {
    Some(RequestId { session, sequence, acknowledged_below })
}

async fn session(case: &Case, name: &str) -> SessionId {
    let session = case.client.open_session(case.key(name)).await.expect("a session").value;
    assert_eq!(session.partition, case.partition(name));
    session
}

/// A repeated request is applied once, whatever its response was, even if other clients wrote
/// meanwhile.
async fn retries(case: &Case) {
    let key = case.key("a/once");
    let session = session(case, "a/once").await;
    let put = |value: &'static str| WriteBatch::new().put(key.clone(), value);
    let first =
        case.client.write_with(put("first"), request(session, 1, 0)).await.expect("write").value;
    let other = case.put("a/once", "other").await;
    for _ in 0..3 {
        let again = case
            .client
            .write_with(put("first"), request(session, 1, 0))
            .await
            .expect("the first answer")
            .value;
        assert_eq!(again, first);
    }
    let row = case.client.get(key.clone()).await.expect("get").expect("it was put");
    assert_eq!(
        (row.value.as_ref(), row.version),
        (&b"other"[..], other),
        "the retry changed nothing"
    );

    // A rejection is stored like any other response, so a retry does not succeed even if the
    // condition holds by then.
    let absent = || WriteBatch::new().if_absent(key.clone()).put(key.clone(), "second");
    let sentence = format!(
        "condition 0 on key `{key}` failed: the key has version {other}; read it again and decide \
         again"
    );
    refused(
        case.client.write_with(absent(), request(session, 2, 0)).await,
        ErrorKind::ConditionFailed,
        &sentence,
    );
    case.client.delete(key.clone()).await.expect("delete");
    refused(
        case.client.write_with(absent(), request(session, 2, 0)).await,
        ErrorKind::ConditionFailed,
        &sentence,
    );
    assert_eq!(case.get("a/once").await, None);
    case.client.write_with(absent(), request(session, 3, 0)).await.expect("another request");

    let delete = || {
        WriteBatch::new().delete(key.clone()).delete_range(case.key("a/once/"), case.key("a/once0"))
    };
    let gone =
        case.client.write_with(delete(), request(session, 4, 0)).await.expect("delete").value;
    let again = case
        .client
        .write_with(delete(), request(session, 4, 0))
        .await
        .expect("the first answer")
        .value;
    assert_eq!(gone, again, "it existed, also for the retry");
}

/// A session is also valid in the partitions that did not open it.
async fn everywhere(case: &Case) {
    let session = session(case, "q/everywhere").await;
    for (sequence, name) in (1..).zip(["a/everywhere", "i/everywhere", "q/everywhere"]) {
        let put = || {
            case.client.write_with(
                WriteBatch::new().put(case.key(name), "first"),
                request(session, sequence, sequence),
            )
        };
        let first = put().await.expect("write").value;
        assert_eq!(put().await.expect("the first answer").value, first);
        case.client.delete(case.key(name)).await.expect("delete");
    }
}

/// A request id that is too old, or belongs to a session that was never opened, is refused and not
/// applied.
async fn too_old(case: &Case) {
    let key = case.key("i/old");
    let own = session(case, "i/old").await;
    let put = |value: &'static str| WriteBatch::new().put(key.clone(), value);
    let expired = |session: SessionId, sequence: u64| {
        format!(
            "session {session} or its request {sequence} is older than the store remembers: \
             whether it was applied is no longer known; open a new session, read, and decide again"
        )
    };
    case.client.write_with(put("1"), request(own, 1, 0)).await.expect("write");
    let second = case.client.write_with(put("2"), request(own, 2, 2)).await.expect("write").value;
    // The client has acknowledged the responses to all sequence numbers below 2.
    let error = refused(
        case.client.write_with(put("1"), request(own, 1, 0)).await,
        ErrorKind::Session,
        &expired(own, 1),
    );
    assert!(
        matches!(error.reject(), Some(Reject::SessionExpired { sequence: 1, .. })),
        "{error:?}"
    );
    let again =
        case.client.write_with(put("2"), request(own, 2, 2)).await.expect("the first answer").value;
    assert_eq!(again, second);

    let nobody = SessionId { partition: case.partition("i/old"), opened: Version(12345) };
    refused(
        case.client.write_with(put("3"), request(nobody, 1, 0)).await,
        ErrorKind::Session,
        &expired(nobody, 1),
    );
    assert_eq!(case.get("i/old").await.as_deref(), Some("2"));

    for (sequence, below) in [(0, 0), (3, 4)] {
        let sentence = format!(
            "invalid request: request number {sequence} with acknowledged_below {below}: numbers \
             start at 1, and acknowledged_below is at most the number"
        );
        refused(
            case.client.write_with(put("3"), request(own, sequence, below)).await,
            ErrorKind::Invalid,
            &sentence,
        );
    }
}

/// With more unacknowledged responses than a session stores, the oldest are dropped, and retries of
/// their requests are rejected rather than applied.
async fn window(case: &Case) {
    let key = case.key("q/window");
    let session = session(case, "q/window").await;
    let write = |sequence: u64| {
        let batch = WriteBatch::new().put(key.clone(), sequence.to_string());
        case.client.write_with(batch, request(session, sequence, 0))
    };
    // Keep fewer writes in flight than the number of responses that a session stores, so that no
    // write becomes too old before it is applied.
    let mut writes = futures::stream::iter((1..=1100).map(write)).buffered(64);
    while let Some(result) = writes.next().await {
        result.expect("write");
    }
    let before = case.get("q/window").await;
    let sentence = format!(
        "session {session} or its request 1 is older than the store remembers: *; open a new \
         session, read, and decide again"
    );
    refused(write(1).await, ErrorKind::Session, &sentence);
    write(1100).await.expect("the newest is remembered");
    assert_eq!(case.get("q/window").await, before, "neither was applied again");
}

/// If two clients in one session use the same sequence number for different requests, the second
/// gets an error and writes nothing.
async fn shared(case: &Case) {
    let key = case.key("a/shared");
    let session = session(case, "a/shared").await;
    let put = |value: &'static str| WriteBatch::new().put(key.clone(), value);
    case.client.write_with(put("mine"), request(session, 7, 0)).await.expect("write");
    let sentence = format!(
        "session {session} has used number 7 for a different request: two clients share one \
         session; give each client a session of its own"
    );
    let error = refused(
        case.client.write_with(put("yours"), request(session, 7, 0)).await,
        ErrorKind::Session,
        &sentence,
    );
    assert!(
        matches!(error.reject(), Some(Reject::SessionConflict { sequence: 7, .. })),
        "{error:?}"
    );
    let more = put("mine").if_exists(key.clone());
    refused(
        case.client.write_with(more, request(session, 7, 0)).await,
        ErrorKind::Session,
        &sentence,
    );
    assert_eq!(case.get("a/shared").await.as_deref(), Some("mine"));
}
