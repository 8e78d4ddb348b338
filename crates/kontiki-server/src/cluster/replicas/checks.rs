//! The background loops of replica checks (`docs/internals/design/checks.md`). Each node checks the
//! partitions that it leads, removes the replicas that differ, and has its own replicas replaced if
//! its data files are damaged.

pub(crate) mod last_copy;
pub(crate) mod page;
mod pair;
mod restart;
pub(crate) mod span;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki_client::toolkit::backoff;
use kontiki_placement::change;
use kontiki_raft::{Dormancy, Group};
use kontiki_types::check::{CheckState, ROUND_PPM};
use kontiki_types::{
    CallError, Descriptor, Error, ErrorKind, NodeId, PartitionId, ReplicaId, Role,
};
use tokio::time::{Instant, sleep, timeout};

use self::span::{PAGE_PAUSE, Pace, is_urgent};
use crate::state::this_node::ThisNode;
use crate::state::{KnownPeers, Replicas};

/// The polling interval of all loops.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The timeout for checking one span (about 25 MiB of a partition). It is several times the usual
/// duration.
const SPAN_WITHIN: Duration = Duration::from_secs(60);
/// The timeout of a request to another partition's leader.
const CALL_WITHIN: Duration = Duration::from_secs(5);
/// The bounds of the pause between attempts at a repair. It doubles while the repair makes no
/// progress.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(8);

/// Returns the period of background checks, if it is not too short.
pub(crate) fn valid_period(period: Duration) -> Result<Duration, Error> {
    if period >= LOOK_EVERY {
        return Ok(period);
    }
    let why = format!(
        "the period of replica checks is {period:?}, and the minimum is {LOOK_EVERY:?}; give a \
         longer one, or turn them off"
    );
    Err(Error::new(ErrorKind::Config, why))
}

/// Runs until the node stops. Each partition is checked once per `period`. With `Duration::MAX`, it
/// is checked only on request.
pub(crate) async fn run(this: ThisNode, period: Duration) {
    let unrequested = async {
        if period != Duration::MAX {
            futures::join!(check_in_background(&this, period), restart::run(&this));
        }
    };
    futures::future::join4(
        unrequested,
        remove_stopped(&this.peers, &this.replicas, &this.dormancy),
        give_up_damaged(&this),
        pair::run(&this),
    )
    .await;
}

async fn check_in_background(this: &ThisNode, period: Duration) {
    // Delay the first check, because a node that has just started has more urgent work. A failed
    // check is retried after the same delay, which is ten minutes for a period of a week.
    let delay = period / 1000;
    this.own.floor_reached().await;
    sleep(delay).await;

    let mut failed_at: BTreeMap<PartitionId, Instant> = BTreeMap::new();
    let mut pause = LOOK_EVERY;
    loop {
        this.dormancy.pause(std::mem::replace(&mut pause, LOOK_EVERY)).await;

        failed_at.retain(|_, at| at.elapsed() < delay);
        for partition in this.replicas.led().map(|group| group.partition()).collect::<Vec<_>>() {
            let Some(group) =
                this.replicas.get(partition).filter(|_| !failed_at.contains_key(&partition))
            else {
                continue;
            };
            let state = group.reader().check_state();
            if is_urgent(&state) || !is_due(&state, this.wall_ms(), period) {
                continue;
            }

            this.dormancy.wake();
            let checked = timeout(
                SPAN_WITHIN,
                span::check(this, &group, state.next.clone(), Pace::in_background(period)),
            )
            .await;
            match checked.unwrap_or_else(|_| Err(CallError::unavailable("it took too long"))) {
                Ok(span) if span.is_last() => {}
                // The next span may be due already.
                Ok(_) => pause = PAGE_PAUSE,
                Err(error) => {
                    tracing::debug!(%partition, %error, "a replica check is postponed");
                    failed_at.insert(partition, Instant::now());
                }
            }
        }
    }
}

/// Returns whether the next span is due: the fraction of the period that has passed has reached the
/// fraction of the partition that this round has checked. A start time far in the future comes from
/// a wrong clock, and must not postpone the check.
fn is_due(state: &CheckState, now_ms: u64, period: Duration) -> bool {
    u128::from(now_ms.abs_diff(state.started_ms)) * u128::from(ROUND_PPM)
        >= period.as_millis() * u128::from(state.done_ppm)
}

