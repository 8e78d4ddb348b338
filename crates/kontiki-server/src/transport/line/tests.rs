//! Tests the multiplexed stream against a mock peer.

use std::future::ready;

use futures::{StreamExt, stream};
use hyper_util::rt::TokioIo;
use kontiki_proto::v1::peer_server::PeerServer;
use kontiki_raft::Refusal;
use tonic::transport::{Endpoint, Server};
use tonic::{Status, Streaming};

use super::*;
use crate::transport::tests::{CallAnswers, Played, echo, envelope};

/// Every call in these tests gets a response or an error sooner than this.
const WITHIN: Duration = Duration::from_secs(10);

/// Opens a stream to a mock peer in this process.
async fn line_to(played: fn(Streaming<v1::PeerCalls>) -> CallAnswers) -> MultiplexedStream {
    let (near, far) = tokio::io::duplex(64 * 1024);
    let connections = stream::iter([Ok::<_, std::io::Error>(far)]).chain(stream::pending());
    tokio::spawn(
        Server::builder()
            .add_service(PeerServer::new(Played(played)))
            .serve_with_incoming(connections),
    );
    let mut near = Some(TokioIo::new(near));
    let connector = tower::service_fn(move |_: http::Uri| {
        ready(near.take().ok_or_else(|| std::io::Error::other("once only")))
    });
    let channel = Endpoint::from_static("http://peer")
        .connect_with_connector(connector)
        .await
        .expect("connects");
    MultiplexedStream::open(NodeId(2), PeerClient::new(channel))
}

fn message(payload: &'static str) -> Envelope {
    Envelope { payload: payload.into(), ..envelope() }
}

/// The calls of a stream, one after the other.
fn one_by_one(
    calls: Streaming<v1::PeerCalls>,
) -> impl Stream<Item = v1::PeerCall> + Send + 'static {
    calls.flat_map(|message| stream::iter(message.expect("readable").calls))
}

#[tokio::test]
async fn each_answer_finds_its_caller_in_whatever_order_they_come() {
    let line = line_to(|calls| {
        let pairs = one_by_one(calls).chunks(2);
        pairs
            .map(|pair| Ok(v1::PeerAnswers { answers: pair.into_iter().rev().map(echo).collect() }))
            .boxed()
    })
    .await;
    let (first, second) =
        tokio::join!(line.ask(message("first"), WITHIN), line.ask(message("second"), WITHIN));
    assert_eq!((first, second), (Ok(message("first")), Ok(message("second"))));
    assert!(!line.has_ended());
}

#[tokio::test]
async fn a_refusal_keeps_its_reason() {
    let line = line_to(|calls| {
        let refused = |call: v1::PeerCall| {
            let failure = v1::PeerFailure {
                refused: Refusal::RemovedReplica.number().into(),
                why: "it is gone".to_owned(),
            };
            v1::PeerAnswer { number: call.number, outcome: Some(Outcome::Failure(failure)) }
        };
        one_by_one(calls)
            .map(move |call| Ok(v1::PeerAnswers { answers: vec![refused(call)] }))
            .boxed()
    })
    .await;
    let answer = line.ask(message("x"), WITHIN).await;
    assert_eq!(answer, Err(TransportError::refused(Refusal::RemovedReplica, "n2: it is gone")));
}

#[tokio::test]
async fn whoever_waits_when_the_stream_ends_is_told_and_so_is_who_comes_later() {
    let line = line_to(|calls| {
        let broken = one_by_one(calls).take(2).collect::<Vec<_>>();
        stream::once(async move {
            broken.await;
            Err(Status::unavailable("the node is stopping"))
        })
        .boxed()
    })
    .await;
    let answers =
        tokio::join!(line.ask(message("first"), WITHIN), line.ask(message("second"), WITHIN));
    let later = line.ask(message("later"), WITHIN).await;
    for answer in [answers.0, answers.1, later] {
        let Err(TransportError::Unreachable(why)) = answer else { panic!("{answer:?}") };
        assert!(why.contains("the node is stopping"), "{why}");
    }
    assert!(line.has_ended());
}

#[tokio::test]
async fn who_gives_up_leaves_nothing_behind() {
    let line = line_to(|calls| one_by_one(calls).filter_map(|_| ready(None)).boxed()).await;
    let ask = line.ask(message("never answered"), WITHIN);
    assert_eq!(line.state.lock().under_way.len(), 1);
    drop(ask);
    assert!(line.state.lock().under_way.is_empty());
}
