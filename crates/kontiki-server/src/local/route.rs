//! Finds the replica for a route, which is the partition and epoch that a request names. During a
//! split or merge, a call waits briefly, which is faster for the caller than a rejection and a
//! backoff.

use std::time::Duration;

use kontiki_observe::waiting;
use kontiki_raft::Group;
use kontiki_types::command::Route;
use kontiki_types::report::Stage;
use kontiki_types::{CallError, Descriptor, Reject, Retry};
use tokio::time::timeout;

use super::Local;
use crate::cluster::access::succession;

/// How long a call waits for a split to create the new partition, for a replica to reach the
/// caller's epoch, or for a merge to finish.
const WAITS: Duration = Duration::from_millis(400);
/// The maximum number of neighbouring partitions per side that a `StaleEpoch` rejection lists. The
/// limit keeps the rejection small. A caller that needs more fetches the map.
const SUCCESSORS_MAX: usize = 4;

impl Local {
    /// Returns this node's replica of the partition that `route` names, if it exists and has the
    /// same range epoch.
    pub(super) async fn group(&self, route: Route) -> Result<Group, CallError> {
        let group = match self.this.replicas.get(route.partition) {
            Some(group) if serves(&group, route) => group,
            found => waiting(Stage::Routing, Box::pin(self.await_group(route, found))).await?,
        };
        if let Some(version) = succession::due(&self.this, &group) {
            Box::pin(succession::raise(&group, version)).await;
        }
        Ok(group)
    }

    async fn await_group(
        &self,
        route: Route,
        mut found: Option<Group>,
    ) -> Result<Group, CallError> {
        let partition = route.partition;
        if let Some(groups) =
            self.this.replicas.groups().filter(|_| found.is_none() && route.epoch.bounds > 1)
        {
            let is_for_here = self
                .this
                .map
                .current()
                .get(partition)
                .is_none_or(|known| known.replica_on(groups.node()).is_some());
            let asked = groups.clone();
            if is_for_here
                && !self.this.replicas.is_broken(partition)
                && matches!(
                    self.this.replicas.read_blocking(move || asked.was_removed(partition)).await,
                    Ok(Ok(false))
                )
            {
                found = groups.await_open(partition, WAITS).await;
            }
        }
        let group = found.ok_or(Retry::UnknownPartition { partition })?;
        let is_there = |group: &Group| group.reader().serving_bounds() >= Some(route.epoch.bounds);
        let _ = timeout(WAITS, group.applied().wait_for(|_| is_there(&group))).await;
        if serves(&group, route) { Ok(group) } else { Err(self.stale(&group, route)) }
    }

    /// Passes a replica's result through. To a `StaleEpoch` rejection it adds the partitions that
    /// may have taken over the keys.
    pub(super) fn with_successors<T>(
        &self,
        group: &Group,
        route: Route,
        answer: Result<T, CallError>,
    ) -> Result<T, CallError> {
        match answer {
            Err(CallError::Reject(Reject::StaleEpoch { .. })) => Err(self.stale(group, route)),
            answer => answer,
        }
    }

    /// Like [`Local::with_successors`], for a result about the whole partition. Even a successful
    /// result is rejected if the range epoch has changed: the request has no keys by which the
    /// replica could notice a split while it waited, and the result does not cover the split-off
    /// partition.
    pub(super) fn of_whole<T>(
        &self,
        group: &Group,
        route: Route,
        answer: Result<T, CallError>,
    ) -> Result<T, CallError> {
        if answer.is_ok() && !serves(group, route) {
            return Err(self.stale(group, route));
        }
        self.with_successors(group, route, answer)
    }

    /// Builds the rejection of a request that was routed with a different range epoch. It contains
    /// the replica's descriptor, and those of the partitions that may have taken over its keys
    /// since.
    pub(super) fn stale(&self, group: &Group, route: Route) -> CallError {
        let own = group.descriptor();
        let map = self.this.map.current();
        let is_successor = |other: &&Descriptor| other.epoch.bounds > route.epoch.bounds.max(1);
        let (before, after) =
            map.partitions.split_at(map.index_of(&own.range.start).unwrap_or_default());
        let near = before
            .iter()
            .rev()
            .take_while(is_successor)
            .take(SUCCESSORS_MAX)
            .chain(after.iter().take_while(is_successor).take(SUCCESSORS_MAX + 1));
        let child = group.reader().last_child();
        let successors = child
            .as_deref()
            .into_iter()
            .filter(is_successor)
            .chain(near)
            .filter(|other| other.id != own.id);
        let mut descriptors = vec![Descriptor::clone(&own)];
        for successor in successors {
            if !descriptors.contains(successor) {
                descriptors.push(successor.clone());
            }
        }
        descriptors.retain(|descriptor| self.this.authorizer.shows(&self.origin, descriptor));
        Reject::StaleEpoch { partition: own.id, descriptors }.into()
    }
}

pub(super) fn serves(group: &Group, route: Route) -> bool {
    group.reader().serving_bounds() == Some(route.epoch.bounds)
}
