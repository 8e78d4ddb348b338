//! Follows the cluster level (cluster version), and waits for the cluster to reach the floor.
//! Older nodes do not support the calls that a level introduces, and would ignore its fields.

use std::sync::Arc;

use kontiki_types::{CallError, Level};

use super::map_cache::View;
use super::{Call, Router};

impl Router {
    /// Returns the cached map, with a cluster level that is no lower than the embedded node's. An
    /// embedded client refreshes its map only after errors, so without this adjustment it would
    /// never use the optional features of a level that the cluster reaches later.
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

    /// Waits until the cluster is known to have reached the floor.
    pub(crate) async fn await_floor(&self, call: &mut Call) -> Result<(), CallError> {
        loop {
            let view = self.view();
            if view.map.level >= Level::OLDEST {
                return Ok(());
            }
            if !view.map.partitions.is_empty() {
                call.note_error(CallError::unavailable(view.map.level.below_floor()));
            }
            self.refresh_and_pause(call, view.generation, "the map is not known yet").await?;
        }
    }
}
