//! A node with a memory budget refuses large calls that do not fit, and reclaims memory from
//! stalled callers.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{BufMut as _, Bytes};
use futures::future::{join_all, poll_fn};
use futures::{StreamExt as _, stream};
use http_body::Frame;
use kontiki_proto::v1::kv_client::KvClient;
use kontiki_proto::v1::leases_client::LeasesClient;
use kontiki_proto::v1::stream_answer::Response as Answer;
use kontiki_proto::v1::stream_call::Request as Question;
use kontiki_proto::v1::watch_client::WatchClient;
use kontiki_proto::{error, v1};
use kontiki_server::Node;
use kontiki_types::limits::{MEMORY_BYTES_MIN, REQUEST_ITEMS_MAX, VALUE_BYTES_MAX};
use kontiki_types::namespace::NamespaceChange;
use kontiki_types::pinned::{
    Block, Call, Change, Delete, NO_LEASE, Op, PinnedStep, Put, Query, Range,
};
use kontiki_types::{CallError, ErrorKind, KeyRange, Retry};
use tokio::task::JoinHandle;
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use crate::{PATIENCE, channel, error_of, eventually};

/// Starts a single node with the smallest budget: 8 MiB for requests, and 4 MiB for responses.
async fn start(root: &std::path::Path) -> Node {
    let node = Node::builder(root.join("node"))
        .listen("127.0.0.1:0")
        .memory(MEMORY_BYTES_MIN)
        .start()
        .await
        .expect("starts");
    node.ready(PATIENCE).await.expect("ready");
    node
}

fn large_put() -> v1::PutRequest {
    v1::PutRequest {
        key: "large".into(),
        value: vec![7; VALUE_BYTES_MAX].into(),
        ..Default::default()
    }
}

/// Returns whether a call has succeeded. Any error other than `Overloaded` with a cause that names
/// `what` fails the test.
fn has_room<T>(result: Result<T, Status>, what: &str) -> bool {
    match result.map_err(|status| error::from_status(&status, true)) {
        Ok(_) => true,
        Err(CallError::Retry(Retry::Overloaded { what: cause, .. })) if cause.contains(what) => {
            false
        }
        Err(error) => panic!("{error}"),
    }
}

/// A request that sends its first bytes and no more.
struct Stalled(Option<Bytes>);

impl http_body::Body for Stalled {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.take().map_or(Poll::Pending, |first| Poll::Ready(Some(Ok(Frame::data(first)))))
    }
}

