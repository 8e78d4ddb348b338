//! Converts losslessly between `CallError` and the typed `ErrorDetail` message, with one match arm
//! per kind in each direction.

use std::io;

use kontiki_types::{
    Ambiguous, Bytes, CallError, ClusterId, Denial, Fault, NamespaceId, NodeId, PartitionId,
    Reject, Retry, Version, key,
};

use super::{Keys, clip};
use crate::convert::{descriptor, descriptor_to, session, session_to};
use crate::v1::{self, error_detail::Detail};

/// The length in bytes to which each text is truncated when details are shortened.
const TEXT_BYTES_MAX: usize = 512;

fn key_to(key: &Bytes, keys: Keys) -> v1::ErrorKey {
    match (keys, key::split_internal(key)) {
        (Keys::Internal, Some((namespace, _))) => v1::ErrorKey {
            namespace_id: namespace.0,
            key: key.slice(key::NAMESPACE_PREFIX_BYTES..),
        },
        _ => v1::ErrorKey { namespace_id: NamespaceId::DEFAULT.0, key: key.clone() },
    }
}

/// Returns the internal key, which is empty if the key was omitted.
fn key_from(key: Option<v1::ErrorKey>) -> Bytes {
    key.map(|key| key::internal(NamespaceId(key.namespace_id), &key.key)).unwrap_or_default()
}

pub(super) fn encode(error: &CallError, keys: Keys) -> v1::ErrorDetail {
    let detail = match error {
        CallError::Reject(reject) => encode_reject(reject, keys),
        CallError::Retry(retry) => encode_retry(retry),
        CallError::Ambiguous(Ambiguous { reason }) => {
            Detail::Ambiguous(v1::Ambiguous { reason: reason.clone() })
        }
        CallError::Fault(fault) => encode_fault(fault),
        CallError::Denied(denied) => {
            let wire = v1::Denied { message: denied.message.clone() };
            match denied.reason {
                Denial::PermissionDenied => Detail::PermissionDenied(wire),
                Denial::NoNamespace => Detail::NoNamespace(wire),
                Denial::QuotaExceeded => Detail::QuotaExceeded(wire),
                _ => Detail::Unauthenticated(wire),
            }
        }
    };
    v1::ErrorDetail { detail: Some(detail) }
}

fn encode_reject(reject: &Reject, keys: Keys) -> Detail {
    match reject {
        Reject::ConditionFailed { index, key, version } => {
            Detail::ConditionFailed(v1::ConditionFailed {
                index: *index,
                key: Some(key_to(key, keys)),
                version: version.map(|version| version.0),
            })
        }
        Reject::TooLarge { what, actual, limit } => {
            Detail::TooLarge(v1::TooLarge { what: what.clone(), actual: *actual, limit: *limit })
        }
        Reject::Invalid { reason } => Detail::Invalid(v1::Invalid { reason: reason.clone() }),
        Reject::SessionExpired { session, sequence } => {
            Detail::SessionExpired(v1::SessionExpired {
                session: Some(session_to(*session)),
                sequence: *sequence,
            })
        }
        Reject::SessionConflict { session, sequence } => {
            Detail::SessionConflict(v1::SessionConflict {
                session: Some(session_to(*session)),
                sequence: *sequence,
            })
        }
        Reject::StaleEpoch { partition, descriptors } => Detail::StaleEpoch(v1::StaleEpoch {
            partition_id: partition.0,
            descriptors: descriptors.iter().map(descriptor_to).collect(),
        }),
        Reject::CrossPartition { key_a, first, key_b, second } => {
            Detail::CrossPartition(v1::CrossPartition {
                key_a: Some(key_to(key_a, keys)),
                first_partition_id: first.0,
                key_b: Some(key_to(key_b, keys)),
                second_partition_id: second.0,
            })
        }
        Reject::VersionTooOld { version, oldest } => {
            Detail::VersionTooOld(v1::VersionTooOld { version: version.0, oldest: oldest.0 })
        }
        Reject::VersionInFuture { version, newest } => {
            Detail::VersionInFuture(v1::VersionInFuture { version: version.0, newest: newest.0 })
        }
        Reject::OtherCluster { asked, here } => Detail::OtherCluster(v1::OtherCluster {
            asked_cluster_id: asked.to_string(),
            here_cluster_id: here.to_string(),
        }),
    }
}

