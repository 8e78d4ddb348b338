//! Routes the calls that are specific to transactions: read validation, and the two-phase commit
//! steps that nodes send each other.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::TryFutureExt as _;
use futures::future::try_join_all;
use kontiki_types::command::Route;
use kontiki_types::txn::{Outcome, ReadRange, StepReply, TxnStep};
use kontiki_types::{CallError, PartitionMap, Reject, Version, limits};

use super::locate::{RANGE_UNKNOWN, locate_route};
use super::{Aim, Call, Failure, Router, Target};
use crate::endpoint::request::ApplyTxnStep;
use crate::endpoint::{Endpoint, EndpointExt as _};

/// If a partition has more ranges than this to validate, the first request carries only one range.
/// The partition's clock in the response may already prove that the others are unchanged.
const PROBED_ABOVE: usize = 32;

/// The maximum backoff after a conflict is 2 to the power of this value, in ms.
const BACKOFF_DOUBLINGS_MAX: u32 = 7;

/// How recent the state must be in which a validation finds its ranges unchanged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recency {
    /// It has every write that was acknowledged before the validation began.
    Linearizable,
    /// It is linearizable, or its clock has reached this version.
    AtLeast(Version),
    /// It is linearizable, or all ranges lie in one partition and it is as recent as their reads.
    OfReads,
}

impl Router {
    /// Returns a random backoff for the given number of consecutive conflicts.
    /// Unlike the backoff between attempts, it may be zero, because the conflicting transaction may
    /// have finished already.
    pub(crate) fn backoff(&self, conflicts: u32) -> Duration {
        Duration::from_millis(self.pace.pick(1 << conflicts.min(BACKOFF_DOUBLINGS_MAX)) as u64)
    }

    /// Returns whether the ranges are unchanged since they were read. If so, raises each range's
    /// `since` to the highest version at which it is known to be unchanged.
    pub(crate) async fn validate(
        &self,
        reads: &mut [&mut ReadRange],
        recency: Recency,
        mut call: Call,
    ) -> Result<bool, CallError> {
        loop {
            let view = self.map.view();
            let Some(groups) = by_partition(&view.map, reads) else {
                self.refresh_and_pause(&mut call, view.generation, RANGE_UNKNOWN).await?;
                continue;
            };

            let at_least = match recency {
                Recency::AtLeast(version) => Some(version),
                Recency::OfReads if groups.len() == 1 => reads.iter().map(|read| read.since).max(),
                Recency::OfReads | Recency::Linearizable => None,
            };
            let asked = groups.into_iter().map(|(at, group)| {
                let route = view.map.partitions[at].route();
                self.validate_in(route, group, at_least, call.part())
                    .map_ok(move |clock| Some((at, clock?)))
            });
            match try_join_all(asked).await {
                Ok(clocks) => {
                    let Some(clocks) = clocks.into_iter().collect::<Option<BTreeMap<_, _>>>()
                    else {
                        return Ok(false);
                    };
                    for read in reads {
                        let first = view.map.index_of(&read.range.start).unwrap_or_default();
                        let touched = clocks.range(first..).take_while(|(at, _)| {
                            **at == first
                                || read.range.contains(&view.map.partitions[**at].range.start)
                        });
                        let until = touched.map(|(_, clock)| *clock).min().unwrap_or_default();
                        read.since = read.since.max(until);
                    }
                    return Ok(true);
                }
                Err(Failure::Across(reject)) => self.regrouped(&mut call, reject).await?,
                Err(Failure::Call(error)) => return Err(error),
            }
        }
    }

