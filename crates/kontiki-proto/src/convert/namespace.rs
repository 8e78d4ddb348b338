//! Converts the messages of `namespace.proto`.

use std::collections::BTreeMap;

use kontiki_types::namespace::{
    Namespace, NamespaceChange, NamespaceList, QuotaChange, Quotas, Selection, Usage, UsageQuery,
    Usages,
};
use kontiki_types::{NamespaceId, Reject, Version};

use crate::v1;
use crate::v1::change_namespace_request::{Change, Delete, Empty, Rename};

fn quotas_to(
    QuotaChange { bytes, reads, writes, weight, total_bytes, .. }: QuotaChange,
) -> v1::Quotas {
    v1::Quotas { bytes, reads, writes, weight, total_bytes }
}

fn quotas(wire: v1::Quotas) -> QuotaChange {
    let mut change = QuotaChange::default();
    change.bytes = wire.bytes;
    change.reads = wire.reads;
    change.writes = wire.writes;
    change.weight = wire.weight;
    change.total_bytes = wire.total_bytes;
    change
}

/// Converts a namespace change to protobuf. Fails for a kind of change that has no protobuf
/// message.
pub fn change_request(
    change: NamespaceChange,
    after: u64,
) -> Result<v1::ChangeNamespaceRequest, Reject> {
    let name = change.name().to_owned();
    let change = match change {
        NamespaceChange::Create { quotas, .. } => Change::Create(quotas_to(quotas)),
        NamespaceChange::Rename { to, keep, .. } => Change::Rename(Rename { to, keep }),
        NamespaceChange::SetQuotas { quotas, .. } => Change::SetQuotas(quotas_to(quotas)),
        NamespaceChange::Delete { now, .. } => Change::Delete(Delete { now }),
        NamespaceChange::Undelete { .. } => Change::Undelete(Empty {}),
        NamespaceChange::Expire { .. } => Change::Expire(Empty {}),
        NamespaceChange::Pin { .. } => Change::Pin(Empty {}),
        NamespaceChange::Replace { with, .. } => Change::ReplaceWith(with),
        NamespaceChange::PinOnce { .. } => Change::PinOnce(Empty {}),
        other => {
            return Err(Reject::invalid(format!("gRPC has no message for the change `{other}`")));
        }
    };
    Ok(v1::ChangeNamespaceRequest { name, change: Some(change), after_version: Some(after) })
}

impl TryFrom<v1::ChangeNamespaceRequest> for NamespaceChange {
    type Error = Reject;

    fn try_from(
        v1::ChangeNamespaceRequest { name, change, .. }: v1::ChangeNamespaceRequest,
    ) -> Result<Self, Reject> {
        Ok(
            match change.ok_or_else(|| {
                Reject::invalid("the request has no change that this node knows; give one")
            })? {
                Change::Create(wire) => Self::Create { name, quotas: quotas(wire) },
                Change::Rename(Rename { to, keep }) => Self::Rename { name, to, keep },
                Change::SetQuotas(wire) => Self::SetQuotas { name, quotas: quotas(wire) },
                Change::Delete(Delete { now }) => Self::Delete { name, now },
                Change::Undelete(Empty {}) => Self::Undelete { name },
                Change::Expire(Empty {}) => Self::Expire { name },
                Change::Pin(Empty {}) => Self::Pin { name },
                Change::ReplaceWith(with) => Self::Replace { name, with },
                Change::PinOnce(Empty {}) => Self::PinOnce { name },
            },
        )
    }
}

impl From<Selection> for v1::ListNamespacesRequest {
    fn from(selection: Selection) -> Self {
        let with_usage = selection == Selection::Measured;
        Self {
            name: if let Selection::Named(name) = selection { Some(name) } else { None },
            with_usage,
            local_only: true,
        }
    }
}

impl From<v1::ListNamespacesRequest> for Selection {
    fn from(wire: v1::ListNamespacesRequest) -> Self {
        wire.name.map_or(if wire.with_usage { Self::Measured } else { Self::All }, Self::Named)
    }
}

