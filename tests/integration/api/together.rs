//! Tests many concurrent callers. Over gRPC they share one stream, which must be invisible to them.

use futures::future::join_all;
use kontiki_client::WriteBatch;
use kontiki_tests::processes::{Cluster, Cuts};
use kontiki_types::ErrorKind;

use super::case::{Case, cuts, refused};
use super::setups::with_every_client;

with_every_client!(each_its_own);

const CALLERS: usize = 200;
const ROUNDS: usize = 5;

/// Each caller gets its own responses and its own errors.
async fn each_its_own(case: &Case) {
    join_all((0..CALLERS).map(|caller| one(case, caller))).await;
    assert_eq!(
        case.names(case.starting("a/together/")).await,
        Vec::<String>::new(),
        "all have cleared up"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_callers_share_a_stream() {
    let mut cluster = Cluster::start(3, Cuts::At(cuts("smart/").into())).await;
    each_its_own(&Case { client: cluster.client().await, prefix: "smart/" }).await;
    let mut streams = 0;
    for id in 1..=3 {
        let (_, metrics) = cluster.node(id).http_get("/metrics").await.expect("it tells");
        streams += usize::from(metrics.contains("method=\"Kv/Stream\""));
    }
    assert!(streams > 0, "many callers at once have shared no stream");
}

async fn one(case: &Case, caller: usize) {
    let name = format!("{}/together/{caller}", ["a", "j", "r"][caller % 3]);
    let key = case.key(&name);
    for round in 0..ROUNDS {
        let value = format!("{round} of {caller}");
        let version = case.put(&name, value.clone()).await;
        let row = case.client.get(key.clone()).await.expect("get").expect("it was put");
        assert_eq!(
            (row.key.as_ref(), row.value.as_ref(), row.version),
            (key.as_bytes(), value.as_bytes(), version)
        );
        let taken = case
            .client
            .write(WriteBatch::new().if_absent(key.clone()).put(key.clone(), "never"))
            .await;
        let sentence = format!(
            "condition 0 on key `{key}` failed: the key has version {version}; read it again and \
             decide again"
        );
        refused(taken, ErrorKind::ConditionFailed, &sentence);
    }
    assert!(case.client.delete(key).await.expect("delete").existed);
}
