//! A host program that changes its working directory, as daemons do. This is a separate test binary
//! because all threads of a process share that directory.
#![allow(clippy::disallowed_methods, reason = "a test that plays host: it changes its directory")]

use std::time::Duration;

use kontiki_server::Node;

const PATIENCE: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn a_relative_data_directory_stays_where_it_was_when_the_program_moves() {
    let root = tempfile::tempdir().expect("a folder");
    std::env::set_current_dir(root.path()).expect("it is there");
    let options = Node::builder("store").listen("127.0.0.1:0");
    let node = options.clone().start().await.expect("starts");
    let client = node.client();
    client.put("before", "1").await.expect("written");
    std::env::set_current_dir("/").expect("there is a root");
    // Wait longer than the node takes to notice a missing directory.
    assert!(
        tokio::time::timeout(Duration::from_secs(3), node.lost()).await.is_err(),
        "{:?}",
        node.fault()
    );
    client.put("after", "1").await.expect("written");
    node.stop().await;
    drop(node);

    let again = options.data_dir(root.path().join("store"));
    let node = again.start().await.expect("it is where it was");
    node.ready(PATIENCE).await.expect("ready");
    assert!(node.client().get("after").await.expect("read").is_some());
    node.stop().await;
}
