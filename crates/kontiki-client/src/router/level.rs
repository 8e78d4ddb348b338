//! Follows the cluster level (cluster version), and waits for the cluster to reach the floor, or
//! the level that a feature needs. Older nodes do not support the calls that a level introduces,
//! and would ignore its fields.

use std::sync::Arc;
use std::time::Duration;

use kontiki_types::{CallError, Level};

use super::map_cache::View;
use super::{Call, Router};

/// The time within which a cluster is expected to reach the newest level that its nodes support.
const LEVEL_RISES_WITHIN: Duration = Duration::from_secs(3);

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

    /// Waits briefly until the cluster is at `level`. `what` names the feature for the error
    /// message, in the plural.
    pub(crate) async fn await_level(
        &self,
        level: Level,
        what: &str,
        call: &mut Call,
    ) -> Result<(), CallError> {
        self.await_floor(call).await?;
        loop {
            let view = self.map.view();
            if view.map.level >= level {
                return Ok(());
            }
            let why = format!(
                "{what} need cluster level {level}, and the cluster is at {}: a node runs an older \
                 program, or is down; `kontiki status` shows which",
                view.map.level
            );
            if call.elapsed() >= LEVEL_RISES_WITHIN.min(call.left()) && call.pauses > 0 {
                return Err(CallError::unavailable(why));
            }
            self.refresh_and_pause(call, view.generation, &why).await?;
        }
    }
}
