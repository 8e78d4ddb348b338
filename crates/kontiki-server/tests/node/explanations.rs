//! A plain gRPC caller, which has no partition map, gets the leader's report from whichever node it
//! calls.

use futures::future::try_join_all;
use kontiki_proto::v1::kv_client::KvClient;
use kontiki_proto::{convert, v1};
use kontiki_server::{Node, NodeBuilder};
use kontiki_types::report::Stage;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Request};

use crate::{PATIENCE, channel, stop, three_options};

fn explained<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("kontiki-explain", MetadataValue::from_static("1"));
    request
}

/// Checks that a response has a report on a write that went through the Raft log and ended with
/// `error`. Only a leader makes such a report. Returns whether that leader is another node than the
/// one that was called.
fn is_from_another_node(metadata: &MetadataMap, error: Option<&str>, called: &Node) -> bool {
    assert!(metadata.contains_key("kontiki-explanation-bin"), "{metadata:?}");
    let reports = convert::explanation(metadata);
    let mut writes = reports
        .iter()
        .filter(|report| report.operation == "write" && report.error.as_deref() == error);
    let committed = writes.find(|report| {
        report.stages.iter().any(|time| time.stage == Stage::Commit && !time.cause.is_empty())
    });
    let leader = committed
        .and_then(|report| report.node)
        .unwrap_or_else(|| panic!("no report of a leader: {reports:#?}"));
    leader != called.id()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_write_returns_the_report_of_the_leader_also_with_an_error() {
    let root = tempfile::tempdir().expect("a folder");
    let options = three_options(root.path()).into_iter().map(|options| options.balance(false));
    let nodes = try_join_all(options.map(NodeBuilder::start)).await.expect("all start");
    try_join_all(nodes.iter().map(|node| node.ready(PATIENCE))).await.expect("all are ready");

    let put = v1::PutRequest { key: "key".into(), value: "value".into(), ..Default::default() };
    let absent = v1::Condition { key: "key".into(), test: Some(v1::condition::Test::Absent(true)) };
    let op =
        v1::Op { op: Some(v1::op::Op::Put(v1::PutOp { key: "key".into(), ..Default::default() })) };
    let put_if_absent =
        v1::WriteRequest { conditions: vec![absent], ops: vec![op], ..Default::default() };
    let mut forwarded_puts = 0;
    let mut forwarded_errors = 0;
    for node in &nodes {
        let mut kv = KvClient::new(channel(node.addr()).await);
        let unasked = kv.put(put.clone()).await.expect("written");
        assert!(!unasked.metadata().contains_key("kontiki-explanation-bin"), "{unasked:?}");

        let written = kv.put(explained(put.clone())).await.expect("written");
        forwarded_puts += usize::from(is_from_another_node(written.metadata(), None, node));

        let refused = kv.write(explained(put_if_absent.clone())).await.expect_err("the key exists");
        assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
        forwarded_errors +=
            usize::from(is_from_another_node(refused.metadata(), Some("condition_failed"), node));
    }
    // Two of the nodes forward, unless a busy machine causes an election in between.
    assert!(
        forwarded_puts > 0 && forwarded_errors > 0,
        "{forwarded_puts} puts and {forwarded_errors} errors were forwarded"
    );
    stop(nodes).await;
}
