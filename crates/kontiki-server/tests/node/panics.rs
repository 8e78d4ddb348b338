//! A background loop that panics is listed, and the node keeps serving.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kontiki_server::env::Env;
use kontiki_server::{HistoryOptions, Node};

use crate::{PATIENCE, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn a_loop_that_panics_is_listed_and_the_node_keeps_serving() {
    let is_armed = Arc::new(AtomicBool::new(false));
    let mut env = Env::production();
    let wall_ms = env.wall_ms.clone();
    let trap = is_armed.clone();
    env.wall_ms = Arc::new(move || {
        assert!(!trap.swap(false, Ordering::SeqCst), "as the test wants");
        wall_ms()
    });

    let root = tempfile::tempdir().expect("a folder");
    let history = HistoryOptions { retention_ms: 1000, ..HistoryOptions::default() };
    let options = Node::builder(root.path().join("node")).history(history);
    let node = options.start_in(env).await.expect("starts");
    let groups = node.groups().expect("it runs");
    eventually("the first horizon has moved", async || {
        groups.all().iter().any(|group| group.reader().horizon().0 > 0)
    })
    .await;
    assert_eq!(node.problems().await.expect("listed"), []);

    // Only loops read the clock of an idle node.
    is_armed.store(true, Ordering::SeqCst);
    eventually("a loop has panicked", async || !groups.loops().stopped().is_empty()).await;
    let problems = node.problems().await.expect("listed");
    let [problem] = &problems[..] else { panic!("other problems: {problems:?}") };
    assert_eq!((&*problem.code, problem.node), ("loop-stopped", Some(node.id())));
    assert!(problem.summary.ends_with(groups.loops().stopped()[0]), "{problem}");

    node.ready(PATIENCE).await.expect("still ready");
    node.client().with_timeout(PATIENCE).put("key", "value").await.expect("written");
    drop(groups);
    node.stop().await;
}
