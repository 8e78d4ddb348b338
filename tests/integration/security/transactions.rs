//! Nodes send a transaction's two-phase commit messages with their own rights, so the coordinator
//! must authorize the whole transaction.

use futures::stream;
use kontiki::access::Right;
use kontiki::{ErrorKind, Version, WriteBatch};
use kontiki_proto::v1;
use kontiki_proto::v1::kv_client::KvClient;
use kontiki_proto::v1::stream_answer::Response;
use kontiki_proto::v1::stream_call::Request;
use tonic::Code;

use super::{Closed, channel, with_token};

#[tokio::test(flavor = "multi_thread")]
async fn every_part_of_a_transaction_needs_its_right() {
    let cluster = Closed::start(3, |node| node).await;
    let token =
        cluster.user("user", &[Right::Write.on_prefix("a/"), Right::Write.on_prefix("z/")]).await;
    let client = cluster.client(&token).await;
    let own = || WriteBatch::new().put("a/1", "").put("z/1", "");
    let written = client.write_with(own(), None).await.unwrap();
    assert_eq!(written.token.seen.len(), 2);
    for batch in [
        own().put("y", ""),
        own().if_version_above("y", Version::ZERO),
        own().if_unchanged("z/", "z0", written.value.version),
    ] {
        assert_eq!(client.write(batch).await.unwrap_err().kind(), ErrorKind::Denied);
    }
    let otherwise =
        client.write_or_else(own().if_absent("a/1"), WriteBatch::new().put("y", "")).await;
    assert_eq!(otherwise.unwrap_err().kind(), ErrorKind::Denied);
    assert_eq!(cluster.root.get("y").await.unwrap(), None);

    let ops = vec![v1::Op { op: Some(v1::op::Op::Delete(v1::DeleteOp { key: "a/1".into() })) }];
    let tomorrow = Version::from_ms(written.value.version.ms() + 86_400_000);
    let reads = vec![v1::ReadRange { start: "z/1".into(), ..Default::default() }];
    for (request, code) in [
        (Request::Step(v1::StepRequest::default()), Code::PermissionDenied),
        (
            Request::Validate(v1::ValidateRequest { reads, route: None, ..Default::default() }),
            Code::PermissionDenied,
        ),
        (
            Request::Write(v1::WriteRequest {
                ops,
                after_version: tomorrow.0,
                ..Default::default()
            }),
            Code::OutOfRange,
        ),
    ] {
        let calls = vec![v1::StreamCall { id: 1, request: Some(request), ..Default::default() }];
        let mut kv = KvClient::new(channel(&cluster.nodes[0], &with_token(&token)));
        let answered = kv
            .stream(stream::iter([v1::StreamRequest { calls }]))
            .await
            .unwrap()
            .into_inner()
            .message()
            .await
            .unwrap()
            .unwrap();
        assert!(
            matches!(
                &answered.answers[0].response,
                Some(Response::Failure(failure)) if failure.code == code as i32
            ),
            "{answered:?}"
        );
    }
}
