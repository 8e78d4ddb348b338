//! Applies the commands that make a session valid in more than one partition. The rules are in
//! `sessions::adoption`.

use kontiki_types::{ClockKind, Reject, Reply, SessionId, Version};

use super::apply::ApplyContext;

impl ApplyContext<'_, '_> {
    pub(super) fn track_evictions(&mut self, floor: Version) -> Reply {
        // A counter clock (one that counts writes) cannot be compared with the version in a
        // session's id. A partition with such a clock therefore accepts no sessions from other
        // partitions.
        if self.state.descriptor.clock == ClockKind::Hybrid {
            self.state.sessions.track_evictions(floor, self.state.clock);
        }
        Reply::None
    }

    pub(super) fn adopt_session(&mut self, stamp_ms: u64, session: SessionId) -> Reply {
        self.track_evictions(Version::ZERO);
        if self.state.sessions.ids().contains(&session) {
            return Reply::SessionOpened(session);
        }
        if !self.state.sessions.may_adopt(session) || session.opened.is_exhausted() {
            return Reply::Rejected(Reject::SessionExpired { session, sequence: 0 });
        }
        match self.next_version(stamp_ms) {
            Err(reject) => Reply::Rejected(reject),
            Ok(version) => {
                // Advance the clock, so that every write of the session gets a version above the
                // one in the session's id. A restored cluster relies on this. It must reject every
                // session whose writes may be in the backup, and it recognises those sessions only
                // by the version in their ids.
                self.state.clock = version.max(session.opened);
                self.state.sessions.adopt(session, self.state.clock);
                Reply::SessionOpened(session)
            }
        }
    }
}
