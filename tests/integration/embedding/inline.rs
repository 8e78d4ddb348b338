//! Cached reads of a single node finish in the caller's task. A future that is ready at its first
//! poll has changed no thread.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use futures::{FutureExt as _, TryStreamExt as _};
use kontiki::recipes::Table;
use kontiki::{Node, ScanOptions, WriteBatch};
use tempfile::TempDir;

const MANY_ROWS: usize = 3000;

/// Starts a node with ten rows under `few/`, and `MANY_ROWS` under `many/`.
async fn start(shares_runtime: bool) -> (Node, TempDir) {
    let folder = tempfile::tempdir().expect("a folder");
    let builder = Node::builder(folder.path());
    let builder = if shares_runtime { builder.share_runtime() } else { builder };
    let node = builder.start().await.expect("it starts");

    let few = (0..10).map(|number| format!("few/{number}"));
    let many = (0..MANY_ROWS).map(|number| format!("many/{number:04}"));
    let rows = few.chain(many).fold(WriteBatch::new(), |batch, key| batch.put(key, "value"));
    node.client().write(rows).await.expect("written");

    // The first read finds out that the replica is the only voter.
    node.client().get("few/0").await.expect("read");
    (node, folder)
}

/// Returns the result of a call that must not wait.
async fn at_once<T>(what: &str, call: impl Future<Output = Result<T, kontiki::Error>>) -> T {
    let polled = tokio::task::coop::unconstrained(call).now_or_never();
    polled.unwrap_or_else(|| panic!("{what} has waited for another task")).expect(what)
}

#[tokio::test]
async fn gets_short_scans_and_index_queries_wait_for_no_other_task() {
    for shares_runtime in [false, true] {
        let (node, _folder) = start(shares_runtime).await;
        let client = node.client();
        let table = Table::<u64, u64>::new(&client, "table").expect("a table").version(1);
        let index = table.index("value", |value| *value).expect("an index");
        table.put(&1, &7).await.expect("written");

        let few = ScanOptions::prefix("few/");
        assert!(at_once("a get", client.get("few/1")).await.is_some());
        assert_eq!(
            at_once("a scan with a limit", client.scan(few.clone().limit(10)).fetch()).await.len(),
            10
        );
        assert_eq!(at_once("a scan without a limit", client.scan(few).fetch()).await.len(), 10);
        assert_eq!(at_once("an index query", index.find(&7).fetch()).await, [(1, 7)]);
        node.stop().await;
    }
}

#[tokio::test]
async fn a_long_scan_has_all_rows_and_its_pages_keep_their_size() {
    let (node, _folder) = start(false).await;
    let many = ScanOptions::prefix("many/");

    let rows = node.client().scan(many.clone()).fetch().await.expect("read");
    let pages: Vec<_> = node.client().scan_pages(many).try_collect().await.expect("read");
    assert_eq!(rows.len(), MANY_ROWS);
    assert_eq!(pages.into_iter().map(|page| page.rows).collect::<Vec<_>>(), [rows]);
    node.stop().await;
}

#[tokio::test]
async fn a_loop_of_scans_yields_to_the_other_tasks_of_its_thread() {
    let (node, _folder) = start(false).await;

    for (prefix, scans_max) in [("few/", 130), ("many/", 4)] {
        let has_run = Arc::new(AtomicBool::new(false));
        let in_task = Arc::clone(&has_run);
        tokio::spawn(async move { in_task.store(true, Relaxed) });

        for _ in 0..scans_max {
            node.client()
                .scan(ScanOptions::prefix(prefix).limit(1000))
                .fetch()
                .await
                .expect("read");
        }
        assert!(has_run.load(Relaxed), "{scans_max} scans of {prefix} have not yielded");
    }
    node.stop().await;
}
