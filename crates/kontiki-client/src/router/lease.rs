//! Routes the calls about leases, which are served by leaders.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use futures::{FutureExt as _, TryFutureExt as _};
use kontiki_types::lease::{LeaseRef, LeaseStatus, Lifetimes, Listing, Ttl, page_of};
use kontiki_types::{
    Bytes, CallError, KeyRange, PartitionId, PartitionMap, ReadLevel, Reject, Version, key, limits,
};
use tokio::time::Instant;

use super::locate::{locate_key, locate_partition, moved};
use super::read::shape;
use super::{Aim, Call, Failure, Location, Router, Target};
use crate::endpoint::EndpointExt as _;
use crate::endpoint::request::{GetTtl, ListLeases, ListLifetimes, RenewLeases};

impl Router {
    /// Generates a random id for a new lease.
    pub(crate) fn new_lease_id(&self) -> u64 {
        // Clients with the same seed generate the same random numbers. Mix in the newest version
        // that this client has seen, which is rarely the same for two clients.
        (self.pace.pick(u32::MAX as usize) as u64) << 32
            ^ self.pace.pick(u32::MAX as usize) as u64
            ^ self.newest().0
    }

    /// Groups leases into renewal requests. Each request covers one partition and one namespace.
    pub(crate) fn group_leases<T>(
        &self,
        leases: Vec<T>,
        named: impl Fn(&T) -> &LeaseRef,
    ) -> Vec<Vec<T>> {
        let view = self.map.view();
        let mut calls = Vec::new();
        let mut open = BTreeMap::new();
        for lease in leases {
            let at = &named(&lease).at;
            let (call, bytes): &mut (Vec<T>, usize) =
                open.entry((view.map.index_of(at), key::namespace_of(at))).or_default();
            *bytes += at.len();
            call.push(lease);
            if call.len() >= limits::LEASE_CALL_MAX || *bytes >= limits::ENTRY_BYTES_MAX {
                calls.push(std::mem::take(call));
                *bytes = 0;
            }
        }
        calls.extend(open.into_values().map(|(call, _)| call).filter(|call| !call.is_empty()));
        calls
    }

    /// Renews the leases of one partition, or with `only_look` just queries them. Returns the time
    /// at which the successful attempt was sent, and the TTLs. Fails with `Failure::Across` if the
    /// leases are in several partitions.
    pub(crate) async fn renew_together(
        &self,
        leases: &[LeaseRef],
        only_look: bool,
        mut call: Call,
    ) -> Result<(Instant, Vec<u64>), Failure> {
        let place = |map: &PartitionMap| {
            let Some(places) =
                leases.iter().map(|lease| map.index_of(&lease.at)).collect::<Option<Vec<_>>>()
            else {
                return Location::Nowhere;
            };
            match places.first() {
                None => Location::Nowhere,
                Some(at) if places.iter().all(|other| other == at) => Location::At(*at, ()),
                Some(at) => Location::Across(moved(map.partitions[*at].id)),
            }
        };
        let send = |target: &Target, (), time| {
            let sent = Instant::now();
            let request = RenewLeases { route: target.route, leases: leases.to_vec(), only_look };
            target.endpoint.send(request, time).map_ok(move |ttls| (sent, ttls)).boxed()
        };
        Ok(self.perform(&mut call, Aim::Leader, place, send).await?.1)
    }

    /// Like [`Router::renew_together`], but for leases in any partitions.
    pub(crate) async fn renew_all(
        &self,
        leases: &[LeaseRef],
        only_look: bool,
        mut call: Call,
    ) -> Result<Vec<u64>, CallError> {
        self.await_floor(&mut call).await?;
        loop {
            let groups =
                self.group_leases(leases.iter().cloned().enumerate().collect(), |(_, lease)| lease);
            let (places, groups): (Vec<Vec<_>>, Vec<Vec<_>>) =
                groups.into_iter().map(|group| group.into_iter().unzip()).unzip();
            match try_join_all(
                groups.iter().map(|group| self.renew_together(group, only_look, call.part())),
            )
            .await
            {
                Ok(answers) => {
                    let by_place: BTreeMap<usize, u64> = places
                        .into_iter()
                        .flatten()
                        .zip(answers.into_iter().flat_map(|(_, ttls)| ttls))
                        .collect();
                    return Ok(by_place.into_values().collect());
                }
                Err(Failure::Across(reject)) => self.regrouped(&mut call, reject).await?,
                Err(Failure::Call(error)) => return Err(error),
            }
        }
    }

