//! A replica's part in a [replica check](kontiki_types::check), which compares the data of a
//! partition's replicas. The leader proposes one log entry to begin the check and one to end it.
//! Each replica takes an engine snapshot of its data when it applies the first entry.

use std::sync::Arc;

use kontiki_storage::engine::View;
use kontiki_types::check::{CheckCommand, CheckState};
use kontiki_types::{CallError, Command, Epoch, Fault, Reply};

use super::{Group, unexpected};

impl Group {
    /// Makes every replica take an engine snapshot at the same log entry. Returns the partition's
    /// `CheckState` as of that entry.
    pub async fn begin_check(&self) -> Result<CheckState, CallError> {
        self.shared().leads().await?;
        let begun = match self.propose_check(CheckCommand::Begin).await? {
            Reply::CheckBegun(index) => index,
            other => return Err(unexpected(other)),
        };
        let state = self.reader().check_state();
        if state.begun == begun { Ok(CheckState::clone(&state)) } else { Err(self.check_is_over()) }
    }

    /// Stores the result of the check that `state.begun` identifies, unless the descriptor's epoch
    /// is no longer `epoch`.
    pub async fn end_check(&self, epoch: Epoch, state: CheckState) -> Result<(), CallError> {
        self.propose_check(CheckCommand::End { epoch, state }).await.map(drop)
    }

    /// Proposes the entry that begins or ends a check. A rejection becomes `Unavailable`, because
    /// all its possible causes are transient.
    async fn propose_check(&self, command: CheckCommand) -> Result<Reply, CallError> {
        match self.shared().propose(Command::Check(Box::new(command))).await? {
            Reply::Rejected(reject) => Err(CallError::unavailable(reject.to_string())),
            reply => Ok(reply),
        }
    }

    /// Waits until this replica has applied the entry `begun`, and returns the engine snapshot that
    /// it took at that entry.
    pub async fn check_view(&self, begun: u64) -> Result<Arc<dyn View>, CallError> {
        let is_applied = self.applied().wait_for(|next| *next > begun).await.is_ok();
        match self.inner.check_view.upgrade().filter(|_| is_applied) {
            Some(kept) => kept.get(begun).ok_or_else(|| self.check_is_over()),
            None => Err(self
                .shared()
                .stopped(&self.fault().unwrap_or_else(|| "it was shut down".to_owned()))),
        }
    }

    fn check_is_over(&self) -> CallError {
        CallError::unavailable(format!(
            "the check of {} was interrupted on {}",
            self.partition(),
            self.node()
        ))
    }

    /// Returns whether this replica is stopped because it has committed another history than the
    /// majority.
    pub fn has_diverged(&self) -> bool {
        self.divergence().has_diverged()
    }

    /// Returns whether this replica refuses a leader that has another history, which no majority is
    /// known to follow.
    pub fn refuses_leader(&self) -> bool {
        !self.has_diverged() && self.divergence().is_undecided()
    }

    /// Returns whether the group had a working leader when this replica was opened, as it has in a
    /// rolling restart.
    pub fn has_found_established_leader(&self) -> bool {
        self.divergence().has_found_established_leader()
    }

    /// Returns the corruption that has stopped this replica's state machine, if any.
    pub fn corruption(&self) -> Option<Fault> {
        self.progress().stopped_by().filter(|fault| matches!(fault, Fault::Corrupt { .. }))
    }
}
