//! Responses to a gRPC client with default settings. It accepts messages of up to 4 MiB, so no
//! response may be larger.

use futures::stream;
use kontiki_proto::v1;
use kontiki_proto::v1::kv_client::KvClient;
use kontiki_proto::v1::stream_answer::Response as Answer;
use kontiki_proto::v1::stream_call::Request as Question;
use kontiki_server::Node;
use kontiki_types::Bytes;
use kontiki_types::limits::{
    BATCH_GET_BYTES_MAX, BATCH_GET_KEYS_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX,
};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::{PATIENCE, channel};

/// Returns a key of the given length.
fn key(name: &str, bytes: usize) -> Bytes {
    format!("{name:k<bytes$}").into()
}

/// Returns the number of rows found, or `None` if the request was rejected as too large. A response
/// that the client cannot receive fails the test.
fn found(answer: Result<v1::BatchGetResponse, Status>) -> Option<usize> {
    match answer {
        Ok(response) => Some(response.lookups.iter().filter(|lookup| lookup.row.is_some()).count()),
        Err(status) => {
            let is_told = status.code() == Code::InvalidArgument
                && status.message().contains("bytes in the response to one batch get");
            assert!(is_told, "{status}");
            None
        }
    }
}

/// Gets the same keys with an individual call and over a multiplexed stream.
async fn ask(kv: &mut KvClient<Channel>, keys: Vec<Bytes>) -> Option<usize> {
    let question = v1::BatchGetRequest { keys, ..Default::default() };
    let alone = found(kv.batch_get(question.clone()).await.map(tonic::Response::into_inner));
    let call = v1::StreamCall {
        id: u64::MAX,
        timeout_ms: 0,
        request: Some(Question::BatchGet(question)),
        ..Default::default()
    };
    let mut answers = kv
        .stream(stream::iter([v1::StreamRequest { calls: vec![call] }]))
        .await
        .expect("a stream")
        .into_inner();
    let answer =
        answers.message().await.expect("it can be taken").expect("an answer").answers.remove(0);
    let carried = match answer.response.expect("a response") {
        Answer::BatchGet(response) => Ok(response),
        Answer::Failure(failure) => Err(kontiki_proto::error::from_failure(failure)),
        other => panic!("{other:?}"),
    };
    assert_eq!(found(carried), alone, "both ways answer alike");
    alone
}

#[tokio::test(flavor = "multi_thread")]
async fn every_answer_fits_a_client_that_was_told_nothing_of_sizes() {
    let root = tempfile::tempdir().expect("a folder");
    let options = Node::builder(root.path().join("node")).listen("127.0.0.1:0").boundaries(["b"]);
    let node = options.start().await.expect("starts");
    node.ready(PATIENCE).await.expect("ready");
    let client = node.client();
    let mut kv = KvClient::new(channel(node.addr()).await);

    // For several key and value sizes, request as many rows as just fit: 0 to 4096 keys, in one
    // partition and in two.
    for (key_bytes, value_bytes) in [
        (2, VALUE_BYTES_MAX),
        (4, VALUE_BYTES_MAX - 10),
        (KEY_BYTES_MAX, VALUE_BYTES_MAX),
        (9, 70_000),
        (700, 330),
    ] {
        let keys = [key("a", key_bytes), key("c", key_bytes)];
        for key in &keys {
            client.put(key.clone(), vec![7; value_bytes]).await.expect("written");
        }
        let most = (BATCH_GET_BYTES_MAX / (key_bytes + value_bytes)).min(BATCH_GET_KEYS_MAX);
        for partitions in 1..=2 {
            let mut fits = 1;
            let mut beyond = most + 1;
            while beyond - fits > 1 {
                let count = fits.midpoint(beyond);
                let asked = (0..count).map(|at| keys[at % partitions].clone()).collect();
                match ask(&mut kv, asked).await {
                    Some(found) => fits = found,
                    None => beyond = count,
                }
            }
            assert!(
                fits + 1 >= most || fits > most * 4 / 5,
                "{fits} of {most} with {value_bytes} bytes each"
            );
        }
    }
    assert_eq!(ask(&mut kv, vec!["none".into(); BATCH_GET_KEYS_MAX]).await, Some(0));

    let before = client.put("o", "").await.expect("written");
    // A page that is almost full takes one more row, which may be of the maximum size.
    for at in 0..6 {
        client
            .put(
                key(&format!("p{at}"), KEY_BYTES_MAX),
                vec![7; VALUE_BYTES_MAX - usize::from(at % 2 == 0) * KEY_BYTES_MAX],
            )
            .await
            .expect("written");
    }
    let mut rows = 0;
    let mut pages = kv
        .scan(v1::ScanRequest { prefix: "p".into(), ..Default::default() })
        .await
        .expect("scans")
        .into_inner();
    while let Some(page) = pages.message().await.expect("it can be taken") {
        rows += page.rows.len();
    }
    let mut changes = 0;
    let request = v1::ChangesRequest {
        start: "p".into(),
        end: "q".into(),
        after_version: before.0,
        ..Default::default()
    };
    let mut pages = kv.changes(request).await.expect("tells").into_inner();
    while let Some(page) = pages.message().await.expect("it can be taken") {
        changes += page.changes.len();
    }
    assert_eq!((rows, changes), (6, 6));
    node.stop().await;
}
