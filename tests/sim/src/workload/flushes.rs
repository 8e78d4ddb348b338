//! Flushes a node's engine at random times, as merges and garbage collection do now and then. The
//! trimming of logs then often finds a flush running.

use std::sync::Arc;
use std::time::Duration;

use kontiki_server::Node;
use tokio::time::sleep;

use super::{Phase, Shared};
use crate::dice::Dice;

/// The longest pause between two flushes.
const PAUSE_MS_MAX: u64 = 100;

pub(crate) async fn run(shared: Arc<Shared>, node: Arc<Node>) {
    let mut dice = Dice::of(shared.plan.seed, &format!("flushes {}", shared.next_process()));
    shared.phase(Phase::Working).await;
    while let Some(groups) = node.groups().filter(|_| !shared.is(Phase::Healed)) {
        if let Err(fault) = groups.flush().await {
            tracing::debug!(%fault, "not flushed");
        }
        sleep(Duration::from_millis(dice.between(1, PAUSE_MS_MAX))).await;
    }
}
