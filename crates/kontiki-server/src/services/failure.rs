//! The error of a gRPC method's body, so that `?` converts each kind of error into its status.

use kontiki_proto::error;
use kontiki_types::{CallError, Error, Reject, Retry};
use tonic::Status;

/// The status with which a call fails.
pub(super) struct Failure(pub(super) Status);

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        Self(error::to_status(&error))
    }
}

impl From<Reject> for Failure {
    fn from(reject: Reject) -> Self {
        CallError::from(reject).into()
    }
}

impl From<Retry> for Failure {
    fn from(retry: Retry) -> Self {
        CallError::from(retry).into()
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self(error::error_to_status(&error))
    }
}
