//! Writes are applied exactly once whichever messages are lost, and an unknown outcome is reported
//! as ambiguous.

use std::time::Duration;

use kontiki_types::{CallError, ErrorKind, NodeId, PartitionId, Reject, Retry, Version};
use tokio::time::Instant;

use super::fake::{Asked, Cluster, Fault};
use super::options;
use crate::WriteBatch;

#[tokio::test(start_paused = true)]
async fn a_put_goes_to_the_leader_and_follows_hints() {
    let cluster = Cluster::new(&["m"]);
    let client = cluster.client(options());
    cluster.lead(2, Some(3));
    client.put("a", "1").await.expect("written");
    assert_eq!(cluster.value("a").expect("there"), "1");
    client.put("a", "2").await.expect("written");
    // The client followed the leader hint while opening the session, so both writes went straight
    // to the leader.
    assert_eq!(cluster.writes_asked().iter().map(|(node, _)| node.0).collect::<Vec<_>>(), [3, 3]);
    assert_eq!(cluster.state().sessions_opened, 1);
}

#[tokio::test(start_paused = true)]
async fn a_lost_reply_is_asked_for_again_under_the_same_id() {
    let cluster = Cluster::new(&[]);
    let client = cluster.client(options());
    client.put("n", "0").await.expect("written");
    cluster.state().faults.extend([
        Fault::LoseReply,
        Fault::LoseReply,
        Fault::LoseRequest,
        Fault::Hang,
    ]);
    let batch = WriteBatch::new().if_value("n", "0").put("n", "1");
    let reply =
        client.write(batch).await.expect("the first execution's answer, not a failed condition");
    assert_eq!(cluster.value("n").expect("there"), "1");
    let asked = cluster.writes_asked();
    let ids: std::collections::BTreeSet<_> =
        asked[1..].iter().map(|(_, id)| (id.session, id.sequence)).collect();
    assert_eq!(ids.len(), 1, "one id for all attempts: {asked:?}");
    let id = *ids.first().expect("one");
    assert_eq!(cluster.state().executed[&id], 1);
    assert_eq!(reply.version, client.get("n").await.expect("read").expect("there").version);
}

#[tokio::test(start_paused = true)]
async fn a_slow_leader_gets_more_time_even_if_the_redirects_between_its_attempts_are_slow() {
    let cluster = Cluster::new(&[]);
    let client = cluster.client(options()).with_timeout(Duration::from_secs(100));
    cluster.state().upload = Duration::from_millis(1800);
    cluster.state().faults.extend([Fault::Hang, Fault::Hang, Fault::Hang]);
    client.put("k", "v").await.expect("written");
    let at_leader = |asked: &Asked| match asked {
        Asked::Write { node: NodeId(1), timeout, .. } => Some(timeout.as_secs()),
        _ => None,
    };
    assert_eq!(
        cluster.state().asked.iter().filter_map(at_leader).collect::<Vec<_>>(),
        [2, 2, 4, 8]
    );
    assert!(cluster.writes_asked().len() > 4, "followers were asked in between");
}

#[tokio::test(start_paused = true)]
async fn what_ends_in_doubt_is_called_ambiguous_and_what_is_proven_unavailable() {
    let cluster = Cluster::new(&[]);
    let client = cluster.client(options());
    client.put("k", "0").await.expect("written");
    let start = Instant::now();

    cluster.state().faults.push_back(Fault::LoseReply);
    cluster.state().faults.extend(vec![Fault::Fail(CallError::unavailable("no quorum")); 10_000]);
    let error = client.put("k", "1").await.expect_err("never answered");
    assert_eq!(error.kind(), ErrorKind::Ambiguous, "{error}");
    assert!(error.to_string().contains("no quorum"), "{error}");
    assert!(start.elapsed() <= options().timeout, "{:?}", start.elapsed());
    assert!(start.elapsed() >= options().timeout / 2, "it used its time: {:?}", start.elapsed());
    assert_eq!(cluster.value("k").expect("there"), "1", "and indeed it was applied");

    let start = Instant::now();
    let error = client.put("k", "2").await.expect_err("never taken");
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(start.elapsed() <= options().timeout);

    cluster.state().faults.clear();
    client.put("k", "3").await.expect("serves again");
    assert_eq!(cluster.value("k").expect("there"), "3");
}

