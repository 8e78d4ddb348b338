//! Converts `CallError` to a gRPC status and back. No other file assigns a meaning to gRPC codes.
//!
//! ```text
//!   CallError --> google.rpc.Status { code, message, details: [ErrorInfo, ErrorDetail, RetryInfo?] }   (proto/kontiki/v1/error.proto)
//!   Status with an ErrorDetail  --> the same CallError
//!   Status without              --> a transport error: see `from_status`
//!   Status <--> Failure         the same status, as the response to one call on a multiplexed stream
//! ```
//!
//! A `CallError` holds internal keys. On the wire they are sent as user keys with their namespace,
//! and the status message shows user keys.

mod detail;

use std::error::Error as StdError;
use std::time::Duration;

use kontiki_types::counter::{self, AddRefusal};
use kontiki_types::{CallError, Denial, Denied, Error, ErrorKind, Fault, Reject, Retry, key};
use prost::Message;
use prost_types::Any;
use tonic::{Code, Status};
use tonic_types::pb;

use crate::v1;

/// The domain of the reasons in `ErrorInfo`.
pub(crate) const DOMAIN: &str = "kontiki.v1";
/// The type URL of `ErrorDetail`.
const DETAIL_URL: &str = "type.googleapis.com/kontiki.v1.ErrorDetail";
const STATUS_INFO_URL: &str = "type.googleapis.com/google.rpc.ErrorInfo";
const RETRY_INFO_URL: &str = "type.googleapis.com/google.rpc.RetryInfo";

/// The maximum size of the details in a status. Large keys and long lists of descriptors are
/// dropped to fit. Details are sent base64-encoded in a header, and HTTP/2 libraries reject headers
/// above 8 or 16 KiB in total, so the caller would see a broken connection instead of the error.
const DETAIL_BYTES_MAX: usize = 3 * 1024;
/// The maximum size of a status message in bytes. Like the details, it is sent in a header of
/// limited size, where percent-encoding may treble its length.
const MESSAGE_BYTES_MAX: usize = 1024;
/// The number of bytes of a large key that are kept in the error details of a rejected atomic add.
/// The key of a failed condition can be dropped, because the caller finds it by the condition's
/// index. A rejected add has no such index.
const ADD_KEY_BYTES_MAX: usize = 2 * 1024;
/// The retry delay in ms for an overload error that carries no delay, such as one from a proxy or
/// HTTP/2's ENHANCE_YOUR_CALM.
const RETRY_AFTER_MS: u64 = 100;

/// How keys appear in an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Keys {
    /// With their namespace prefix.
    Internal,
    /// As the user wrote them.
    User,
}

/// Converts an error with internal (namespace-prefixed) keys to a status. Replicas and other layers
/// below the client return such errors.
pub fn to_status(error: &CallError) -> Status {
    status(error, Keys::Internal)
}

/// Converts an error from the public client, which holds user keys, to a status. A node uses this
/// when it has forwarded a call through its own client.
pub fn error_to_status(error: &Error) -> Status {
    if let Some(refused) = error.refused_add() {
        return status(&counter::reject(refused.key.clone(), refused.reason).into(), Keys::User);
    }
    let call = error.source().and_then(|source| source.downcast_ref::<CallError>());
    match call {
        // Use the underlying `CallError` only if it has the same kind, because the client may have
        // turned it into a less definite error, such as an ambiguous outcome.
        Some(call) if Error::from(call.clone()).kind() == error.kind() => status(call, Keys::User),
        _ => status(&of_kind(error), Keys::User),
    }
}

fn of_kind(error: &Error) -> CallError {
    let reason = error.message().to_owned();
    match error.kind() {
        ErrorKind::ConditionFailed
        | ErrorKind::LeaseEnded
        | ErrorKind::Invalid
        | ErrorKind::Session
        | ErrorKind::Version
        | ErrorKind::HistoryChanged
        | ErrorKind::Config => Reject::Invalid { reason }.into(),
        ErrorKind::Unavailable | ErrorKind::Stopped => CallError::unavailable(reason),
        ErrorKind::Overloaded => {
            Retry::Overloaded { what: reason, limit: 0, retry_after_ms: RETRY_AFTER_MS }.into()
        }
        ErrorKind::Ambiguous => CallError::ambiguous(reason),
        ErrorKind::Denied => Denial::PermissionDenied.because(reason).into(),
        ErrorKind::NoNamespace => Denial::NoNamespace.because(reason).into(),
        ErrorKind::QuotaExceeded => Denial::QuotaExceeded.because(reason).into(),
        // `ErrorKind` may get new variants; an unknown variant is reported as a bug.
        _ => Fault::Invariant(reason).into(),
    }
}

