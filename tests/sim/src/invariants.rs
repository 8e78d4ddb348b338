//! The invariants that must hold at every moment, whatever fails. Each has its own file, which
//! cites its source.

mod bounds;
mod checks;
mod children;
mod committed;
mod content;
mod durable;
pub(crate) mod entries;
pub(crate) mod flapping;
mod flushed;
mod founding;
mod identities;
mod leaders;
mod leaving;
mod levels;
mod matching;
mod progress;
mod ranges;
mod sound;
#[cfg(test)]
mod tests;
mod tiles;
mod voters;

use crate::watch::Seen;

/// A property that must always hold. An implementation may keep state between checks.
pub trait Invariant {
    /// Returns the invariant's name.
    fn name(&self) -> &'static str;

    /// Checks the current state of all nodes.
    ///
    /// # Errors
    ///
    /// Describes the violation, with the nodes, positions and values involved.
    fn check(&mut self, seen: &Seen) -> Result<(), String>;
}

/// Returns the invariants that are cheap enough to check often.
pub(crate) fn cheap() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::<leaders::OneLeader>::default(),
        Box::<bounds::Bounds>::default(),
        Box::<flushed::Flushed>::default(),
        Box::<progress::Progress>::default(),
        Box::<matching::LogMatching>::default(),
        Box::<committed::Committed>::default(),
        Box::<identities::Identities>::default(),
        Box::<levels::Levels>::default(),
        Box::<ranges::Ranges>::default(),
        Box::<tiles::Tiles>::default(),
        Box::<leaving::Leaving>::default(),
        Box::<children::Children>::default(),
        Box::new(founding::Founding),
        Box::new(sound::Sound),
        Box::new(voters::Voters),
    ]
}

/// Returns the invariants that read whole replicas.
pub(crate) fn contents() -> Vec<Box<dyn Invariant>> {
    vec![Box::<content::SameContent>::default()]
}

/// Returns the invariants that inspect the durable contents of disks.
pub(crate) fn platters() -> Vec<Box<dyn Invariant>> {
    vec![Box::<durable::Durable>::default(), Box::<checks::NoFinding>::default()]
}
