//! Makes the new cluster reject the client sessions and versions of the old one. The restored rows
//! include the sessions' writes, but the responses that deduplicate retries are gone, so a retry
//! would be applied twice. The history is gone too, so a watch from an old version would miss
//! deletes.

use kontiki::admin::PartitionId;
use kontiki::{Error, ErrorKind, Node, Version};
use tokio::time::{Instant, sleep};

use super::{NODE_TIMEOUT, POLL_EVERY};

/// Makes all partitions of a new node reject sessions that were opened at or below the version
/// `floor`, and reads below `floor`. Partitions that are split off later inherit both limits.
pub(super) async fn refuse_up_to(node: &Node, floor: Version) -> Result<(), Error> {
    let groups =
        node.groups().ok_or_else(|| Error::new(ErrorKind::Internal, "the new node has stopped"))?;
    let until = Instant::now() + NODE_TIMEOUT;
    let of_users: Vec<_> = groups
        .all()
        .iter()
        .filter(|group| group.partition() != PartitionId::SYSTEM)
        .cloned()
        .collect();
    for group in of_users {
        // Retry, because this is rejected until the new cluster has raised its cluster level
        // (feature version), shortly after it starts.
        while let Err(error) = group.refuse_sessions_up_to(floor).await {
            if Instant::now() >= until {
                return Err(error.into());
            }
            sleep(POLL_EVERY).await;
        }
        group.advance_horizon(floor).await?;
    }
    Ok(())
}
