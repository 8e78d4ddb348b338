//! Reverts the rows whose unique values belong to other rows, in linear time.
//!
//! Each row is written after the rows that hold its values. Where rows wait for each other in a
//! cycle, one of them is deleted first, and written last:
//!
//! ```text
//!   A needs B, B needs C, C needs A:    vacate A, write C, write B, write A
//! ```
//!
//! **Invariant:** a cycle is written atomically, unless it exceeds the limits of a transaction.

use std::collections::{BTreeMap, VecDeque};

use kontiki_types::Error;

use super::{Reversion, Wanted};
use crate::table::bulk::Bulk;

/// What happens to the blocked row with this number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Move {
    Vacate(usize),
    Write(usize),
}

impl Reversion<'_> {
    pub(super) async fn write_blocked(&mut self, bulk: &mut Bulk<'_>) -> Result<(), Error> {
        let table = self.table;
        let blocked = self.blocked.take().unwrap_or_default();
        let entries = blocked.iter().flat_map(|wanted| &wanted.row.entries);
        let claims = entries.filter(|entry| entry.index.is_unique).cloned().collect();
        let missing = table.missing_entries(&mut table.latest(), claims).await?;

        // Each row needs the blocked rows that hold its values, and is a waiter of theirs.
        let numbers: BTreeMap<_, usize> = blocked.iter().map(|it| &it.row.key).zip(0..).collect();
        let mut needs = vec![Vec::new(); blocked.len()];
        let mut waiters = vec![Vec::new(); blocked.len()];
        let mut stuck = VecDeque::new();
        for (entry, owner) in missing {
            let Some(owner) = owner else { continue };
            if let Some(&holder) = numbers.get(&owner) {
                needs[numbers[&entry.row_key]].push(holder);
                waiters[holder].push((entry, owner));
            } else {
                stuck.push_back((entry, owner));
            }
        }

        // A row is stuck if it waits, directly or not, for one that is not reverted.
        let mut is_stuck = vec![false; blocked.len()];
        while let Some((entry, owner)) = stuck.pop_front() {
            let number = numbers[&entry.row_key];
            is_stuck[number] = true;
            bulk.skip(&entry.row_key, table.duplicate(&entry, &owner))?;
            stuck.extend(waiters[number].drain(..));
        }

        let (moves, cuts) = order(&needs, &is_stuck);
        let step = |each: &Move| match *each {
            Move::Vacate(number) => Wanted { vacates: true, ..blocked[number].clone() },
            Move::Write(number) => blocked[number].clone(),
        };
        let starts = [0].into_iter().chain(cuts.iter().copied());
        let group = |(start, end): (usize, usize)| moves[start..end].iter().map(step).collect();
        let groups: Vec<_> = starts.zip(cuts.iter().copied()).map(group).collect();
        bulk.run(self, &groups).await
    }
}

/// Orders the rows by a depth-first search. Also returns the positions between moves at which no
/// row is vacant.
fn order(needs: &[Vec<usize>], is_stuck: &[bool]) -> (Vec<Move>, Vec<usize>) {
    #[derive(Clone, Copy, PartialEq)]
    enum State {
        Unseen,
        Waiting,
        Vacant,
        Done,
    }

    let initial = |is_stuck: &bool| if *is_stuck { State::Done } else { State::Unseen };
    let mut states: Vec<_> = is_stuck.iter().map(initial).collect();
    let mut moves = Vec::new();
    let mut cuts = Vec::new();
    let mut vacant = 0_usize;
    for root in 0..needs.len() {
        if states[root] != State::Unseen {
            continue;
        }

        states[root] = State::Waiting;
        let mut path = vec![(root, needs[root].iter())];
        while let Some((row, holders)) = path.last_mut() {
            let Some(&holder) = holders.next() else {
                vacant -= usize::from(states[*row] == State::Vacant);
                states[*row] = State::Done;
                moves.push(Move::Write(*row));
                cuts.extend((vacant == 0).then_some(moves.len()));
                path.pop();
                continue;
            };
            match states[holder] {
                State::Unseen => {
                    states[holder] = State::Waiting;
                    path.push((holder, needs[holder].iter()));
                }
                State::Waiting => {
                    states[holder] = State::Vacant;
                    vacant += 1;
                    moves.push(Move::Vacate(holder));
                }
                State::Vacant | State::Done => {}
            }
        }
    }
    (moves, cuts)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn each_row_is_written_once_after_its_holders_have_made_way(
            needs in vec(vec(0..12_usize, 0..3), 12),
        ) {
            let (moves, cuts) = order(&needs, &[false; 12]);
            let mut vacant = BTreeSet::new();
            let mut written = BTreeSet::new();
            for (count, each) in (1..).zip(moves) {
                match each {
                    Move::Vacate(row) => prop_assert!(vacant.insert(row)),
                    Move::Write(row) => {
                        let has_left = |holder| vacant.contains(holder) || written.contains(holder);
                        prop_assert!(needs[row].iter().all(has_left));
                        prop_assert!(written.insert(row));
                        vacant.remove(&row);
                    }
                }
                prop_assert_eq!(cuts.contains(&count), vacant.is_empty());
            }
            prop_assert_eq!(written.len(), 12);
        }
    }
}
