//! Tests that linearizable reads are never served from stale state.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use kontiki_types::{CallError, ReadLevel, Version};

use crate::Group;
use crate::testing::Part;
use crate::testing::cluster::{Cluster, eventually, get, put, seen};

/// When a paused leader resumes, it finds replies that predate the election of another leader. They
/// must not be mistaken for replies to its new requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_from_before_another_leader_was_elected_prove_nothing() {
    // Several attempts may be needed. On a busy machine, the followers may elect a new leader
    // before they get the entry that they should reply to. And openraft sends only one request at a
    // time to a follower that a new leader is still probing.
    for _ in 0..5 {
        if let Some(answer) = read_after_a_pause().await {
            assert!(
                answer.is_err(),
                "another leader has acknowledged `new`, and the read found {answer:?}"
            );
            return;
        }
    }
    panic!("it could not be tried in any of five clusters");
}

async fn read_after_a_pause() -> Option<Result<Option<Bytes>, CallError>> {
    let cluster = Cluster::start().await;
    cluster.write("k", "old").await;
    let leader = cluster.leader().await;
    eventually("all have it", async || {
        cluster.running().all(|group| group.status().applied_next == leader.status().last_next)
    })
    .await;
    let own = leader.node();
    let others: Vec<_> =
        cluster.running().filter(|group| group.replica() != leader.replica()).collect();
    let wires = &cluster.wires;
    let [a, b] = [others[0].node(), others[1].node()];
    // Simulate a paused leader: nothing reaches it, and of its own messages only the entry arrives.
    for other in [a, b] {
        for part in [Part::Answers, Part::Calls, Part::Streams] {
            wires.hold((other, own, part), true);
        }
        wires.hold((own, other, Part::Calls), true);
    }
    let last = leader.status().last_next;
    let late = tokio::spawn({
        let leader = leader.clone();
        async move { leader.write(put("late", "v", None)).await }
    });
    let have_it = || others.iter().all(|group| group.status().last_next > last);
    eventually("both have the entry", async || have_it() || others.iter().any(Group::is_leader))
        .await;
    for other in [a, b] {
        wires.hold((own, other, Part::Streams), true);
    }
    if !have_it() || others.iter().any(Group::is_leader) {
        return None;
    }
    eventually("another one leads", async || others.iter().any(Group::is_leader)).await;
    let new = others.iter().find(|group| group.is_leader()).expect("just now");
    new.write(put("k", "new", None)).await.expect("a majority follows it");

    let read = tokio::spawn({
        let leader = leader.clone();
        async move { get(&leader, &ReadLevel::Linearizable, "k").await }
    });
    // No event signals that the read has started its leadership check. It must start before the
    // replies arrive, or the test proves nothing.
    tokio::time::sleep(Duration::from_millis(50)).await;
    // One reply commits the entry, and the leader sends the commit index to the other follower.
    // Then that follower's old reply arrives.
    wires.hold((b, own, Part::Answers), false);
    let told =
        eventually("the commit is on its way", async || wires.waited((own, a, Part::Streams)) > 0);
    tokio::time::timeout(Duration::from_secs(1), told).await.ok()?;
    wires.hold((a, own, Part::Answers), false);
    late.await.expect("ends").expect("a majority has it");
    Some(read.await.expect("ends"))
}

/// A follower may apply an entry before its leader does. A caller that has read the entry there
/// must not get an older value from a linearizable read.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_leader_that_applies_late_answers_nothing_older_than_a_follower_has() {
    let cluster = Cluster::start().await;
    cluster.write("k", "old").await;
    let leader = cluster.leader().await;
    cluster.nodes[cluster.place_of(&leader)].applies_ms.store(1000, Ordering::SeqCst);
    let writing = tokio::spawn({
        let leader = leader.clone();
        async move { leader.write(put("k", "new", None)).await }
    });
    let follower =
        cluster.running().find(|group| group.replica() != leader.replica()).expect("two of them");
    let is_new = async |group, level: ReadLevel| {
        get(group, &level, "k").await.is_ok_and(|value| value.as_deref() == Some(b"new"))
    };
    eventually("a follower has it", async || is_new(&follower, seen(Version::ZERO)).await).await;
    assert!(!writing.is_finished(), "the leader has not applied it");
    assert!(is_new(&leader, ReadLevel::Linearizable).await);
    writing.await.expect("ends").expect("written");
}
