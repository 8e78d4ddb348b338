//! Selects the few events of a long run that are likely to explain its failure.

use std::collections::BTreeSet;

use super::races::Race;
use super::timeline::{Actor, Event, Kind};

/// The number of events beside the faults, repairs and phases, which are all selected.
const EVENTS_MAX: usize = 50;
/// The number of events for one clue or one operation. A word that occurs more often is no clue.
const GROUP_MAX: usize = 10;
/// The number of words of the failure's message that are looked up.
const WORDS_MAX: usize = 8;
/// The number of events around a fault or before the failure, and of failed calls.
const CONTEXT: usize = 3;

struct Excerpt<'a> {
    events: &'a [Event],
    selected: BTreeSet<usize>,
    room: usize,
}

/// Returns the positions of the selected events. The strongest evidence is selected first.
pub(super) fn select(events: &[Event], races: &[Race], why: &str) -> BTreeSet<usize> {
    let mut excerpt = Excerpt { events, selected: BTreeSet::new(), room: EVENTS_MAX };
    let frame = excerpt
        .matching(|event| matches!(event.kind, Kind::Fault(..) | Kind::Repair | Kind::Phase));
    excerpt.selected.extend(&frame);

    excerpt.add(last(&excerpt.matching(|_| true), CONTEXT));
    if let Some(race) = races.first() {
        excerpt.add_with_operations(&[race.read, race.lost, race.overwrite]);
    }
    for word in clues(why) {
        excerpt.add_mentions(word);
    }
    excerpt.add_last_checked_key();

    let faults = excerpt.matching(|event| event.fault().is_some());
    excerpt.add_with_operations(&faults);
    excerpt.add(last(
        &excerpt.matching(|event| matches!(event.kind, Kind::FailedCall | Kind::FailedOperation)),
        2 * CONTEXT,
    ));
    for at in frame {
        excerpt.add(&(at.saturating_sub(CONTEXT)..at).collect::<Vec<_>>());
    }
    excerpt.add(last(&excerpt.matching(|event| event.kind == Kind::Leader), CONTEXT));
    excerpt.selected
}

impl Excerpt<'_> {
    fn matching(&self, wanted: impl Fn(&Event) -> bool) -> Vec<usize> {
        (0..self.events.len()).filter(|at| wanted(&self.events[*at])).collect()
    }

    fn add(&mut self, positions: &[usize]) {
        for at in positions {
            if self.room > 0 && self.selected.insert(*at) {
                self.room -= 1;
            }
        }
    }

    fn add_with_operations(&mut self, positions: &[usize]) {
        self.add(positions);
        for at in positions {
            if let Some(Actor::Operation(id)) = self.events[*at].actor {
                self.add_operation(id);
            }
        }
    }

    fn add_operation(&mut self, id: u64) {
        if self.room > 0 {
            self.add(last(
                &self.matching(|event| event.actor == Some(Actor::Operation(id))),
                GROUP_MAX,
            ));
        }
    }

    /// Adds the events that contain a word, and the operation that has it as its id.
    fn add_mentions(&mut self, word: &str) {
        let mentions = self.matching(|event| contains_word(&event.text, word));
        if mentions.len() <= GROUP_MAX {
            self.add(&mentions);
        }
        if let Ok(id) = word.parse() {
            self.add_operation(id);
        }
    }

    /// Adds the last writes of the key that the check has read last.
    fn add_last_checked_key(&mut self) {
        let last_call = self.events.iter().rfind(|event| event.actor == Some(Actor::Check));
        let Some([(key, _)]) = last_call.map(|event| &event.keys[..]) else { return };
        let writes = self.matching(|event| {
            event.kind == Kind::Write && event.keys.iter().any(|(other, _)| other == key)
        });
        self.add(last(&writes, CONTEXT));
    }
}

fn last(positions: &[usize], count: usize) -> &[usize] {
    &positions[positions.len().saturating_sub(count)..]
}

/// Returns the words of a failure's message that may name a key, a value or an operation.
fn clues(why: &str) -> impl Iterator<Item = &str> {
    let message = why
        .strip_prefix("panicked at")
        .and_then(|rest| rest.split_once('\n'))
        .map_or(why, |(_, message)| message);
    let words = message.split(|char: char| !char.is_alphanumeric() && !"/_-".contains(char));
    words
        .filter(|word| word.contains(|char: char| char.is_ascii_digit() || char == '/'))
        .take(WORDS_MAX)
}

fn contains_word(text: &str, word: &str) -> bool {
    let is_alone = |at: usize| {
        !text[..at].ends_with(char::is_alphanumeric)
            && !text[at + word.len()..].starts_with(char::is_alphanumeric)
    };
    text.match_indices(word).any(|(at, _)| is_alone(at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_events_that_a_failure_names_survive_in_a_long_run() {
        let event = |id: u64| {
            Event::new(Kind::Write, &format!("put `order/{}`", id + 5000))
                .by(None, Actor::Operation(id))
        };
        let events: Vec<_> = (0..3000).map(event).collect();
        let selected =
            select(&events, &[], "panicked at src/a.rs:7:9:\nrequest 1200 has lost order/6500");
        assert_eq!(Vec::from_iter(selected), [1200, 1500, 2997, 2998, 2999]);
    }
}
