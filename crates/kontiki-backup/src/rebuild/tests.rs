//! Tests building data directories from rows that do not come from a backup.

use std::sync::atomic::{AtomicU64, Ordering};

use kontiki_types::NamespaceId;

use super::*;
use crate::format::row::SavedRow;

#[tokio::test(flavor = "multi_thread")]
async fn rows_whose_namespace_has_lost_its_name_are_kept_among_the_others() {
    let folder = tempfile::tempdir().expect("a folder");
    let lost = NamespaceId(5);
    let named = NamespaceId(9);
    let mut plan = Plan::new("test".to_owned(), Version(1000));
    plan.namespaces = vec![Namespace::new(named, "orders")];
    // The partition that this split creates must have had a leader before rows can be loaded into
    // it.
    plan.partitioning.cuts = [key::internal(named, b"k")].into_iter().collect();
    let reported = Arc::new(AtomicU64::new(0));
    let reporting = Arc::clone(&reported);
    plan.report_to(
        |_: &str| {},
        move |copied: Copied| reporting.store(copied.rows, Ordering::Relaxed),
    );
    let row = |id: NamespaceId| {
        Ok((id, SavedRow::new(Bytes::from("k"), Bytes::from(id.to_string()), None)))
    };
    let rows: [Result<_, Error>; 3] = [NamespaceId::DEFAULT, lost, named].map(row);
    let place = TargetDir::claim(folder.path(), &[]).expect("it is empty");
    let (_, count) = plan
        .build(place, String::new(), move |intake| intake.send(rows.into_iter()))
        .await
        .expect("built");
    assert_eq!((count, reported.load(Ordering::Relaxed)), (3, 3));

    let node = Node::open(folder.path()).await.expect("starts");
    let recovered = format!("recovered-{lost}");
    for (name, old) in
        [("default", NamespaceId::DEFAULT), (recovered.as_str(), lost), ("orders", named)]
    {
        let client = node.client().namespace(name).await.expect("it exists");
        assert_eq!(
            client.get("k").await.expect("get").expect("there").value,
            old.to_string(),
            "{name}"
        );
    }
    node.stop().await;
}
