//! Lets a partition adopt client sessions that were opened in other partitions, by adding them to
//! its own session table. The state machine decides whether that is safe.

use kontiki_types::{CallError, Command, Reject, Reply, SessionId, Version};
use tokio::time::Duration;

use super::{Group, unexpected};

impl Group {
    /// Adopts a session unless the partition already knows it, and returns whether the partition
    /// knows it afterwards. The partition's clock advances to the version at which the session was
    /// opened.
    pub async fn adopt_session(
        &self,
        session: SessionId,
        wait: Duration,
    ) -> Result<bool, CallError> {
        self.shared().leads().await?;
        if self.check_not_far_ahead(session.opened).is_err() {
            // A new leader may not yet have applied the entry that added the session.
            self.confirm(wait).await?;
            return Ok(self.reader().knows_session(session));
        }
        match self
            .shared()
            .propose(Command::AdoptSession { stamp_ms: (self.inner.wall_ms)(), session })
            .await
        {
            Ok(Reply::SessionOpened(_)) => Ok(true),
            Ok(Reply::Rejected(Reject::SessionExpired { .. })) => Ok(false),
            Ok(other) => Err(unexpected(other)),
            // This is safe to retry: the caller's write has not been proposed yet, and adoption is
            // idempotent.
            Err(CallError::Ambiguous(lost)) => Err(CallError::unavailable(lost.reason)),
            Err(error) => Err(self.shared().named(error).await),
        }
    }

    /// Makes this partition, and those later split or merged from it, refuse unknown sessions that
    /// were opened at or below the version `floor`. A restore calls this, because the restored data
    /// contains writes of sessions that the new cluster does not know.
    pub async fn refuse_sessions_up_to(&self, floor: Version) -> Result<(), CallError> {
        self.shared().leads().await?;
        match self.shared().propose(Command::TrackEvictions { floor }).await? {
            Reply::None => Ok(()),
            other => Err(unexpected(other)),
        }
    }

    /// Starts recording session evictions before a split or merge. Without that record, the
    /// resulting partitions must refuse all unknown sessions that were opened before the split or
    /// merge. That is safe too, so a failure is ignored.
    pub(super) async fn track_evictions(&self) {
        if !self.reader().tracks_evictions() {
            let _ = self.shared().propose(Command::TrackEvictions { floor: Version::ZERO }).await;
        }
    }
}
