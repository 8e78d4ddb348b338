//! Two additions to openraft's elections: a replica honours its leader's lease in cases that
//! openraft cannot track, and replicas campaign in a staggered order.

use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::RaftError;

use crate::base::options::RaftOptions;
use crate::base::type_config::{TypeConfig, VoteReply, VoteRequest};
use crate::replica::leader_lease::Lease;
use crate::replica::shared::Shared;

/// One replica's part in elections.
pub(crate) struct Elections {
    shared: Arc<Shared>,
    /// The lease of a leader that this replica has presumed dead.
    pub(crate) lease: Lease,
}

impl Elections {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, lease: Lease::default() }
    }

    /// Passes a vote request to openraft. A request that is part of a leadership transfer overrides
    /// the leader lease.
    pub(crate) async fn vote(
        &self,
        mut request: VoteRequest,
        is_transfer: bool,
    ) -> Result<VoteReply, RaftError<TypeConfig>> {
        if is_transfer {
            // openraft overrides only the lease of the leader that the request names, and the wire
            // format names none. So name this replica's own leader, but only if its term is older
            // than the request's. A transfer comes from the leader of the previous term, and a
            // delayed request must not depose a later leader.
            let own = self.shared.raft.with_raft_state(|state| *state.vote_ref()).await?;
            request.leadership_transfer_from =
                (own.leader_id.term < request.vote.leader_id.term).then_some(own);
        } else {
            self.shared.leadership.unplanned.lock().note_campaign(request.vote.leader_id.term);
        }
        let reply = self.shared.raft.vote(request).await;
        self.shared.quiescence.note_heard();
        reply
    }

    /// Records that the leader of `term` has asked for a successor.
    pub(crate) fn note_transfer(&self, term: u64) {
        self.shared.leadership.unplanned.lock().note_transfer(term);
    }

    /// Returns a vote rejection if this replica knows that its leader is alive but openraft does
    /// not. openraft lacks that knowledge while the replica is quiescent, and after the replica has
    /// presumed the leader dead. A quiescent leader also wakes, so that the candidate gets its
    /// heartbeats.
    pub(crate) fn refuses_to_elect(&self, options: &RaftOptions) -> Option<VoteReply> {
        let lives = if !self.shared.quiescence.is_quiescent() {
            self.lease.holds(options.lease())
        } else if self.shared.quiescence.leads() {
            self.shared.quiescence.wake();
            self.shared.has_led_within(options.lease())
        } else {
            self.shared.quiescence.silence().is_some_and(|silence| silence < options.lease())
        };
        let last = self.shared.raft.metrics().borrow_watched().last_applied;
        lives.then(|| Some(VoteReply::new(self.shared.log.vote()?, last, false)))?
    }

    /// Returns this replica's position, from 0, in the order in which followers campaign to replace
    /// the leader. The order differs between groups.
    pub(crate) fn rank(&self) -> u32 {
        let watched = self.shared.raft.metrics();
        let now = watched.borrow_watched();
        let others: Vec<u64> = now
            .membership_config
            .voter_ids()
            .filter(|id| Some(*id) != now.current_leader)
            .collect();
        let place =
            others.iter().position(|id| *id == self.shared.replica.0).unwrap_or(others.len());
        let first = usize::try_from(self.shared.partition.0).unwrap_or(0);
        u32::try_from((place + first).checked_rem(others.len()).unwrap_or(0)).unwrap_or(u32::MAX)
    }
}
