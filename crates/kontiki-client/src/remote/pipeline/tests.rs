//! Tests one stream without a network: which calls are batched, which are returned unsent, and how
//! each call ends when the stream ends.

use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::StreamExt;
use kontiki_types::{CallError, Retry};
use tonic::Code;

use super::*;

const BYTES: usize = 100;

/// The calls from this name on go to another partition.
const ELSEWHERE: u64 = 5000;

fn question(name: u64) -> Question {
    let route = Some(v1::Route { partition_id: 2 + name / ELSEWHERE, ..Default::default() });
    Question::Get(v1::GetRequest { key: name.to_string().into(), route, ..Default::default() })
}

fn name_of(question: Option<&Question>) -> u64 {
    let Some(Question::Get(get)) = question else { panic!("a get") };
    std::str::from_utf8(&get.key).expect("digits").parse().expect("a number")
}

/// Returns a stream and its outgoing messages.
fn call_stream() -> (Arc<CallStream>, Outgoing) {
    let call_stream = Arc::<CallStream>::default();
    (call_stream.clone(), Outgoing { call_stream, gathers: false })
}

/// Creates a call with a deadline of one second.
fn call(call_stream: &Arc<CallStream>, name: u64, bytes: usize) -> BoxFuture<'static, Submitted> {
    let call_stream = call_stream.clone();
    let since = Instant::now();
    async move {
        call_stream
            .submit(
                question(name),
                CallContext::default(),
                bytes,
                (Duration::MAX, since + Duration::from_secs(1)),
                || (),
            )
            .await
    }
    .boxed()
}

/// Starts a call, and leaves it waiting for its response.
fn ask(call_stream: &Arc<CallStream>, name: u64, bytes: usize) -> BoxFuture<'static, Submitted> {
    let mut call = call(call_stream, name, bytes);
    assert!((&mut call).now_or_never().is_none(), "nothing answers yet");
    call
}

/// Returns the calls in the next outgoing message, or `None` if no message is ready.
fn sent(outgoing: &mut Outgoing) -> Option<Vec<u64>> {
    // The first poll only yields, so that other callers can add their calls.
    let message = outgoing
        .next()
        .now_or_never()
        .or_else(|| outgoing.next().now_or_never())?
        .expect("it has not ended");
    Some(message.calls.iter().map(|call| name_of(call.request.as_ref())).collect())
}

fn answer(id: u64) -> v1::StreamAnswer {
    let header = Some(v1::ResponseHeader { clock: id, ..Default::default() });
    v1::StreamAnswer { id, response: Some(Answered::Get(v1::GetResponse { header, row: None })) }
}