fn encode_retry(retry: &Retry) -> Detail {
    match retry {
        Retry::NotLeader { partition, leader } => Detail::NotLeader(v1::NotLeader {
            partition_id: partition.0,
            leader_node_id: leader.map(|node| node.0),
        }),
        Retry::UnknownPartition { partition } => {
            Detail::UnknownPartition(v1::UnknownPartition { partition_id: partition.0 })
        }
        Retry::Unavailable { reason } => {
            Detail::Unavailable(v1::Unavailable { reason: reason.clone() })
        }
        Retry::BeingCreated => {
            Detail::Unavailable(v1::Unavailable { reason: Retry::BEING_CREATED.to_owned() })
        }
        Retry::Overloaded { what, limit, retry_after_ms } => Detail::Overloaded(v1::Overloaded {
            what: what.clone(),
            limit: *limit,
            retry_after_ms: *retry_after_ms,
        }),
    }
}

fn encode_fault(fault: &Fault) -> Detail {
    match fault {
        Fault::Io { action, source } => Detail::FaultIo(v1::FaultIo {
            action: action.clone(),
            message: source.to_string(),
            disk_full: fault.is_disk_full(),
        }),
        Fault::Corrupt { place, detail } => {
            Detail::FaultCorrupt(v1::FaultCorrupt { place: place.clone(), detail: detail.clone() })
        }
        Fault::Format { place, found, known, advice } => Detail::FaultFormat(v1::FaultFormat {
            place: place.clone(),
            found: u32::from(*found),
            known: u32::from(*known),
            advice: advice.clone(),
        }),
        Fault::Invariant(message) => {
            Detail::FaultInvariant(v1::FaultInvariant { message: message.clone() })
        }
    }
}

