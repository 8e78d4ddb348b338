//! Fast failover from a leader whose process has died. Its followers would normally notice only
//! after the leader lease and an election timeout, about a second. But when a process dies, its
//! connections close and its port refuses new ones, which the server notices immediately.
//!
//! ```text
//!   the server: n1 has died ──► Groups::succeed(n1) ── each follower of n1 revokes n1's leader lease
//!                                                  └── one after another: pre-vote ── a majority has noticed too ──► campaigns
//! ```
//!
//! Two replicas may still campaign against each other. The term then has no leader, or loses one
//! that was just elected. All replicas therefore keep trying until a leader is elected. A replica
//! that is already a candidate takes part too, because it follows no leader and its log may be the
//! only one that can win.
//!
//! **Invariant:** safety does not depend on the leader really being dead. If only one replica is
//! mistaken, the replicas that are still in contact with the leader reject its pre-vote, and the
//! term does not change.

use std::sync::Arc;

use kontiki_types::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use tokio::time::{Duration, sleep};

use crate::base::codec::TransferRequest;
use crate::base::type_config::{TypeConfig, Vote};
use crate::node::groups::Groups;
use crate::replica::group::Group;

/// The pause between two attempts grows by this much each time. Several attempts are needed,
/// because the replicas notice the failure a few milliseconds apart. All attempts together take
/// half a second, after which normal elections take over.
const PAUSE: Duration = Duration::from_millis(25);
const TRIES: u32 = 6;

impl Groups {
    /// Starts a fast failover for the groups that were led by a node whose process has died. The
    /// server calls this on every node that notices the failure.
    pub fn succeed(self: &Arc<Self>, dead: NodeId) {
        for group in self.all() {
            let Some((leader, vote)) = led_by(&group, dead) else { continue };
            let stopping = self.stopping.clone();
            tokio::spawn(async move {
                tokio::select! {
                    () = campaign(&group, leader, vote) => {}
                    () = stopping.cancelled() => {}
                }
            });
        }
    }
}

/// Returns the id of the group's replica on `node`, and the replica's vote. Returns `None` unless
/// the replica on `node` is the leader or the replica is a candidate.
fn led_by(group: &Group, node: NodeId) -> Option<(u64, Vote)> {
    let watched = group.raft().server_metrics();
    let now = watched.borrow_watched();
    let is_missed = |id: u64| {
        id != group.replica().0 && (now.current_leader == Some(id) || now.state.is_candidate())
    };
    let (missed, _) =
        now.membership_config.nodes().find(|(id, on)| on.node == node.0 && is_missed(**id))?;
    Some((*missed, now.vote))
}

async fn campaign(group: &Group, leader: u64, vote: Vote) {
    // Wake first, because a quiescent replica rejects vote requests.
    group.quiescence().ensure_active().await;
    let mut before = vote;
    for tried in 0..TRIES {
        // Revoke the leader's lease at every attempt, because its last messages may have been
        // processed since the first attempt.
        group.elections().lease.end();

        // This request makes openraft revoke the leader's lease. It has no other effect, because it
        // names another replica as the transfer target.
        let no_lease = TransferRequest::new(vote, leader, None);

        // Stagger the campaigns, or the replicas would compete with each other.
        let is_next = tried >= group.elections().rank();
        let raft = group.raft();
        let told = async move {
            let _ = raft.handle_transfer_leader(no_lease).await?;
            // Read the vote from the core itself, which may still be saving it. A replica that has
            // just voted for another candidate must not campaign against it.
            let now = raft.with_raft_state(|state| *state.vote_ref()).await?;
            let has_successor = now.committed && now != vote;
            if is_next && now == before && !has_successor {
                raft.trigger().elect(true).await?;
            }
            Ok::<_, Fatal<TypeConfig>>(now)
        };

        match told.await {
            Ok(now) => before = now,
            // The replica was shut down.
            Err(_) => return,
        }
        sleep(PAUSE * (tried + 1)).await;
    }
}

#[cfg(test)]
mod tests {
    use kontiki_types::ReadLevel;

    use crate::testing::cluster::{Cluster, eventually, get};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_dead_leader_is_succeeded_before_its_followers_miss_it() {
        let mut cluster = Cluster::start_patient().await;
        cluster.write("before", "it died").await;
        // Failover must work even if the replicas are quiescent and notice the failure at the same
        // time.
        eventually("all rest", async || cluster.running().all(|group| group.is_resting())).await;
        let leader = cluster.leader().await;
        let at = cluster.place_of(&leader);
        let dead = leader.node();
        drop(leader);
        cluster.crash(at).await;
        cluster.groups.iter().flatten().for_each(|groups| groups.succeed(dead));
        let next = cluster.leader().await;
        assert_ne!(next.node(), dead);
        assert_eq!(
            get(&next, &ReadLevel::Linearizable, "before").await.expect("answers"),
            Some("it died".into())
        );
        // The call has no effect for a node that leads no group.
        let term = next.status().term;
        cluster.groups.iter().flatten().for_each(|groups| groups.succeed(dead));
        cluster.write("after", "it").await;
        assert_eq!((cluster.leader().await.node(), next.status().term), (next.node(), term));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_term_without_a_leader_does_not_end_the_succession() {
        for other_lags in [false, true] {
            let mut cluster = Cluster::start_patient().await;
            cluster.write("first", "entry").await;

            let leader = cluster.leader().await;
            let at = cluster.place_of(&leader);
            let dead = leader.node();
            let term = leader.status().term;
            let followers = || cluster.running().filter(|group| group.node() != dead);

            // Choose the follower with the higher replica id, because its vote ranks higher within
            // a term.
            let refused = followers().max_by_key(|group| group.replica()).expect("two others");
            let other = followers().min_by_key(|group| group.replica()).expect("two others");
            eventually("the other follows", async || other.leader() == Some(dead)).await;
            if other_lags {
                cluster.wires.part(dead, other.node());
            }

            cluster.write("before", "it died").await;
            drop(leader);
            cluster.crash(at).await;

            // The other follower still honours the leader's lease and rejects the vote request.
            refused.raft().trigger().elect(false).await.expect("it runs");
            eventually("it stands", async || {
                refused.status().term > term && refused.leader().is_none()
            })
            .await;
            cluster.groups.iter().flatten().for_each(|groups| groups.succeed(dead));
            let next = cluster.leader().await;
            assert_eq!(
                get(&next, &ReadLevel::Linearizable, "before").await.expect("answers"),
                Some("it died".into())
            );
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn who_is_mistaken_alone_changes_nothing() {
        let cluster = Cluster::start_patient().await;
        cluster.write("a", "1").await;
        let leader = cluster.leader().await;
        let term = leader.status().term;
        let mistaken = cluster
            .running()
            .find(|group| group.replica() != leader.replica())
            .expect("two others");
        eventually("it follows", async || mistaken.leader() == Some(leader.node())).await;
        let patience = crate::RaftOptions::default();
        assert!(
            mistaken.elections().refuses_to_elect(&patience).is_none(),
            "openraft keeps the lease"
        );
        cluster.groups(cluster.place_of(&mistaken)).succeed(leader.node());
        eventually("it keeps the lease itself", async || {
            cluster.write("a", "2").await;
            mistaken.elections().refuses_to_elect(&patience).is_some()
        })
        .await;
        assert_eq!((cluster.leader().await.node(), leader.status().term), (leader.node(), term));
    }
}
