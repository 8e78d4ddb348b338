//! Tests `Kv.Stream` as any gRPC caller sees it, both with calls that name their partition (a
//! route) and with calls that do not. Every call gets the same response as a unary call would.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::future::join_all;
use kontiki_proto::v1::stream_answer::Response as Answer;
use kontiki_proto::v1::stream_call::Request as Question;
use kontiki_proto::{convert, error, v1};
use kontiki_types::Bytes;
use kontiki_types::command::Route;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status, Streaming};

use super::case::{Case, is_like};
use super::setups::at_leader_and_follower;
use super::unrouted::{connect, kv};
use super::wire::Door;

/// A timeout that is longer than any call here takes.
const WITHIN: Duration = Duration::from_secs(20);

/// One stream, from its caller's side.
struct Talk {
    calls: UnboundedSender<v1::StreamRequest>,
    answers: Streaming<v1::StreamResponse>,
}

impl Talk {
    async fn begin(door: &Door) -> Self {
        let (calls, messages) = unbounded();
        let answers =
            kv(connect(&door.addr).await).stream(messages).await.expect("a stream").into_inner();
        Self { calls, answers }
    }

    fn send(&self, calls: impl IntoIterator<Item = (u64, Question)>) {
        self.send_raw(calls.into_iter().map(|(id, question)| v1::StreamCall {
            id,
            timeout_ms: 0,
            request: Some(question),
            ..Default::default()
        }));
    }

    fn send_raw(&self, calls: impl IntoIterator<Item = v1::StreamCall>) {
        self.calls
            .unbounded_send(v1::StreamRequest { calls: calls.into_iter().collect() })
            .expect("the stream is open");
    }

    /// Returns the next `count` responses, by call id.
    async fn answers(&mut self, count: usize) -> BTreeMap<u64, Answer> {
        let mut found = BTreeMap::new();
        while found.len() < count {
            let message =
                timeout(WITHIN, self.answers.message()).await.expect("in time").expect("no error");
            for answer in message.expect("it goes on").answers {
                let known = found.insert(answer.id, answer.response.expect("a response"));
                assert!(known.is_none(), "{} was answered twice", answer.id);
            }
        }
        assert_eq!(found.len(), count, "{:?}", found.keys());
        found
    }

    /// Sends one call and returns its response.
    async fn answer(&mut self, question: Question) -> Answer {
        self.send([(1, question)]);
        self.answers(1).await.remove(&1).expect("its own number")
    }

    /// Closes the caller's side, and checks that the stream ends cleanly.
    async fn end(mut self) {
        drop(self.calls);
        let end =
            timeout(WITHIN, self.answers.message()).await.expect("in time").expect("no error");
        assert_eq!(end, None);
    }
}

fn get(key: &Bytes) -> v1::GetRequest {
    v1::GetRequest { key: key.clone(), ..Default::default() }
}

fn put(key: &Bytes, value: impl Into<Bytes>) -> v1::PutRequest {
    v1::PutRequest { key: key.clone(), value: value.into(), ..Default::default() }
}

#[track_caller]
fn invalid(answer: &Answer, sentence: &str) {
    let Answer::Failure(failure) = answer else { panic!("this must be refused: {answer:?}") };
    assert_eq!(Code::from(failure.code), Code::InvalidArgument, "{failure:?}");
    assert!(
        is_like(sentence, &failure.message),
        "expected: {sentence}\n   found: {}",
        failure.message
    );
}

at_leader_and_follower! {
    |door, case|
    a_stream_serves_every_call => every_call(door, case),
    errors_equal_those_of_single_calls => same_errors(door, case),
    invalid_calls_affect_no_other => nonsense(door, case),
    a_waiting_call_blocks_no_other => times(door, case),
    unread_responses_block_no_other_caller => unread(door, case),
    many_and_large_calls_are_served => many_and_large(door, case),
}

