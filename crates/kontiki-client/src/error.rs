//! The typed causes of an [`Error`](crate::Error), which [`Error::reject`](crate::Error::reject)
//! and [`Error::downcast_ref`](crate::Error::downcast_ref) return. Most programs need only its
//! [`ErrorKind`](crate::ErrorKind).

pub use kontiki_types::{Ambiguous, CallError, Denial, Denied, Fault, Reject, Retry};
