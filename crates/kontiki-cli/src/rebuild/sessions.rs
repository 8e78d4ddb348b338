//! Keeps the sessions and versions of the old cluster out of the new one. The rows contain the sessions' writes, but the
//! replies are gone, so a retry would be applied a second time. The history is gone too, so a watch from an old version
//! would miss deletes.

use kontiki::{Error, ErrorKind, Node, PartitionId, Version};
use tokio::time::{Instant, sleep};

use super::{LOOK_EVERY, PATIENCE};

/// Makes all partitions of a new node refuse the sessions that were opened at or below a version, and reads below it.
/// Partitions that are split off later inherit that.
pub(super) async fn refuse_up_to(node: &Node, floor: Version) -> Result<(), Error> {
    let groups = node.groups().ok_or_else(|| Error::new(ErrorKind::Internal, "the new node has stopped"))?;
    let until = Instant::now() + PATIENCE;
    for group in groups.all().iter().filter(|group| group.partition() != PartitionId::SYSTEM) {
        // The command is refused until the new cluster has reached its level, a moment after the start.
        while let Err(error) = group.refuse_sessions_up_to(floor).await {
            if Instant::now() >= until {
                return Err(error.into());
            }
            sleep(LOOK_EVERY).await;
        }
        group.advance_horizon(floor).await?;
    }
    Ok(())
}
