//! The calls of the service `Leases`.

use std::time::Duration;

use kontiki_proto::convert::Space;
use kontiki_proto::v1::leases_client::LeasesClient;
use kontiki_proto::{convert, v1};
use kontiki_types::command::Route;
use kontiki_types::lease::{LeaseRef, LeaseStatus, Lifetimes, Listing, Ttl};
use kontiki_types::{Bytes, CallError, KeyRange, NamespaceId, Version};

use super::{Remote, observe};
use crate::endpoint::Answer;

impl Remote {
    pub(super) fn send_renew(
        &self,
        route: Route,
        leases: Vec<LeaseRef>,
        only_look: bool,
        timeout: Duration,
    ) -> Answer<Vec<u64>> {
        let this = self.clone();
        let mut node = LeasesClient::new(self.node.channel.clone());
        Box::pin(async move {
            let space = Space::of_first(leases.iter().map(|lease| &lease.at));
            let named = leases
                .iter()
                .map(|lease| convert::lease::lease_ref_from(space, lease.id, &lease.at))
                .collect::<Result<_, _>>()?;
            let message = v1::RenewRequest {
                leases: named,
                only_look,
                route: Some(convert::route_to(route)),
                namespace: String::new(),
                namespace_id: space.field(),
            };

            let ttls = observe::message(
                this.call(timeout, false, node.renew(this.request(message, timeout))).await?,
            )
            .ttl_ms;
            if ttls.len() != leases.len() {
                return Err(CallError::unavailable(format!(
                    "the node has answered for {} of {} leases",
                    ttls.len(),
                    leases.len()
                )));
            }
            Ok(ttls)
        })
    }

    pub(super) fn send_list(
        &self,
        route: Route,
        namespace: NamespaceId,
        listing: Listing,
        timeout: Duration,
    ) -> Answer<Vec<LeaseStatus>> {
        let this = self.clone();
        let mut node = LeasesClient::new(self.node.channel.clone());
        Box::pin(async move {
            let space = Space::named(namespace.0);
            let message = v1::ListLeasesRequest {
                which: Some(listing.into()),
                route: Some(convert::route_to(route)),
                namespace: String::new(),
                namespace_id: space.field(),
            };
            let listed = this
                .call(timeout, false, node.list(this.request(message, timeout)))
                .await?
                .into_inner();
            Ok(listed.leases.into_iter().map(Into::into).collect())
        })
    }

    pub(super) fn send_ttl(
        &self,
        route: Route,
        key: Bytes,
        timeout: Duration,
    ) -> Answer<Option<Ttl>> {
        let this = self.clone();
        let mut node = LeasesClient::new(self.node.channel.clone());
        Box::pin(async move {
            let space = Space::of(&key);
            let message = v1::TtlRequest {
                key: space.user_key(&key)?,
                route: Some(convert::route_to(route)),
                namespace: String::new(),
                namespace_id: space.field(),
            };
            Ok(observe::message(
                this.call(timeout, false, node.ttl(this.request(message, timeout))).await?,
            )
            .into())
        })
    }

    pub(super) fn send_lifetimes(
        &self,
        route: Route,
        range: KeyRange,
        at: Version,
        timeout: Duration,
    ) -> Answer<Lifetimes> {
        let this = self.clone();
        let mut node = LeasesClient::new(self.node.channel.clone());
        Box::pin(async move {
            let space = Space::of(&range.start);
            let (start, end) = space.user_range(&range)?;
            let message = v1::LifetimesRequest {
                start,
                end,
                version: at.0,
                route: Some(convert::route_to(route)),
                namespace: String::new(),
                namespace_id: space.field(),
            };
            Ok(observe::message(
                this.call(timeout, false, node.lifetimes(this.request(message, timeout))).await?,
            )
            .into())
        })
    }
}
