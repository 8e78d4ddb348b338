//! Routes the calls that are specific to transactions: read validation, and the two-phase commit
//! steps that nodes send each other.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::try_join_all;
use kontiki_types::command::Route;
use kontiki_types::txn::{Outcome, ReadRange, StepReply, TxnStatus, TxnStep};
use kontiki_types::{CallError, NodeId, PartitionMap, Reject, Version, limits};

use super::{Aim, Call, Failure, Location, Router, Target};

/// If a partition has more ranges than this to validate, the first request carries only one range.
/// The partition's clock in the response may already prove that the others are unchanged.
const PROBED_ABOVE: usize = 32;

/// The maximum backoff after a conflict is 2 to the power of this value, in ms.
const BACKOFF_DOUBLINGS_MAX: u32 = 7;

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
        mut call: Call,
    ) -> Result<bool, CallError> {
        loop {
            let view = self.map.view();
            let Some(subranges) =
                reads.iter().map(|read| view.map.cut(&read.range)).collect::<Option<Vec<_>>>()
            else {
                self.refresh_and_pause(
                    &mut call,
                    view.generation,
                    "the map has no partition for the range yet",
                )
                .await?;
                continue;
            };

            let mut groups = BTreeMap::<usize, Vec<ReadRange>>::new();
            for (read, pieces) in reads.iter().zip(&subranges) {
                for (at, range) in pieces {
                    groups
                        .entry(*at)
                        .or_default()
                        .push(ReadRange { range: range.clone(), since: read.since });
                }
            }

            let asked = groups.into_iter().map(|(at, group)| {
                let validated =
                    self.validate_in(view.map.partitions[at].route(), group, call.part());
                async move { Ok(validated.await?.map(|clock| (at, clock))) }
            });
            match try_join_all(asked).await {
                Ok(clocks) => {
                    let Some(clocks) = clocks.into_iter().collect::<Option<BTreeMap<_, _>>>()
                    else {
                        return Ok(false);
                    };
                    for (read, pieces) in reads.iter_mut().zip(subranges) {
                        read.since = read
                            .since
                            .max(pieces.iter().map(|(at, _)| clocks[at]).min().unwrap_or_default());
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
            let send = |target: &Target, (), time| {
                target.endpoint.validate(target.route, reads.clone(), time)
            };
            let (_, Some(clock)) =
                self.perform(&mut call, Aim::Leader, |map| locate_route(map, route), send).await?
            else {
                return Ok(None);
            };
            // Every write and every lock advances the partition's clock, so ranges that were read
            // at the current clock value are unchanged.
            left.retain(|read| read.since < clock);
            count = most;
            lowest = lowest.min(clock);
        }
        Ok(Some(lowest))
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
            let (target, ()) = self
                .target(&mut call, Aim::Leader, |map| locate_route(map, route))
                .await
                .map_err(Failure::into_call)?;
            let send = |time| target.endpoint.step(target.route, step.clone(), waits, time);
            match self.attempt(&mut call, &target, Aim::Leader, step.is_commit(), send).await? {
                // An expired session does not prove an abort: the coordinating partition may have
                // applied an earlier attempt, and then discarded the cached reply.
                Ok(StepReply::Decided {
                    outcome: Outcome::Rejected(expired @ Reject::SessionExpired { .. }),
                    ..
                }) if call.may_be_applied => {
                    return Err(call.final_error(expired.into()));
                }
                Ok(reply) => return Ok(reply),
                Err(_) => {}
            }
        }
    }

    /// Lists the transactions in progress in the partitions that one node leads.
    pub(crate) async fn transactions(
        &self,
        map: &PartitionMap,
        node: NodeId,
        call: Call,
    ) -> Result<Vec<TxnStatus>, CallError> {
        self.ask_node(map, node, &call, |endpoint, time| endpoint.transactions(time), |_| node)
            .await
    }
}

fn locate_route(map: &PartitionMap, route: Route) -> Location<()> {
    match map
        .partitions
        .iter()
        .position(|known| known.id == route.partition && known.epoch.bounds == route.epoch.bounds)
    {
        Some(at) => Location::At(at, ()),
        None => {
            Location::Across(Reject::StaleEpoch { partition: route.partition, descriptors: vec![] })
        }
    }
}
