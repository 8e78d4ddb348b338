//! What all recipes do around their calls: check a name, and outlast an outage.

use std::time::Duration;

use bytes::Bytes;
use kontiki_types::{Error, ErrorKind, Reject, key, limits};
use tokio::time::sleep;

/// The longest name of a lock, a queue or a service.
pub(crate) const NAME_BYTES_MAX: usize = 1024;
/// The pause after a call that found no majority. The client has already retried for its whole timeout.
pub(crate) const AGAIN_AFTER: Duration = Duration::from_millis(200);

/// `NAME/.KIND/`, below which a recipe keeps its keys. Refuses a name whose keys could lie among those of another.
pub(crate) fn home(name: &[u8], kind: &str) -> Result<Bytes, Error> {
    let reserved = format!("/.{kind}");
    limits::at_most(&format!("size in bytes of the name of a {kind}"), name.len(), NAME_BYTES_MAX)?;
    if name.is_empty() {
        return Err(Reject::invalid(format!("the name of the {kind} is empty; give one such as `reports/daily`")).into());
    }
    if name.windows(reserved.len()).any(|part| part == reserved.as_bytes()) {
        let why =
            format!("the name `{}` contains `{reserved}`, which marks the keys of a {kind}; choose another", key::display(name));
        return Err(Reject::invalid(why).into());
    }
    Ok([name, reserved.as_bytes(), b"/"].concat().into())
}

/// Whether the same call may succeed later.
pub(crate) fn passes(error: &Error) -> bool {
    use ErrorKind::{Ambiguous, Conflict, Overloaded, Session, Storage, Unavailable};
    matches!(error.kind(), Unavailable | Overloaded | Ambiguous | Session | Storage | Conflict)
}

/// Repeats a call until it succeeds or fails for good. It must do no harm when it is applied twice.
pub(crate) async fn insist<T, F: Future<Output = Result<T, Error>>>(mut call: impl FnMut() -> F) -> Result<T, Error> {
    loop {
        match call().await {
            Err(error) if passes(&error) => tracing::debug!(%error, "a recipe repeats a call"),
            answer => return answer,
        }
        sleep(AGAIN_AFTER).await;
    }
}
