//! Calls share a stream, and callers see no difference: each call gets its own error, just as a
//! unary call would.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use kontiki_types::{CallError, NodeId, PartitionId, Read, ReadLevel, Reject, Retry};

use super::fake::{Cluster, Fault};
use super::options;
use super::wire::{LinkState, Pipes, TIME, connect, the_write};
use crate::endpoint::request::GetMap;
use crate::endpoint::{Endpoint as _, EndpointExt as _};
use crate::rpc::Remote;
use crate::{Client, WriteBatch};

/// Runs concurrent puts from the given number of callers, with keys spread over the partitions.
async fn put_together(client: &Client, callers: u32, round: u32) {
    let puts = (0..callers).map(|caller| async move {
        let key = format!("{}{caller}", ["a", "k", "x"][caller as usize % 3]);
        client.put(key.clone(), round.to_string()).await.expect("written");
        let row = client.get(key).await.expect("read").expect("there");
        assert_eq!(row.value, round.to_string());
    });
    join_all(puts).await;
}

#[tokio::test(start_paused = true)]
async fn calls_in_company_are_packed_and_a_lone_one_uses_the_stream_too() {
    let pipes = Pipes::new(&Cluster::new(&["h", "p"]));
    let client = connect(&pipes).await;
    let seen = || {
        (pipes.streams.calls.load(Ordering::SeqCst), pipes.streams.messages.load(Ordering::SeqCst))
    };
    client.put("lone", "1").await.expect("written");
    put_together(&client, 60, 1).await;
    for round in 2..10 {
        put_together(&client, 60, round).await;
    }
    let (calls, messages) = seen();
    assert!(calls > 8 * 60, "{calls} calls of 1080 were made in company");
    assert!(messages * 10 < calls, "{calls} calls in {messages} messages");
    client.get("lone").await.expect("read");
    assert_eq!(seen(), (calls + 1, messages + 1));
    // Errors are the same as without the stream.
    let batches =
        (0..8).map(|_| client.write(WriteBatch::new().if_absent("lone").put("lone", "2")));
    for error in join_all(batches).await {
        let error = error.expect_err("it is there");
        assert!(
            matches!(error.reject(), Some(Reject::ConditionFailed { key, .. }) if key == "lone"),
            "{error}"
        );
    }
    assert!(seen().0 > calls + 1);
}

/// Returns an endpoint with an open stream, which it opens by making concurrent calls.
async fn in_company(pipes: &std::sync::Arc<Pipes>) -> Remote {
    let remote = Remote::new("node-1:7601", pipes.dial(), &options()).expect("an address");
    remote.send(GetMap, TIME).await.expect("it names its cluster");
    let (route, _) = the_write();
    while pipes.streams.calls.load(Ordering::SeqCst) == 0 {
        let read = || remote.read(route, ReadLevel::Linearizable, Read::Clock, TIME);
        for reply in join_all([read(), read(), read()]).await {
            reply.expect("served");
        }
    }
    remote
}

#[tokio::test(start_paused = true)]
async fn a_broken_stream_leaves_writes_in_doubt_and_reads_not() {
    let cluster = Cluster::new(&[]);
    let pipes = Pipes::new(&cluster);
    let remote = in_company(&pipes).await;
    let (route, write) = the_write();
    cluster.state().faults.extend([Fault::Hang, Fault::Hang]);

    // The first write may be sent as a unary call instead of on the stream. Either way, the write
    // fails when the connection breaks.
    let writing =
        [0; 2].map(|_| tokio::spawn(remote.commit(route, write.clone().into(), Vec::new(), TIME)));
    cluster.until(|cluster| cluster.writes_asked().len() == 2).await;
    let streamed = pipes.streams.calls.load(Ordering::SeqCst);
    let reading = tokio::spawn(remote.read(route, ReadLevel::Linearizable, Read::Clock, TIME));
    while pipes.streams.calls.load(Ordering::SeqCst) == streamed {
        tokio::task::yield_now().await;
    }

    pipes.break_all();
    for write in writing {
        let error = write.await.expect("no panic").expect_err("broken");
        assert!(matches!(error, CallError::Ambiguous(_)), "{error}");
        assert!(error.to_string().contains("node-1:7601"), "{error}");
    }

    let error = reading.await.expect("no panic").expect_err("broken");
    assert!(matches!(error, CallError::Retry(Retry::Unavailable { .. })), "{error}");

    // The connection is reestablished, and so is the stream.
    tokio::time::advance(options().breaker_open).await;
    remote.send(GetMap, TIME).await.expect("connects again");
    pipes.streams.calls.store(0, Ordering::SeqCst);

    let read = || remote.read(route, ReadLevel::Linearizable, Read::Clock, TIME);
    while pipes.streams.calls.load(Ordering::SeqCst) == 0 {
        join_all([read(), read()]).await.into_iter().for_each(|reply| drop(reply.expect("served")));
    }
}

#[tokio::test(start_paused = true)]
async fn silence_on_a_stream_ends_each_call_in_its_time() {
    let cluster = Cluster::new(&[]);
    let pipes = Pipes::new(&cluster);
    let remote = in_company(&pipes).await;
    let (route, write) = the_write();
    cluster.state().partitions.get_mut(&PartitionId(2)).expect("there").leader = Some(NodeId(1));
    cluster.state().faults.extend([Fault::Hang, Fault::Hang, Fault::Hang]);
    let start = tokio::time::Instant::now();
    let time = Duration::from_millis(300);
    for result in
        join_all([0; 3].map(|_| remote.commit(route, write.clone().into(), Vec::new(), time))).await
    {
        let error = result.expect_err("no answer");
        assert!(matches!(error, CallError::Ambiguous(_)), "{error}");
    }
    assert!(start.elapsed() < Duration::from_millis(400), "{:?}", start.elapsed());
    // The stream keeps working.
    *pipes.line.lock() = LinkState::Refused;
    let read = || remote.read(route, ReadLevel::Linearizable, Read::Clock, TIME);
    join_all([read(), read()]).await.into_iter().for_each(|reply| drop(reply.expect("served")));
}