async fn every_call(door: &Door, case: &Case) {
    let mut talk = Talk::begin(door).await;
    let key = Bytes::from(case.key("a/stream"));
    let other = Bytes::from(case.key("q/stream"));
    let Answer::Put(written) = talk.answer(Question::Put(put(&key, "1"))).await else {
        panic!("a put")
    };
    assert_eq!(written.header.expect("a header").node_id, door.node);

    let op =
        v1::Op { op: Some(v1::op::Op::Put(v1::PutOp { key: other.clone(), value: "2".into() })) };
    let Answer::Write(second) = talk
        .answer(Question::Write(v1::WriteRequest { ops: vec![op], ..Default::default() }))
        .await
    else {
        panic!("a write")
    };

    let keys = vec![key.clone(), other.clone(), Bytes::from(case.key("a/none"))];
    talk.send([
        (7, Question::Get(get(&key))),
        (3, Question::BatchGet(v1::BatchGetRequest { keys, ..Default::default() })),
        (u64::MAX, Question::Clock(v1::ClockRequest { key: other.clone(), ..Default::default() })),
    ]);

    let answers = talk.answers(3).await;
    let Answer::Get(one) = &answers[&7] else { panic!("a get") };
    assert_eq!(
        one.row.as_ref().map(|row| (row.value.as_ref(), row.version)),
        Some((&b"1"[..], written.version))
    );

    let Answer::BatchGet(three) = &answers[&3] else { panic!("a batch get") };
    let found: Vec<_> =
        three.lookups.iter().map(|lookup| lookup.row.as_ref().map(|row| row.version)).collect();
    assert_eq!(found, [Some(written.version), Some(second.version), None]);
    let Answer::Clock(clock) = &answers[&u64::MAX] else { panic!("a clock") };
    assert!(clock.header.as_ref().expect("a header").clock >= second.version);

    for key in [&key, &other] {
        let request = v1::DeleteRequest { key: key.clone(), ..Default::default() };
        let Answer::Delete(deleted) = talk.answer(Question::Delete(request)).await else {
            panic!("a delete")
        };
        assert!(deleted.existed);
    }
    talk.end().await;
}

/// A call fails with the same status in a stream as it does as a unary call.
async fn same_errors(door: &Door, case: &Case) {
    let mut talk = Talk::begin(door).await;
    let mut kv = kv(connect(&door.addr).await);
    let key = Bytes::from(case.key("a/stream"));
    let home = case.client.map().get(case.partition("a/stream")).cloned().expect("on the map");
    let mut stale = Route { partition: home.id, epoch: home.epoch };
    stale.epoch.bounds += 1;

    let wrong_puts = [
        put(&Bytes::new(), "x"),
        put(&key, vec![0; 1_048_577]),
        v1::PutRequest { route: Some(convert::route_to(stale)), ..put(&key, "x") },
        v1::PutRequest {
            route: Some(v1::Route { partition_id: 999, epoch: None }),
            ..put(&key, "x")
        },
    ];

    let mut pairs: Vec<(Status, Answer)> = Vec::new();
    for wrong in wrong_puts {
        let status = kv.put(wrong.clone()).await.expect_err("wrong");
        pairs.push((status, talk.answer(Question::Put(wrong)).await));
    }

    let condition =
        v1::Condition { key: key.clone(), test: Some(v1::condition::Test::Exists(true)) };
    let failing = v1::WriteRequest { conditions: vec![condition], ..Default::default() };
    let status = kv.write(failing.clone()).await.expect_err("it is absent");
    pairs.push((status, talk.answer(Question::Write(failing)).await));

    if !door.leads {
        let route = Some(convert::route_to(Route { partition: home.id, epoch: home.epoch }));
        let status =
            kv.get(v1::GetRequest { route, ..get(&key) }).await.expect_err("it does not lead");
        pairs.push((
            status,
            talk.answer(Question::Get(v1::GetRequest { route, ..get(&key) })).await,
        ));
    }

    for (status, answer) in pairs {
        let Answer::Failure(failure) = answer else { panic!("this must be refused: {answer:?}") };
        let streamed = error::from_failure(failure);
        assert!(!status.details().is_empty());
        assert_eq!((streamed.code(), streamed.message()), (status.code(), status.message()));
        assert_eq!(streamed.details(), status.details());
    }
    talk.end().await;
}

/// An invalid call gets a descriptive error, and does not affect other calls.
async fn nonsense(door: &Door, case: &Case) {
    let mut talk = Talk::begin(door).await;
    let key = Bytes::from(case.key("a/stream"));
    talk.send_raw([]);
    invalid(&talk.answers(1).await[&0], "invalid request: the message holds no call; *");
    talk.send([(0, Question::Put(put(&key, "never")))]);
    invalid(&talk.answers(1).await[&0], "invalid request: a call has no number; *");
    talk.send_raw([v1::StreamCall { id: 4, timeout_ms: 0, request: None, ..Default::default() }]);
    invalid(
        &talk.answers(1).await[&4],
        "invalid request: the call has no request that this node knows; *",
    );
    talk.send([(5, Question::Put(put(&key, "first"))), (5, Question::Put(put(&key, "second")))]);
    let answers = talk.answers(2).await;
    invalid(&answers[&0], "invalid request: a call with the number 5 is under way already, *");
    assert!(matches!(&answers[&5], Answer::Put(_)), "{answers:?}");
    let Answer::Get(response) = talk.answer(Question::Get(get(&key))).await else {
        panic!("a get")
    };
    assert_eq!(response.row.expect("it was put").value, "first", "the other was not looked at");
    // A call id can be reused once its call has returned.
    assert!(matches!(talk.answer(Question::Put(put(&key, "third"))).await, Answer::Put(_)));
    talk.end().await;
}

