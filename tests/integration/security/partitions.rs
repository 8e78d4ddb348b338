//! Rights apply to keys, so they hold across splits and merges. Only administrators of the whole
//! store may split or merge.

use kontiki::access::Right;
use kontiki::admin::SettingsChange;
use kontiki::{ErrorKind, WriteBatch};
use kontiki_tests::processes::DEADLINE;

use super::Closed;

#[tokio::test(flavor = "multi_thread")]
async fn a_user_of_a_prefix_goes_on_working_and_changes_no_bounds() {
    let cluster = Closed::start(3, |node| node).await;
    let client = async |name, grants: &[_]| {
        cluster.client(&cluster.user(name, grants).await).await.with_timeout(DEADLINE)
    };
    let user = client("user", &[Right::Admin.on_prefix("c/")]).await;
    let observer = client("observer", &[Right::Observe.everywhere()]).await;
    let admin = client("admin", &[Right::Admin.everywhere()]).await;
    let both = |value: &'static str| WriteBatch::new().put("c/a", value).put("c/z", value);
    user.write(both("before")).await.unwrap();
    for value in ["split", "merged"] {
        let done = if value == "split" {
            admin.split_at("c/m").await
        } else {
            admin.merge_at("c/m").await
        };
        assert!(done.unwrap().changed);
        user.write(both(value)).await.unwrap();
        assert_eq!(user.get("c/z").await.unwrap().unwrap().value, value);
        assert_eq!(user.put("d", "").await.unwrap_err().kind(), ErrorKind::Denied);
    }

    // Each node refuses the call, whether it would handle it or forward it.
    let embedded = cluster.nodes.iter().map(|node| node.client().acting_as("observer"));
    for other in embedded.chain([user.clone(), observer.clone()]) {
        assert_eq!(other.split_at("c/m").await.unwrap_err().kind(), ErrorKind::Denied);
        assert_eq!(other.merge_at("b/m").await.unwrap_err().kind(), ErrorKind::Denied);
        let change = other.change_partition_settings(SettingsChange::default().merge(false)).await;
        assert_eq!(change.unwrap_err().kind(), ErrorKind::Denied);
    }
    assert_eq!(user.partition_settings().await.unwrap_err().kind(), ErrorKind::Denied);
    assert!(observer.partition_settings().await.unwrap().merge);
    assert!(!observer.replica_reports().await.unwrap().is_empty());
    assert!(user.replica_reports().await.unwrap_or_default().is_empty(), "reports name keys");
    assert_eq!(cluster.root.refresh_map().await.unwrap().partitions.len(), 3);
}
