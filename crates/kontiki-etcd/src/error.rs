//! etcd's errors. The Go client looks up each message in a table, so the messages must match etcd's
//! exactly.

use kontiki_types::limits::PINNED_ANSWER_BYTES_MAX;
use kontiki_types::pinned::Refusal;
use kontiki_types::{CallError, Denial, Error, ErrorKind, Reject, Retry};
use tonic::{Code, Status};

pub(crate) const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const NO_SPACE: &str = "mvcc: database space exceeded";

/// Builds an error with the prefix that all of etcd's own messages have.
pub(crate) fn etcd(code: Code, text: &str) -> Status {
    Status::new(code, format!("etcdserver: {text}"))
}

pub(crate) fn invalid(text: &str) -> Status {
    etcd(Code::InvalidArgument, text)
}

pub(crate) fn permission_denied() -> Status {
    etcd(Code::PermissionDenied, "permission denied")
}

pub(crate) fn no_leader() -> Status {
    etcd(Code::Unavailable, "no leader")
}

/// The timeout error, which clients interpret as "may have been applied".
pub(crate) fn timed_out() -> Status {
    etcd(Code::Unavailable, "request timed out")
}

pub(crate) fn too_many_requests() -> Status {
    etcd(Code::ResourceExhausted, "too many requests")
}

/// The error with which Go's gRPC server refuses a large message.
pub(crate) fn too_large(bytes_max: usize) -> Status {
    Status::resource_exhausted(format!("grpc: received message larger than max ({bytes_max})"))
}

pub(crate) fn stopped() -> Status {
    etcd(Code::Unavailable, "server stopped")
}

/// The error for a reply from the partition whose type does not match the request.
pub(crate) fn mixed_up() -> Status {
    Status::internal("kontiki: the response type does not match the request")
}

pub(crate) fn refused(refusal: Refusal) -> Status {
    match refusal {
        Refusal::Compacted => Status::out_of_range(COMPACTED),
        Refusal::FutureRevision => {
            etcd(Code::OutOfRange, "mvcc: required revision is a future revision")
        }
        Refusal::KeyNotFound => invalid("key not found"),
        Refusal::LeaseNotFound => etcd(Code::NotFound, "requested lease not found"),
        Refusal::LeaseExists => etcd(Code::FailedPrecondition, "lease already exists"),
        Refusal::EmptyKey => invalid("key is not provided"),
        Refusal::DuplicateKey => invalid("duplicate key given in txn request"),
        Refusal::TooManyOps => invalid("too many operations in txn request"),
        Refusal::RequestTooLarge => invalid("request is too large"),
        Refusal::TableFull => etcd(Code::ResourceExhausted, NO_SPACE),
        Refusal::AnswerTooLarge => Status::resource_exhausted(format!(
            "kontiki: the answer would have more than {PINNED_ANSWER_BYTES_MAX} bytes; read the \
             range in pages, with a limit"
        )),
        Refusal::Importing | Refusal::NotEmpty | Refusal::OutOfStep => Status::unavailable(
            "kontiki: an import is under way, and nothing else is written; finish \
             `kontiki etcd import`, or run it again if it was interrupted",
        ),
    }
}

pub(crate) fn failed(error: CallError) -> Status {
    tracing::debug!(%error, "an etcd call has failed");
    match error {
        CallError::Retry(Retry::Overloaded { .. }) => too_many_requests(),
        CallError::Denied(denied) => match denied.reason {
            Denial::Unauthenticated => invalid("user name is empty"),
            Denial::PermissionDenied => permission_denied(),
            Denial::QuotaExceeded => etcd(Code::ResourceExhausted, NO_SPACE),
            _ => Status::unavailable(format!("kontiki: {denied}")),
        },
        CallError::Reject(reject @ (Reject::Invalid { .. } | Reject::TooLarge { .. })) => {
            Status::invalid_argument(format!("kontiki: {reject}"))
        }
        _ => timed_out(),
    }
}

/// Like [`failed`], for an error that ends a stream. etcd clients reopen a stream only after
/// `Unavailable`.
pub(crate) fn stream_failed(error: CallError) -> Status {
    Status::unavailable(failed(error).message())
}

/// Converts the error of a membership change, a leader transfer or a snapshot, for which etcd has
/// no matching message.
pub(crate) fn not_changed(error: Error) -> Status {
    match error.kind() {
        ErrorKind::Denied => permission_denied(),
        ErrorKind::Invalid => Status::failed_precondition(format!("kontiki: {}", error.message())),
        _ => Status::unavailable(format!("kontiki: {}", error.message())),
    }
}