/// Converts a detail to an error. Returns `None` if it is incomplete, or if a newer sender used a
/// kind of error that is unknown here.
pub(super) fn decode(detail: v1::ErrorDetail) -> Option<CallError> {
    Some(match detail.detail? {
        Detail::NotLeader(wire) => {
            let leader = wire.leader_node_id.map(NodeId);
            Retry::NotLeader { partition: PartitionId(wire.partition_id), leader }.into()
        }
        Detail::UnknownPartition(wire) => {
            Retry::UnknownPartition { partition: PartitionId(wire.partition_id) }.into()
        }
        Detail::Unavailable(wire) => CallError::unavailable(wire.reason),
        Detail::Overloaded(v1::Overloaded { what, limit, retry_after_ms }) => {
            Retry::Overloaded { what, limit, retry_after_ms }.into()
        }
        Detail::Ambiguous(wire) => CallError::ambiguous(wire.reason),
        Detail::Unauthenticated(wire) => Denial::Unauthenticated.because(wire.message).into(),
        Detail::PermissionDenied(wire) => Denial::PermissionDenied.because(wire.message).into(),
        Detail::NoNamespace(wire) => Denial::NoNamespace.because(wire.message).into(),
        Detail::QuotaExceeded(wire) => Denial::QuotaExceeded.because(wire.message).into(),
        Detail::FaultIo(wire) => {
            let kind =
                if wire.disk_full { io::ErrorKind::StorageFull } else { io::ErrorKind::Other };
            Fault::io(wire.action, io::Error::new(kind, wire.message)).into()
        }
        Detail::FaultCorrupt(wire) => Fault::corrupt(wire.place, wire.detail).into(),
        Detail::FaultFormat(wire) => {
            let byte = |number: u32| u8::try_from(number).unwrap_or(u8::MAX);
            let found = byte(wire.found);
            let known = byte(wire.known);
            Fault::Format { place: wire.place, found, known, advice: wire.advice }.into()
        }
        Detail::FaultInvariant(wire) => Fault::Invariant(wire.message).into(),
        Detail::ConditionFailed(v1::ConditionFailed { index, key, version }) => {
            let version = version.map(Version);
            Reject::ConditionFailed { index, key: key_from(key), version }.into()
        }
        Detail::TooLarge(v1::TooLarge { what, actual, limit }) => {
            Reject::TooLarge { what, actual, limit }.into()
        }
        Detail::Invalid(wire) => Reject::invalid(wire.reason).into(),
        Detail::CrossPartition(wire) => CallError::Reject(Reject::CrossPartition {
            key_a: key_from(wire.key_a),
            first: PartitionId(wire.first_partition_id),
            key_b: key_from(wire.key_b),
            second: PartitionId(wire.second_partition_id),
        }),
        Detail::SessionExpired(v1::SessionExpired { session: id, sequence }) => {
            Reject::SessionExpired { session: session(id).ok()?, sequence }.into()
        }
        Detail::SessionConflict(v1::SessionConflict { session: id, sequence }) => {
            Reject::SessionConflict { session: session(id).ok()?, sequence }.into()
        }
        Detail::StaleEpoch(wire) => CallError::Reject(Reject::StaleEpoch {
            partition: PartitionId(wire.partition_id),
            descriptors: wire.descriptors.into_iter().map(descriptor).collect(),
        }),
        Detail::VersionTooOld(v1::VersionTooOld { version, oldest }) => {
            Reject::VersionTooOld { version: Version(version), oldest: Version(oldest) }.into()
        }
        Detail::VersionInFuture(v1::VersionInFuture { version, newest }) => {
            Reject::VersionInFuture { version: Version(version), newest: Version(newest) }.into()
        }
        Detail::OtherCluster(wire) => CallError::Reject(Reject::OtherCluster {
            asked: ClusterId::parse(&wire.asked_cluster_id)?,
            here: ClusterId::parse(&wire.here_cluster_id)?,
        }),
    })
}

/// Drops the parts that may be large: keys, partition descriptors and the tails of long texts. The
/// caller can find a key by its position in the request, and the client's router refreshes its
/// partition map if descriptors are missing.
pub(super) fn shorten(detail: &mut v1::ErrorDetail) {
    let short = |text: &mut String| *text = clip(text, TEXT_BYTES_MAX);
    match &mut detail.detail {
        Some(Detail::ConditionFailed(wire)) => wire.key = None,
        Some(Detail::CrossPartition(wire)) => {
            wire.key_a = None;
            wire.key_b = None;
        }
        Some(Detail::StaleEpoch(wire)) => wire.descriptors.clear(),
        Some(Detail::TooLarge(wire)) => short(&mut wire.what),
        Some(Detail::Invalid(wire)) => short(&mut wire.reason),
        Some(Detail::Unavailable(wire)) => short(&mut wire.reason),
        Some(Detail::Overloaded(wire)) => short(&mut wire.what),
        Some(Detail::Ambiguous(wire)) => short(&mut wire.reason),
        Some(Detail::FaultIo(wire)) => {
            short(&mut wire.action);
            short(&mut wire.message);
        }
        Some(Detail::FaultCorrupt(wire)) => {
            short(&mut wire.place);
            short(&mut wire.detail);
        }
        Some(Detail::FaultFormat(wire)) => {
            short(&mut wire.place);
            short(&mut wire.advice);
        }
        Some(Detail::FaultInvariant(wire)) => short(&mut wire.message),
        Some(Detail::Unauthenticated(wire) | Detail::PermissionDenied(wire)) => {
            short(&mut wire.message)
        }
        _ => {}
    }
}
