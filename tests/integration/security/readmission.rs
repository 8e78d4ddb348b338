//! Tests that a removed node learns of its readmission although it has no permissions, and that
//! only an administrator can readmit.

use futures::TryStreamExt as _;
use kontiki::access::Right;
use kontiki::{ErrorKind, NodeId};
use kontiki_tests::processes::DEADLINE;
use kontiki_tests::progress::level_risen;
use tokio::time::timeout;

use super::{Closed, until};

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_node_returns_with_the_secret_once_an_administrator_readmits_it() {
    let cluster = Closed::start(3, |node| node).await;
    let root = cluster.root.with_timeout(DEADLINE);
    let third = &cluster.nodes[2];
    level_risen(&root, DEADLINE).await.unwrap();
    let observer =
        cluster.client(&cluster.user("observer", &[Right::Observe.everywhere()]).await).await;
    root.remove_node(third.id(), true).await.unwrap();
    until("the node has learned of its removal", async || third.fault().is_some()).await;

    assert_eq!(observer.readmit(third.addr()).await.unwrap_err().kind(), ErrorKind::Denied);
    assert_eq!(observer.set_replicas(1).await.unwrap_err().kind(), ErrorKind::Denied);
    root.readmit(third.addr()).await.unwrap();
    let lost = timeout(DEADLINE, third.lost()).await.unwrap();
    assert_eq!(lost.kind(), ErrorKind::Unavailable, "{lost}");
    third.stop().await;
    let returned = cluster.builders[2].clone().start().await.unwrap();
    assert_eq!(returned.id(), NodeId(4));

    let rows: Vec<_> =
        root.audit(0, false).map_ok(|row| (row.user, row.change)).try_collect().await.unwrap();
    assert!(
        rows.contains(&("root".to_owned(), format!("readmit node n3 at {}", returned.addr()))),
        "{rows:?}"
    );
    returned.stop().await;
}
