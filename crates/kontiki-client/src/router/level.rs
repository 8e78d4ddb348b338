//! Follows the cluster level (cluster version), and waits briefly for a new cluster to reach the level that a feature needs.
//! Older nodes do not support the calls that a level introduces.

use std::sync::Arc;

use kontiki_types::{CallError, Level};

use super::map_cache::View;
use super::txn::LEVEL_RISES_WITHIN;
use super::{Call, Router};

impl Router {
    /// Returns the cached map, with a cluster level that is no lower than the embedded node's. An embedded client refreshes its
    /// map only after errors, so without this adjustment it would never use the optional features of a level that the cluster
    /// reaches later.
    #[inline]
    pub(crate) fn view(&self) -> Arc<View> {
        let view = self.map.view_of_thread();
        if view.map.level < Level::NEWEST
            && let Some(level) = self.peers.local_level().filter(|level| *level > view.map.level)
        {
            self.map.raise_level(level);
            return self.map.view();
        }
        view
    }

    /// Waits until the cluster is at `level`. `what` names the feature for the error message, in the plural.
    pub(crate) async fn await_level(&self, level: Level, what: &str, call: &mut Call) -> Result<(), CallError> {
        loop {
            let view = self.map.view();
            if view.map.level >= level {
                return Ok(());
            }
            let why = format!(
                "{what} need cluster level {level}, and the cluster is at {}: a node runs an older program, or is down; `kontiki status` shows which",
                view.map.level
            );
            if call.elapsed() >= LEVEL_RISES_WITHIN.min(call.left()) && call.pauses > 0 {
                return Err(CallError::unavailable(why));
            }
            self.refresh_and_pause(call, view.generation, &why).await?;
        }
    }
}
