//! Compares the replicas of a partition soon after a majority of them has restarted. They may have
//! been restored from snapshots of different ages. Two histories can then give the same term and
//! index to different entries, which only the data shows.
//!
//! ```text
//!   the first leader after the restart starts an urgent round ── each leader checks span after span, while all voters respond
//! ```
//!
//! A round's urgency is replicated with its progress, so it outlasts restarts, changes of the
//! leader, and a voter that returns late.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_client::toolkit::backoff;
use kontiki_raft::Group;
use kontiki_types::{Bytes, CallError, NodeId, PartitionId};
use tokio::time::{Instant, timeout};

use super::span::{self, Pace, URGENT, is_urgent};
use crate::state::KnownPeers;
use crate::state::this_node::ThisNode;

/// The polling interval. It is short, because placement soon moves leaderships to a node that has
/// started later.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// The timeout for starting a round, or for checking one span.
const STEP_WITHIN: Duration = Duration::from_secs(15);
/// The bounds of the pause after a failed step. It doubles while a partition's steps fail.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);

/// Runs until the node stops. It must begin when the node starts, because it takes the open
/// replicas for restarted ones.
pub(super) async fn run(this: &ThisNode) {
    let completed_ms = |group: &Group| group.reader().check_state().completed_ms;
    // The replicas that may need a round, each with its last complete one.
    let mut restarted: BTreeMap<_, _> =
        this.replicas.all().iter().map(|group| (group.partition(), completed_ms(group))).collect();
    // The number of failed steps in a row, and the time of the next attempt.
    let mut failed: BTreeMap<PartitionId, (u32, Instant)> = BTreeMap::new();
    let mut has_work = false;

    this.own.floor_reached().await;
    loop {
        let is_watching = !restarted.is_empty() || has_work;
        this.dormancy.pause(if is_watching { LOOK_EVERY } else { RETRY_MIN }).await;

        restarted.retain(|partition, before| {
            this.replicas
                .get(*partition)
                .is_some_and(|group| completed_ms(&group) == *before && needs_round(&group))
        });
        failed.retain(|partition, _| {
            this.replicas.get(*partition).is_some_and(|group| group.is_leader())
        });

        has_work = false;
        for partition in this.replicas.led().map(|group| group.partition()).collect::<Vec<_>>() {
            let (failures, retry_at) =
                failed.get(&partition).copied().unwrap_or((0, Instant::now()));
            let Some(group) = this.replicas.get(partition).filter(|_| retry_at <= Instant::now())
            else {
                continue;
            };
            let starts = restarted.contains_key(&partition);
            // Start all rounds before the first span, which may take seconds.
            let is_due = || {
                is_urgent(&group.reader().check_state()) && !is_starting(this, &restarted, &failed)
            };
            if !(starts || (is_due() && all_voters_respond(this.node, &this.peers, &group))) {
                continue;
            }

            has_work = true;
            this.dormancy.wake();
            let result = timeout(STEP_WITHIN, step(this, &group, starts)).await;
            match result.unwrap_or_else(|_| Err(CallError::unavailable("it took too long"))) {
                Ok(()) => {
                    restarted.remove(&partition);
                    failed.remove(&partition);
                }
                Err(error) => {
                    tracing::debug!(
                        %partition,
                        %error,
                        "the replica check after a restart is postponed"
                    );
                    failed.insert(
                        partition,
                        (failures + 1, Instant::now() + backoff(RETRY_MIN, RETRY_MAX, failures)),
                    );
                }
            }
        }
    }
}

/// Returns whether a restarted replica may have to start a round. In a rolling restart, it finds a
/// leader at work.
fn needs_round(group: &Group) -> bool {
    let voters = group.descriptor().voters().count();
    voters > 1 && !group.has_found_established_leader() && !is_urgent(&group.reader().check_state())
}

/// Returns whether this node leads a partition whose round it has yet to start.
fn is_starting(
    this: &ThisNode,
    restarted: &BTreeMap<PartitionId, u64>,
    failed: &BTreeMap<PartitionId, (u32, Instant)>,
) -> bool {
    let mut untried = restarted.keys().filter(|partition| !failed.contains_key(partition));
    untried.any(|partition| this.replicas.get(*partition).is_some_and(|group| group.is_leader()))
}

fn all_voters_respond(node: NodeId, peers: &KnownPeers, group: &Group) -> bool {
    let answered = peers.answered();
    let descriptor = group.descriptor();
    let mut others =
        descriptor.replicas.iter().filter(|replica| replica.votes() && replica.node != node);
    others.all(|replica| answered.get(&replica.node) == Some(&true))
}

/// Starts an urgent round, or checks its next span.
async fn step(this: &ThisNode, group: &Group, starts: bool) -> Result<(), CallError> {
    // Concurrent checks of one partition would interrupt each other.
    let _one_at_a_time = this.replicas.requested_check.lock().await;
    if starts {
        let epoch = group.descriptor().epoch;
        let mut state = group.begin_check().await?;
        state.started_ms = URGENT;
        state.next = Bytes::new();
        state.done_ppm = 0;
        return group.end_check(epoch, state).await;
    }

    // A caller's check may have completed the round meanwhile.
    let state = group.reader().check_state();
    if is_urgent(&state) {
        span::check(this, group, state.next.clone(), Pace::after_restart()).await?;
    }
    Ok(())
}
