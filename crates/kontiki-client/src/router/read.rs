//! Routes reads and advances partition clocks. To read several partitions at one version, their
//! clocks must first be advanced to that version.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all, try_join_all};
use kontiki_types::{
    CallError, KeyRange, PartitionId, PartitionMap, Read, ReadLevel, ReadReply, Reject, Version,
};

use super::locate::{RANGE_UNKNOWN, locate_key, locate_partition, moved};
use super::{Aim, Call, Failure, Location, Router, Target};
use crate::endpoint::EndpointExt as _;
use crate::endpoint::request::AdvanceClock;

/// A reply, and the partition that sent it.
#[derive(Debug)]
pub(crate) struct Served {
    pub(crate) partition: PartitionId,
    pub(crate) reply: ReadReply,
}

impl Served {
    /// Returns the version that the caller observed through this reply. A snapshot read observes
    /// nothing newer than the snapshot.
    pub(crate) fn seen(&self, level: &ReadLevel) -> Version {
        match level {
            ReadLevel::Snapshot(version) => self.reply.clock.min(*version),
            _ => self.reply.clock,
        }
    }
}

impl Router {
    /// Reads keys of one partition. Fails with `Failure::Across` if they are in several.
    pub(crate) async fn get(
        &self,
        keys: &[Bytes],
        level: &ReadLevel,
        call: &mut Call,
    ) -> Result<Served, Failure> {
        self.read(level, call, |map| {
            let Some((first, rest)) = keys.split_first() else { return Location::Nowhere };
            let Some(at) = map.index_of(first) else { return Location::Nowhere };
            let home = &map.partitions[at];
            if rest.iter().all(|key| home.range.contains(key)) {
                Location::At(at, Read::Get { keys: keys.to_vec() })
            } else {
                Location::Across(moved(home.id))
            }
        })
        .await
    }

    /// Reads the next page of a range, from the partition that currently holds its first keys, or
    /// its last ones. `read` makes the request for that partition's part, which is returned too.
    pub(crate) async fn page(
        &self,
        range: &KeyRange,
        reverse: bool,
        read: impl Fn(KeyRange) -> Read + Sync,
        level: &ReadLevel,
        mut call: Call,
    ) -> Result<(Served, KeyRange), Failure> {
        let subrange = parking_lot::Mutex::new(KeyRange::default());
        let place = |map: &PartitionMap| {
            let at = if reverse { last_partition(map, range) } else { map.index_of(&range.start) };
            let Some(at) = at else { return Location::Nowhere };
            let part = range.intersect(&map.partitions[at].range);
            *subrange.lock() = part.clone();
            Location::At(at, read(part))
        };
        let served = self.read(level, &mut call, place).await?;
        Ok((served, subrange.into_inner()))
    }

    /// The clock of the partition that holds `key`.
    pub(crate) async fn clock_at(
        &self,
        key: &[u8],
        level: &ReadLevel,
        mut call: Call,
    ) -> Result<Served, CallError> {
        let place = |map: &PartitionMap| Location::of(map.index_of(key), Read::Clock);
        self.read(level, &mut call, place).await.map_err(Failure::into_call)
    }

