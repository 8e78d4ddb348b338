//! Lets the test kit stand between a client and its endpoints. A client consults its interceptor
//! only when it connects and after an error, so a successful call of an ordinary client does no
//! work for it.

use std::sync::Arc;

use kontiki_types::CallError;

use super::Endpoint;

/// Observes the calls of one client, and makes some of them fail.
pub trait Interceptor: Send + Sync + 'static {
    /// Returns the endpoint that the client uses in place of this one.
    fn wrap(self: Arc<Self>, endpoint: Arc<dyn Endpoint>) -> Arc<dyn Endpoint>;

    /// Returns whether this error of an attempt ends its call, as if no time were left for a retry.
    fn ends_call(&self, error: &CallError) -> bool;

    /// Receives the error with which a call has ended.
    fn call_failed(&self, error: &CallError);
}