    /// Returns one page of the leases whose home key is in `range`, each with its keys from all
    /// partitions.
    pub(crate) async fn leases(
        &self,
        range: &KeyRange,
        listing: Listing,
        mut call: Call,
    ) -> Result<Vec<LeaseStatus>, CallError> {
        self.await_floor(&mut call).await?;
        loop {
            let view = self.map.view();
            let touched = shape(&view.map, range);
            let ask = async |(partition, _): &(PartitionId, u64), mut call: Call| {
                let send = |target: &Target, (), time| {
                    let namespace = key::namespace_of(&range.start);
                    target
                        .endpoint
                        .send(ListLeases { route: target.route, namespace, listing }, time)
                };
                self.perform(
                    &mut call,
                    Aim::Leader,
                    |map| locate_partition(map, *partition, ()),
                    send,
                )
                .await
                .map(|(_, page)| page)
            };
            match try_join_all(touched.iter().map(|partition| ask(partition, call.part()))).await {
                Ok(pages)
                    if !touched.is_empty() && shape(&self.map.view().map, range) == touched =>
                {
                    return Ok(joined(pages));
                }
                Err(Failure::Call(error)) => return Err(error),
                _ => {
                    self.refresh_and_pause(
                        &mut call,
                        view.generation,
                        "the partitions have changed meanwhile",
                    )
                    .await?
                }
            }
        }
    }

    /// Returns when a key expires, or `None` if it does not exist.
    pub(crate) async fn ttl(&self, key: &Bytes, mut call: Call) -> Result<Option<Ttl>, CallError> {
        let send = |target: &Target, (), time| {
            target.endpoint.send(GetTtl { route: target.route, key: key.clone() }, time)
        };
        Ok(self.perform(&mut call, Aim::Leader, |map| locate_key(map, key), send).await?.1)
    }

    /// Returns the first page of the keys in a range that have a TTL or a lease. Also returns the
    /// part of the range that is in the responding partition.
    pub(crate) async fn lifetimes(
        &self,
        range: &KeyRange,
        at: Version,
        mut call: Call,
    ) -> Result<(Lifetimes, KeyRange), CallError> {
        let place = |map: &PartitionMap| match map.index_of(&range.start) {
            Some(home) => Location::At(home, range.intersect(&map.partitions[home].range)),
            None => Location::Nowhere,
        };
        let send = |target: &Target, subrange: KeyRange, time| {
            let request = ListLifetimes { route: target.route, range: subrange.clone(), at };
            target.endpoint.send(request, time).map_ok(|page| (page, subrange)).boxed()
        };
        match self.perform(&mut call, Aim::LeaderFirst, place, send).await {
            // An idle partition may not have reached version `at`. A snapshot read at that version
            // advances its clock.
            Err(Failure::Call(CallError::Reject(Reject::VersionInFuture { .. }))) => {
                self.clock_at(&range.start, &ReadLevel::Snapshot(at), call.part()).await?;
                Ok(self.perform(&mut call, Aim::LeaderFirst, place, send).await?.1)
            }
            answer => Ok(answer?.1),
        }
    }
}

/// Merges one page of leases from each partition. The result stops at the highest lease id that all
/// those pages cover.
fn joined(pages: Vec<Vec<LeaseStatus>>) -> Vec<LeaseStatus> {
    let pages: Vec<_> = pages.into_iter().map(page_of).collect();
    let last = pages
        .iter()
        .filter(|(_, is_full)| *is_full)
        .filter_map(|(page, _)| Some(page.last()?.id))
        .min();
    let mut all = BTreeMap::new();
    for part in pages
        .into_iter()
        .flat_map(|(page, _)| page)
        .filter(|part| last.is_none_or(|last| part.id <= last))
    {
        let whole = all
            .entry((part.id, part.at.clone()))
            .or_insert_with(|| LeaseStatus::new(part.id, part.at.clone()));
        whole.ttl_ms = whole.ttl_ms.max(part.ttl_ms);
        whole.left_ms = whole.left_ms.max(part.left_ms);
        whole.key_count += part.key_count;
        let room = (limits::SCAN_PAGE_BYTES_MAX as usize)
            .saturating_sub(whole.keys.iter().map(|key| key.len()).sum());
        whole.keys.extend(part.keys.into_iter().scan(room, |room, key| {
            *room = room.checked_sub(key.len())?;
            Some(key)
        }));
    }
    page_of(all.into_values()).0
}
