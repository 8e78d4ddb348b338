//! `kontiki.v1.Namespaces`: lists and changes namespaces, and reports their usage to other nodes.

use kontiki_client::rpc::request::{ChangeNamespace, GetUsages, ListNamespaces};
use kontiki_proto::convert::namespace::usages_to;
use kontiki_proto::v1;
use kontiki_types::access::Need;

use super::failure::Failure;
use super::table::{Call, Method};

pub(super) const METHODS: &[Method] = &[
    Method::new("Namespaces/List", Need::Known, |call| call.unary(list)),
    Method::new("Namespaces/Change", Need::Admin, |call| call.unary(change)),
    Method::new("Namespaces/Usage", Need::Node, |call| call.unary(usage)),
];

async fn list(
    call: Call,
    asked: v1::ListNamespacesRequest,
) -> Result<v1::ListNamespacesResponse, Failure> {
    let local_only = asked.local_only;
    Ok(call.ask(ListNamespaces { selection: asked.into() }, local_only).await?.into())
}

async fn change(
    call: Call,
    asked: v1::ChangeNamespaceRequest,
) -> Result<v1::ChangeNamespaceResponse, Failure> {
    let after = asked.after_version;
    let change = asked.try_into()?;
    if let Some(after) = after {
        let version = call.here(ChangeNamespace { change, after }).await?;
        return Ok(v1::ChangeNamespaceResponse { version, unconfirmed_node_ids: Vec::new() });
    }

    let changed = call.client().change_namespace(change).await?;
    let unconfirmed_node_ids = changed.unconfirmed.iter().map(|node| node.0).collect();
    Ok(v1::ChangeNamespaceResponse { version: changed.version, unconfirmed_node_ids })
}

async fn usage(call: Call, asked: v1::UsageRequest) -> Result<v1::UsageResponse, Failure> {
    let usages = call.here(GetUsages { query: asked.into() }).await?;
    Ok(v1::UsageResponse { usages: usages_to(usages) })
}
