//! A node that is waiting to join a cluster passes its liveness probe, reports what it is waiting
//! for, and exits on SIGTERM.

use kontiki_tests::ports::free_addr;
use kontiki_tests::processes::{DEADLINE, Server};
use tokio::time::{Instant, sleep};

use super::ASK_EVERY;

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_waits_to_be_taken_in_answers_probes_and_a_signal() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut node = Server::joining(folder.path(), 2, &[free_addr()]);
    node.start();
    let until = Instant::now() + DEADLINE;
    loop {
        match node.http_get("/readyz").await {
            Ok((503, why)) if why.contains("the node is starting: it waits to join") => break,
            other => assert!(Instant::now() < until, "{other:?}"),
        }
        sleep(ASK_EVERY).await;
    }
    assert_eq!(node.http_get("/livez").await.expect("it lives"), (200, "ok\n".to_owned()));
    assert!(node.stop().await.success());
}
