//! Finds the version after which a watch of new writes starts. The search begins when the watch is
//! created, because the writes before its first poll would otherwise be lost.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use kontiki_types::{CallError, KeyRange, ReadLevel, Version, limits};
use tokio::runtime::Handle;
use tokio::task::unconstrained;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::client::Client;
use crate::client::toolkit::moving_clock_at;
use crate::router::{EarlyWrites, Extent, Failure};

/// The start of a watch that has been created, but not polled.
pub(super) struct Starting {
    early_writes: Arc<EarlyWrites>,
    /// `None` if the watch was created outside of a runtime.
    search: Option<AbortOnDropHandle<Result<Version, CallError>>>,
}

impl Starting {
    /// `start` is the range's first user key.
    pub(super) fn new(client: &Client, range: &KeyRange, start: &Bytes) -> Self {
        let early_writes = Arc::new(client.router().new_watches.add(range.clone()));
        let (client, range, start, followed) =
            (client.clone(), range.clone(), start.clone(), Arc::clone(&early_writes));
        let search = async move {
            limits::check_watched(&range)?;
            client.router().await_floor(&mut client.call()).await?;
            let found = now(&client, &range, &start).await;
            followed.close();
            found
        };
        let search = Handle::try_current()
            .ok()
            .map(|runtime| AbortOnDropHandle::new(runtime.spawn(search.boxed())));
        Self { early_writes, search }
    }

    /// Returns the version. An unfinished search is repeated, because its runtime may never run
    /// again.
    pub(super) async fn version(
        self,
        client: &Client,
        range: &KeyRange,
        start: &Bytes,
    ) -> Result<Version, CallError> {
        let Self { early_writes, search } = self;
        let found = match search.and_then(|search| unconstrained(search).now_or_never()) {
            Some(Ok(found)) => found?,
            Some(Err(_)) | None => now(client, range, start).await?,
        };
        let unanswered = |_| {
            CallError::unavailable(
                "a write to the watched keys, sent before the watch could start, has not ended",
            )
        };
        Ok(found.min(
            timeout(client.timeout, early_writes.preceding_version()).await.map_err(unanswered)?,
        ))
    }
}

/// Returns a version that is at or above all acknowledged writes to `range`, and below all future
/// ones.
pub(super) async fn now(
    client: &Client,
    range: &KeyRange,
    start: &[u8],
) -> Result<Version, CallError> {
    let router = client.router();
    let now = router.common_version(range, &ReadLevel::Linearizable, client.call()).await?;
    if now > Version::ZERO {
        return Ok(now);
    }
    // A snapshot at version zero is not kept readable, so advance the partition's clock with an
    // empty write.
    let nothing = moving_clock_at(start).into_write(client.namespace);
    match router.write(&mut nothing.into(), Version::ZERO, Extent::Any, &mut client.call()).await {
        Err(Failure::Call(CallError::Ambiguous(unknown))) => {
            return Err(CallError::unavailable(unknown.reason));
        }
        written => written?,
    };
    router.common_version(range, &ReadLevel::Linearizable, client.call()).await
}
