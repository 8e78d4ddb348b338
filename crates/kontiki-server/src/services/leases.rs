//! `kontiki.v1.Leases`: renews and lists leases, and reads when keys expire.

use kontiki_client::Client;
use kontiki_client::rpc::request::{GetTtl, ListLeases, ListLifetimes, RenewLeases};
use kontiki_proto::convert::Space;
use kontiki_proto::{convert, v1};
use kontiki_types::access::Need;
use kontiki_types::lease::{LeaseId, Listing};
use kontiki_types::{Version, limits};
use tokio::sync::OwnedSemaphorePermit;

use super::failure::Failure;
use super::space_of;
use super::table::{Call, Method};

pub(super) const METHODS: &[Method] = &[
    Method::new("Leases/Renew", Need::Known, |call| call.unary(renew)),
    Method::new("Leases/List", Need::Known, |call| call.unary(list)),
    Method::new("Leases/Lifetimes", Need::Known, |call| call.unary(lifetimes)),
    Method::new("Leases/Ttl", Need::Known, |call| call.unary(ttl)),
];

/// Returns the client that forwards a call without a route, and that call's admission slot.
fn forward(call: &Call, space: Space) -> Result<(Client, OwnedSemaphorePermit), Failure> {
    let place = call.local.this().admission.forward()?;
    Ok((call.client().rpc().in_namespace(space.id()), place))
}

async fn renew(call: Call, mut asked: v1::RenewRequest) -> Result<v1::RenewResponse, Failure> {
    limits::at_most("leases of one renewal", asked.leases.len(), limits::LEASE_CALL_MAX)?;
    let space = space_of(&call.local, &mut asked)?;
    let v1::RenewRequest { leases, only_look, route, .. } = asked;
    let leases: Vec<_> =
        leases.into_iter().map(|lease| convert::lease::lease_ref_in(space, lease)).collect();

    let ttl_ms = if let Some(route) = route.map(convert::route_from) {
        call.here(RenewLeases { route, leases, only_look }).await?
    } else {
        let (client, _place) = forward(&call, space)?;
        client.rpc().renew_leases(&leases, only_look).await?
    };
    Ok(v1::RenewResponse { ttl_ms })
}

async fn list(
    call: Call,
    mut asked: v1::ListLeasesRequest,
) -> Result<v1::ListLeasesResponse, Failure> {
    let space = space_of(&call.local, &mut asked)?;
    let listing = asked.which.map_or(Listing::From(LeaseId(0)), Into::into);
    let page = if let Some(route) = asked.route.map(convert::route_from) {
        call.here(ListLeases { route, namespace: space.id(), listing }).await?
    } else {
        let (client, _place) = forward(&call, space)?;
        client.list_leases(listing).await?
    };
    Ok(v1::ListLeasesResponse { leases: page.into_iter().map(Into::into).collect() })
}

async fn lifetimes(
    call: Call,
    mut asked: v1::LifetimesRequest,
) -> Result<v1::LifetimesResponse, Failure> {
    let space = space_of(&call.local, &mut asked)?;
    let v1::LifetimesRequest { start, end, version, route, .. } = asked;
    let at = Version(version);
    let page = if let Some(route) = route.map(convert::route_from) {
        call.here(ListLifetimes { route, range: space.range(&start, &end), at }).await?
    } else {
        let (client, _place) = forward(&call, space)?;
        client.rpc().lifetimes_page(&start, &end, at).await?
    };
    Ok(page.into())
}

async fn ttl(call: Call, mut asked: v1::TtlRequest) -> Result<v1::TtlResponse, Failure> {
    let space = space_of(&call.local, &mut asked)?;
    let ttl = if let Some(route) = asked.route.map(convert::route_from) {
        call.here(GetTtl { route, key: space.key(&asked.key) }).await?
    } else {
        let (client, _place) = forward(&call, space)?;
        client.ttl(asked.key).await?
    };
    Ok(ttl.into())
}
