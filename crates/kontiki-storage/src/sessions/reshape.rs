//! Sessions in splits and merges. A split copies all of them, so that a retry finds its reply on either side. A merge
//! unites two tables.
//!
//! **Invariant:** a merge keeps no session of which one side may have forgotten replies: a retry would be applied twice.

use kontiki_types::{ClockKind, PartitionId, SessionId, Version};
use serde::{Deserialize, Serialize};

use super::{Outcome, Session, Sessions};

/// What a partition remembers of the changes of its bounds. It is stored from the first one on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Inheritance {
    /// The clock at the last change. A session that was opened later reaches another partition only by adoption.
    pub(super) reshaped_at: Version,
    /// The newest opening of a session that was evicted here, and that another partition may still know.
    forgotten_upto: Version,
}

impl Inheritance {
    /// Notes an eviction, and returns whether that has changed anything.
    pub(super) fn note_evicted(&mut self, id: SessionId, was_adopted: bool) -> bool {
        let is_shared = was_adopted || id.opened <= self.reshaped_at;
        let is_news = self.forgotten_upto < id.opened && is_shared;
        if is_news {
            self.forgotten_upto = id.opened;
        }
        is_news
    }
}

impl Sessions {
    /// The partition's clock when its bounds last changed; zero if they never have.
    pub(crate) fn reshaped_at(&self) -> Version {
        self.inheritance.reshaped_at
    }

    /// The table of a child that is born at the clock `now`. None of it is written yet.
    pub(crate) fn split(&mut self, child: PartitionId, now: Version) -> Self {
        (self.inheritance.reshaped_at, self.is_inheritance_dirty) = (now, true);
        Self { partition: child, dirty: self.sessions.keys().copied().collect(), ..self.clone() }
    }

    /// Takes over the sessions of an absorbed partition. `now` is the joint clock.
    pub(crate) fn unite(&mut self, mut other: Self, now: Version) {
        if self.tracks_evictions() || other.tracks_evictions() {
            self.track_evictions(Version::ZERO, now);
            other.track_evictions(Version::ZERO, now);
        }
        let mut forgotten_upto = self.inheritance.forgotten_upto.max(other.inheritance.forgotten_upto);
        let mut ids: Vec<_> = self.sessions.keys().chain(other.sessions.keys()).copied().collect();
        ids.sort_unstable();
        ids.dedup();
        for id in ids {
            let united = match (self.remove(&id), other.sessions.remove(&id)) {
                (Some(own), Some(other)) => Some(own.united(other)),
                (own, None) => own.filter(|own| !other.may_have_evicted(id, own)),
                (None, other) => other.filter(|other| !self.may_have_evicted(id, other)),
            };
            match united {
                Some(session) => self.insert(id, session),
                None => forgotten_upto = forgotten_upto.max(id.opened),
            }
            self.dirty.insert(id);
        }
        self.inheritance = Inheritance { reshaped_at: now, forgotten_upto };
        if let Some((own, other)) = self.watermarks.as_mut().zip(other.watermarks) {
            own.include(other);
        }
        self.is_inheritance_dirty = true;
        self.evict(now, ClockKind::Hybrid, None);
    }

    /// Whether a session that only the other side of a merge knows may have been evicted here.
    fn may_have_evicted(&self, id: SessionId, session: &Session) -> bool {
        // Watermarks also cover sessions that were never here. `forgotten_upto` narrows that, but it misses the eviction
        // of a session that no other partition knew at the time, which the other side can only have adopted.
        let is_covered = self.watermarks.as_ref().is_none_or(|watermarks| watermarks.covers(id));
        is_covered && (session.is_adopted || id.opened <= self.inheritance.forgotten_upto)
    }
}

impl Session {
    fn united(mut self, other: Self) -> Self {
        // An abort from before the split may stand beside the later outcome of the same request.
        let progress = |outcome: &Outcome| if let Outcome::Aborted(attempt) = outcome { u64::from(*attempt) } else { u64::MAX };
        for (sequence, reply) in other.replies {
            if self.replies.get(&sequence).is_none_or(|own| progress(&own.outcome) < progress(&reply.outcome)) {
                self.insert(sequence, reply);
            }
        }
        self.used = self.used.max(other.used);
        self.is_adopted |= other.is_adopted;
        self.raise_floor(other.floor);
        self.trim();
        self
    }
}
