//! Running a replica check requires the permission `admin`, because a check can stop a replica and
//! its findings reveal keys.

use kontiki::ErrorKind;
use kontiki::access::Right;
use kontiki_tests::processes::DEADLINE;

use super::Closed;

#[tokio::test(flavor = "multi_thread")]
async fn only_an_administrator_checks_replicas() {
    let cluster = Closed::start(3, |node| node).await;
    let observer = cluster
        .user("observer", &[Right::Read, Right::Write, Right::Observe].map(Right::everywhere))
        .await;
    let admin = cluster.user("admin", &[Right::Admin.everywhere()]).await;
    // Try the embedded client of every node, because the client on the leader's node calls the
    // leader without a connection.
    let embedded =
        |name: &'static str| cluster.nodes.iter().map(move |node| node.client().acting_as(name));
    for (number, client) in
        embedded("observer").chain([cluster.client(&observer).await]).enumerate()
    {
        let error = client.with_timeout(DEADLINE).check_replicas().next().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Denied, "client {number}: {error}");
    }
    for (number, client) in embedded("admin").chain([cluster.client(&admin).await]).enumerate() {
        let span = client.with_timeout(DEADLINE).check_replicas().next().await.unwrap().unwrap();
        assert!(
            span.replicas == 3 && span.records > 0 && span.finding.is_none(),
            "client {number}: {span:?}"
        );
    }
}
