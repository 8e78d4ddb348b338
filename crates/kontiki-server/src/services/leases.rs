//! `kontiki.v1.Leases`: renews and lists leases.

use std::time::Duration;

use kontiki_client::Client;
use kontiki_client::rpc::EndpointExt as _;
use kontiki_client::rpc::request::{GetTtl, ListLeases, ListLifetimes, RenewLeases};
use kontiki_proto::convert::Space;
use kontiki_proto::v1::leases_server::Leases;
use kontiki_proto::{convert, v1};
use kontiki_types::lease::{LeaseId, Listing};
use kontiki_types::{Error, Version, limits};
use tonic::{Request, Response, Status};

use super::implement::implement;
use super::{NodeService, client_failed, counted, failed, forwarding, space_of};
use crate::local::Local;

impl NodeService {
    /// Makes a call through the node's own client, with the caller's timeout and permissions.
    async fn forward<T>(
        &self,
        local: &Local,
        space: Space,
        time: Duration,
        call: impl AsyncFnOnce(Client) -> Result<T, Error>,
    ) -> Result<T, Status> {
        let _place = local.this().admission.forward().map_err(failed)?;
        call(forwarding(&self.client, local).rpc().in_namespace(space.id()).with_timeout(time))
            .await
            .map_err(client_failed)
    }
}

implement!(
    #[async_trait]
    impl Leases for NodeService {
        async fn renew(
            &self,
            request: Request<v1::RenewRequest>,
        ) -> Result<Response<v1::RenewResponse>, Status> {
            let (local, time, mut asked) = self.open(request);
            let ttls = async {
                limits::at_most(
                    "leases of one renewal",
                    asked.leases.len(),
                    limits::LEASE_CALL_MAX,
                )
                .map_err(failed)?;
                let space = space_of(&local, &mut asked).map_err(failed)?;
                let leases: Vec<_> = asked
                    .leases
                    .into_iter()
                    .map(|lease| convert::lease::lease_ref_in(space, lease))
                    .collect();
                match asked.route.map(convert::route_from) {
                    Some(route) => {
                        let request = RenewLeases { route, leases, only_look: asked.only_look };
                        local.send(request, time).await.map_err(failed)
                    }
                    None => {
                        self.forward(&local, space, time, async move |client| {
                            client.rpc().renew_leases(&leases, asked.only_look).await
                        })
                        .await
                    }
                }
            };
            counted(
                &self.local,
                "Leases/Renew",
                ttls.await.map(|ttl_ms| v1::RenewResponse { ttl_ms }),
            )
        }

        async fn list(
            &self,
            request: Request<v1::ListLeasesRequest>,
        ) -> Result<Response<v1::ListLeasesResponse>, Status> {
            let (local, time, mut asked) = self.open(request);
            let listing = asked.which.map_or(Listing::From(LeaseId(0)), Into::into);
            let page = match (space_of(&local, &mut asked), asked.route.map(convert::route_from)) {
                (Err(error), _) => Err(failed(error)),
                (Ok(space), Some(route)) => {
                    let request = ListLeases { route, namespace: space.id(), listing };
                    local.send(request, time).await.map_err(failed)
                }
                (Ok(space), None) => {
                    self.forward(&local, space, time, async move |client| {
                        client.list_leases(listing).await
                    })
                    .await
                }
            };
            counted(
                &self.local,
                "Leases/List",
                page.map(|page| v1::ListLeasesResponse {
                    leases: page.into_iter().map(Into::into).collect(),
                }),
            )
        }

        async fn ttl(
            &self,
            request: Request<v1::TtlRequest>,
        ) -> Result<Response<v1::TtlResponse>, Status> {
            let (local, time, mut asked) = self.open(request);
            let ttl = match (space_of(&local, &mut asked), asked.route.map(convert::route_from)) {
                (Err(error), _) => Err(failed(error)),
                (Ok(space), Some(route)) => local
                    .send(GetTtl { route, key: space.key(&asked.key) }, time)
                    .await
                    .map_err(failed),
                (Ok(space), None) => {
                    self.forward(&local, space, time, async move |client| {
                        client.ttl(asked.key).await
                    })
                    .await
                }
            };
            counted(&self.local, "Leases/Ttl", ttl.map(Into::into))
        }

        async fn lifetimes(
            &self,
            request: Request<v1::LifetimesRequest>,
        ) -> Result<Response<v1::LifetimesResponse>, Status> {
            let (local, time, mut asked) = self.open(request);
            let space = space_of(&local, &mut asked);
            let v1::LifetimesRequest { start, end, version, route, .. } = asked;
            let page = match (space, route.map(convert::route_from)) {
                (Err(error), _) => Err(failed(error)),
                (Ok(space), Some(route)) => {
                    let range = space.range(&start, &end);
                    local
                        .send(ListLifetimes { route, range, at: Version(version) }, time)
                        .await
                        .map_err(failed)
                }
                (Ok(space), None) => {
                    let page = async move |client: Client| {
                        client.rpc().lifetimes_page(&start, &end, Version(version)).await
                    };
                    self.forward(&local, space, time, page).await
                }
            };
            counted(&self.local, "Leases/Lifetimes", page.map(Into::into))
        }
    }
);
