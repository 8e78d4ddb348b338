//! Serves a read without a quorum, in the place of a linearizable one. That is allowed in a
//! partition that the call's transaction has confirmed, and for a client that allows stale reads.
//!
//! **Invariant:** each of these reads makes one attempt, and waits neither for a version nor for a
//! write intent at the embedded node. If it fails, the caller asks a quorum.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_types::read::ReadData;
use kontiki_types::{KeyRange, Read, ReadLevel, ReadReply, Token, Version};

use super::token::suffices;
use super::write::locate_key;
use super::{Aim, Call, Router, Target};
use crate::endpoint::Endpoint;

impl Router {
    /// Returns `None` if the read needs a quorum, or is best sent to `target`, the presumed leader.
    pub(super) async fn read_unconfirmed(
        &self,
        call: &Call,
        target: &Target,
        read: &Read,
    ) -> Option<ReadReply> {
        let confirmed = call.confirmed.as_ref().and_then(|known| known.level(target.route));
        let (way, level, at_least) = match (confirmed, &call.stale) {
            (Some(level), None) => {
                (self.follower_for(call, target, Some(read))?, level, Version::ZERO)
            }
            (Some(level), Some(_)) => (self.own_replica(call, target)?, level, Version::ZERO),
            (None, Some(stale)) if suffices(&stale.token, &target.view, target.partition) => {
                let leader = || (target.node, Arc::clone(&target.endpoint));
                let newest = call.confirmed.as_ref().map(|known| known.newest());
                (
                    self.own_replica(call, target).unwrap_or_else(leader),
                    ReadLevel::BoundedStale { age_ms_max: stale.age_ms_max },
                    stale.token.at(target.partition).max(newest.unwrap_or_default()),
                )
            }
            (None, _) => return None,
        };

        let send = |to: &dyn Endpoint, time| to.read(target.route, level, read.clone(), time);
        let reply = self.ask_if_ready(call, target, way, send).await?;
        (reply.clock >= at_least).then_some(reply)
    }

    /// Returns the version of a row in the embedded node's replica, however stale that is. Returns
    /// `None` if the replica cannot tell at once, or if the call's transaction can read the row
    /// itself without a quorum.
    pub(crate) async fn peek(&self, key: &Bytes, mut call: Call) -> Option<Version> {
        let target = self.target_of(key, &mut call).await?;
        if call.confirmed.as_ref()?.level(target.route).is_some() {
            return None;
        }

        let get = Read::Get { keys: vec![key.clone()] };
        match self.read_own(&call, &target, Version::ZERO, get).await?.data {
            ReadData::Values(mut rows) => Some(rows.pop()??.version),
            _ => None,
        }
    }

    /// Returns the range of a key's partition, if the embedded node's replica has reached `version`
    /// and has no write intent. Every write to that range up to that version has then committed.
    pub(crate) async fn settled_range(
        &self,
        key: &[u8],
        version: Version,
        mut call: Call,
    ) -> Option<KeyRange> {
        let target = self.target_of(key, &mut call).await?;
        self.read_own(&call, &target, version, Read::Clock).await?;
        Some(target.view.map.partitions[target.at].range.clone())
    }

    async fn target_of(&self, key: &[u8], call: &mut Call) -> Option<Target> {
        self.peers.local()?;
        Some(self.target(call, Aim::Leader, |map| locate_key(map, key)).await.ok()?.0)
    }

    async fn read_own(
        &self,
        call: &Call,
        target: &Target,
        at_least: Version,
        read: Read,
    ) -> Option<ReadReply> {
        let mut token = Token::default();
        token.observe(target.partition, at_least);
        let level = ReadLevel::AtLeast(token);
        let send = |to: &dyn Endpoint, time| to.read(target.route, level, read, time);
        self.ask_if_ready(call, target, self.ready_replica(call, target)?, send).await
    }

    /// Returns whether the embedded node has a replica of a key's partition.
    pub(crate) fn is_local(&self, key: &[u8]) -> bool {
        let view = self.map.view();
        let home = view.map.lookup(key);
        self.peers.local().zip(home).is_some_and(|(node, home)| home.replica_on(node).is_some())
    }
}
