//! The calls of [`Local`] for leases and expiring rows.

use std::time::Duration;

use kontiki_raft::Group;
use kontiki_storage::machine::MachineReader;
use kontiki_types::access::Need;
use kontiki_types::command::Route;
use kontiki_types::lease::{LeaseRef, LeaseStatus, Lifetimes, Listing, Ttl, page_of};
use kontiki_types::txn::ReadRange;
use kontiki_types::{
    Bytes, CallError, KeyRange, NamespaceId, Read, ReadLevel, Version, key, limits,
};

use super::Local;

impl Local {
    pub(super) async fn renew_now(
        &self,
        route: Route,
        leases: &[LeaseRef],
        only_look: bool,
        wait: Duration,
    ) -> Result<Vec<u64>, CallError> {
        limits::at_most("leases of one renewal", leases.len(), limits::LEASE_CALL_MAX)?;
        self.authorize("renew", Need::Partition(route.partition))?;
        for lease in leases {
            limits::check_key(&lease.at)?;
            // The keys of a deleted namespace expire with their leases, so other partitions must
            // still be able to look up those leases.
            if !only_look {
                self.this.authorizer.check_namespace(key::namespace_of(&lease.at))?;
            }
            self.authorize("renew", Need::WriteRange(&KeyRange::of_key(&lease.at)))?;
        }

        // Renewals bypass admission control, so that leases do not expire because writes have used
        // up its capacity.
        let group =
            if only_look { self.newest(route, wait).await? } else { self.group(route).await? };
        let (known, own): (Option<Vec<u64>>, Vec<bool>) = {
            let expiry = group.reader().ends();
            let table = expiry.lock();
            // Authorization used the home key that the caller gave, but the log entry carries only
            // the lease id. So renew only the leases whose stored home key matches.
            let is_own =
                |lease: &LeaseRef| table.place_of(lease.id).is_none_or(|at| *at == lease.at);
            (
                leases.iter().map(|lease| table.ttl_of(lease)).collect(),
                leases.iter().map(is_own).collect(),
            )
        };

        let known = known.ok_or_else(|| self.stale(&group, route))?;
        if only_look || !own.contains(&true) {
            return Ok(known);
        }

        let ids = leases
            .iter()
            .zip(&own)
            .filter(|(_, is_own)| **is_own)
            .map(|(lease, _)| lease.id)
            .collect();
        let mut ttls =
            self.with_successors(&group, route, group.renew(route.epoch, ids).await)?.into_iter();
        self.this.metrics.leases.renewals.inc_by(ttls.len() as u64);
        Ok(own
            .into_iter()
            .map(|is_own| if is_own { ttls.next().unwrap_or(0) } else { 0 })
            .collect())
    }

    /// Returns the leader's replica once it has applied all acknowledged writes, including leases
    /// granted in transactions.
    async fn newest(&self, route: Route, wait: Duration) -> Result<Group, CallError> {
        let _admitted = self.this.admission.read(&Read::Clock)?;
        let group = self.group(route).await?;
        self.of_whole(
            &group,
            route,
            group.read(&ReadLevel::Linearizable, &Read::Clock, wait).await,
        )?;
        Ok(group)
    }

    pub(super) async fn leases_now(
        &self,
        route: Route,
        namespace: NamespaceId,
        listing: Listing,
        wait: Duration,
    ) -> Result<Vec<LeaseStatus>, CallError> {
        self.this.authorizer.check_namespace(namespace)?;
        self.authorize("Leases/List", Need::Partition(route.partition))?;
        let group = self.newest(route, wait).await?;
        let local = self.clone();
        let leader = group.reader().clone();
        let now_ms = group.tick_lease_clock();
        let page = self
            .this
            .disk
            .blocking(move || local.listed(&leader, namespace, listing, now_ms))
            .await?;
        self.of_whole(&group, route, Ok(page))
    }

    /// Returns one page of a namespace's leases that the caller may read. Blocking, because it may
    /// authorize every lease in the partition.
    fn listed(
        &self,
        leader: &MachineReader,
        namespace: NamespaceId,
        listing: Listing,
        now_ms: Option<u64>,
    ) -> Vec<LeaseStatus> {
        let partition = leader.descriptor().id;
        let may_read = |key: &Bytes| {
            key::namespace_of(key) == namespace
                && (self.this.authorizer.is_exempt(&self.origin)
                    || self.this.authorizer.may(
                        &self.origin,
                        Need::Read(partition, &Read::Get { keys: vec![key.clone()] }),
                    ))
        };

        let user = |key: &Bytes| key.slice(key::NAMESPACE_PREFIX_BYTES.min(key.len())..);
        let expiry = leader.ends();
        let table = expiry.lock();
        let (Listing::From(first) | Listing::Only(first)) = listing;
        let asked = table
            .statuses(first, now_ms.unwrap_or(table.led_ms()))
            .take_while(|lease| listing == Listing::From(first) || lease.id == first);
        let (mut page, _) = page_of(asked.filter(|lease| may_read(&lease.at)).map(|mut lease| {
            lease.at = user(&lease.at);
            lease
        }));

        if let (Listing::Only(id), Some(lease)) = (listing, page.first_mut()) {
            let mut bytes = 0;
            let has_room = |key: &Bytes| {
                bytes += key.len();
                bytes <= limits::SCAN_PAGE_BYTES_MAX as usize
            };
            lease.keys = table
                .keys_of(id)
                .filter(|key| may_read(key))
                .map(user)
                .take_while(has_room)
                .collect();
        }
        page
    }

    pub(super) async fn ttl_now(
        &self,
        route: Route,
        key: Bytes,
        wait: Duration,
    ) -> Result<Option<Ttl>, CallError> {
        // An ordinary read checks permissions and quotas, and waits for a transaction that has
        // locked the key.
        let at = self
            .read_now(route, &ReadLevel::Linearizable, &Read::Get { keys: vec![key.clone()] }, wait)
            .await?
            .clock;
        let group = self.group(route).await?;
        let reader = group.reader().clone();
        let lease_clock_ms = group.tick_lease_clock().unwrap_or_default();
        self.with_successors(
            &group,
            route,
            self.this.replicas.read_blocking(move || reader.ttl(&key, at, lease_clock_ms)).await?,
        )
    }

    pub(super) async fn lifetimes_now(
        &self,
        route: Route,
        range: KeyRange,
        at: Version,
        wait: Duration,
    ) -> Result<Lifetimes, CallError> {
        limits::check_range(&range)?;
        let read = ReadRange { range: range.clone(), since: at }.first_change();
        self.authorize_read("Leases/Lifetimes", route, &read)?;
        let _admitted = self.this.admission.read(&read)?;
        let group = self.group(route).await?;
        // The read's result is discarded. Like a scan, it waits until the replica has reached the
        // version and the transactions below that version are resolved.
        self.with_successors(
            &group,
            route,
            group.read(&ReadLevel::Snapshot(at), &read, wait).await,
        )?;
        let reader = group.reader().clone();
        let lease_clock_ms = group.tick_lease_clock().unwrap_or_default();
        let page = self
            .this
            .replicas
            .read_blocking(move || reader.lifetimes(&range, at, lease_clock_ms))
            .await?;
        self.with_successors(&group, route, page)
    }
}
