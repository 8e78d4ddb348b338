//! When a backup was taken, and where it stands in the history of its cluster.
//!
//! These facts follow the program's version in the manifest's field `made_by`, as words of the form
//! `NAME=NUMBER`. A restore does not need them, and new fields would make every backup unreadable
//! for the older nodes of a cluster that is being upgraded.

use super::manifest::Manifest;

/// The position of a scheduled backup in a history of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Position {
    /// The id of the history.
    pub history: u32,
    /// A number that never decreases within the history, whatever the clocks show.
    pub sequence: u64,
}

/// What a manifest records about its origin. The backups of older releases record nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Origin {
    /// The cluster's wall clock just after the backup's version was chosen.
    pub taken_ms: Option<u64>,
    pub position: Option<Position>,
    /// The id of the newest expired chain that may be removed because this full backup exists.
    pub replaces: Option<u32>,
    /// Whether this is the first backup after the cluster was found to be reverted.
    pub is_fork: bool,
}

impl Manifest {
    pub(crate) fn origin(&self) -> Origin {
        let word = |name: &str| {
            self.made_by.split(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
        };
        let number = |name: &str| word(name)?.parse::<u64>().ok();
        let id = |name: &str| u32::from_str_radix(word(name)?, 16).ok();
        let position = id("history")
            .zip(number("sequence"))
            .map(|(history, sequence)| Position { history, sequence });
        Origin {
            taken_ms: number("taken_ms"),
            position,
            replaces: id("replaces"),
            is_fork: number("fork") == Some(1),
        }
    }

    pub(crate) fn set_origin(&mut self, Origin { taken_ms, position, replaces, is_fork }: Origin) {
        self.made_by.truncate(self.made_by.find(' ').unwrap_or(self.made_by.len()));
        self.made_by.extend(taken_ms.map(|ms| format!(" taken_ms={ms}")));
        self.made_by.extend(
            position.map(|at| format!(" history={:08x} sequence={}", at.history, at.sequence)),
        );
        self.made_by.extend(replaces.map(|chain| format!(" replaces={chain:08x}")));
        self.made_by.extend(is_fork.then_some(" fork=1"));
    }

    /// Returns the time of the state in the backup. The version alone does not give it, because
    /// versions stay in the future after a clock was ahead.
    pub(crate) fn time_ms(&self) -> u64 {
        self.version.ms().min(self.origin().taken_ms.unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use kontiki_types::{ClusterId, Version};
    use proptest::prelude::*;

    use super::*;

    fn made_by(text: &str) -> Manifest {
        let mut manifest = Manifest::new(ClusterId([1; 16]), Version::from_ms(9), None, Vec::new());
        manifest.made_by = text.to_owned();
        manifest
    }

    #[test]
    fn the_documented_words_are_read_and_others_are_skipped() {
        let manifest = made_by(
            "0.1.2 taken_ms=7 later=x history=0000001f sequence=12 replaces=00000010 fork=1",
        );
        let position = Some(Position { history: 31, sequence: 12 });
        assert_eq!(
            manifest.origin(),
            Origin { taken_ms: Some(7), position, replaces: Some(16), is_fork: true }
        );
        assert_eq!((manifest.time_ms(), made_by("0.1.0").time_ms()), (7, 9));
    }

    proptest! {
        #[test]
        fn an_origin_replaces_any_earlier_words(
            before in "0.1.0( (history|sequence|taken_ms|é)=?[0-9f=-]{0,22}){0,4}",
            taken_ms: Option<u64>,
            position: Option<(u32, u64)>,
            replaces: Option<u32>,
            is_fork: bool,
        ) {
            let position = position.map(|(history, sequence)| Position { history, sequence });
            let origin = Origin { taken_ms, position, replaces, is_fork };
            let mut manifest = made_by(&before);
            prop_assert!(manifest.time_ms() <= 9);
            manifest.set_origin(origin);
            prop_assert_eq!(manifest.origin(), origin);
        }
    }
}
