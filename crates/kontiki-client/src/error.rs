//! The typed causes of an [`Error`](crate::Error). Most programs need only its
//! [`ErrorKind`](crate::ErrorKind).

pub use kontiki_types::{Ambiguous, CallError, Denial, Denied, Fault, Reject, Retry};
