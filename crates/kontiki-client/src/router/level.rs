//! Waits briefly for a new cluster to reach the cluster level (cluster version) that a feature needs. Older nodes do not support
//! the calls that a level introduces.

use kontiki_types::{CallError, Level};

use super::txn::LEVEL_RISES_WITHIN;
use super::{Call, Router};

impl Router {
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
