//! Checks the released API: every public item of a release must still exist, unchanged.
//!
//! ```text
//!   crates/*/src ── tree: modules, items, re-exports ── listing: one fact a line ── compared with tests/compat/api.txt
//! ```
//!
//! The listing is derived from the sources, because rustdoc's JSON output needs a nightly compiler, and because most items
//! of `kontiki` are re-exports from other crates. Properties that only a compiler can see, such as `Send`, are checked by
//! the programs in `tests/compat/programs`.

mod listing;
#[cfg(test)]
mod tests;
mod tokens;
mod tree;

use std::collections::BTreeSet;

pub use listing::Listing;
pub use tree::Tree;

/// The first line of the recorded listing, which names the latest version that it covers.
fn header(version: &str) -> String {
    format!("# The API up to version {version}, one fact a line. `scripts/version` adds lines; none is changed or removed.\n")
}

/// Parses a recorded API listing into its facts. A fact is one line, such as an item's signature.
pub fn parse(recorded: &str) -> BTreeSet<String> {
    recorded.lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
}

/// Returns the recorded listing with the facts that are new in `now`, if `version` has just been numbered. Between two versions it
/// returns `None`, so that a new name can still change.
pub fn freeze(recorded: &str, now: &Listing, version: &str) -> Option<String> {
    let header = header(version);
    if recorded.starts_with(&header) {
        return None;
    }
    Some(parse(recorded).union(&now.to_record).fold(header, |text, fact| text + fact + "\n"))
}

/// Returns the lines of the released API listing that no longer hold, and the new types that could not be extended without
/// breaking users.
pub fn check_compatible(recorded: &BTreeSet<String>, now: &Listing) -> Vec<String> {
    let broken = recorded.difference(&now.all).map(|fact| {
        // A line of the listing starts with the item's path, followed by a word for the kind of fact.
        let subject: String = fact.split_inclusive([' ', '(', '<']).take(2).collect();
        match now.all.range(subject.clone()..).next().filter(|other| other.starts_with(&subject) && !recorded.contains(*other)) {
            Some(other) => format!("changed: {fact}\n      now: {other}"),
            None => format!("removed: {fact}"),
        }
    });
    let is_new = |declarations: &&Vec<String>| !declarations.iter().any(|fact| recorded.contains(fact));
    let closed = now
        .exhaustive
        .iter()
        .filter(is_new)
        .map(|declarations| format!("new and exhaustive: {}; give it private fields or #[non_exhaustive]", declarations[0]));
    broken.chain(closed).collect()
}

/// The number of methods of the trait `Endpoint`. The number must not grow, because a released method can never be removed. New
/// calls go through `Endpoint::handle` instead.
const ENDPOINT_METHODS: usize = 48;

/// Returns a violation unless the trait `Endpoint` has exactly [`ENDPOINT_METHODS`] methods.
pub fn check_endpoint(now: &Listing) -> Vec<String> {
    let methods: BTreeSet<_> =
        now.all.iter().filter_map(|fact| fact.strip_prefix("kontiki::Endpoint::")?.split(' ').next()).collect();
    if methods.len() == ENDPOINT_METHODS {
        return Vec::new();
    }
    vec![format!(
        "`Endpoint` has {} methods and must keep {ENDPOINT_METHODS}; for a new call, add a variant to `NodeRequest` and to \
         `NodeResponse` (crates/kontiki-client/src/endpoint/request.rs), and send it with `Endpoint::handle`",
        methods.len()
    )]
}