#[tokio::test(start_paused = true)]
async fn whoever_is_ready_travels_along_and_answers_come_in_any_order() {
    let (call_stream, mut outgoing) = call_stream();
    let first = ask(&call_stream, 1, BYTES);
    assert!(outgoing.next().now_or_never().is_none(), "others are let in first");
    let second = ask(&call_stream, 2, BYTES);
    let message = outgoing.next().now_or_never().expect("now it leaves").expect("a message");
    let calls: Vec<_> = message.calls.iter().map(|call| (call.id, call.timeout_ms)).collect();
    assert_eq!(calls, [(1, 1000), (2, 1000)]);
    assert_eq!(sent(&mut outgoing), None);
    call_stream.dispatch(vec![answer(2), answer(1), answer(77)]);
    for (call, id) in [(first, 1), (second, 2)] {
        let Submitted::Sent(Ok(Answered::Get(response))) = call.await else { panic!("answered") };
        assert_eq!(response.header.expect("a header").clock, id);
    }
    assert!(call_stream.state.lock().in_flight.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_message_and_the_calls_in_flight_have_their_bounds() {
    let (call_stream, mut outgoing) = call_stream();
    let half = STREAM_PACK_BYTES_MAX / 2;
    let _large: Vec<_> = (0..3).map(|name| ask(&call_stream, name, half)).collect();
    let _small: Vec<_> = (3..2000).map(|name| ask(&call_stream, name, BYTES)).collect();
    assert_eq!(
        sent(&mut outgoing),
        Some(vec![0]),
        "two halves and their frames are more than one message"
    );
    assert_eq!(sent(&mut outgoing), Some(vec![1]));
    assert_eq!(sent(&mut outgoing).expect("the rest").len(), STREAM_CALLS_MAX - 2);
    assert_eq!(sent(&mut outgoing), None, "as many are under way as may be");
    call_stream.dispatch(vec![answer(5), answer(9)]);
    assert_eq!(sent(&mut outgoing), Some(vec![1024, 1025]));
}

#[tokio::test(start_paused = true)]
async fn what_the_node_would_leave_unread_goes_by_itself() {
    let (call_stream, mut outgoing) = call_stream();
    let in_flight = (STREAM_BYTES_MAX / STREAM_PACK_BYTES_MAX) as u64;
    let _large: Vec<_> =
        (1..=in_flight).map(|name| ask(&call_stream, name, STREAM_PACK_BYTES_MAX)).collect();
    while sent(&mut outgoing).is_some() {}
    assert!(matches!(call(&call_stream, 77, 1).await, Submitted::Unsent(_)));
    call_stream.dispatch(vec![answer(1)]);
    drop(ask(&call_stream, 78, STREAM_PACK_BYTES_MAX));
    let _next = ask(&call_stream, 79, STREAM_PACK_BYTES_MAX);
    assert_eq!(sent(&mut outgoing), Some(vec![79]));
}

#[tokio::test(start_paused = true)]
async fn calls_that_never_end_do_not_hold_up_the_others_for_long() {
    let (call_stream, mut outgoing) = call_stream();
    let _slow: Vec<_> =
        (0..STREAM_CALLS_MAX as u64).map(|name| ask(&call_stream, name, BYTES)).collect();
    assert_eq!(sent(&mut outgoing).expect("they leave").len(), STREAM_CALLS_MAX);
    let waits = ask(&call_stream, ELSEWHERE, BYTES);
    let _alike = ask(&call_stream, 2000, BYTES);
    tokio::time::advance(STUCK_AFTER / 2).await;
    let waits_too = ask(&call_stream, 5001, BYTES);
    tokio::time::advance(STUCK_AFTER / 2).await;
    for call in [call(&call_stream, 5002, BYTES), waits, waits_too] {
        assert!(matches!(call.await, Submitted::Unsent(_)));
    }

    call_stream.dispatch(vec![answer(1)]);
    assert_eq!(sent(&mut outgoing), Some(vec![2000]), "it would have been no faster elsewhere");
}

#[tokio::test(start_paused = true)]
async fn a_burst_stays_on_a_stream_that_moves() {
    let (call_stream, mut outgoing) = call_stream();
    let window = STREAM_CALLS_MAX as u64;
    let mut calls: Vec<_> = (0..4 * window).map(|name| ask(&call_stream, name, BYTES)).collect();
    for round in 0..4 {
        assert_eq!(sent(&mut outgoing).expect("they leave").len(), STREAM_CALLS_MAX);
        tokio::time::advance(STUCK_AFTER / 2).await;
        calls.push(ask(&call_stream, ELSEWHERE + round, BYTES));
        call_stream.dispatch((1..=window).map(|id| answer(round * window + id)).collect());
    }
    assert_eq!(sent(&mut outgoing), Some((ELSEWHERE..ELSEWHERE + 4).collect()));
}

#[tokio::test(start_paused = true)]
async fn a_call_given_up_before_it_left_is_forgotten() {
    let (call_stream, mut outgoing) = call_stream();
    let first = ask(&call_stream, 1, BYTES);
    let second = ask(&call_stream, 2, BYTES);
    let third = ask(&call_stream, 3, BYTES);
    drop(second);
    assert_eq!(sent(&mut outgoing), Some(vec![1, 3]));
    drop(first);
    assert_eq!(call_stream.state.lock().in_flight.len(), 2, "the node works on it still");
    call_stream.dispatch(vec![answer(1), answer(3)]);
    assert!(matches!(third.await, Submitted::Sent(Ok(_))));
    let state = call_stream.state.lock();
    assert!(state.waiting.is_empty() && state.in_flight.is_empty());
}

#[tokio::test(start_paused = true)]
async fn cancelled_calls_do_not_pile_up_behind_a_waiting_one() {
    let (call_stream, mut outgoing) = call_stream();
    let mut kept = Vec::new();
    for name in 0..100 {
        let call = ask(&call_stream, name, BYTES);
        kept.extend((name % 25 == 0).then_some(call));
        let state = call_stream.state.lock();
        assert!(state.waiting.len() <= 2 * kept.len());
        assert_eq!(state.bytes, kept.len() * BYTES);
    }
    assert_eq!(sent(&mut outgoing), Some(vec![0, 25, 50, 75]));
    assert_eq!(sent(&mut outgoing), None);
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_stream_speaks_for_what_was_sent_and_the_rest_comes_back() {
    let stops = error::to_status(&CallError::unavailable("n1 is stopping"));
    for (end, in_doubt) in [(Status::unknown("connection reset"), true), (stops, false)] {
        let (call_stream, mut outgoing) = call_stream();
        let gone = ask(&call_stream, 1, BYTES);
        assert_eq!(sent(&mut outgoing), Some(vec![1]));
        let kept = ask(&call_stream, 2, BYTES);
        call_stream.end(&end);
        let Submitted::Sent(Err(status)) = gone.await else { panic!("it was sent") };
        match error::from_status(&status, true) {
            CallError::Ambiguous(_) => assert!(in_doubt),
            CallError::Retry(Retry::Unavailable { .. }) => {
                assert!(!in_doubt, "it was not looked at, and the node said so")
            }
            other => panic!("{other}"),
        }
        let Submitted::Unsent(question) = kept.await else { panic!("it never left") };
        assert_eq!(name_of(Some(&question)), 2);
        assert!(
            matches!(call(&call_stream, 3, BYTES).await, Submitted::Unsent(_)),
            "nothing more is taken"
        );
        assert!(outgoing.next().now_or_never().expect("at once").is_none());
    }
}

#[test]
fn no_code_of_a_broken_stream_says_that_a_write_was_not_applied() {
    let codes = [
        Code::ResourceExhausted,
        Code::OutOfRange,
        Code::PermissionDenied,
        Code::Unimplemented,
        Code::Cancelled,
    ];
    for code in codes {
        let error = error::from_status(&broken(Status::new(code, "reset")), true);
        assert!(matches!(error, CallError::Ambiguous(_)), "{code:?}: {error}");
        assert!(error.to_string().contains("reset"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_is_dropped_with_its_runtime_ends() {
    let (call_stream, mut outgoing) = call_stream();
    let stage = Arc::new(Mutex::new(Stage::Open(call_stream.clone())));
    let run = Run::new(stage.clone(), call_stream.clone());
    let gone = ask(&call_stream, 1, BYTES);
    assert_eq!(sent(&mut outgoing), Some(vec![1]));
    let kept = ask(&call_stream, 2, BYTES);
    drop(run);
    assert!(matches!(gone.await, Submitted::Sent(Err(_))));
    assert!(matches!(kept.await, Submitted::Unsent(_)));
    assert!(matches!(*stage.lock(), Stage::Ended { .. }));
}
