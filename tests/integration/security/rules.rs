//! Tests changes to the access rules, and how nodes apply them over time.

use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use kontiki::access::{AccessChange, Mode, Right};
use kontiki::admin::{NamespaceId, PartitionId, key};
use kontiki::error::CallError;
use kontiki::{Client, ErrorKind, Node, NodeId, ReadLevel, ScanOptions, Token, UserToken, Version};
use kontiki_client::rpc::request::ChangeAccess;
use kontiki_client::rpc::{Endpoint as _, EndpointExt as _};
use kontiki_tests::processes::DEADLINE;
use kontiki_types::Read;
use kontiki_types::command::Route;
use tokio::time::Instant;

use super::{Closed, remote, until};

/// Reads `z` from one node's replica.
async fn read_at(
    cluster: &Closed,
    node: &Node,
    token: Option<&UserToken>,
    level: ReadLevel,
) -> Result<(), CallError> {
    let map = cluster.root.map();
    let key = key::internal(NamespaceId::DEFAULT, b"z");
    let route =
        map.lookup(&key).map(|home| Route { partition: home.id, epoch: home.epoch }).unwrap();
    remote(node, token).read(route, level, Read::Get { keys: vec![key] }, DEADLINE).await.map(drop)
}

fn any_age() -> ReadLevel {
    ReadLevel::AtLeast(Token::default())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_reaches_a_node_without_the_system_partition_by_itself_and_a_late_retry_does_not_undo_it()
 {
    let cluster = Closed::start(2, |node| node.replicas(1)).await;
    let leader = cluster.nodes[0].endpoint();
    let other = &cluster.nodes[1];
    let user = "ann".to_owned();
    let grants = vec![Right::Read.everywhere()];
    let token = cluster.user(&user, &grants).await;
    let granted = cluster.root.users().await.unwrap().version;
    read_at(&cluster, other, Some(&token), any_age()).await.unwrap();

    leader
        .send(
            ChangeAccess {
                change: AccessChange::Revoke { user: user.clone(), grants: grants.clone() },
                after: granted,
            },
            DEADLINE,
        )
        .await
        .unwrap();
    let since = Instant::now();
    until("the revocation holds", async || {
        read_at(&cluster, other, Some(&token), any_age()).await.is_err()
    })
    .await;
    assert!(since.elapsed() < Duration::from_secs(2), "{:?}", since.elapsed());

    assert_eq!(
        leader
            .send(
                ChangeAccess { change: AccessChange::Grant { user, grants }, after: granted - 1 },
                DEADLINE
            )
            .await
            .unwrap(),
        granted
    );
    assert_eq!(cluster.root.users().await.unwrap().users["ann"].grants, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_read_does_not_return_what_is_written_after_the_revocation() {
    let cluster = Closed::start(1, |node| node).await;
    cluster.user("ann", &[Right::Read.everywhere()]).await;
    let mut next = Token::default();
    next.observe(PartitionId(3), Version(cluster.root.put("z", "old").await.unwrap().0 + 1));
    let ann = cluster.nodes[0].client().acting_as("ann");
    ann.get("z").await.unwrap();
    let mut read = Box::pin(ann.get_with("z", ReadLevel::AtLeast(next)));
    assert!(futures::poll!(&mut read).is_pending());
    cluster.root.revoke("ann", [Right::Read.everywhere()]).await.unwrap();
    cluster.root.put("z", "new").await.unwrap();
    assert_eq!(read.await.unwrap_err().message(), "ann may not read `z`: it lacks read there");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_restarts_without_contact_keeps_its_rules() {
    let cluster = Closed::start(2, |node| node.replicas(1)).await;
    let token = cluster.user("ann", &[Right::Read.everywhere()]).await;
    for node in &cluster.nodes {
        node.stop().await;
    }
    let builder = cluster.builders[1].clone();
    let alone = builder.clone().start().await.unwrap();
    assert!(matches!(read_at(&cluster, &alone, None, any_age()).await, Err(CallError::Denied(_))));
    read_at(&cluster, &alone, Some(&token), any_age()).await.unwrap();
    alone.stop().await;

    let strict = builder.clone().rules_max_age(Duration::from_secs(5)).start().await.unwrap();
    let refusal = read_at(&cluster, &strict, Some(&token), any_age()).await.unwrap_err();
    assert!(
        refusal.to_string().contains("has not confirmed its rules within rules_max_age"),
        "{refusal}"
    );
    let _leader = cluster.builders[0].clone().start().await.unwrap();
    until("it has contact", async || {
        read_at(&cluster, &strict, Some(&token), any_age()).await.is_ok()
    })
    .await;
    strict.stop().await;

    let without_secret =
        Node::builder(&builder.options().data_dir).listen(&builder.options().listen);
    assert!(
        without_secret.start().await.unwrap_err().message().contains("belongs to a closed cluster")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_deletes_no_part_of_a_forbidden_range_and_moves_no_clock_far() {
    let cluster = Closed::start(2, |node| node.replicas(1)).await;
    let ann = cluster.client(&cluster.user("ann", &[Right::Admin.on_prefix("b/")]).await).await;
    let now = ann.put("b/1", "").await.unwrap();
    let refusal = ann.delete_from("b/").await.unwrap_err();
    assert_eq!(
        refusal.message(),
        "ann may not write from `b/` to the last key: it lacks write on keys of that range"
    );

    let tomorrow = Version::from_ms(now.ms() + 86_400_000);
    assert_eq!(
        ann.rpc().advance_clock("b/1", tomorrow).await.unwrap_err().kind(),
        ErrorKind::Version
    );
    cluster.root.rpc().advance_clock("z", tomorrow).await.unwrap();
    let rows: Vec<_> = ann
        .scan(ScanOptions::prefix("b/"))
        .try_collect()
        .await
        .expect("a scan follows a clock that is ahead");
    assert_eq!((rows.len(), ann.delete_range("b/", "b0").await.unwrap()), (1, 1));

    cluster.user("bo", &[]).await;
    ann.grant("bo", [Right::Read.on_prefix("b/1")]).await.unwrap();
    assert_eq!(ann.users().await.unwrap().users.into_keys().collect::<Vec<_>>(), ["ann"]);
    assert_eq!(ann.add_user("bo", None).await.unwrap_err().kind(), ErrorKind::Denied);
    assert_eq!(
        ann.change_access(AccessChange::SetMode { mode: Mode::Open, force: true })
            .await
            .unwrap_err()
            .kind(),
        ErrorKind::Denied
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_rows_come_once_across_a_change_of_leader_and_end_with_the_right() {
    let cluster = Closed::start(3, |node| node).await;
    let ann = cluster.client(&cluster.user("ann", &[Right::Admin.everywhere()]).await).await;
    let mut rows =
        ann.audit(1, true).map_ok(|row| format!("{} {}: {}", row.number, row.user, row.change));
    let mut next = async || tokio::time::timeout(DEADLINE, rows.next()).await.unwrap().unwrap();
    assert_eq!(next().await.unwrap(), "2 root: grant admin to ann");
    ann.transfer_leader(PartitionId::SYSTEM, NodeId(3)).await.unwrap();
    // The old and the new leader each write a row, in any order.
    let mut both =
        [next().await.unwrap().replacen("3 ", "", 1), next().await.unwrap().replacen("4 ", "", 1)];
    both.sort();
    assert_eq!(
        both,
        ["ann: keep the leadership of p1 on n3", "ann: transfer the leadership of p1 to n3"]
    );
    cluster.nodes[2].stop().await;
    ann.remove_node(NodeId(3), false).await.unwrap();
    assert_eq!(next().await.unwrap(), "5 ann: remove node n3");
    cluster.root.revoke("ann", [Right::Admin.everywhere()]).await.unwrap();
    assert_eq!(next().await.unwrap_err().kind(), ErrorKind::Denied);
    assert_eq!(cluster.root.audit(0, false).try_collect::<Vec<_>>().await.unwrap().len(), 6);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rehearsal_counts_each_call_once_and_refuses_none() {
    let cluster = Closed::start(1, kontiki::NodeBuilder::insecure).await;
    let set = async |client: &Client, mode| {
        client.change_access(AccessChange::SetMode { mode, force: false }).await
    };
    let ann = cluster.client(&cluster.user("ann", &[]).await).await;
    set(&cluster.root, Mode::Closed).await.unwrap();
    assert!(
        set(&cluster.root, Mode::Rehearsing)
            .await
            .unwrap_err()
            .message()
            .contains("a rehearsal would open it")
    );
    set(&cluster.root, Mode::Open).await.unwrap();
    set(&cluster.root, Mode::Rehearsing).await.unwrap();
    read_at(&cluster, &cluster.nodes[0], None, any_age()).await.unwrap();
    ann.get("z").await.unwrap();
    let report = cluster.root.refusals().await.unwrap().remove(0).1.unwrap();
    let calls: Vec<_> = report
        .calls
        .iter()
        .map(|call| format!("{} {} {} {}", call.user, call.method, call.reason, call.count))
        .collect();
    assert_eq!(calls, ["ann read permission_denied 1", "anonymous Kv/Get unauthenticated 1"]);
    assert_eq!(report.keyless[0].host, "127.0.0.1");
    assert!(
        set(&ann, Mode::Closed)
            .await
            .unwrap_err()
            .message()
            .contains("this caller would be locked out")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_network_limits_a_client_to_the_rights_of_a_user() {
    let folder = tempfile::tempdir().unwrap();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let node = Node::builder(folder.path())
        .listen(taken.local_addr().unwrap().to_string())
        .no_network()
        .start()
        .await
        .unwrap();
    node.client().add_user("plugin", None).await.unwrap();
    node.client().grant("plugin", [Right::Write.on_prefix("p/")]).await.unwrap();
    let plugin = node.client().acting_as("plugin");
    plugin.put("p/1", "").await.unwrap();
    assert_eq!(plugin.put("q", "").await.unwrap_err().kind(), ErrorKind::Denied);
    assert_eq!(plugin.status().await.unwrap().remove(0).1.unwrap_err().kind(), ErrorKind::Denied);
}