#[tokio::test(start_paused = true)]
async fn a_write_that_arrives_after_its_caller_gave_up_is_refused() {
    let cluster = Cluster::new(&[]);
    let client = cluster.client(options());
    client.put("k", "0").await.expect("written");
    cluster.state().faults.push_back(Fault::Late(Duration::from_secs(60)));
    cluster.state().faults.extend(vec![Fault::Fail(CallError::unavailable("no quorum")); 10_000]);
    let error = client.put("k", "late").await.expect_err("never answered");
    assert_eq!(error.kind(), ErrorKind::Ambiguous);
    cluster.state().faults.clear();
    client.put("k", "new").await.expect("written, and the old number acknowledged");
    assert_eq!(cluster.state().late, 1, "still on its way");
    cluster.until(|cluster| cluster.state().late == 0).await;
    assert_eq!(cluster.value("k").expect("there"), "new");
}

#[tokio::test(start_paused = true)]
async fn overload_is_waited_out_and_named_if_it_lasts() {
    let cluster = Cluster::new(&[]);
    let client = cluster.client(options());
    client.put("k", "0").await.expect("written");
    let full = CallError::from(Retry::Overloaded {
        what: "proposals".into(),
        limit: 8,
        retry_after_ms: 300,
    });
    cluster.state().faults.push_back(Fault::Fail(full.clone()));
    let start = Instant::now();
    client.put("k", "1").await.expect("written after the wait");
    assert!(start.elapsed() >= Duration::from_millis(300), "{:?}", start.elapsed());
    cluster.state().faults.extend(vec![Fault::Fail(full); 10_000]);
    let error = client.put("k", "2").await.expect_err("still full");
    assert_eq!(error.kind(), ErrorKind::Overloaded, "{error}");
}

/// Makes the cluster hold every write for the duration `queued`, and then reject it as overloaded.
/// Returns the timeout of each attempt of one put.
async fn attempts_of_an_overloaded_put(queued: Duration, value_bytes: usize) -> Vec<Duration> {
    let cluster = Cluster::new(&[]);
    let client = cluster.client(options()).with_timeout(Duration::from_secs(10));
    let full = CallError::from(Retry::Overloaded {
        what: "proposals".into(),
        limit: 8,
        retry_after_ms: 200,
    });
    cluster.state().faults.extend(vec![Fault::Fail(full); 100]);
    cluster.state().upload = queued;
    assert_eq!(
        client.put("k", vec![7; value_bytes]).await.expect_err("always full").kind(),
        ErrorKind::Overloaded
    );
    let timeout = |asked: &Asked| {
        if let Asked::Write { timeout, .. } = asked { Some(*timeout) } else { None }
    };
    cluster.state().asked.iter().filter_map(timeout).collect()
}

