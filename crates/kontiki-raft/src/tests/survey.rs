//! Tests that a write over many deleted keys or large values delays only itself.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use kontiki_types::command::OwnedWrite;
use kontiki_types::{CallError, Op, OpResult, ReadLevel, Retry, Version};

use crate::Group;
use crate::testing::cluster::{Cluster, eventually, get, put, user};

fn write_of(ops: Vec<Op<Bytes>>) -> OwnedWrite {
    OwnedWrite { ops, ..put("unused", "", None) }
}

/// Creates many tombstones, followed by one live key. The scan that precedes a range delete needs
/// several rounds to pass them. Returns a write that deletes the whole range.
async fn delete_one_by_one(leader: &Group) -> OwnedWrite {
    for thousand in 0..20 {
        let keys = || (0..1000).map(|number| user(&format!("k{thousand:02}{number:03}")));
        leader
            .write(write_of(keys().map(|key| Op::Put { key, value: "v".into() }).collect()))
            .await
            .expect("puts");
        leader
            .write(write_of(keys().map(|key| Op::Delete { key }).collect()))
            .await
            .expect("deletes");
    }
    leader.write(put("kz", "v", None)).await.expect("puts");
    write_of(vec![Op::DeleteRange { start: user("k"), end: user("l") }])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_overtakes_a_range_delete_over_many_deleted_keys() {
    let cluster = Cluster::start_patient().await;
    let leader = cluster.leader().await;
    let delete = delete_one_by_one(&leader).await;
    let (deleted, other) =
        tokio::join!(biased; leader.write(delete), leader.write(put("other", "v", None)));
    let deleted = deleted.expect("deletes");
    let other = other.expect("puts");
    assert!(other.version < deleted.version, "the put has waited for the range delete");
    assert_eq!(deleted.results, [OpResult::DeletedRange { count: 1, resume: None }]);
    eventually("the followers survey and apply it", async || {
        cluster.running().all(|group| group.reader().clock() >= deleted.version)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn range_deletes_take_turns_when_their_keys_do_not_fit_in_memory_together() {
    let cluster = Cluster::start_patient().await;
    let leader = cluster.leader().await;
    cluster.groups(cluster.place_of(&leader)).limit_range_memory(1);

    for first in ["a", "b"] {
        let puts = (0..200)
            .map(|number| Op::Put { key: user(&format!("{first}{number}")), value: "v".into() });
        leader.write(write_of(puts.collect())).await.expect("puts");
    }

    let delete =
        |start, end| write_of(vec![Op::DeleteRange { start: user(start), end: user(end) }]);
    let paused = leader.shared().proposer.hold().await;

    // The first delete keeps its memory reservation while it is queued.
    let mut first = pin!(leader.write(delete("a", "b")));
    let waits_for_memory = async || {
        let second =
            leader.write_after(delete("b", "c"), Version::ZERO, Duration::from_millis(100)).await;
        matches!(
            second,
            Err(CallError::Retry(Retry::Overloaded { what, .. }))
                if what.contains("other range deletes")
        )
    };
    tokio::select! {
        biased;
        early = &mut first => panic!("nothing is proposed, but the reply was {early:?}"),
        () = eventually("the second delete waits for memory", waits_for_memory) => {}
    }
    drop(paused);

    for deleted in [first.await, leader.write(delete("b", "c")).await] {
        assert_eq!(
            deleted.expect("deletes").results,
            [OpResult::DeletedRange { count: 200, resume: None }]
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_whose_survey_outlasts_its_caller_is_refused() {
    let cluster = Cluster::start_patient().await;
    let leader = cluster.leader().await;
    let delete = delete_one_by_one(&leader).await;
    let held_back = &cluster.nodes[cluster.place_of(&leader)].held_back;
    let applied = leader.reader().applied_index();
    held_back.store(true, Ordering::SeqCst);
    tokio::select! {
        early = leader.write(put("other", "v", None)) => {
            panic!("the leader does not apply, but replied {early:?}")
        }
        () = eventually(
            "the put is committed",
            async || leader.status().committed_next > applied + 1
        ) => {}
    }
    let error = leader
        .write_after(delete, Version::ZERO, Duration::from_millis(100))
        .await
        .expect_err("is refused");
    assert!(
        matches!(
            &error,
            CallError::Retry(Retry::Overloaded { what, .. }) if what.contains("deleted keys")
        ),
        "{error}"
    );
    held_back.store(false, Ordering::SeqCst);
    assert!(get(&leader, &ReadLevel::Linearizable, "kz").await.expect("reads").is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn touches_fill_log_entries_as_puts_of_their_values_would() {
    let cluster = Cluster::start_patient().await;
    let leader = cluster.leader().await;
    leader.write(put("large", &"v".repeat(600_000), None)).await.expect("puts");

    let before = leader.reader().applied_index();
    let touch =
        |_| leader.write(write_of(vec![Op::Touch { key: user("large"), ttl_ms: 3_600_000 }]));
    futures::future::try_join_all((0..8).map(touch)).await.expect("touches");
    assert!(leader.reader().applied_index() >= before + 8, "two touches have shared an entry");
}
