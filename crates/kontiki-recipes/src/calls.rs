//! Functions shared by all recipes: validating names, and retrying through outages.

use std::time::Duration;

use bytes::Bytes;
use kontiki_types::{Error, Reject, key, limits};
use tokio::time::sleep;

/// The maximum length of the name of a lock, a queue or a service.
pub(crate) const NAME_BYTES_MAX: usize = 1024;
/// The delay before repeating a call that failed for lack of a quorum. The client has already
/// retried for its whole timeout.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Returns the prefix of a recipe's keys: its name and a marker of the form `/.KIND/`. Rejects a
/// name whose keys could overlap with those of another name.
pub(crate) fn home(name: &[u8], marker: &str) -> Result<Bytes, Error> {
    let reserved = marker.trim_end_matches('/');
    let kind = reserved.trim_start_matches("/.");
    limits::at_most(&format!("size in bytes of the name of a {kind}"), name.len(), NAME_BYTES_MAX)?;
    if name.is_empty() {
        return Err(Reject::invalid(format!(
            "the name of the {kind} is empty; give one such as `reports/daily`"
        ))
        .into());
    }
    if name.windows(reserved.len()).any(|part| part == reserved.as_bytes()) {
        let why = format!(
            "the name `{}` contains `{reserved}`, which marks the keys of a {kind}; choose another",
            key::display(name)
        );
        return Err(Reject::invalid(why).into());
    }
    Ok([name, marker.as_bytes()].concat().into())
}

/// Retries a call until it succeeds or fails permanently. The call must be idempotent.
pub(crate) async fn retry_transient<T, F: Future<Output = Result<T, Error>>>(
    mut call: impl FnMut() -> F,
) -> Result<T, Error> {
    loop {
        match call().await {
            Err(error) if error.is_transient() => {
                tracing::debug!(%error, "a recipe repeats a call")
            }
            answer => return answer,
        }
        sleep(RETRY_AFTER).await;
    }
}