#[tokio::test(start_paused = true)]
async fn a_refused_write_is_not_sent_again_with_too_little_time_to_finish() {
    let timeouts = attempts_of_an_overloaded_put(Duration::ZERO, 1).await;
    assert!(
        timeouts.len() > 10 && timeouts.iter().all(|timeout| *timeout == Duration::from_secs(2)),
        "{timeouts:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_large_refused_write_needs_more_time_to_be_sent_again() {
    let timeouts = attempts_of_an_overloaded_put(Duration::ZERO, 1_000_000).await;
    assert!(
        timeouts.len() > 5 && timeouts.iter().all(|timeout| *timeout == Duration::from_secs(5)),
        "{timeouts:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_write_is_not_sent_if_its_session_was_slow_to_open_and_little_time_is_left() {
    let cluster = Cluster::new(&[]);
    let client = cluster.client(options()).with_timeout(Duration::from_secs(2));
    cluster.state().session_delay = Duration::from_millis(1500);
    let error = client.put("k", "v").await.expect_err("too slow");
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert_eq!(cluster.state().sessions_opened, 1);
    assert_eq!(cluster.writes_asked(), []);
}

#[tokio::test(start_paused = true)]
async fn only_a_large_write_is_held_back_after_its_session_has_timed_out() {
    for (value_bytes, is_sent) in [(1, true), (1_000_000, false)] {
        let cluster = Cluster::new(&[]);
        let client = cluster.client(options()).with_timeout(Duration::from_secs(10));
        cluster.state().session_delay = Duration::from_secs(60);
        let recover = async {
            tokio::time::sleep(Duration::from_secs(6)).await;
            cluster.state().session_delay = Duration::ZERO;
        };
        let (written, ()) = tokio::join!(client.put("k", vec![7; value_bytes]), recover);
        assert_eq!(
            written.map(drop).map_err(|error| error.kind()),
            if is_sent { Ok(()) } else { Err(ErrorKind::Unavailable) }
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_redirect_does_not_hide_the_overload_that_ends_a_write() {
    let cluster = Cluster::new(&[]);
    let client = cluster.client(options()).with_timeout(Duration::from_secs(10));
    let leader = Some(NodeId(1));
    let partition = client
        .put("k", "v")
        .await
        .map(|_| client.map().partitions.last().expect("a partition").id)
        .expect("put");
    let full = CallError::from(Retry::Overloaded {
        what: "proposals".into(),
        limit: 8,
        retry_after_ms: 200,
    });
    cluster.state().faults.push_back(Fault::Fail(full));
    cluster
        .state()
        .faults
        .extend(vec![Fault::Fail(Retry::NotLeader { partition, leader }.into()); 1000]);
    let error = client.put("k", "v").await.expect_err("never accepted");
    assert_eq!(error.kind(), ErrorKind::Overloaded, "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_write_in_doubt_is_retried_until_its_deadline_despite_overload() {
    let cluster = Cluster::new(&[]);
    let client = cluster.client(options()).with_timeout(Duration::from_secs(10));
    let full = CallError::from(Retry::Overloaded {
        what: "proposals".into(),
        limit: 8,
        retry_after_ms: 200,
    });
    cluster
        .state()
        .faults
        .extend([Fault::LoseReply].into_iter().chain(vec![Fault::Fail(full); 100]));
    let start = Instant::now();
    assert_eq!(client.put("k", "v").await.expect_err("always full").kind(), ErrorKind::Ambiguous);
    assert!(start.elapsed() > Duration::from_secs(9), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_write_that_timed_out_in_the_queue_may_wait_longer_next_time() {
    let timeouts = attempts_of_an_overloaded_put(Duration::from_secs(1), 1).await;
    assert_eq!(timeouts[..3], [2, 2, 4].map(Duration::from_secs));
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_session_is_renewed_only_for_what_was_never_applied() {
    let cluster = Cluster::new(&[]);
    let client = cluster.client(options());
    client.put("k", "0").await.expect("written");
    cluster.forget_sessions();
    client.put("k", "1").await.expect("under a new session");
    assert_eq!(cluster.state().sessions_opened, 2);

    // The outcome is ambiguous, and then the session expires. A new session could apply the write a
    // second time.
    cluster.state().faults.push_back(Fault::LoseReply);
    let write = tokio::spawn({
        let client = client.clone();
        async move { client.put("k", "2").await }
    });
    cluster.until(|cluster| cluster.value("k").expect("there") == "2").await;
    cluster.forget_sessions();
    let error = write.await.expect("no panic").expect_err("not known");
    assert_eq!(error.kind(), ErrorKind::Ambiguous, "{error}");
    assert!(error.to_string().contains("older than the store remembers"), "{error}");
    client.put("k", "3").await.expect("goes on");
    assert!(cluster.state().executed.values().all(|times| *times == 1));
}

#[tokio::test(start_paused = true)]
async fn a_failed_condition_names_the_users_key_and_its_version() {
    let cluster = Cluster::new(&[]);
    let client = cluster.client(options());
    let version = client.put("k", "0").await.expect("written");
    let error = client
        .write(WriteBatch::new().if_absent("k").put("k", "1"))
        .await
        .expect_err("it is there");
    assert_eq!(error.kind(), ErrorKind::ConditionFailed);
    let Some(Reject::ConditionFailed { index: 0, key, version: found }) = error.reject() else {
        panic!("{error:?}")
    };
    assert_eq!((key.as_ref(), *found), (b"k".as_slice(), Some(version)));
    assert!(error.to_string().contains("`k`"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn nothing_is_sent_to_a_cluster_below_the_floor() {
    let cluster = Cluster::new(&[]);
    cluster.state().level = kontiki_types::Level::FIRST;
    let client = cluster.client(options());
    let error =
        client.put("k", "1").await.expect_err("its nodes could ignore a part of the request");
    assert!(
        error.kind() == ErrorKind::Unavailable
            && error.to_string().contains("run this version on all members"),
        "{error}"
    );
    assert!(cluster.state().asked.is_empty() && cluster.state().sessions_opened == 0);

    cluster.state().level = kontiki_types::Level::OLDEST;
    client.put("k", "1").await.expect("the client notices that the level has risen");
}

#[tokio::test(start_paused = true)]
async fn a_stale_map_is_repaired_from_the_refusal_without_asking_again() {
    let cluster = Cluster::new(&[]);
    let client = cluster.client(options());
    client.put("z", "0").await.expect("written");
    let maps = cluster.state().maps_given;
    cluster.split(2, "m", 9);
    client.put("z", "1").await.expect("re-routed");
    client.put("a", "1").await.expect("the other half");
    assert_eq!(cluster.state().maps_given, maps, "the refusal carried the descriptors");
    let ids: Vec<_> = client.map().partitions.iter().map(|descriptor| descriptor.id.0).collect();
    assert_eq!(ids, [1, 2, 9]);
}

#[tokio::test(start_paused = true)]
async fn all_writes_that_a_split_rejects_go_straight_to_their_leaders() {
    let cluster = Cluster::new(&[]);
    let client = cluster.client(options());
    client.put("z", "0").await.expect("written");
    cluster.split(2, "m", 9);
    futures::future::try_join_all(["a", "b", "y", "z"].map(|key| client.put(key, "1")))
        .await
        .expect("written");
    let asked: Vec<_> = cluster.writes_asked().into_iter().map(|(node, _)| node).collect();
    assert_eq!(
        asked,
        [NodeId(1); 9],
        "one write before the split, and two attempts for each of the others"
    );
}

#[tokio::test(start_paused = true)]
async fn a_write_in_doubt_keeps_its_id_over_a_split() {
    let cluster = Cluster::new(&[]);
    let client = cluster.client(options());
    client.put("z", "0").await.expect("written");
    cluster.state().faults.push_back(Fault::LoseReply);
    let write = tokio::spawn({
        let client = client.clone();
        async move { client.write(WriteBatch::new().if_value("z", "0").put("z", "1")).await }
    });
    cluster.until(|cluster| cluster.value("z").expect("there") == "1").await;
    cluster.split(2, "m", 9);
    write.await.expect("no panic").expect("the first answer, from the child's memory");
    assert!(cluster.state().executed.values().all(|times| *times == 1));
}

#[tokio::test(start_paused = true)]
async fn nodes_that_point_at_each_other_do_not_spin() {
    let cluster = Cluster::new(&[]);
    let client = cluster.client(options());
    client.put("k", "0").await.expect("written");
    cluster.lead(2, None);
    for (node, hint) in [(1, 2), (2, 1), (3, 1)] {
        cluster.state().hints.insert((NodeId(node), PartitionId(2)), Some(NodeId(hint)));
    }
    let before = cluster.writes_asked().len();
    let error = client.put("k", "1").await.expect_err("nobody leads");
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    let asked = cluster.writes_asked().len() - before;
    assert!((10..400).contains(&asked), "paced: {asked} attempts in {:?}", options().timeout);
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_is_found_soon_after_its_election() {
    let cluster = Cluster::new(&[]);
    let client = cluster.client(options());
    client.put("k", "0").await.expect("written");
    cluster.state().down.insert(NodeId(1));
    cluster.lead(2, None);
    let write = tokio::spawn({
        let client = client.clone();
        async move { client.put("k", "1").await }
    });
    let asked = cluster.writes_asked().len();
    cluster.until(|cluster| cluster.writes_asked().len() >= asked + 5).await;
    cluster.lead(2, Some(2));
    let elected = Instant::now();
    write.await.expect("no panic").expect("written at the new leader");
    assert!(elected.elapsed() < Duration::from_millis(600), "{:?}", elected.elapsed());
    assert_eq!(cluster.value("k").expect("there"), "1");
}

#[tokio::test(start_paused = true)]
async fn a_range_is_deleted_in_pages_over_all_partitions() {
    let cluster = Cluster::new(&["c", "f"]);
    let client = cluster.client(options());
    for key in ["a1", "a2", "a3", "a4", "a5", "b1", "c1", "c2", "d1", "f1", "g1", "h1"] {
        client.put(key, "x").await.expect("written");
    }
    cluster.split(3, "c2", 9);
    assert_eq!(client.delete_range("a2", "g").await.expect("deleted"), 9);
    for (key, there) in [("a1", true), ("a2", false), ("c2", false), ("f1", false), ("g1", true)] {
        assert_eq!(cluster.value(key).is_some(), there, "{key}");
    }
    assert_eq!(client.delete_all().await.expect("everything"), 3);
    assert_eq!(client.delete_range("q", "q").await.expect("empty"), 0);
    let error = client.delete_range("b", "a").await.expect_err("reversed");
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert!(error.to_string().contains("reversed"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn bad_requests_are_refused_before_anything_is_sent() {
    let cluster = Cluster::new(&[]);
    let client = cluster.client(options());
    for (error, word) in [
        (client.put("", "x").await.expect_err("empty"), "empty"),
        (client.put(vec![7u8; 16 * 1024 + 1], "x").await.expect_err("long"), "16384"),
        (client.put("k", vec![7u8; 1024 * 1024 + 1]).await.expect_err("large"), "1048576"),
        (client.write(WriteBatch::new()).await.expect_err("nothing"), "empty"),
    ] {
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains(word), "{error}");
    }
    assert!(cluster.state().asked.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_callers_own_request_id_is_used_and_its_conflict_told() {
    let cluster = Cluster::new(&[]);
    let client = cluster.client(options());
    let session = client.open_session("k").await.expect("opened").value;
    let request = kontiki_types::RequestId { session, sequence: 1, acknowledged_below: 1 };
    let first = client
        .write_with(WriteBatch::new().put("k", "1"), Some(request))
        .await
        .expect("written")
        .value;
    let again = client
        .write_with(WriteBatch::new().put("k", "1"), Some(request))
        .await
        .expect("the same answer")
        .value;
    assert_eq!(first, again);
    assert_eq!(cluster.state().executed[&(session, 1)], 1);
    let gone = kontiki_types::RequestId {
        session: kontiki_types::SessionId { opened: Version(1), ..session },
        ..request
    };
    let error = client
        .write_with(WriteBatch::new().put("k", "2"), Some(gone))
        .await
        .expect_err("unknown session");
    assert_eq!(error.kind(), ErrorKind::Session, "{error}");
}