/// A waiting call blocks no other call, and ends at its own timeout.
async fn times(door: &Door, case: &Case) {
    let mut talk = Talk::begin(door).await;
    let key = Bytes::from(case.key("a/stream"));
    let clock = case
        .client
        .rpc()
        .clock(key.clone(), kontiki_types::ReadLevel::Linearizable)
        .await
        .expect("clock")
        .value;
    // A version one minute in the future, which no partition's clock reaches during this test.
    let ahead = clock.0 + (60_000 << 16);
    let seen = [(case.partition("a/stream").0, ahead)].into();
    let level = v1::read_level::Level::AtLeast(v1::Token { seen, ..Default::default() });
    let waits = v1::GetRequest { level: Some(v1::ReadLevel { level: Some(level) }), ..get(&key) };
    let since = Instant::now();
    talk.send_raw([v1::StreamCall {
        id: 1,
        timeout_ms: 1500,
        request: Some(Question::Get(waits)),
        ..Default::default()
    }]);
    talk.send([(2, Question::Get(get(&key)))]);
    assert!(matches!(talk.answers(1).await[&2], Answer::Get(_)), "the second is answered first");
    let answers = talk.answers(1).await;
    let Answer::Failure(failure) = &answers[&1] else {
        panic!("no replica has seen that: {answers:?}")
    };
    assert_eq!(Code::from(failure.code), Code::Unavailable, "{failure:?}");
    assert!(since.elapsed() < Duration::from_secs(8), "{:?}", since.elapsed());
    talk.end().await;
}

/// A caller that does not read its responses blocks no other caller. That caller's writes, which
/// use sequence numbers of the node's own session, still complete.
async fn unread(door: &Door, case: &Case) {
    let talk = Talk::begin(door).await;
    let kv = kv(connect(&door.addr).await);
    let large = Bytes::from(case.key("a/stream/large"));
    let small = Bytes::from(case.key("a/stream/small"));
    kv.clone().put(put(&large, vec![7; 1024 * 1024])).await.expect("put");
    // The first responses fill the flow control window.
    talk.send((1..=6).map(|n| (n, Question::Get(get(&large)))));
    talk.send((7..=1000).map(|n| (n, Question::Put(put(&small, "unread")))));
    // Other callers send more requests than a session may have outstanding.
    let others = (0..1100).map(|_| {
        let mut kv = kv.clone();
        let request = put(&small, "read");
        async move { kv.put(request).await }
    });
    for written in join_all(others).await {
        written.expect("nobody is held up");
    }
}

/// Sends more calls than the node processes concurrently, and more bytes than fit into one message.
async fn many_and_large(door: &Door, case: &Case) {
    let mut talk = Talk::begin(door).await;
    let key = |n: u64| Bytes::from(case.key(&format!("a/stream/{n}")));
    talk.send((1..=3000).map(|n| (n, Question::Put(put(&key(n), n.to_string())))));
    assert!(talk.answers(3000).await.values().all(|answer| matches!(answer, Answer::Put(_))));

    talk.send((1..=3000).map(|n| (n, Question::Get(get(&key(n))))));
    for (n, answer) in talk.answers(3000).await {
        let Answer::Get(response) = answer else { panic!("{n}: {answer:?}") };
        assert_eq!(response.row.expect("it was put").value, n.to_string());
    }

    let large = Bytes::from(vec![7; 1024 * 1024]);
    for n in 1..=12 {
        talk.send([(n, Question::Put(put(&key(n), large.clone())))]);
    }
    assert!(talk.answers(12).await.values().all(|answer| matches!(answer, Answer::Put(_))));

    talk.send((1..=12).map(|n| (n, Question::Get(get(&key(n))))));
    for (n, answer) in talk.answers(12).await {
        let Answer::Get(response) = answer else { panic!("{n}: {answer:?}") };
        assert_eq!(response.row.expect("it was put").value.len(), large.len());
    }

    let range = v1::DeleteRangeRequest {
        start: case.key("a/stream").into(),
        end: case.key("a/stream0").into(),
        ..Default::default()
    };
    kv(connect(&door.addr).await).delete_range(range).await.expect("cleared up");
    talk.end().await;
}
