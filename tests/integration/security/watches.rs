//! Watches and leases show only what their caller may read, and only while the caller has that
//! permission.

use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kontiki::access::Right;
use kontiki::{ErrorKind, WatchOptions, WriteBatch};
use kontiki_proto::v1;
use kontiki_proto::v1::watch_client::WatchClient;
use kontiki_tests::processes::DEADLINE;
use tokio::time::timeout;
use tonic::Code;

use super::{Closed, channel, with_token};

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_ends_the_watches_of_its_user_and_no_equal_one() {
    let cluster = Closed::start(2, |node| node.replicas(1)).await;
    let grants = [Right::Read.on_prefix("b/")];
    let ann = cluster.user("ann", &grants).await;
    let bob = cluster.user("bob", &grants).await;
    let clients = [
        cluster.client(&ann).await,
        cluster.nodes[0].client().acting_as("ann"),
        cluster.client(&bob).await,
    ];
    let mut watches = Vec::from(clients.map(|client| client.watch(WatchOptions::prefix("b/"))));
    for watch in &mut watches {
        assert!(watch.try_any(async |update| update.age.is_some()).await.unwrap());
    }
    let mut plain = Vec::new();
    for token in [&ann, &bob] {
        let create = v1::watch_request::Request::Create(v1::CreateWatch {
            prefix: "b/".into(),
            ..Default::default()
        });
        let requests =
            stream::iter([v1::WatchRequest { id: 1, request: Some(create), stamp_ms: 0 }]);
        let mut node = WatchClient::new(channel(&cluster.nodes[0], &with_token(token)));
        let mut responses = node.stream(requests).await.unwrap().into_inner();
        assert!(
            (&mut responses).try_any(async |response| response.age_ms.is_some()).await.unwrap()
        );
        plain.push(responses);
    }

    assert_eq!(cluster.root.revoke("ann", grants).await.unwrap().unconfirmed, []);
    cluster.root.write(WriteBatch::new().put("b/a", "secret").put("b/z", "secret")).await.unwrap();
    let mut ends = Vec::new();
    for watch in watches {
        let told = timeout(DEADLINE, watch.try_any(async |update| !update.events.is_empty()))
            .await
            .unwrap();
        ends.push(told.map_err(|error| error.kind()));
    }
    assert_eq!(ends, [Err(ErrorKind::Denied), Err(ErrorKind::Denied), Ok(true)]);
    for (responses, expected) in plain.into_iter().zip([Code::PermissionDenied, Code::Ok]) {
        let mut news = responses.try_filter(|next| {
            std::future::ready(next.failure.is_some() || !next.events.is_empty())
        });
        let next = timeout(DEADLINE, news.next()).await.unwrap().unwrap();
        let code = next.map_or_else(
            |status| status.code(),
            |next| next.failure.map_or(Code::Ok, |failure| failure.code.into()),
        );
        assert_eq!(code, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_and_their_keys_are_listed_for_those_who_may_read_them() {
    let cluster = Closed::start(2, |node| node.replicas(1)).await;
    let token = cluster.user("ann", &[Right::Read.on_prefix("b/")]).await;
    let [open, closed] =
        ["b/1", "a"].map(|at| cluster.root.new_lease(at, Duration::from_secs(600)));
    let batch = ["a/hidden", "b/a", "b/z", "z/hidden"]
        .into_iter()
        .fold(WriteBatch::new(), |batch, key| batch.put_with(&open, key, ""));
    cluster.root.write(batch.put_with(&closed, "b/y", "")).await.unwrap();
    assert_eq!(cluster.root.leases().await.unwrap().len(), 2);
    for ann in [
        cluster.client(&token).await,
        cluster.nodes[0].client().acting_as("ann"),
        cluster.nodes[1].client().acting_as("ann"),
    ] {
        assert_eq!(
            ann.leases().await.unwrap().iter().map(|lease| lease.id).collect::<Vec<_>>(),
            [open.id()]
        );
        assert_eq!(ann.lease_status(open.id()).await.unwrap().unwrap().keys, ["b/a", "b/z"]);
        assert_eq!(ann.lease_status(closed.id()).await.unwrap(), None);
        assert_eq!(
            ann.end_lease(open.id(), open.at()).await.unwrap_err().kind(),
            ErrorKind::Denied
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_number_of_a_lease_gives_no_right_on_it() {
    let cluster = Closed::start(1, |node| node).await;
    let ann = cluster.client(&cluster.user("ann", &[Right::Write.on_prefix("b/")]).await).await;
    let lease = cluster.root.new_lease("a", Duration::from_secs(600));
    cluster
        .root
        .write(WriteBatch::new().put_with(&lease, "a", "").put_with(&lease, "z", ""))
        .await
        .unwrap();
    // Try to revoke the lease by naming a key that `ann` may write as its home key, which
    // determines the lease's partition and permissions. `b/a` is in the lease's own partition, and
    // `b/z` is in the partition of the leased key `z`.
    for at in ["b/a", "b/z"] {
        assert!(!ann.end_lease(lease.id(), at).await.unwrap_or(false));
    }
    assert_eq!(cluster.root.lease_status(lease.id()).await.unwrap().unwrap().keys, ["a", "z"]);
}
