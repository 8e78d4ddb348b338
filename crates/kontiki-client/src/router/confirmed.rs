//! Remembers the partitions that have served a linearizable read to one run of a transaction.
//!
//! At that read's version or later, any replica has every write that was acknowledged before the
//! run began, or its intent. That is all that a quorum proves, so the run's further reads of the
//! partition need none (`docs/internals/design/raft.md`).

use std::collections::BTreeMap;

use kontiki_types::command::Route;
use kontiki_types::{PartitionId, ReadLevel, Token, Version};
use parking_lot::Mutex;

/// The confirmed partitions of one run.
#[derive(Default)]
pub(crate) struct Confirmed(Mutex<State>);

#[derive(Default)]
struct State {
    /// The route and the version of each partition's last reply.
    replies: BTreeMap<PartitionId, (Route, Version)>,
    /// An upper bound on the versions of the writes that the run knows of.
    newest: Version,
    basis: Basis,
}

/// The state that a run's first read has seen.
#[derive(Clone, Copy, Default)]
enum Basis {
    /// The run has not read yet.
    #[default]
    Unread,
    /// That state had this clock and no write intent, and all replies have had this route.
    Settled(Route, Version),
    /// Versions do not show whether later reads agree with that state.
    Unsettled,
}

impl Confirmed {
    pub(super) fn insert(&self, route: Route, clock: Version, is_settled: bool) {
        let mut state = self.0.lock();
        state.replies.insert(route.partition, (route, clock));
        state.basis = match state.basis {
            Basis::Unread if is_settled => Basis::Settled(route, clock),
            Basis::Settled(first, clock) if first == route => Basis::Settled(first, clock),
            _ => Basis::Unsettled,
        };
    }

    /// Returns whether all reads of the run hold in the state that its first read has seen.
    pub(crate) fn is_one_state(&self) -> bool {
        let state = self.0.lock();
        matches!(state.basis, Basis::Settled(_, clock) if state.newest <= clock)
    }

    pub(crate) fn holds(&self, route: Route) -> bool {
        self.0.lock().replies.get(&route.partition).is_some_and(|(known, _)| *known == route)
    }

    /// Returns the level that replaces `Linearizable`, if the partition is confirmed.
    pub(super) fn level(&self, route: Route) -> Option<ReadLevel> {
        let (confirmed, clock) = *self.0.lock().replies.get(&route.partition)?;
        (confirmed == route).then(|| level_of(route.partition, clock))
    }

    /// Like [`Confirmed::level`], but removes the confirmation, so that the next attempt asks a
    /// quorum if this one fails.
    pub(super) fn take(&self, route: Route) -> Option<ReadLevel> {
        let level = self.level(route);
        self.0.lock().replies.remove(&route.partition);
        level
    }

    /// Returns the version that a replica must have reached to serve the run without any
    /// confirmation.
    pub(super) fn newest(&self) -> Version {
        self.0.lock().newest
    }

    /// Records that the run may have seen a write at this version.
    pub(crate) fn note_write(&self, version: Version) {
        let mut state = self.0.lock();
        state.newest = state.newest.max(version);
    }

    /// Also forgets the partitions that may lack a part or a cause of that write.
    pub(crate) fn forget_below(&self, version: Version) {
        self.note_write(version);
        self.0.lock().replies.retain(|_, (_, clock)| *clock >= version);
    }
}

/// Returns the level at which a replica of the partition must have reached `version`.
pub(super) fn level_of(partition: PartitionId, version: Version) -> ReadLevel {
    let mut token = Token::default();
    token.observe(partition, version);
    ReadLevel::AtLeast(token)
}

#[cfg(test)]
mod tests {
    use kontiki_types::Epoch;

    use super::*;

    #[test]
    fn a_confirmation_holds_until_a_failure_a_newer_write_or_a_split() {
        let route = Route { partition: PartitionId(2), epoch: Epoch { conf: 1, bounds: 1 } };
        let confirmed = Confirmed::default();

        confirmed.insert(route, Version(7), true);
        confirmed.forget_below(Version(7));
        let Some(ReadLevel::AtLeast(token)) = confirmed.take(route) else { panic!("it holds") };
        assert_eq!(token.at(route.partition), Version(7));
        assert_eq!(confirmed.level(route), None, "a second attempt asks a quorum");

        confirmed.insert(route, Version(7), true);
        assert_eq!(confirmed.level(Route { epoch: Epoch { conf: 1, bounds: 2 }, ..route }), None);
        confirmed.forget_below(Version(8));
        assert_eq!(confirmed.level(route), None);
    }

    #[test]
    fn reads_are_of_one_state_unless_an_intent_a_newer_write_or_another_route_intervenes() {
        let route = Route { partition: PartitionId(2), epoch: Epoch { conf: 1, bounds: 1 } };
        let merged = Route { epoch: Epoch { conf: 1, bounds: 2 }, ..route };
        for (is_settled, second, newest, expected) in [
            (true, route, 7, true),
            (false, route, 7, false),
            (true, route, 8, false),
            (true, merged, 7, false),
        ] {
            let confirmed = Confirmed::default();
            confirmed.insert(route, Version(7), is_settled);
            confirmed.insert(second, Version(9), true);
            confirmed.note_write(Version(newest));
            assert_eq!(confirmed.is_one_state(), expected, "{is_settled}, {second:?}, {newest}");
        }
    }
}
