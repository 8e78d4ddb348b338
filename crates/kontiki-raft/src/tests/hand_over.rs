//! Tests leadership transfers during writes and reads. No caller is redirected to a node that
//! cannot serve yet, every caller gets a reply, and a voter that is down is never chosen.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kontiki_types::{CallError, Descriptor, NodeId, Read, ReadLevel, Retry, Role};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::replica::leadership::SETTLE_TIMEOUT;
use crate::testing::cluster::{Cluster, WAIT, get, put};
use crate::{Group, RaftOptions};

/// The number of consecutive redirects that a client follows without backing off.
const REDIRECTS_MAX: u64 = 3;
/// The number of writers. It exceeds the limit of entries in flight, so some writes are always in
/// flight and some are queued.
const WRITERS: u64 = 16;
/// The number of leadership transfers during the writes.
const HAND_OVERS: usize = 12;

/// A caller that follows redirects.
struct Caller {
    groups: Arc<Vec<Group>>,
    at: usize,
}

impl Caller {
    fn leads(groups: &Arc<Vec<Group>>) -> usize {
        groups.iter().position(Group::is_leader).unwrap_or(0)
    }

    /// Performs a write or, with `None`, a read, and retries until it succeeds. Returns the number
    /// of redirects. Any error other than a redirect fails the test.
    async fn call(&mut self, writes: Option<&str>) -> u64 {
        let mut redirects = 0;
        loop {
            let group = &self.groups[self.at];
            let asked = Instant::now();
            let answer = match writes {
                Some(key) => group.write(put(key, "v", None)).await.map(drop),
                None => group.read(&ReadLevel::Linearizable, &Read::Clock, WAIT).await.map(drop),
            };
            match answer {
                Ok(()) => return redirects,
                Err(CallError::Retry(Retry::NotLeader { leader: Some(leader), .. })) => {
                    redirects += 1;
                    self.at = self
                        .groups
                        .iter()
                        .position(|group| group.node() == leader)
                        .expect("a voter");
                }
                // On a very busy machine, the transfer can outlast the wait for a leader. A call
                // that was refused immediately did not wait, and still fails the test.
                Err(CallError::Retry(Retry::NotLeader { leader: None, .. }))
                    if asked.elapsed() >= SETTLE_TIMEOUT =>
                {
                    redirects = 0
                }
                Err(error) => panic!(
                    "n{} did not name its successor: {error:?}",
                    self.groups[self.at].node().0
                ),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_are_sent_once_to_a_leader_that_serves() {
    let cluster = Cluster::start().await;
    cluster.leader().await;

    let groups = Arc::new(cluster.running().collect::<Vec<_>>());
    let stop = Arc::new(AtomicBool::new(false));
    let written = Arc::new(AtomicU64::new(0));
    let mut callers: JoinSet<u64> = JoinSet::new();
    for writer in 0..WRITERS {
        let stop = stop.clone();
        let written = written.clone();
        let mut caller = Caller { at: Caller::leads(&groups), groups: groups.clone() };
        callers.spawn(async move {
            let mut most = 0;
            let key = format!("k{writer}");
            while !stop.load(Ordering::Relaxed) {
                most = most.max(caller.call(Some(&key)).await).max(caller.call(None).await);
                written.fetch_add(1, Ordering::Relaxed);
            }
            most
        });
    }

    for turn in 0..HAND_OVERS {
        let before = written.load(Ordering::Relaxed);
        let leader = cluster.leader().await;
        leader.hand_over(|_| true, turn).await.expect("a voter is close, however much is written");
        let goes_on = async {
            while written.load(Ordering::Relaxed) < before + WRITERS {
                tokio::task::yield_now().await;
            }
        };
        timeout(WAIT, goes_on).await.expect("writes go on");
    }

    stop.store(true, Ordering::Relaxed);
    while let Some(most) = callers.join_next().await {
        let most = most.expect("no caller was refused without a name");
        assert!(most <= REDIRECTS_MAX, "a caller was sent elsewhere {most} times in a row");
    }

    let last = cluster.leader().await;
    assert_eq!(get(&last, &ReadLevel::Linearizable, "k0").await.expect("reads"), Some("v".into()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_is_down_is_never_chosen() {
    let cluster = Cluster::start().await;
    for turn in 0..4 {
        let leader = cluster.leader().await;
        let others: Vec<Group> =
            cluster.running().filter(|group| group.replica() != leader.replica()).collect();
        // Let the followers become idle and caught up, as far as the leader knows.
        let written = leader.write(put("k", "v", None)).await.expect("writes");
        for other in &others {
            let mut applied = other.applied();
            let here = applied.wait_for(|_| other.reader().clock() >= written.version);
            timeout(WAIT, here).await.expect("in time").expect("runs");
        }
        let down = others[turn % 2].node();
        let up = others[(turn + 1) % 2].node();
        cluster.wires.cut(down, true);
        // Wait until the replies from before the node was isolated are too old to count.
        tokio::time::sleep(crate::replica::hand_over::HEARD_BEFORE).await;
        leader.hand_over(|_| true, turn).await.expect("the other one takes over");
        assert_eq!(leader.leader(), Some(up), "{down} is cut off");
        cluster.wires.cut(down, false);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_leader_with_rare_heartbeats_transfers_its_leadership() {
    let timers = RaftOptions {
        heartbeat_ms: 5000,
        election_min_ms: 17_500,
        election_max_ms: 30_000,
        rest_after_ms: 250_000,
    };
    let cluster = Cluster::start_timed(timers).await;
    cluster.write("k", "v").await;
    let leader = cluster.leader().await;
    // The followers' last replies would by now count as too old under the default timers, but they
    // are recent enough to suppress a heartbeat.
    tokio::time::sleep(5 * crate::replica::hand_over::HEARD_BEFORE).await;
    leader.hand_over(|_| true, 0).await.expect("another voter takes over");
    assert_ne!(cluster.leader().await.node(), leader.node());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_a_fit_successor_goes_on_leading() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    leader.write(put("k", "v", None)).await.expect("writes");
    let error = leader.hand_over(|_| false, 0).await.expect_err("no voter is fit");
    assert!(error.to_string().contains("no other voter that has caught up was heard"), "{error}");
    leader.write(put("k", "w", None)).await.expect("goes on");
    let error = leader.transfer_leader(NodeId(9)).await.expect_err("no such replica");
    assert!(error.to_string().contains("n9 holds no voting replica"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_votes_can_take_over_also_while_the_descriptor_says_that_it_joins() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let successor =
        cluster.running().find(|group| group.replica() != leader.replica()).expect("a follower");
    let mut descriptor = Descriptor::clone(&leader.descriptor());
    descriptor.epoch.conf += 1;
    let joins = descriptor
        .replicas
        .iter_mut()
        .find(|replica| replica.id == successor.replica())
        .expect("named");
    joins.role = Role::Joining;
    leader.set_descriptor(descriptor).await.expect("newer");
    leader.transfer_leader(successor.node()).await.expect("it votes");
    assert_eq!(leader.leader(), Some(successor.node()));
}
