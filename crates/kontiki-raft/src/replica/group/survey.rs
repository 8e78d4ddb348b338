//! The leader surveys the ranges of a step before it proposes the step. Other writes are applied between the steps of the
//! survey, so they do not wait while a range delete or a range condition passes many deleted keys.

use futures::FutureExt;
use kontiki_storage::machine::Survey;
use kontiki_types::CallError;
use tokio::sync::oneshot;
use tokio::time::{Duration, Instant, timeout};

use super::Group;
use crate::log::exec::Exec as _;
use crate::replica::proposer::overloaded;

/// Ranges with at most this many keys are left to the apply. Visiting them costs less than waking a thread.
const SHORT_KEYS_MAX: usize = 64;
/// The minimum time that a survey is given, so that an impatient caller's retries make progress.
const PATIENCE_MIN: Duration = Duration::from_millis(100);

impl Group {
    /// Runs a survey, and returns how much of `patience` is left. If that runs out, the step is refused, and its retry skips
    /// the deleted keys that have been found so far.
    pub(super) async fn survey(&self, survey: Survey, patience: Option<Duration>) -> Result<Option<Duration>, CallError> {
        if self.reader().is_short(&survey, SHORT_KEYS_MAX.min(self.disk().keys_per_survey_step())) {
            return Ok(patience);
        }
        let (began, limit) = (Instant::now(), patience.map_or(Duration::MAX, |patience| patience.max(PATIENCE_MIN)));
        if timeout(limit, self.run_survey(survey)).await.is_err() {
            let limit_ms = usize::try_from(limit.as_millis()).unwrap_or(usize::MAX);
            let what = "the time in ms that a write waits for its ranges to be searched for deleted keys";
            return Err(self.outage().unwrap_or_else(|| overloaded(what, limit_ms)));
        }
        Ok(patience.map(|patience| patience.saturating_sub(began.elapsed()).max(patience.min(PATIENCE_MIN))))
    }

    /// Ends early if the replica stops, which the proposal then reports.
    async fn run_survey(&self, survey: Survey) {
        let mut rest = Some(survey);
        while let Some(survey) = rest {
            let (done, stepped) = oneshot::channel();
            let _ = self
                .raft()
                .external_state_machine_request(|machine| machine.survey(survey).map(|rest| drop(done.send(rest))).boxed())
                .await;
            rest = stepped.await.ok().flatten();
        }
    }
}
