//! Sends openraft's heartbeats to one follower, without waiting for the previous reply.
//!
//! openraft has one heartbeat in flight, and counts its leader's lease from the time of sending.
//! Left alone, it would refuse writes once two round trips exceed the lease, and would spend a
//! round trip on waking an idle group. So a follower that has just replied to an earlier message
//! counts as having replied to this heartbeat.
//!
//! **Invariant:** safety does not depend on openraft's lease, which only decides whether a leader
//! accepts writes and votes. Everything else uses `acknowledged`, where a reply counts only for its
//! own request.

use std::sync::Arc;

use futures::FutureExt;
use openraft::raft::AppendError;
use parking_lot::Mutex;
use tokio::time::{Duration, timeout};

use crate::adapter::link::AppendResult;
use crate::adapter::peer::Peer;
use crate::base::options::RaftOptions;
use crate::base::transport::TransportError;
use crate::base::type_config::{AppendRequest, Vote};
use crate::base::worker;

/// A follower that replies within this time is simply awaited.
const PROMPT_WITHIN: Duration = Duration::from_millis(10);

/// The heartbeats of one leadership to one follower.
pub(super) struct Heartbeats {
    peer: Arc<Peer>,
    options: RaftOptions,
    /// A newer vote from a late reply, which openraft gets as the reply to its next heartbeat.
    newer_vote: Arc<Mutex<Option<Vote>>>,
}

impl Heartbeats {
    pub(super) fn new(peer: Peer, options: RaftOptions) -> Self {
        Self { peer: Arc::new(peer), options, newer_vote: Arc::default() }
    }

    /// Sends a heartbeat, and returns before the next one is due.
    pub(super) async fn send(&self, request: AppendRequest) -> AppendResult {
        if let Some(vote) = self.newer_vote.lock().take() {
            return Ok(Err(AppendError::HigherVote(vote)));
        }

        let vote = request.vote;
        let matched = request.prev_log_id;
        let peer = self.peer.clone();
        let within = self.options.reply_timeout();
        let mut reply = async move { peer.append(request, within).await }.boxed();

        let interval = Duration::from_millis(self.options.heartbeat_ms);
        if !self.has_just_replied_late(&vote)
            && let Ok(reply) = timeout(interval, &mut reply).await
        {
            return reply;
        }

        let newer_vote = self.newer_vote.clone();
        worker::spawn(async move {
            if let Ok(Err(AppendError::HigherVote(vote))) = reply.await {
                *newer_vote.lock() = Some(vote);
            }
        });

        if self.has_just_replied_late(&vote) {
            return Ok(Ok(matched));
        }
        Err(TransportError::Timeout(format!(
            "{} has not answered a heartbeat yet",
            self.peer.to_node
        )))
    }

    /// Half of the lease is longer than the gap between two replies, also in an idle group.
    fn has_just_replied_late(&self, vote: &Vote) -> bool {
        let last = self.peer.acknowledged.last_reply(self.peer.to_replica, vote);
        last.is_some_and(|last| {
            last.took >= PROMPT_WITHIN && last.arrived_at.elapsed() < self.options.lease() / 2
        })
    }
}