/// Starts a put on its own connection that announces a length of `bytes` and then stalls. The task
/// returns the status with which the node ends the call.
async fn stalled_put(node: &Node, bytes: u32) -> JoinHandle<Status> {
    let mut channel = channel(node.addr()).await;
    let mut prefix = vec![0];
    prefix.put_u32(bytes);
    let request =
        http::Request::post("/kontiki.v1.Kv/Put").header("content-type", "application/grpc");
    let request = request.body(Body::new(Stalled(Some(prefix.into())))).expect("a request");
    tokio::spawn(async move {
        poll_fn(|cx| channel.poll_ready(cx)).await.expect("connected");
        Status::from_header_map(channel.call(request).await.expect("a response").headers())
            .expect("a status")
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_budget_below_the_minimum_is_refused_before_anything_is_created() {
    let root = tempfile::tempdir().expect("a folder");
    let error = error_of(
        Node::builder(root.path().join("node")).memory(MEMORY_BYTES_MIN - 1).start().await,
    );
    assert!(
        error.kind() == ErrorKind::Config && error.message().contains("at least 128 MiB"),
        "{error}"
    );
    assert!(!root.path().join("node").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_count_from_their_first_bytes_and_stalled_ones_give_their_room_up() {
    let root = tempfile::tempdir().expect("a folder");
    let node = start(root.path()).await;
    let kv = KvClient::new(channel(node.addr()).await);
    let mut stalled = Vec::new();
    // Retry, because one of the test's own puts may take the memory that a stalled put requests.
    eventually("the announced bytes leave no room", async || {
        stalled = vec![stalled_put(&node, 3800 << 10).await, stalled_put(&node, 3800 << 10).await];
        kv.clone()
            .put(v1::PutRequest { key: "small".into(), ..Default::default() })
            .await
            .expect("small requests pass");
        let is_full = !has_room(kv.clone().put(large_put()).await, "bytes of requests");
        stalled.iter().filter(|_| !is_full).for_each(JoinHandle::abort);
        is_full
    })
    .await;

    let calls = vec![v1::StreamCall {
        id: 1,
        request: Some(Question::Put(large_put())),
        ..Default::default()
    }];
    let mut answers = kv
        .clone()
        .stream(stream::iter([v1::StreamRequest { calls }]))
        .await
        .expect("a stream")
        .into_inner();
    let answer =
        answers.message().await.expect("taken").expect("a message").answers.remove(0).response;
    let is_refused = matches!(
        answer,
        Some(Answer::Failure(failure)) if failure.message.contains("bytes of requests")
    );

    node.client()
        .with_timeout(PATIENCE)
        .put("embedded", vec![7; VALUE_BYTES_MAX])
        .await
        .expect("it needs no buffer");
    let mut was_refused_later = false;
    eventually("a put takes the room of the stalled ones", async || {
        let is_done = has_room(kv.clone().put(large_put()).await, "bytes of requests");
        was_refused_later |= !is_done;
        is_done
    })
    .await;
    assert!(is_refused || !was_refused_later, "the stream of calls has passed a full pool");
    let ended = tokio::time::timeout(PATIENCE, futures::future::select_all(stalled))
        .await
        .expect("one is aborted");
    assert_eq!(ended.0.expect("no panic").code(), Code::ResourceExhausted);

    let too_large = stalled_put(&node, 1 << 30).await.await.expect("no panic");
    assert_eq!(
        too_large.code(),
        Code::OutOfRange,
        "a message above the limit gets no advice to retry"
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_etcd_namespace_is_purged_although_one_delete_of_its_keys_exceeds_the_budget() {
    let root = tempfile::tempdir().expect("a folder");
    let node = start(root.path()).await;
    let pinned = node.client().with_timeout(PATIENCE).pin_namespace("etcd").await.expect("pinned");
    let run = async |success| {
        let change = Change::Txn(Block { success, ..Block::default() }.into());
        pinned.rpc().pinned(Call::Change(PinnedStep { request: None, change })).await
    };
    for first in (0..2000).step_by(100) {
        let key = |at| format!("{at:04}{}", "-".repeat(10_000)).into();
        let put = |at| {
            Op::Put(Put {
                key: key(at),
                value: Some("v".into()),
                lease: Some(NO_LEASE),
                with_previous: false,
            })
        };
        run((first..first + 100).map(put).collect()).await.expect("written");
    }
    let refused = run(vec![Op::Delete(Delete { range: KeyRange::all(), with_previous: false })])
        .await
        .expect_err("too large");
    assert!(refused.to_string().contains("divide the range"), "{refused}");

    let group = node
        .groups()
        .expect("runs")
        .all()
        .into_iter()
        .find(|group| group.descriptor().is_pinned())
        .expect("is there");
    let count = Query::Read(
        Op::Range(Range { range: KeyRange::all(), count_only: true, ..Range::default() }).into(),
    );
    let keys =
        || group.reader().query(&count, None).expect("read").into_page().expect("a page").count;
    assert_eq!(keys(), 2000);
    node.client()
        .change_namespace(NamespaceChange::Delete { name: "etcd".into(), now: true })
        .await
        .expect("deleted");
    eventually("its keys are purged", async || keys() == 0).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_client_library_retries_large_puts_until_all_are_written() {
    let root = tempfile::tempdir().expect("a folder");
    let node = start(root.path()).await;
    let options = kontiki_client::ClientOptions { timeout: PATIENCE, ..Default::default() };
    let client =
        kontiki_client::Client::connect_with([node.addr()], options).await.expect("connected");
    let puts = join_all(
        (0..32).map(|at| client.put(format!("row/{at:02}"), vec![at; VALUE_BYTES_MAX / 2])),
    )
    .await;
    assert!(puts.iter().all(Result::is_ok), "{puts:?}");
    for (at, row) in
        (0..32).zip(join_all((0..32).map(|at| client.get(format!("row/{at:02}")))).await)
    {
        assert!(
            row.expect("read").expect("there").value == vec![at; VALUE_BYTES_MAX / 2],
            "row {at}"
        );
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_scans_keep_their_room_only_until_another_caller_needs_it() {
    const ROWS: usize = 8;
    let root = tempfile::tempdir().expect("a folder");
    let node = start(root.path()).await;
    for at in 0..ROWS {
        node.client().put(format!("row/{at}"), vec![7; 900 << 10]).await.expect("written");
    }
    let kv = KvClient::new(channel(node.addr()).await);
    let get = v1::GetRequest { key: "row/0".into(), ..Default::default() };
    let mut paused = Vec::new();
    eventually("the paused scans leave no room", async || {
        let narrow = Endpoint::from_shared(format!("http://{}", node.addr()))
            .expect("an address")
            .initial_stream_window_size(65_535);
        let mut narrow = KvClient::new(narrow.connect().await.expect("connected"));
        paused.push(narrow.scan(v1::ScanRequest::default()).await.expect("begun").into_inner());
        !has_room(kv.clone().get(get.clone()).await, "bytes of responses")
    })
    .await;
    eventually("a get takes their room", async || {
        has_room(kv.clone().get(get.clone()).await, "bytes of responses")
    })
    .await;

    let mut broken = 0;
    for mut pages in paused {
        let mut rows = 0;
        loop {
            match pages.message().await {
                Ok(Some(page)) => rows += page.rows.len(),
                Ok(None) => break assert_eq!(rows, ROWS, "no scan ends early without an error"),
                Err(_) => break broken += 1,
            }
        }
    }
    assert!(broken > 0);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn huge_lists_are_rejected_before_they_are_decoded_even_without_a_budget() {
    let root = tempfile::tempdir().expect("a folder");
    let node = Node::builder(root.path().join("node"))
        .listen("127.0.0.1:0")
        .start()
        .await
        .expect("starts");
    node.ready(PATIENCE).await.expect("ready");
    let channel = channel(node.addr()).await;
    let items = REQUEST_ITEMS_MAX + 1;
    let expected = format!(
        "list items of one request is {items}, the limit is {REQUEST_ITEMS_MAX}; split it or make \
         it smaller"
    );
    let mut kv = KvClient::new(channel.clone());
    let else_branch = Some(v1::ElseBranch { ops: vec![v1::Op::default(); items] });
    let write = v1::WriteRequest { else_branch, ..Default::default() };
    assert_eq!(kv.write(write.clone()).await.expect_err("too many").message(), expected);
    let renew =
        v1::RenewRequest { leases: vec![v1::LeaseRef::default(); items], ..Default::default() };
    assert_eq!(
        LeasesClient::new(channel).renew(renew).await.expect_err("too many").message(),
        expected
    );

    // The limit applies to each call of a stream, not to the number of calls in a message.
    let get = Question::Get(v1::GetRequest { key: "k".into(), ..Default::default() });
    let questions = [Question::Write(write)].into_iter().chain(std::iter::repeat_n(get, items));
    let calls = (1..).zip(questions).map(|(id, request)| v1::StreamCall {
        id,
        request: Some(request),
        ..Default::default()
    });
    let requests = stream::iter([v1::StreamRequest { calls: calls.collect() }]);
    let mut messages = kv.stream(requests).await.expect("a stream").into_inner();
    let mut served = 0;
    let mut failed = Vec::new();
    while let Some(message) = messages.message().await.expect("taken") {
        for answer in message.answers {
            match answer.response {
                Some(Answer::Failure(failure)) => failed.push((answer.id, failure.message)),
                _ => served += 1,
            }
        }
    }
    assert_eq!((served, failed), (items, vec![(1, expected)]));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_stream_keeps_the_room_of_a_large_request_only_until_another_caller_needs_it() {
    let root = tempfile::tempdir().expect("a folder");
    let node = start(root.path()).await;
    let create = v1::CreateWatch { caller: vec![7; 1500 << 10].into(), ..Default::default() };
    let request = v1::WatchRequest {
        id: 1,
        request: Some(v1::watch_request::Request::Create(create)),
        stamp_ms: 0,
    };
    let mut watch = WatchClient::new(channel(node.addr()).await);
    let mut responses = watch
        .stream(stream::iter([request]).chain(stream::pending()))
        .await
        .expect("a stream")
        .into_inner();
    assert!(
        responses.message().await.expect("taken").expect("a response").failure.is_some(),
        "the caller is too long"
    );

    // Together with the watch request, each of the following requests exceeds the 2 MiB for control
    // requests.
    let mut leases = LeasesClient::new(channel(node.addr()).await);
    let renew =
        v1::RenewRequest { namespace: "n".repeat(1 << 20), namespace_id: 1, ..Default::default() };
    assert_eq!(
        leases.renew(renew).await.expect_err("it is invalid").code(),
        Code::InvalidArgument,
        "a renewal needs no room"
    );
    let list = v1::ListLeasesRequest {
        namespace: "n".repeat(1 << 20),
        namespace_id: 1,
        ..Default::default()
    };
    eventually("another request takes the room", async || {
        leases.list(list.clone()).await.expect_err("it is invalid").code() == Code::InvalidArgument
    })
    .await;
    let ended = tokio::time::timeout(PATIENCE, responses.message()).await.expect("the stream ends");
    assert!(!has_room(ended, "bytes of control requests"));
    node.stop().await;
}
