//! A restored cluster holds the data that the old cluster's sessions wrote, but not the responses
//! that they stored for retries.

use kontiki::{ErrorKind, RequestId, WriteBatch};
use kontiki_client::Client;
use kontiki_tests::ports::free_addr;
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE};
use kontiki_tests::program;

use super::{serve, text};

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_from_before_the_backup_is_not_applied_again() {
    let cluster = Cluster::start(1, Cuts::Even(1)).await;
    let old = cluster.client().await.with_timeout(DEADLINE);
    old.split_at("m").await.expect("split");
    let session = old.open_session("a").await.expect("a session").value;
    let put = async |client: &Client, session, sequence, key: &'static str| {
        let request = RequestId { session, sequence, acknowledged_below: 0 };
        client
            .write_with(WriteBatch::new().put(key, "first"), Some(request))
            .await
            .map(drop)
            .map_err(|error| error.kind())
    };
    for (sequence, key) in [(1, "a"), (2, "z")] {
        assert_eq!(put(&old, session, sequence, key).await, Ok(()));
        old.put(key, "second").await.expect("put");
    }

    let folder = tempfile::tempdir().expect("a folder");
    let backup = text(&folder.path().join("backup"));
    program::run_at(&cluster.addrs(), &["backup", "--to", &backup]).await.expect_ok();
    let data = text(kontiki_tests::processes::Server::alone(folder.path()).data());
    program::run(["restore", "--from", &backup, "--data", &data]).await.expect_ok();
    let addr = free_addr();
    let _server = serve(folder.path(), &addr).await;

    // This client does not know the old cluster's id, like a gRPC client that sends none.
    let new = Client::connect([addr]).await.expect("it answers").with_timeout(DEADLINE);
    let next = new.open_session("a").await.expect("a session").value;
    for (sequence, key) in [(1, "a"), (2, "z")] {
        assert_eq!(put(&new, session, sequence, key).await, Err(ErrorKind::Session));
        assert_eq!(new.get(key).await.expect("get").map(|row| row.value), Some("second".into()));
        assert_eq!(put(&new, next, sequence, key).await, Ok(()));
    }
}