/// Converts namespace usage to protobuf.
pub fn usages_to(usages: Usages) -> BTreeMap<u32, v1::Usage> {
    let one = |usage: Usage| v1::Usage {
        bytes: usage.bytes,
        reads: usage.reads,
        writes: usage.writes,
        load_us: usage.load_us,
        total_bytes: usage.total_bytes,
        is_size_unverified: usage.is_size_unverified,
        refused_reads: usage.refused_reads,
        refused_writes: usage.refused_writes,
    };
    usages.into_iter().map(|(id, usage)| (id.0, one(usage))).collect()
}

/// Converts namespace usage from protobuf.
pub fn usages(wire: BTreeMap<u32, v1::Usage>) -> Usages {
    let one = |wire: v1::Usage| {
        let mut usage = Usage::default();
        usage.bytes = wire.bytes;
        usage.reads = wire.reads;
        usage.writes = wire.writes;
        usage.load_us = wire.load_us;
        usage.total_bytes = wire.total_bytes;
        usage.is_size_unverified = wire.is_size_unverified;
        usage.refused_reads = wire.refused_reads;
        usage.refused_writes = wire.refused_writes;
        usage
    };
    wire.into_iter().map(|(id, usage)| (NamespaceId(id), one(usage))).collect()
}

impl From<NamespaceList> for v1::ListNamespacesResponse {
    fn from(NamespaceList { version, namespaces, usages, now_ms, .. }: NamespaceList) -> Self {
        let limit = |value: u64| (value != Quotas::UNLIMITED).then_some(value);
        let one = |Namespace { id, name, aliases, quotas, gone_at_ms, named_at, .. }| {
            let bytes = limit(quotas.bytes);
            let reads = limit(quotas.reads);
            let writes = limit(quotas.writes);
            let quotas = Some(v1::Quotas {
                bytes,
                reads,
                writes,
                weight: Some(quotas.weight),
                total_bytes: limit(quotas.total_bytes),
            });
            v1::Namespace { id: id.0, name, aliases, quotas, gone_at_ms, named_at: named_at.0 }
        };
        Self {
            version,
            namespaces: namespaces.into_iter().map(one).collect(),
            usages: usages_to(usages),
            now_ms,
        }
    }
}

impl TryFrom<v1::ListNamespacesResponse> for NamespaceList {
    type Error = Reject;

    fn try_from(wire: v1::ListNamespacesResponse) -> Result<Self, Reject> {
        let one = |wire: v1::Namespace| {
            let mut namespace = Namespace::new(NamespaceId(wire.id), wire.name);
            namespace.quotas =
                quotas(wire.quotas.unwrap_or_default()).applied_to(Quotas::default())?;
            namespace.aliases = wire.aliases;
            namespace.gone_at_ms = wire.gone_at_ms;
            namespace.named_at = Version(wire.named_at);
            Ok(namespace)
        };
        let mut list = Self::default();
        list.namespaces = wire.namespaces.into_iter().map(one).collect::<Result<_, Reject>>()?;
        list.version = wire.version;
        list.usages = usages(wire.usages);
        list.now_ms = wire.now_ms;
        Ok(list)
    }
}

impl From<UsageQuery> for v1::UsageRequest {
    fn from(UsageQuery { only_limited, fresh }: UsageQuery) -> Self {
        Self { only_limited, fresh_namespace_ids: fresh.into_iter().map(|id| id.0).collect() }
    }
}

impl From<v1::UsageRequest> for UsageQuery {
    fn from(wire: v1::UsageRequest) -> Self {
        Self {
            only_limited: wire.only_limited,
            fresh: wire.fresh_namespace_ids.into_iter().map(NamespaceId).collect(),
        }
    }
}

/// A request that contains keys and may name the namespace they belong to.
pub trait Namespaced {
    /// Returns the request's `namespace` and `namespace_id` fields.
    fn namespace_fields(&mut self) -> (&mut String, &mut u32);
}

macro_rules! namespaced {
    ($($request:ident)*) => {$(
        impl Namespaced for v1::$request {
            fn namespace_fields(&mut self) -> (&mut String, &mut u32) {
                (&mut self.namespace, &mut self.namespace_id)
            }
        }
    )*};
}

namespaced! {
    GetRequest BatchGetRequest PutRequest DeleteRequest DeleteRangeRequest ScanRequest ChangesRequest WriteRequest
    ValidateRequest OpenSessionRequest ClockRequest RenewRequest ListLeasesRequest LifetimesRequest TtlRequest CreateWatch
    CheckWriteRequest ReshapeRequest DeletePrefixRequest
}
