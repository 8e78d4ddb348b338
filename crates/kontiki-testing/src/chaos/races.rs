//! Finds possible lost updates among the calls of a run: someone reads a key, and then overwrites a
//! write that came in between. That may be intended, so it only explains a failure and never causes
//! one.

use std::collections::BTreeMap;

use kontiki_types::{Bytes, Version};

use super::describe;
use super::timeline::{Access, Event};

/// One possible lost update. Calls are given by their positions among the events.
#[derive(Debug)]
pub(super) struct Race {
    pub(super) key: Bytes,
    pub(super) read: usize,
    /// The write that was overwritten unseen.
    pub(super) lost: usize,
    pub(super) overwrite: usize,
}

impl Race {
    pub(super) fn sentence(&self, events: &[Event]) -> String {
        let who = |at: usize| {
            let Event { actor, node, .. } = &events[at];
            actor.zip(*node).map_or_else(
                || "the check".to_owned(),
                |(actor, node)| format!("{actor} on {node}"),
            )
        };
        let key = describe::name(&self.key);
        format!(
            "{} read {key}, and then overwrote the write of {} without having seen it",
            who(self.overwrite),
            who(self.lost)
        )
    }
}

/// Returns the races in the order of their overwrites.
pub(super) fn find(events: &[Event]) -> Vec<Race> {
    let accesses = || {
        events
            .iter()
            .enumerate()
            .flat_map(|(at, event)| event.keys.iter().map(move |access| (at, access)))
    };
    let mut writes: BTreeMap<(&Bytes, Version), usize> = BTreeMap::new();
    for (at, (key, access)) in accesses() {
        if let Access::Overwrite(version) | Access::Update(version) = access {
            writes.insert((key, *version), at);
        }
    }

    let mut races = Vec::new();
    let mut last_reads = BTreeMap::new();
    for (at, (key, access)) in accesses() {
        let reader = (events[at].node, events[at].actor, key);
        match *access {
            Access::Read(seen) => drop(last_reads.insert(reader, (at, seen))),
            Access::Update(_) => drop(last_reads.remove(&reader)),
            Access::Overwrite(version) => {
                let Some((read, seen)) = last_reads.remove(&reader) else { continue };
                let previous = writes.range((key, Version::ZERO)..(key, version)).next_back();
                let unseen = previous.filter(|((_, written), lost)| {
                    *written > seen && events[**lost].actor != events[at].actor
                });
                races.extend(unseen.map(|(_, lost)| Race {
                    key: key.clone(),
                    read,
                    lost: *lost,
                    overwrite: at,
                }));
            }
            Access::Other => {}
        }
    }
    races
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::timeline::{Actor, Kind};

    fn races(calls: [(u64, Access); 3]) -> Vec<[usize; 3]> {
        let events = calls.map(|(id, access)| Event {
            keys: vec![("k".into(), access)],
            ..Event::new(Kind::Write, "").by(None, Actor::Operation(id))
        });
        find(&events).iter().map(|race| [race.read, race.lost, race.overwrite]).collect()
    }

    #[test]
    fn only_an_unconditional_write_over_an_unseen_one_is_a_race() {
        let rival = (2, Access::Update(Version(5)));
        assert_eq!(
            races([(1, Access::Read(Version(4))), rival, (1, Access::Overwrite(Version(6)))]),
            [[0, 1, 2]]
        );
        assert!(
            races([(1, Access::Read(Version(4))), rival, (1, Access::Update(Version(6)))])
                .is_empty()
        );
        assert!(
            races([rival, (1, Access::Read(Version(5))), (1, Access::Overwrite(Version(6)))])
                .is_empty()
        );
        assert!(
            races([(3, Access::Read(Version(4))), rival, (1, Access::Overwrite(Version(6)))])
                .is_empty()
        );
    }
}
