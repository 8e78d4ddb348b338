//! Tests that slowly applying followers throttle their leader, and that callers get errors that say
//! so.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kontiki_types::{CallError, ReadLevel, RequestId, Retry, Version};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::testing::cluster::{Cluster, WAIT, eventually, get, put};
use crate::{Group, LogRetention};

const VALUE_BYTES: usize = 16 * 1024;
/// A backlog limit of four values.
const BACKLOG_BYTES_MAX: u64 = 64 * 1024;
const WRITES: usize = 40;

/// Starts three voters, and returns the cluster, the leader and the node indexes of the followers.
async fn cluster() -> (Cluster, Group, Vec<usize>) {
    let cluster = Cluster::start_with(
        3,
        LogRetention { bytes_per_group: 4 * BACKLOG_BYTES_MAX, ..LogRetention::default() },
    )
    .await;
    let leader = cluster.leader().await;
    let followers = (0..3).filter(|at| *at != cluster.place_of(&leader)).collect();
    (cluster, leader, followers)
}

fn stall_apply(cluster: &Cluster, places: &[usize], stalls: bool) {
    places.iter().for_each(|at| cluster.nodes[*at].held_back.store(stalls, Ordering::SeqCst));
}

/// Writes ten times the backlog limit, one value at a time.
fn import(leader: &Group) -> JoinHandle<()> {
    let leader = leader.clone();
    let value = "v".repeat(VALUE_BYTES);
    tokio::spawn(async move {
        for i in 0..WRITES {
            leader.write(put(&format!("k{i}"), &value, None)).await.expect("writes");
        }
    })
}

/// Writes until a write is refused, and returns its key and the error. Earlier writes may remain in
/// flight.
async fn first_refusal(leader: &Group) -> (String, CallError) {
    for i in 0..10 {
        let key = format!("impatient{i}");
        let patience = Duration::from_millis(100);
        if let Ok(Err(error)) = timeout(
            10 * patience,
            leader.write_after(put(&key, "v", None), Version::ZERO, patience),
        )
        .await
        {
            return (key, error);
        }
    }
    panic!("no write was refused");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_majority_that_does_not_apply_holds_writes_back_without_an_election() {
    let (cluster, leader, followers) = cluster().await;
    let term = leader.status().term;
    stall_apply(&cluster, &followers, true);
    let importing = import(&leader);
    let backlog = |at: &usize| cluster.groups(*at).queue.backlog().bytes();
    eventually("the backlogs are full", async || {
        followers.iter().all(|at| backlog(at) > BACKLOG_BYTES_MAX)
    })
    .await;

    let (refused, error) = first_refusal(&leader).await;
    assert!(matches!(error, CallError::Retry(Retry::Overloaded { limit: 100, .. })), "{error}");
    // This sleep and the wait for the write that stayed in flight together exceed an election
    // timeout.
    tokio::time::sleep(Duration::from_millis(cluster.options.election_max_ms)).await;
    assert!(!importing.is_finished());
    assert!(followers.iter().all(|at| backlog(at) <= BACKLOG_BYTES_MAX + 3 * VALUE_BYTES as u64));
    get(&leader, &ReadLevel::Linearizable, "k0").await.expect("reads go on");

    // Unblocking one follower is enough, because it forms a majority with the leader.
    stall_apply(&cluster, &followers[..1], false);
    timeout(WAIT, importing).await.expect("the import goes on").expect("no write fails");
    stall_apply(&cluster, &followers, false);
    eventually("all backlogs drain", async || (0..3).all(|at| backlog(&at) == 0)).await;
    assert_eq!(
        get(&leader, &ReadLevel::Linearizable, &refused).await.expect("reads"),
        None,
        "it was refused"
    );
    assert!(cluster.running().all(|group| group.status().term == term), "there was an election");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_overloaded_leader_answers_the_retry_of_a_write_that_it_has_applied() {
    let (cluster, leader, _) = cluster().await;
    let session = leader.open_session().await.expect("opens");
    let at_leader = [cluster.place_of(&leader)];
    let write = put("k", "v", Some(RequestId { session, sequence: 1, acknowledged_below: 1 }));
    let logged = leader.log().last_index();
    stall_apply(&cluster, &at_leader, true);
    tokio::select! {
        early = leader.write(write.clone()) => {
            panic!("the leader does not apply, but replied {early:?}")
        }
        () = eventually("the write is in the log", async || leader.log().last_index() > logged) => {
        }
    }
    stall_apply(&cluster, &at_leader, false);

    let _held = leader.shared().proposer.hold().await;
    let retried = leader
        .write_after(write, Version::ZERO, Duration::from_millis(100))
        .await
        .expect("the outcome is known");
    let row = get(&leader, &ReadLevel::Linearizable, "k").await.expect("reads");
    assert!(row.is_some() && retried.results.len() == 1, "{row:?} {retried:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_cut_off_sends_queued_writes_elsewhere() {
    let (cluster, leader, _) = cluster().await;
    // While proposing is paused, later writes stay in the queue.
    let _held = leader.shared().proposer.hold().await;
    let (_, error) = first_refusal(&leader).await;
    assert!(matches!(error, CallError::Retry(Retry::Overloaded { .. })), "{error}");
    cluster.wires.cut(leader.node(), true);
    eventually("it no longer blames the load", async || {
        !matches!(first_refusal(&leader).await.1, CallError::Retry(Retry::Overloaded { .. }))
    })
    .await;
}
