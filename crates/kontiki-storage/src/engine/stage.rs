//! Enforces the rules of staging for both engines: ranges must not overlap, and the rows of each
//! range must be in order.

use kontiki_types::Fault;

use crate::schema;

/// The bounds of a range `[from, to)`.
pub(super) type Bounds = (Vec<u8>, Vec<u8>);

/// The ranges of a staging area, and the position within the last one.
#[derive(Debug, Default)]
pub(super) struct Ranges {
    /// The ranges begun so far. A range that starts where the previous one ends is merged into it.
    begun: Vec<Bounds>,
    /// The last key of the last range; empty if it has none yet.
    last_key: Vec<u8>,
}

impl Ranges {
    /// Begins the range `[from, to)`. Returns whether it continues the previous range.
    pub(super) fn begin(&mut self, from: &[u8], to: &[u8]) -> Result<bool, Fault> {
        if from.is_empty() || from >= to {
            return Err(refused(
                from,
                &format!(
                    "a range of a stage ends behind its start, and this one ends at {}",
                    schema::place(to)
                ),
            ));
        }
        if let Some((_, end)) = self.begun.last_mut().filter(|(_, end)| end == from) {
            to.clone_into(end);
            return Ok(true);
        }
        self.begun.push((from.to_vec(), to.to_vec()));
        self.last_key.clear();
        Ok(false)
    }

    /// Checks and records the next key of the last range.
    pub(super) fn admit(&mut self, key: &[u8]) -> Result<(), Fault> {
        let Some((from, to)) = self.begun.last() else {
            return Err(refused(key, "no range was begun for it"));
        };
        if key < from.as_slice() || key >= to.as_slice() {
            return Err(refused(key, "it lies outside of the range that was begun for it"));
        }
        if key <= self.last_key.as_slice() {
            return Err(refused(
                key,
                &format!(
                    "it does not come after the one before, {}",
                    schema::place(&self.last_key)
                ),
            ));
        }
        key.clone_into(&mut self.last_key);
        Ok(())
    }

    /// Returns all ranges in order, or a fault if two of them overlap.
    pub(super) fn finish(self) -> Result<Vec<Bounds>, Fault> {
        let mut begun = self.begun;
        begun.sort();
        match begun.windows(2).find(|pair| pair[0].1 > pair[1].0) {
            Some(pair) => Err(refused(&pair[1].0, "two ranges of a stage overlap there")),
            None => Ok(begun),
        }
    }
}

fn refused(key: &[u8], why: &str) -> Fault {
    Fault::Invariant(format!("a stage was given {}: {why}", schema::place(key)))
}
