//! The workers of a queue: how one joins and leaves, and which lanes it serves.
//!
//! Lane `n` belongs to worker `n mod count`, with workers ordered by id. The assignment only avoids conflicts, so workers may briefly
//! disagree about it. A job that is running when its lane moves finishes where it is.

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kontiki_client::{Client, Lease, WriteBatch};
use kontiki_types::{Error, ErrorKind, Version, key};
use tokio::runtime::Handle;

use super::stored::Keys;
use crate::lease_guard::LeaseGuard;
use crate::mirror::Rows;

/// The value of a worker's key. A worker that is stopping serves no lanes.
const SERVING: &str = "serving";
const STOPPING: &str = "stopping";
/// How long a clean stop is remembered. If no worker has looked at its jobs by then, their attempts count.
const STOP_KEPT_FOR: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// Returns the error with which a worker cancels its jobs, and joins again.
pub(super) fn lease_lost(why: &str) -> Error {
    Error::new(ErrorKind::LeaseEnded, format!("the worker may have lost its lease: {why}"))
}

/// Returns a worker's position among the serving ones, and their number.
pub(super) fn rank(keys: &Keys, id: &str, crew: &Rows) -> Option<(usize, usize)> {
    let members = crew.range(keys.member("")..key::prefix_end(&keys.member("")));
    let serving: Vec<_> = members.filter(|(_, (value, _))| value == SERVING).map(|(key, _)| key).collect();
    let own = keys.member(id);
    Some((serving.iter().position(|key| **key == own)?, serving.len()))
}

/// A worker's registration. Dropping it is a clean stop.
pub(super) struct Membership {
    client: Client,
    keys: Keys,
    pub(super) lease: Lease,
    pub(super) joined: Version,
    guard: Option<LeaseGuard>,
    /// Whether rows may record attempts by this worker.
    pub(super) may_have_jobs: bool,
}

impl Membership {
    pub(super) async fn join(client: &Client, keys: &Keys, ttl: Duration) -> Result<Self, Error> {
        let lease = client.new_lease(keys.crew(), ttl);
        let join = WriteBatch::new().put_with(&lease, keys.member(&lease.id().to_string()), SERVING);
        let (guard, written) = LeaseGuard::begin(client, lease.clone(), join).await?;
        Ok(Self {
            client: client.clone(),
            keys: keys.clone(),
            lease,
            joined: written.value.version,
            guard: Some(guard),
            may_have_jobs: false,
        })
    }

    /// Returns the write that hands the worker's lanes to the others, while its jobs run on.
    pub(super) fn stopping(&self) -> WriteBatch {
        WriteBatch::new().put_with(&self.lease, self.keys.member(&self.lease.id().to_string()), STOPPING)
    }

    /// Gives back the attempts of all unfinished jobs, including those whose start is still on its way, and revokes the lease. The
    /// attempts count if that fails, or if the lease may have expired.
    pub(super) fn leave(&mut self) -> BoxFuture<'static, ()> {
        let id = self.lease.id().to_string();
        let note = WriteBatch::new().if_exists(self.keys.member(&id)).put_for(STOP_KEPT_FOR, self.keys.stopped(&id), "");
        let gives_back = self.may_have_jobs && !self.lease.is_in_doubt();
        let (client, guard) = (self.client.clone(), self.guard.take());
        let leave = async move {
            if gives_back && let Err(error) = client.write(note).await {
                tracing::debug!(%error, "a worker could not give back its attempts");
            }
            if let Some(guard) = guard
                && let Err(error) = guard.end().await
            {
                tracing::debug!(%error, "a worker's lease could not be revoked, and expires after its TTL");
            }
        };
        leave.boxed()
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        if let (true, Ok(runtime)) = (self.guard.is_some(), Handle::try_current()) {
            runtime.spawn(self.leave());
        }
    }
}
