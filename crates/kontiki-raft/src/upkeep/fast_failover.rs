//! Fast failover: takes over from a leader whose process has died. Its followers would miss it only after its lease and
//! an election timeout, a second. But the connections of a process end in the moment in which it dies, and its port
//! refuses new ones: the server notices that at once.
//!
//! ```text
//!   the server: n1 has died ──► Groups::succeed(n1) ── each replica that follows n1: is loyal to it no more
//!                                                  └── in turn: asks whether it would be elected ── a majority has noticed, too ──► stands
//! ```
//!
//! Two replicas may stand against each other all the same, and leave a term without a leader, or lose one that it had
//! for a moment. So all go on until one is elected. A replica that has stood already takes part, too: it follows
//! no leader, and its log may be the only one that can win.
//!
//! **Invariant:** nothing depends on the leader being dead. A replica that is mistaken alone is refused by those that
//! hear the leader, and no term changes.

use std::sync::Arc;

use kontiki_types::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use tokio::time::{Duration, sleep};

use crate::base::codec::TransferRequest;
use crate::base::type_config::{TypeConfig, Vote};
use crate::node::groups::Groups;
use crate::replica::group::Group;

/// The pause between two attempts grows by this. There are several, because the other replicas notice some milliseconds
/// earlier or later. All together take half a second; then the usual elections begin.
const PAUSE: Duration = Duration::from_millis(25);
const TRIES: u32 = 6;

impl Groups {
    /// Lets the replicas here take over the groups that a node led whose process has died. The server calls it on every
    /// node that notices.
    pub fn succeed(self: &Arc<Self>, dead: NodeId) {
        for group in self.all() {
            let Some((leader, vote)) = group.led_by(dead) else { continue };
            let stopping = self.stopping().clone();
            tokio::spawn(async move {
                tokio::select! {
                    () = group.succeed(leader, vote) => {}
                    () = stopping.cancelled() => {}
                }
            });
        }
    }
}

impl Group {
    /// The other replica that lives on `node` and this one's vote, if that replica leads, or this one is a candidate.
    fn led_by(&self, node: NodeId) -> Option<(u64, Vote)> {
        let watched = self.raft().server_metrics();
        let now = watched.borrow_watched();
        let is_missed = |id: u64| id != self.replica().0 && (now.current_leader == Some(id) || now.state.is_candidate());
        let (missed, _) = now.membership_config.nodes().find(|(id, on)| on.node == node.0 && is_missed(**id))?;
        Some((*missed, now.vote))
    }

    async fn succeed(&self, leader: u64, vote: Vote) {
        // A replica that rests refuses to elect.
        self.quiescence().ensure_active().await;
        let mut before = vote;
        for tried in 0..TRIES {
            // The leader's last messages may have been read since the first attempt.
            self.lease().end();
            // openraft ends the leader's lease with this request, and does nothing else, because another replica is
            // named.
            let no_lease = TransferRequest::new(vote, leader, None);
            // One after the other, or they would stand against each other.
            let is_next = tried >= self.election_turn();
            let told = self.call_raft(move |raft| async move {
                let _ = raft.handle_transfer_leader(no_lease).await?;
                // Asked of the core itself, which may be saving a vote: a replica that has just voted for another one
                // must not stand against it.
                let now = raft.with_raft_state(|state| *state.vote_ref()).await?;
                let has_successor = now.committed && now != vote;
                if is_next && now == before && !has_successor {
                    raft.trigger().elect(true).await?;
                }
                Ok::<_, Fatal<TypeConfig>>(now)
            });
            match told.await {
                Ok(now) => before = now,
                // It was shut down.
                Err(_) => return,
            }
            sleep(PAUSE * (tried + 1)).await;
        }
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
        // Also if they rest, and hear of it at the same time.
        eventually("all rest", async || cluster.running().all(|group| group.is_resting())).await;
        let leader = cluster.leader().await;
        let (at, dead) = (cluster.place_of(&leader), leader.node());
        drop(leader);
        cluster.crash(at).await;
        cluster.groups.iter().flatten().for_each(|groups| groups.succeed(dead));
        let next = cluster.leader().await;
        assert_ne!(next.node(), dead);
        assert_eq!(get(&next, &ReadLevel::Linearizable, "before").await.expect("answers"), Some("it died".into()));
        // For a node that leads nothing, they do nothing.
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
            let (at, dead, term) = (cluster.place_of(&leader), leader.node(), leader.status().term);
            let followers = || cluster.running().filter(|group| group.node() != dead);
            // The one that stands has the higher vote of that term.
            let refused = followers().max_by_key(|group| group.replica()).expect("two others");
            let other = followers().min_by_key(|group| group.replica()).expect("two others");
            eventually("the other follows", async || other.leader() == Some(dead)).await;
            if other_lags {
                cluster.wires.part(dead, other.node());
            }
            cluster.write("before", "it died").await;
            drop(leader);
            cluster.crash(at).await;
            // The other still believes in the leader, and refuses.
            refused.raft().trigger().elect(false).await.expect("it runs");
            eventually("it stands", async || refused.status().term > term && refused.leader().is_none()).await;
            cluster.groups.iter().flatten().for_each(|groups| groups.succeed(dead));
            let next = cluster.leader().await;
            assert_eq!(get(&next, &ReadLevel::Linearizable, "before").await.expect("answers"), Some("it died".into()));
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn who_is_mistaken_alone_changes_nothing() {
        let cluster = Cluster::start_patient().await;
        cluster.write("a", "1").await;
        let leader = cluster.leader().await;
        let term = leader.status().term;
        let mistaken = cluster.running().find(|group| group.replica() != leader.replica()).expect("two others");
        let patience = crate::RaftOptions::default();
        assert!(mistaken.refuses_to_elect(&patience).is_none(), "openraft keeps the lease");
        cluster.groups(cluster.place_of(&mistaken)).succeed(leader.node());
        eventually("it keeps the lease itself", async || {
            cluster.write("a", "2").await;
            mistaken.refuses_to_elect(&patience).is_some()
        })
        .await;
        assert_eq!((cluster.leader().await.node(), leader.status().term), (leader.node(), term));
    }
}