    /// Validates ranges of one partition, in as many requests as the size limits require.
    async fn validate_in(
        &self,
        route: Route,
        mut left: Vec<ReadRange>,
        mut at_least: Option<Version>,
        mut call: Call,
    ) -> Result<Option<Version>, Failure> {
        let largest = left
            .iter()
            .map(|read| read.range.start.len() + read.range.end.len())
            .max()
            .unwrap_or_default();
        let most =
            (limits::REQUEST_BYTES_MAX / largest.max(1)).clamp(1, limits::BATCH_GET_KEYS_MAX);

        let mut count = if left.len() > PROBED_ABOVE { 1 } else { most };
        let mut lowest = Version::MAX;
        while !left.is_empty() {
            let reads = left.split_off(left.len().saturating_sub(count));
            let Some(clock) =
                Box::pin(self.validate_once(route, &reads, at_least, &mut call)).await?
            else {
                return Ok(None);
            };
            // Every write and every lock advances the partition's clock, so ranges that were read
            // at the current clock value are unchanged.
            left.retain(|read| read.since < clock);
            count = most;
            lowest = lowest.min(clock);
            at_least = Some(clock);
        }
        Ok(Some(lowest))
    }

    /// Sends one request to the embedded node's replica, or else to the leader. That replica needs
    /// no quorum if it has reached `at_least`. Returns the clock at which the ranges are unchanged.
    async fn validate_once(
        &self,
        route: Route,
        reads: &[ReadRange],
        at_least: Option<Version>,
        call: &mut Call,
    ) -> Result<Option<Version>, Failure> {
        let locate = |map: &PartitionMap| locate_route(map, route);
        let (target, ()) = self.target(call, Aim::Leader, locate).await?;

        // A stale reader must not depend on a quorum, whose failures pause the replica.
        let send =
            |to: &dyn Endpoint, time| to.validate(target.route, reads.to_vec(), at_least, time);
        if let Some(way) = at_least.and_then(|_| self.own_replica(call, &target))
            && let Some(answer) = self.ask_follower(call, &target, way, send).await
        {
            return Ok(answer);
        }

        let send = |to: &dyn Endpoint, time| to.validate(target.route, reads.to_vec(), None, time);
        if let Some(way) = self.follower_for(call, &target, None)
            && let Some(answer) = self.ask_follower(call, &target, way, send).await
        {
            return Ok(answer);
        }
        let send =
            |to: &Target, (), time| to.endpoint.validate(to.route, reads.to_vec(), None, time);
        Ok(self.perform(call, Aim::Leader, locate, send).await?.1)
    }

    /// Applies a step of a two-phase commit. Fails with `StaleEpoch` if the partition's range epoch
    /// no longer matches the one in `route`, and with `Ambiguous` if a `Commit` may have been
    /// applied.
    pub(crate) async fn step(
        &self,
        route: Route,
        step: &TxnStep,
        waits: bool,
        mut call: Call,
    ) -> Result<StepReply, CallError> {
        call.allowance = limits::replication_allowance(step.size_bytes());
        loop {
            let (target, ()) =
                self.target(&mut call, Aim::Leader, |map| locate_route(map, route)).await?;
            let request = ApplyTxnStep { route: target.route, step: step.clone(), waits };
            let send = |time| target.endpoint.send(request, time);
            match self.attempt(&mut call, &target, Aim::Leader, step.is_commit(), send).await? {
                // An expired session does not prove an abort: the coordinating partition may have
                // applied an earlier attempt, and then discarded the cached reply.
                Ok(StepReply::Decided {
                    outcome: Outcome::Rejected(expired @ Reject::SessionExpired { .. }),
                    ..
                }) if call.history.may_be_applied => {
                    return Err(call.final_error(expired.into()));
                }
                Ok(reply) => return Ok(reply),
                Err(_) => {}
            }
        }
    }
}

/// Divides reads by the positions of their partitions. Returns `None` if the map has a gap there.
fn by_partition(
    map: &PartitionMap,
    reads: &[&mut ReadRange],
) -> Option<BTreeMap<usize, Vec<ReadRange>>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for read in reads {
        for (at, range) in map.cut(&read.range)? {
            groups.entry(at).or_default().push(ReadRange { range, since: read.since });
        }
    }
    Some(groups)
}