fn status(error: &CallError, keys: Keys) -> Status {
    let shown = if keys == Keys::User { error.clone() } else { in_user_keys(error.clone()) };
    let refused_add =
        if let CallError::Reject(reject) = &shown { counter::refused(reject) } else { None };
    let message = clip(
        &refused_add.as_ref().map_or_else(|| shown.to_string(), ToString::to_string),
        MESSAGE_BYTES_MAX,
    );
    let (code, reason) = code_and_reason(error);
    let mut detail = detail::encode(error, keys);
    if detail.encoded_len() > DETAIL_BYTES_MAX {
        match &mut detail.detail {
            Some(v1::error_detail::Detail::ConditionFailed(v1::ConditionFailed {
                key: Some(named),
                ..
            })) if refused_add.is_some() => named.key.truncate(ADD_KEY_BYTES_MAX),
            _ => detail::shorten(&mut detail),
        }
    }

    let mut info = pb::ErrorInfo {
        reason: reason.to_owned(),
        domain: DOMAIN.to_owned(),
        metadata: Default::default(),
    };
    if let CallError::Reject(Reject::ConditionFailed { index: Reject::LEASE_INDEX, .. }) = error {
        // The protocol reports an expired or revoked lease as a failed condition with this cause.
        info.metadata.insert("cause".to_owned(), "LEASE_ENDED".to_owned());
    }

    let mut details = vec![packed(STATUS_INFO_URL, &info), packed(DETAIL_URL, &detail)];
    if let CallError::Retry(Retry::Overloaded { retry_after_ms, .. }) = error {
        let retry_delay =
            prost_types::Duration::try_from(Duration::from_millis(*retry_after_ms)).ok();
        details.push(packed(RETRY_INFO_URL, &pb::RetryInfo { retry_delay }));
    }

    let rpc = pb::Status { code: code.into(), message: message.clone(), details };
    Status::with_details(code, message, rpc.encode_to_vec().into())
}

fn packed(url: &str, message: &impl Message) -> Any {
    Any { type_url: url.to_owned(), value: message.encode_to_vec() }
}

fn clip(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text.to_owned();
    }
    format!("{}...", &text[..text.floor_char_boundary(bytes_max - 3)])
}

/// Replaces the internal keys in an error with user keys.
pub fn in_user_keys(mut error: CallError) -> CallError {
    let strip = |internal: &mut kontiki_types::Bytes| {
        if key::split_internal(internal).is_some() {
            *internal = internal.slice(key::NAMESPACE_PREFIX_BYTES..);
        }
    };
    match &mut error {
        CallError::Reject(Reject::ConditionFailed { key, .. }) => strip(key),
        CallError::Reject(Reject::CrossPartition { key_a, key_b, .. }) => {
            strip(key_a);
            strip(key_b);
        }
        _ => {}
    }
    error
}

/// Returns the gRPC code and reason for an error, following the table at the top of `error.proto`.
fn code_and_reason(error: &CallError) -> (Code, &'static str) {
    match error {
        CallError::Reject(reject) => match reject {
            Reject::ConditionFailed { .. } => {
                match counter::refused(reject).map(|refused| refused.reason) {
                    Some(AddRefusal::NotANumber) => (Code::FailedPrecondition, "NOT_A_NUMBER"),
                    Some(AddRefusal::Overflow) => (Code::FailedPrecondition, "OVERFLOW"),
                    Some(AddRefusal::OutOfBounds) => (Code::FailedPrecondition, "OUT_OF_BOUNDS"),
                    _ => (Code::FailedPrecondition, "CONDITION_FAILED"),
                }
            }
            Reject::TooLarge { .. } => (Code::InvalidArgument, "TOO_LARGE"),
            Reject::Invalid { .. } => (Code::InvalidArgument, "INVALID"),
            Reject::CrossPartition { .. } => (Code::InvalidArgument, "CROSS_PARTITION"),
            Reject::SessionExpired { .. } => (Code::Aborted, "SESSION_EXPIRED"),
            Reject::SessionConflict { .. } => (Code::FailedPrecondition, "SESSION_CONFLICT"),
            Reject::StaleEpoch { .. } => (Code::Aborted, "STALE_EPOCH"),
            Reject::VersionTooOld { .. } => (Code::OutOfRange, "VERSION_TOO_OLD"),
            Reject::VersionInFuture { .. } => (Code::OutOfRange, "VERSION_IN_FUTURE"),
            Reject::OtherCluster { .. } => (Code::FailedPrecondition, "OTHER_CLUSTER"),
        },
        CallError::Retry(retry) => match retry {
            Retry::NotLeader { .. } => (Code::Unavailable, "NOT_LEADER"),
            Retry::UnknownPartition { .. } => (Code::Unavailable, "UNKNOWN_PARTITION"),
            Retry::Unavailable { .. } | Retry::BeingCreated => (Code::Unavailable, "UNAVAILABLE"),
            Retry::Overloaded { .. } => (Code::ResourceExhausted, "OVERLOADED"),
        },
        CallError::Ambiguous(_) => (Code::Unknown, "AMBIGUOUS"),
        CallError::Denied(Denied { reason: Denial::PermissionDenied, .. }) => {
            (Code::PermissionDenied, "PERMISSION_DENIED")
        }
        CallError::Denied(Denied { reason: Denial::NoNamespace, .. }) => {
            (Code::InvalidArgument, "NO_NAMESPACE")
        }
        CallError::Denied(Denied { reason: Denial::QuotaExceeded, .. }) => {
            (Code::ResourceExhausted, "QUOTA_EXCEEDED")
        }
        CallError::Denied(_) => (Code::Unauthenticated, "UNAUTHENTICATED"),
        CallError::Fault(fault) => match fault {
            Fault::Io { .. } => (Code::Internal, "FAULT_IO"),
            Fault::Corrupt { .. } => (Code::DataLoss, "FAULT_CORRUPT"),
            Fault::Format { .. } => (Code::DataLoss, "FAULT_FORMAT"),
            Fault::Invariant(_) => (Code::Internal, "FAULT_INVARIANT"),
        },
    }
}

