//! The errors that this crate raises itself. They are ordinary [`Error`]s, whose [`Cause`] says
//! what has failed.

use std::path::Path;
use std::{fmt, io};

use kontiki_types::{Error, ErrorKind, Fault};

/// The reason for an error that did not come from the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Cause {
    /// A disk or an object store failed. The kind is `Storage`, and the same call may succeed
    /// later.
    #[error("a disk or an object store failed")]
    Io,
    /// A location holds something other than expected, such as a damaged or incomplete backup. The
    /// kind is `Storage`.
    #[error("a location has unexpected contents")]
    Contents,
    /// The request is invalid for this backup or cluster. The kind is `Invalid`.
    #[error("the request cannot be carried out")]
    Usage,
    /// The future that was passed to `cancel_on` has completed. The kind is `Stopped`.
    #[error("the caller has cancelled the operation")]
    Cancelled,
}

impl Cause {
    /// Returns the cause of an error, or `None` if this crate has not raised it.
    pub fn of(error: &Error) -> Option<Self> {
        match Detail::of(error) {
            Some(Detail::Damaged | Detail::Diverged) => Some(Self::Contents),
            Some(Detail::Refused) => Some(Self::Io),
            None => error.downcast_ref().copied(),
        }
    }
}

/// A narrower cause, on which only this crate acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Detail {
    #[error("a file is not as it was written")]
    Damaged,
    #[error("the chain continues another history than the cluster")]
    Diverged,
    /// The object may be archived, or have another owner or encryption key.
    #[error("an object store has refused a request for one object")]
    Refused,
}

impl Detail {
    pub(crate) fn of(error: &Error) -> Option<Self> {
        error.downcast_ref().copied()
    }

    pub(crate) fn because(self, message: impl Into<String>) -> Error {
        Error::with_source(ErrorKind::Storage, message, self)
    }
}

/// The content of the `io::Error` by which a store reports [`Detail::Refused`].
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
#[cfg_attr(not(feature = "s3"), allow(dead_code, reason = "only an object store refuses"))]
pub(crate) struct Refusal(pub String);

/// Creates the error for a failed I/O operation.
pub(crate) fn io_error(action: impl fmt::Display, error: &io::Error) -> Error {
    let message = format!("{action} failed: {error}");
    if error.get_ref().is_some_and(|content| content.is::<Refusal>()) {
        return Detail::Refused.because(message);
    }
    Error::with_source(ErrorKind::Storage, message, Cause::Io)
}

/// Creates the error for a failed I/O operation on a file of a backup. Adds advice if the disk is
/// full.
pub(crate) fn failed(action: &str, place: impl fmt::Display) -> impl FnOnce(io::Error) -> Error {
    move |error| {
        let failure = io_error(format!("{action} {place}"), &error);
        if Fault::is_out_of_space(&error) {
            return failure.with_advice("free space on that disk and run the same command again");
        }
        failure
    }
}

/// Creates the error for a file or directory with invalid or unexpected contents.
pub(crate) fn bad_file(message: impl Into<String>) -> Error {
    Error::with_source(ErrorKind::Storage, message, Cause::Contents)
}

/// Creates the error for an invalid request.
pub(crate) fn usage(message: impl Into<String>) -> Error {
    Error::with_source(ErrorKind::Invalid, message, Cause::Usage)
}

/// Creates the error for an operation that the caller has cancelled.
pub(crate) fn cancelled() -> Error {
    Error::with_source(ErrorKind::Stopped, "interrupted", Cause::Cancelled)
}

/// Creates an internal error, which indicates a bug.
pub(crate) fn internal(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Internal, message)
}

/// Methods that this crate adds to [`Error`].
pub(crate) trait ErrorExt {
    /// Appends advice to the message.
    fn with_advice(self, advice: impl fmt::Display) -> Error;

    /// Whether this error has the cause [`Cause::Contents`].
    fn is_bad_file(&self) -> bool;
}

impl ErrorExt for Error {
    fn with_advice(self, advice: impl fmt::Display) -> Error {
        let kind = self.kind();
        let message = format!("{self}; {advice}");
        match (Detail::of(&self), Cause::of(&self)) {
            (Some(detail), _) => Error::with_source(kind, message, detail),
            (None, Some(cause)) => Error::with_source(kind, message, cause),
            (None, None) => Error::with_source(kind, message, self),
        }
    }

    fn is_bad_file(&self) -> bool {
        Cause::of(self) == Some(Cause::Contents)
    }
}

/// Like [`io_error`], for an action on a file or folder.
pub(crate) fn on_path(action: &str, path: impl AsRef<Path>) -> impl FnOnce(io::Error) -> Error {
    move |error| io_error(format!("{action} {}", path.as_ref().display()), &error)
}