/// Starts the removal of the replicas that a check has stopped. Placement then adds new ones.
async fn remove_stopped(peers: &KnownPeers, replicas: &Replicas, dormancy: &Dormancy) {
    let mut retries = 0;
    loop {
        let mut has_tried = false;
        for group in replicas.led() {
            let descriptor = group.descriptor();
            let state = group.reader().check_state();
            let stopped: Vec<_> = descriptor
                .replicas
                .iter()
                .map(|one| one.id)
                .filter(|id| state.stops(*id))
                .collect();

            // A damaged node accepts no replica before it has given up its own, which may in turn
            // wait for such a change.
            let is_blocked = || {
                descriptor
                    .replicas
                    .iter()
                    .any(|one| one.role == Role::Joining && is_damaged(peers, one.node))
            };
            if stopped.is_empty() || (descriptor.is_changing() && !is_blocked()) {
                continue;
            }

            has_tried = true;
            match remove(&group, &descriptor, &stopped).await {
                Ok(()) => {
                    tracing::warn!(
                        partition = %descriptor.id,
                        ?stopped,
                        "replicas that failed a check are being removed"
                    )
                }
                Err(error) => {
                    tracing::info!(
                        partition = %descriptor.id,
                        %error,
                        "replicas that failed a check are not removed yet"
                    )
                }
            }
        }

        // Back off, because the placement driver cancels a removal as long as the remaining
        // replicas have no majority.
        retries = if has_tried { retries + 1 } else { 0 };
        dormancy.pause(backoff(RETRY_MIN, RETRY_MAX, retries)).await;
    }
}

fn is_damaged(peers: &KnownPeers, peer: NodeId) -> bool {
    peers.condition(peer).is_some_and(|peer| peer.is_damaged)
}

/// Starts the removal of replicas, after cancelling any change that is under way.
async fn remove(
    group: &Group,
    descriptor: &Descriptor,
    replicas: &[ReplicaId],
) -> Result<(), CallError> {
    let mut descriptor = descriptor.clone();
    let votes = group.membership().voters.iter().flatten().copied().collect();
    if descriptor.is_changing() {
        let joining: Vec<_> = descriptor
            .replicas
            .iter()
            .filter(|one| one.role == Role::Joining)
            .map(|one| one.id)
            .collect();
        descriptor = change(&descriptor, &[], &joining, &votes)?;
        group.set_descriptor(descriptor.clone()).await?;
    }
    group.set_descriptor(change(&descriptor, &[], replicas, &votes)?).await
}

/// While this node's data files are damaged, asks the leader of each of its replicas for a check,
/// which then finds the damage.
async fn give_up_damaged(this: &ThisNode) {
    // `stopped` holds the replicas that a check has already stopped. No further check is requested
    // for them, because that check would skip them, pass, and clear the earlier check's finding.
    let mut retries = 0;
    let mut stopped = BTreeSet::new();
    loop {
        let Some(groups) = this.replicas.groups() else { return };
        groups
            .all()
            .iter()
            .filter_map(Group::corruption)
            .for_each(|fault| groups.note_fault(&fault));
        let damaged: Vec<_> = groups
            .damage()
            .iter()
            .flat_map(|_| groups.all())
            .map(|group| (group.partition(), group.replica()))
            .collect();
        drop(groups);
        stopped.retain(|replica| damaged.contains(replica));

        let mut has_tried = false;
        for (partition, replica) in damaged {
            let map = this.map.current();
            let Some(descriptor) = map.get(partition) else { continue };
            let Some(own) = descriptor.replica_on(this.node).filter(|own| own.id == replica) else {
                continue;
            };
            let request = async {
                let client = this.network.client(CALL_WITHIN)?;
                match own.role {
                    Role::Voter if stopped.contains(&(partition, replica)) => Ok(()),
                    Role::Voter => {
                        let finding =
                            client.rpc().check_first_span(&descriptor.range.start).await?.finding;
                        if finding.as_ref().is_some_and(|finding| !finding.diverged.is_empty()) {
                            return Err(Error::new(
                                ErrorKind::Unavailable,
                                "a replica has diverged; run `kontiki doctor`",
                            ));
                        }
                        stopped.extend(
                            finding
                                .iter()
                                .flat_map(|finding| &finding.replaced)
                                .map(|one| (partition, one.id)),
                        );
                        Ok(())
                    }
                    Role::Joining | Role::Learner => {
                        client
                            .change_replicas(
                                partition,
                                descriptor.epoch.conf,
                                vec![],
                                vec![replica],
                            )
                            .await
                    }
                    Role::Leaving => Ok(()),
                }
            };

            has_tried = true;
            if let Err(error) = request.await {
                tracing::info!(
                    %partition,
                    %error,
                    "the replica in the damaged data files cannot be replaced yet"
                );
            }
        }

        retries = if has_tried { retries + 1 } else { 0 };
        this.dormancy.pause(backoff(RETRY_MIN, RETRY_MAX, retries)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_is_spread_over_the_period() {
        let state = |done_ppm| {
            let mut state = CheckState::default();
            state.started_ms = 10_000;
            state.done_ppm = done_ppm;
            state
        };
        let is_due_at = |done_ppm, now_ms| is_due(&state(done_ppm), now_ms, Duration::from_secs(4));
        assert!(
            is_due(&CheckState::default(), 1, Duration::from_secs(4)),
            "a partition that was never checked"
        );
        assert!(!is_due_at(ROUND_PPM / 4, 10_999) && is_due_at(ROUND_PPM / 4, 11_000));
        assert!(!is_due_at(ROUND_PPM, 13_999) && is_due_at(ROUND_PPM, 14_000));
        assert!(
            !is_due_at(ROUND_PPM, 9_000) && is_due_at(ROUND_PPM, 6_000),
            "the last leader's clock was ahead"
        );
    }
}
