//! Chooses the version at which a page reads keys, and finds the deletion of a key.

use futures::TryStreamExt as _;
use kontiki_client::admin::{ChangesOptions, key};
use kontiki_client::error::Reject;
use kontiki_client::{Client, Error, ErrorKind, ReadLevel, Version};

use crate::{clock, text};

/// The read level for keys whose partition has no leader. It accepts data of any staleness.
const ANY_AGE: ReadLevel = ReadLevel::BoundedStale { age_ms_max: u64::MAX };
/// How often a search starts at the oldest retained version, which can advance meanwhile.
const SEARCHES_MAX: usize = 4;

/// Reads at a version, or else the newest data. Also returns whether only a stale read has
/// succeeded.
pub(crate) async fn read_as_of<T, F: Future<Output = Result<T, Error>>>(
    client: &Client,
    at: Option<Version>,
    read: impl Fn(ReadLevel) -> F,
) -> Result<(T, bool), Error> {
    let error = match read(at.map_or(ReadLevel::Linearizable, ReadLevel::Snapshot)).await {
        Ok(found) => return Ok((found, false)),
        Err(error) => error,
    };
    let is_unreached = matches!(error.reject(), Some(Reject::VersionInFuture { .. }));

    match at {
        None if error.kind() == ErrorKind::Unavailable => {
            Ok((read(ANY_AGE).await.map_err(|_| error)?, true))
        }
        Some(at) if is_unreached && text::is_time(at) && is_pinned(client) => Err(Error::new(
            ErrorKind::Invalid,
            "an etcd-compatible namespace records no times; give a revision",
        )),
        // Versions advance only with writes, so the newest one also holds the state of every time
        // since.
        Some(at) if is_unreached && text::is_time(at) && at.ms() <= clock::now_ms() => {
            let reached = client.snapshot_version().await?.min(at);
            Ok((read(ReadLevel::Snapshot(reached)).await.map_err(in_times)?, false))
        }
        _ => Err(in_times(error)),
    }
}

/// Restates an error about versions in the times that they stand for.
fn in_times(error: Error) -> Error {
    let message = match error.reject() {
        Some(Reject::VersionTooOld { version, oldest }) => format!(
            "the retained history begins with {}, which is later than {}",
            text::moment(*oldest),
            text::moment(*version)
        ),
        Some(Reject::VersionInFuture { version, .. }) => {
            format!("{} is in the future", text::moment(*version))
        }
        _ => return error,
    };
    Error::new(error.kind(), message)
}

fn is_pinned(client: &Client) -> bool {
    let map = client.map();
    map.partitions
        .iter()
        .any(|one| one.is_pinned() && key::namespace_of(&one.range.start) == client.namespace_id())
}

/// Returns the version that has deleted a key, if that is its last write up to `at`, and is still
/// retained.
pub(crate) async fn deletion(
    client: &Client,
    key: &[u8],
    at: Option<Version>,
) -> Result<Option<Version>, Error> {
    let mut after = Version::ZERO;
    for _ in 0..SEARCHES_MAX {
        let options = ChangesOptions::after(after).range(key, key::successor(key));
        let options = at.into_iter().fold(options, ChangesOptions::at);
        let error = match client.changes(options).try_next().await {
            Ok(page) => {
                let last = page.and_then(|mut page| page.changes.pop());
                return Ok(last.filter(|last| last.value.is_none()).map(|last| last.version));
            }
            Err(error) => error,
        };
        let Some(Reject::VersionTooOld { oldest, .. }) = error.reject() else { return Err(error) };
        after = *oldest;
    }
    Err(Error::new(ErrorKind::Unavailable, "the retained history keeps advancing"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_before_the_retained_history_is_refused_in_times() {
        let version = Version::from_ms(1_896_098_700_000);
        let oldest = Version::from_ms(version.ms() + 60_000);
        let error = in_times(Reject::VersionTooOld { version, oldest }.into());
        assert_eq!(error.kind(), ErrorKind::Version);
        assert_eq!(
            error.message(),
            "the retained history begins with 2030-01-31 14:06:00 UTC, which is later than \
             2030-01-31 14:05:00 UTC"
        );
    }
}
