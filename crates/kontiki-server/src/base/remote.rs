//! Connects to individual nodes to request their status, their map or a change. Raft messages use
//! `transport` instead.

use std::sync::Arc;
use std::time::Duration;

use kontiki_client::rpc::Remote;
use kontiki_client::{ClientOptions, Dial};
use kontiki_types::{CallError, ClusterId};
use tokio::time::Instant;

/// The hard limit on the duration of a request to another node. Its ordinary timeout restarts
/// whenever data is transferred, so that a large map or status can arrive over a slow link.
pub(crate) const QUESTION_TIME_MAX: Duration = Duration::from_secs(60);

/// Returns a handle to the node at `addr`, which connects on the first call. If `cluster` is given
/// and the address belongs to a different cluster by then, every call is refused.
pub(crate) fn remote(
    dial: &Arc<dyn Dial>,
    addr: &str,
    cluster: Option<ClusterId>,
    options: &ClientOptions,
) -> Result<Remote, CallError> {
    let remote = Remote::new(addr, Arc::clone(dial), options)?
        .yielding_until(Instant::now() + QUESTION_TIME_MAX);
    Ok(match cluster {
        Some(cluster) => remote.in_cluster(cluster),
        None => remote,
    })
}
