//! Tells unplanned elections from leadership transfers. A replica knows the difference only if it
//! won or was asked to vote, so it ignores the elections that it has missed. A group's first
//! election replaces no leader, and is ignored too.

use kontiki_types::NodeId;

/// What one replica has seen of its group's elections.
#[derive(Default)]
pub(crate) struct Unplanned {
    /// The newest term in which a leader served, and that leader.
    led: Option<(u64, NodeId)>,
    /// The newest term whose leader has asked for a successor.
    handed_over: Option<u64>,
    /// The newest term in which another replica has campaigned of its own accord.
    contested: Option<u64>,
    /// The term of the latest unplanned election, and the leader before it.
    latest: Option<(u64, NodeId)>,
}

impl Unplanned {
    pub(crate) fn note_transfer(&mut self, from_term: u64) {
        self.handed_over = self.handed_over.max(Some(from_term));
    }

    pub(super) fn note_campaign(&mut self, term: u64) {
        self.contested = self.contested.max(Some(term));
    }

    pub(super) fn note_leader(&mut self, term: u64, leader: NodeId, is_own: bool) {
        let Some((_, former)) =
            self.led.replace((term, leader)).filter(|(before, _)| *before < term)
        else {
            return;
        };
        let is_unplanned =
            if is_own { self.handed_over != Some(term - 1) } else { self.contested == Some(term) };
        if is_unplanned {
            self.latest = Some((term, former));
        }
    }

    pub(super) fn latest(&self) -> Option<(u64, NodeId)> {
        self.latest
    }
}
