//! The state of a node's standing, and its transitions. A node starts in the phase `CatchingUp`,
//! and never returns to an earlier phase.
//!
//! | event | reported by | `CatchingUp` | `CaughtUp` | `Excluded` |
//! |---|---|---|---|---|
//! | `Waits` | `readiness` | has a new reason | stays | stays |
//! | `CaughtUp` | `readiness` | becomes `CaughtUp` | stays | stays |
//! | `Excluded` | see [`Cause`] | becomes `Excluded` | becomes `Excluded` | has a new reason, and keeps its earlier causes |
//! | `Founding` | `founding` | stays | stays | stays |
//! | `Unannounced`, `Probed` | `announce`, `own_address` | stays | stays | stays |
//!
//! The last two events replace what the node knows about its address, in any phase.

use std::collections::BTreeSet;

/// Why a node must not take part in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    /// It is a former member, or too old for the cluster's level. It goes on leading its callers to
    /// the members.
    NoMember,
    /// Its data directory is not the one that its cluster uses. It gives out no map.
    Rejected,
    /// Its data directory was deleted, moved or replaced, or cannot serve this cluster. It writes
    /// nothing more there.
    Lost,
    /// Like `Lost`, but a restart recovers, by joining as a new node.
    StartsAgain,
}

/// Something that a loop has found out.
#[derive(Debug)]
pub(crate) enum Event {
    /// What keeps the node from creating its cluster, or `None` if all members have answered.
    Founding(Option<String>),
    /// The node still waits for this after its start.
    Waits(String),
    /// The node has its replicas, and they have caught up.
    CaughtUp,
    /// The node must not take part. The text tells the operator why, and what to do.
    Excluded(Cause, String),
    /// Why the other members do not use this node's address, or `None` if they do.
    Unannounced(Option<String>),
    /// The node has asked who runs at `addr`.
    Probed { addr: String, leads_here: bool },
}

#[derive(Debug, PartialEq, Eq)]
enum Phase {
    CatchingUp(String),
    CaughtUp,
    Excluded(BTreeSet<Cause>, String),
}

/// What the node has found out about itself since it started.
pub(super) struct State {
    phase: Phase,
    /// What keeps the node from creating its cluster.
    pub founding: Option<String>,
    pub unannounced: Option<String>,
    /// The address that was probed last, and whether it led to this process.
    pub probe: Option<(String, bool)>,
}

impl State {
    pub(super) fn new() -> Self {
        Self {
            phase: Phase::CatchingUp("its replicas have not been checked yet".to_owned()),
            founding: None,
            unannounced: None,
            probe: None,
        }
    }

    pub(super) fn apply(&mut self, event: Event) {
        match (event, &mut self.phase) {
            (Event::Waits(what), Phase::CatchingUp(missing)) => *missing = what,
            (Event::CaughtUp, Phase::CatchingUp(_)) => self.phase = Phase::CaughtUp,
            (Event::Waits(_) | Event::CaughtUp, _) => {}
            (Event::Excluded(cause, new), Phase::Excluded(causes, why)) => {
                causes.insert(cause);
                *why = new;
            }
            (Event::Excluded(cause, why), _) => self.phase = Phase::Excluded([cause].into(), why),
            (Event::Founding(why), _) => self.founding = why,
            (Event::Unannounced(why), _) => self.unannounced = why,
            (Event::Probed { addr, leads_here }, _) => self.probe = Some((addr, leads_here)),
        }
    }

    /// Returns what the node still waits for, in the phase `CatchingUp`.
    pub(super) fn missing(&self) -> Option<&String> {
        if let Phase::CatchingUp(missing) = &self.phase { Some(missing) } else { None }
    }

    /// Returns the latest reason, in the phase `Excluded`.
    pub(super) fn exclusion(&self) -> Option<&String> {
        if let Phase::Excluded(_, why) = &self.phase { Some(why) } else { None }
    }

    pub(super) fn has(&self, cause: Cause) -> bool {
        matches!(&self.phase, Phase::Excluded(causes, _) if causes.contains(&cause))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_event_changes_each_phase_as_the_table_says() {
        let waiting = |what: &str| Phase::CatchingUp(what.into());
        let excluded = |causes: &[Cause], why: &str| {
            Phase::Excluded(causes.iter().copied().collect(), why.into())
        };
        let rejected = || excluded(&[Cause::Rejected], "old");
        let phases = || [waiting("old"), Phase::CaughtUp, rejected()];
        let after = |event: fn() -> Event| {
            phases().map(|phase| {
                let mut state = State { phase, ..State::new() };
                state.apply(event());
                state.phase
            })
        };

        assert_eq!(
            after(|| Event::Waits("new".into())),
            [waiting("new"), Phase::CaughtUp, rejected()]
        );
        assert_eq!(after(|| Event::CaughtUp), [Phase::CaughtUp, Phase::CaughtUp, rejected()]);
        let lost = || excluded(&[Cause::Lost], "new");
        let both = excluded(&[Cause::Rejected, Cause::Lost], "new");
        assert_eq!(after(|| Event::Excluded(Cause::Lost, "new".into())), [lost(), lost(), both]);
        assert_eq!(after(|| Event::Founding(Some("new".into()))), phases());
        assert_eq!(after(|| Event::Unannounced(Some("new".into()))), phases());
        assert_eq!(after(|| Event::Probed { addr: "a:1".into(), leads_here: true }), phases());
    }
}
