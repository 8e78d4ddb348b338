//! Applies the log entries of a [replica check](kontiki_types::check).

use std::sync::Arc;

use kontiki_types::check::{CheckCommand, CheckState};
use kontiki_types::{Effect, Fault, Reject, Reply, encoding};

use super::Machine;
use super::apply::ApplyContext;
use crate::schema::Key;

impl Machine {
    /// Returns whether this state machine has stopped because it failed a replica check (a
    /// comparison of the replicas' data).
    pub fn has_failed_check(&self) -> bool {
        self.fault.is_some() && self.state.check.stops(self.replica)
    }
}

impl ApplyContext<'_, '_> {
    /// Applies the replica check command of log entry `index`. Returns a fault if the command stops
    /// this replica. The entry is then not applied, so the replica stops at the same entry after a
    /// restart.
    pub(super) fn check_step(
        &mut self,
        index: u64,
        command: &CheckCommand,
    ) -> Result<Reply, Fault> {
        let partition = self.state.descriptor.id;
        let refused = |why: String| Ok(Reply::Rejected(Reject::invalid(why)));
        match command {
            CheckCommand::Begin
                if !self.state.check.to_remove(&self.state.descriptor).is_empty() =>
            {
                refused(format!("a replica of {partition} that differs is about to be removed"))
            }
            CheckCommand::Begin => {
                let mut state = CheckState::clone(&self.state.check);
                state.begun = index;
                self.store_check(state, Effect::CheckBegun);
                Ok(Reply::CheckBegun(index))
            }
            CheckCommand::End { state, .. } if state.begun != self.state.check.begun => {
                refused(format!("another check of {partition} has begun"))
            }
            CheckCommand::End { epoch, .. } if *epoch != self.state.descriptor.epoch => {
                self.changed.replicas.push(Effect::CheckEnded);
                refused(format!(
                    "the range or the replicas of {partition} have changed during the check"
                ))
            }
            CheckCommand::End { state, .. } => {
                self.store_check(state.clone(), Effect::CheckEnded);
                match &state.finding {
                    Some((finding, _)) if state.stops(self.replica) => Err(Fault::corrupt(
                        format!("replica {} of {partition}", self.replica),
                        &finding.detail,
                    )),
                    _ => Ok(Reply::None),
                }
            }
        }
    }

    fn store_check(&mut self, state: CheckState, effect: Effect) {
        self.batch.put(
            &Key::<&[u8]>::Check { partition: self.state.descriptor.id }.encode(),
            &encoding::encode(&state),
        );
        self.state.check = Arc::new(state);
        self.changed.check = true;
        self.changed.replicas.push(effect);
    }
}