    /// The clock of one partition. The future is boxed because of recursion: a read may need to
    /// fetch clocks, which is itself a read.
    fn clock<'a>(
        &'a self,
        partition: PartitionId,
        level: &'a ReadLevel,
        mut call: Call,
    ) -> BoxFuture<'a, Result<Version, Failure>> {
        let place = move |map: &PartitionMap| locate_partition(map, partition, Read::Clock);
        Box::pin(async move { Ok(self.read(level, &mut call, place).await?.reply.clock) })
    }

    /// Returns whether the cached map has the whole range in one partition.
    pub(crate) fn is_in_one_partition(&self, range: &KeyRange) -> bool {
        shape(&self.map.view().map, range).len() == 1
    }

    /// Returns a common version for all partitions that overlap `range`, which is the highest of
    /// their clocks. The lower clocks are advanced to that version, so that no later write can
    /// change the snapshot.
    pub(crate) async fn common_version(
        &self,
        range: &KeyRange,
        level: &ReadLevel,
        mut call: Call,
    ) -> Result<Version, CallError> {
        loop {
            let view = self.map.view();
            let touched = shape(&view.map, range);
            if touched.is_empty() {
                self.refresh_and_pause(&mut call, view.generation, RANGE_UNKNOWN).await?;
                continue;
            }

            match self.align_clocks(range, &touched, level, &call).await {
                Ok(version) => return Ok(version),
                Err(Failure::Across(_)) => self.regrouped(&mut call, moved(touched[0].0)).await?,
                Err(Failure::Call(error)) => return Err(error),
            }
        }
    }

    /// Advances the `touched` partitions to the highest of their clocks, and returns that version.
    /// Fails with `Failure::Across` if the range has other partitions by then.
    async fn align_clocks(
        &self,
        range: &KeyRange,
        touched: &[(PartitionId, u64)],
        level: &ReadLevel,
        call: &Call,
    ) -> Result<Version, Failure> {
        let clocks = try_join_all(
            touched.iter().map(|(partition, _)| self.clock(*partition, level, call.part_of_read())),
        )
        .await?;

        // If a partition has split in the meantime, the new partition's clock was not read, and it
        // does not advance with its parent's clock.
        let check_shape = || match shape(&self.map.view().map, range) == touched {
            true => Ok(()),
            false => Err(Failure::Across(moved(touched[0].0))),
        };
        check_shape()?;

        let partitions = touched.iter().map(|(partition, _)| *partition);
        let version = self.advance_to_highest(partitions.zip(clocks).collect(), call).await?;
        check_shape().map(|()| version)
    }

    /// Advances partitions to the highest of their clocks, and returns that version.
    pub(crate) async fn advance_to_highest(
        &self,
        clocks: BTreeMap<PartitionId, Version>,
        call: &Call,
    ) -> Result<Version, CallError> {
        let highest = clocks.values().copied().max().unwrap_or_default();
        let behind = clocks.into_iter().filter(|(_, clock)| *clock < highest);
        try_join_all(behind.map(|(partition, _)| self.advance(partition, highest, call))).await?;
        Ok(highest)
    }

    /// Advances one partition's clock to at least `to`, unless a merge has removed that partition.
    /// A snapshot read itself advances those that a split or merge has created since.
    async fn advance(&self, id: PartitionId, to: Version, call: &Call) -> Result<(), CallError> {
        match self.advance_where(|map| locate_partition(map, id, ()), to, call.part()).await {
            Ok(_) | Err(Failure::Across(_)) => Ok(()),
            Err(Failure::Call(error)) => Err(error),
        }
    }

    /// Advances the clock of the partition that holds a key.
    pub(crate) async fn advance_at(
        &self,
        key: &[u8],
        to: Version,
        call: Call,
    ) -> Result<(PartitionId, Version), CallError> {
        self.advance_where(|map| locate_key(map, key), to, call).await.map_err(Failure::into_call)
    }

    async fn advance_where(
        &self,
        place: impl Fn(&PartitionMap) -> Location<()>,
        to: Version,
        mut call: Call,
    ) -> Result<(PartitionId, Version), Failure> {
        let advance = |target: &Target, (), time| {
            target.endpoint.send(AdvanceClock { route: target.route, to }, time)
        };
        self.perform(&mut call, Aim::Leader, place, advance).await
    }

    /// Advances a partition's clock to `version`, provided that another partition has reached that
    /// version. A version identifies a snapshot of all partitions, so each partition must be
    /// readable at it. A version that no partition has reached is rejected.
    pub(super) async fn reach(
        &self,
        version: Version,
        partition: PartitionId,
        call: &Call,
    ) -> Result<(), Failure> {
        if !self.has_seen(version) {
            let users = || {
                let all = shape(&self.map.view().map, &KeyRange::all()).into_iter();
                Vec::from_iter(all.filter(|(id, _)| *id != PartitionId::SYSTEM))
            };

            let generation = self.map.view().generation;
            let asked = users();
            let clock = |(id, _): &(_, _)| self.clock(*id, &ReadLevel::Linearizable, call.part());
            let clocks = join_all(asked.iter().map(clock)).await;
            let newest = clocks.iter().flatten().copied().max().unwrap_or_default();
            if newest < version {
                if asked.is_empty() || users() != asked {
                    // A partition missing from the map may have reached the version. Refresh the
                    // map; the retried read then repeats this check.
                    return Ok(self.refresh(call, generation).await?);
                }
                // A partition that did not respond may also have reached the version, so return its
                // error.
                clocks.into_iter().collect::<Result<Vec<_>, _>>()?;
                return Err(CallError::from(Reject::VersionInFuture { version, newest }).into());
            }
        }

        Ok(self.advance(partition, version, call).await?)
    }
}

/// Returns the partitions that overlap a range, with their range epochs. The result is empty if the
/// map does not cover the whole range.
pub(super) fn shape(map: &PartitionMap, range: &KeyRange) -> Vec<(PartitionId, u64)> {
    let touched = map.cut(range).unwrap_or_default().into_iter().map(|(at, _)| &map.partitions[at]);
    touched.map(|descriptor| (descriptor.id, descriptor.epoch.bounds)).collect()
}

/// Returns the position in the map of the partition that holds the last keys of a range.
fn last_partition(map: &PartitionMap, range: &KeyRange) -> Option<usize> {
    let end = &range.end;
    let at = match end.is_empty() {
        true => map.partitions.len(),
        false => map.partitions.partition_point(|descriptor| descriptor.range.start < *end),
    };
    let at = at.checked_sub(1)?;
    // After a split, the cached map may lack the partition at the end of the range. The scan must
    // not skip its keys.
    let own = &map.partitions[at].range;
    (own.overlaps(range) && own.intersect(range).end == *end).then_some(at)
}