/// Converts a status to an error.
///
/// If the status has an `ErrorDetail`, the result is the error that the node sent, with internal
/// keys. Otherwise, the status comes from the transport or a proxy, and the outcome of a write
/// (`may_apply`) depends on whether the request may have left this process:
///
/// | status | read | write |
/// |---|---|---|
/// | the node is not trusted | denied | denied: nothing was sent |
/// | the connection could not be made | unavailable | unavailable: nothing was sent |
/// | `INVALID_ARGUMENT`, `OUT_OF_RANGE` (message too large), `UNIMPLEMENTED`, `UNAUTHENTICATED`, `PERMISSION_DENIED` | invalid | invalid: rejected before it was read |
/// | `RESOURCE_EXHAUSTED` | overloaded | overloaded: rejected by a connection limit |
/// | one of the codes above with a source error, which means that the connection broke | unavailable | **ambiguous** |
/// | anything else (`UNAVAILABLE`, `CANCELLED`, `DEADLINE_EXCEEDED`, `INTERNAL`, `UNKNOWN`, ...) | unavailable | **ambiguous** |
pub fn from_status(status: &Status, may_apply: bool) -> CallError {
    if let Some(error) = from_details(status).or_else(|| untrusted(status)) {
        return error;
    }
    let reason = told(status);
    let answered = status.source().is_none();
    match status.code() {
        Code::InvalidArgument
        | Code::OutOfRange
        | Code::Unimplemented
        | Code::Unauthenticated
        | Code::PermissionDenied
            if answered =>
        {
            Reject::Invalid { reason }.into()
        }
        Code::ResourceExhausted if answered => {
            Retry::Overloaded { what: reason, limit: 0, retry_after_ms: RETRY_AFTER_MS }.into()
        }
        _ if may_apply && !never_sent(status) => CallError::ambiguous(reason),
        _ => CallError::unavailable(reason),
    }
}

/// Converts a status to a `Failure`, the response to one failed call on a stream. Both carry a
/// `google.rpc.Status`.
pub fn to_failure(status: &Status) -> v1::Failure {
    let details =
        v1::Failure::decode(status.details()).map(|carried| carried.details).unwrap_or_default();
    v1::Failure { code: status.code().into(), message: status.message().to_owned(), details }
}

/// Converts a `Failure` to the status that the call would have received outside a stream.
pub fn from_failure(failure: v1::Failure) -> Status {
    let details = if failure.details.is_empty() { Vec::new() } else { failure.encode_to_vec() };
    Status::with_details(failure.code.into(), failure.message, details.into())
}

/// Formats a status with its root cause, such as the "Connection refused" behind "tcp connect
/// error".
fn told(status: &Status) -> String {
    let said = format!("{:?}: {}", status.code(), status.message());
    match causes(status).last().map(|root| root.to_string()) {
        Some(root) if !said.contains(&root) => format!("{said}: {root}"),
        _ => said,
    }
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn StdError + 'static)> {
    std::iter::successors(status.source(), |error| (*error).source())
}

fn from_details(status: &Status) -> Option<CallError> {
    if status.details().is_empty() {
        return None;
    }
    let rpc = pb::Status::decode(status.details()).ok()?;
    let packed = rpc.details.iter().find(|any| any.type_url == DETAIL_URL)?;
    detail::decode(v1::ErrorDetail::decode(packed.value.as_slice()).ok()?)
}

/// If this process aborted the handshake because it does not trust the node, returns the `Denied`
/// error.
pub fn untrusted(status: &Status) -> Option<CallError> {
    let denied = causes(status).find_map(|error| {
        error.downcast_ref::<std::io::Error>()?.get_ref()?.downcast_ref::<Denied>()
    })?;
    Some(denied.clone().into())
}

/// Whether the request was certainly not sent, because no connection could be made.
fn never_sent(status: &Status) -> bool {
    causes(status).any(|error| error.is::<tonic::ConnectError>())
}

#[cfg(test)]
mod tests;
