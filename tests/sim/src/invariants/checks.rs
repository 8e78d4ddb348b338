//! Replica checks, which compare the data of a partition's replicas, never find a difference. No
//! simulated fault changes a replica's data, so any finding is a false alarm. This module also
//! counts the checks, to show that they run.
//!
//! Source: `docs/internals/design/checks.md`.

use std::collections::BTreeSet;

use kontiki_storage::engine::Engine as _;
use kontiki_storage::schema::Key;
use kontiki_storage::simulation;
use kontiki_types::check::CheckState;
use kontiki_types::{Bytes, PartitionId, encoding};

use super::Invariant;
use crate::watch::Seen;

/// The replica checks that were seen to finish. A round checks a whole partition once, in parts
/// called spans.
#[derive(Default)]
pub(crate) struct NoFinding {
    /// Each finished span, identified by its partition, the start time of its round, and the
    /// position at which it ends.
    spans: BTreeSet<(PartitionId, u64, Bytes)>,
    /// The start time of each complete round.
    rounds: BTreeSet<(PartitionId, u64)>,
}

impl Invariant for NoFinding {
    fn name(&self) -> &'static str {
        "replica checks raise no false alarm"
    }

    fn check(&mut self, seen: &Seen) -> Result<(), String> {
        for (node, group) in seen.replicas() {
            let partition = group.partition;
            let stored = node
                .engine
                .get(&Key::<&[u8]>::Check { partition }.encode())
                .map_err(|fault| fault.to_string())?;
            let Some(stored) = stored else { continue };
            let state: CheckState = encoding::decode(&stored).map_err(|error| error.to_string())?;
            if let Some((finding, _)) = state.finding {
                return Err(format!(
                    "{partition} on {}, {}: {}",
                    node.node, finding.span, finding.detail
                ));
            }

            let is_new_span = state.started_ms > 0
                && self.spans.insert((partition, state.started_ms, state.next));
            let is_new_round =
                state.completed_ms > 0 && self.rounds.insert((partition, state.completed_ms));
            simulation::probe("replica-check-span", is_new_span);
            simulation::probe("replica-check-round", is_new_round);
        }
        Ok(())
    }
}
