//! Routes the calls about users and access rules. Most go to the leader of the system partition.
//! Queries about one node go to that node.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_types::access::{AccessChange, Fingerprint, Refusals, Users};
use kontiki_types::{CallError, Denial, KeyRange, NodeId, PartitionId, PartitionMap};

use super::write::{locate_key, locate_partition};
use super::{Aim, Call, Failure, Location, Router, Target};
use crate::endpoint::{Answer, Endpoint};

pub(super) fn system(map: &PartitionMap) -> Location<()> {
    locate_partition(map, PartitionId::SYSTEM)
}

impl Router {
    /// Returns the current access rules.
    pub(crate) async fn users(&self, with_users: bool, mut call: Call) -> Result<Users, CallError> {
        let send = |target: &Target, (), time| target.endpoint.users(with_users, time);
        Ok(self.perform(&mut call, Aim::Leader, system, send).await.map_err(Failure::into_call)?.1)
    }

    /// Returns the certificate keys of removed nodes.
    pub(crate) async fn revoked_node_keys(
        &self,
        mut call: Call,
    ) -> Result<BTreeMap<Fingerprint, NodeId>, CallError> {
        let send = |target: &Target, (), time| target.endpoint.revoked_node_keys(time);
        Ok(self.perform(&mut call, Aim::Leader, system, send).await.map_err(Failure::into_call)?.1)
    }

    /// Changes the access rules exactly once, and returns their new version.
    pub(crate) async fn change_access(
        &self,
        change: &AccessChange,
        call: Call,
    ) -> Result<u64, CallError> {
        change.check()?;
        self.change_rules(call, |endpoint, after, time| {
            endpoint.change_access(change.clone(), after, time)
        })
        .await
    }

    /// Retries a change of the access rules or of a namespace until it gets a response. Every
    /// attempt carries the version that the rules had before the first attempt, so that the leader
    /// can detect duplicates.
    pub(super) async fn change_rules(
        &self,
        mut call: Call,
        change: impl Fn(&dyn Endpoint, u64, Duration) -> Answer<u64>,
    ) -> Result<u64, CallError> {
        let after = self.users(false, call.part()).await?.version;
        loop {
            let (target, ()) =
                self.target(&mut call, Aim::Leader, system).await.map_err(Failure::into_call)?;
            let send = |time| change(target.endpoint.as_ref(), after, time);
            if let Ok(version) = self.attempt(&mut call, &target, Aim::Leader, true, send).await? {
                return Ok(version);
            }
        }
    }

    /// Returns whether a node confirms, before the call's deadline, that it enforces this version
    /// of the access rules.
    pub(crate) async fn confirms(
        &self,
        map: &PartitionMap,
        node: NodeId,
        version: u64,
        mut call: Call,
    ) -> bool {
        loop {
            match self
                .ask_node(
                    map,
                    node,
                    &call,
                    |endpoint, time| endpoint.await_rules(version, time),
                    |()| node,
                )
                .await
            {
                Ok(()) => return true,
                // The change removed the caller's own user, so this denial shows that the node
                // already enforces the change.
                Err(CallError::Denied(denied)) if denied.reason == Denial::Unauthenticated => {
                    return true;
                }
                Err(_) if self.pause(&mut call, Duration::ZERO).await.is_ok() => {}
                Err(_) => return false,
            }
        }
    }

    /// Returns the requests that one node has denied.
    pub(crate) async fn refusals(
        &self,
        map: &PartitionMap,
        node: NodeId,
        call: Call,
    ) -> Result<Refusals, CallError> {
        self.ask_node(map, node, &call, |endpoint, time| endpoint.refusals(time), |_| node).await
    }

    /// Checks that the caller may write a whole range.
    pub(crate) async fn check_write(
        &self,
        range: &KeyRange,
        mut call: Call,
    ) -> Result<(), CallError> {
        let send = |target: &Target, (), time| target.endpoint.check_write(range.clone(), time);
        self.perform(&mut call, Aim::Near, |map| locate_key(map, &range.start), send)
            .await
            .map(drop)
            .map_err(Failure::into_call)
    }
}
