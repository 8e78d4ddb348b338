//! Checks that the modules of one folder do not import each other in a cycle, at any depth of a
//! crate.
//!
//! A module counts together with its submodules, and an import of a re-export counts as one of the
//! defining module. A module and its own submodules may use each other. Only `use` declarations at
//! the top level of a module are read.

use std::collections::{BTreeMap, BTreeSet};

use crate::modules::Tree;
use crate::sources::Source;

/// The cycles that are accepted, each with its reason.
pub const ALLOWED: &[&str] = &[
    // A batch holds leases, and a lease is granted and revoked by a batch.
    "kontiki_client::client::{batch, lease}",
    // `limits` holds both the limits that the other modules use and the checks of those modules'
    // types.
    "kontiki_types::{counter, lease, limits, pinned, txn, write}",
];

/// The modules of one folder, each with the siblings that it imports.
type Imports<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// Returns the cycles that are not allowed, and the allowed ones that no longer exist.
pub fn check_cycles(mut sources: Vec<Source>, allowed: &[&str]) -> Vec<String> {
    // `Tree` reads only libraries.
    for source in &mut sources {
        source.path = source.path.replace("/src/main.rs", "/src/lib.rs");
    }
    let found = cycles(&Tree::read(&sources).imports());
    let new = found.iter().filter(|cycle| !allowed.contains(&cycle.as_str()));
    let gone = allowed.iter().filter(|cycle| !found.contains(**cycle));
    new.map(|cycle| {
        format!("{cycle} import each other: move what they share into a module of its own")
    })
    .chain(gone.map(|cycle| {
        format!("{cycle} is not a cycle any more: correct the list of allowed cycles")
    }))
    .collect()
}

fn cycles(imports: &[(String, String)]) -> BTreeSet<String> {
    let mut folders: BTreeMap<String, Imports> = BTreeMap::new();
    for (from, to) in imports {
        let from: Vec<&str> = from.split("::").collect();
        let to: Vec<&str> = to.split("::").collect();
        if let Some(depth) = from.iter().zip(&to).position(|(own, other)| own != other) {
            folders
                .entry(from[..depth].join("::"))
                .or_default()
                .entry(from[depth])
                .or_default()
                .insert(to[depth]);
        }
    }
    let mut found = BTreeSet::new();
    for (folder, imports) in &folders {
        for module in imports.keys() {
            let cycle: Vec<&str> = reachable(imports, module)
                .into_iter()
                .filter(|other| reachable(imports, other).contains(module))
                .collect();
            if !cycle.is_empty() {
                found.insert(format!("{folder}::{{{}}}", cycle.join(", ")));
            }
        }
    }
    found
}

/// Returns the modules that `start` imports, directly or through others.
fn reachable<'a>(imports: &Imports<'a>, start: &'a str) -> BTreeSet<&'a str> {
    let mut seen = BTreeSet::new();
    let mut pending = vec![start];
    while let Some(module) = pending.pop() {
        pending.extend(
            imports.get(module).into_iter().flatten().copied().filter(|next| seen.insert(*next)),
        );
    }
    seen
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a program in which `a` imports `b`, `b` imports `c`, and `c` has the given code.
    fn found(code: &str, allowed: &[&str]) -> Vec<String> {
        let a = "use super::b::B; pub struct A; make!(Made);";
        let b = "use super::c; pub struct B;";
        let text = format!(
            "mod f {{ pub use a::A; struct Own; mod a {{ {a} }} mod b {{ {b} }} mod c {{ {code} }} \
             }}"
        );
        check_cycles(vec![Source { path: "crates/x/src/main.rs".to_owned(), text }], allowed)
    }

    #[test]
    fn a_cycle_is_found_through_macros_groups_re_exports_and_submodules() {
        for code in [
            "use super::a::Made;",
            "use crate::f::{Own, a};",
            "use super::A as Z;",
            "mod d { use super::super::a; }",
        ] {
            let found = found(code, &[]);
            assert!(
                matches!(&found[..], [only] if only.starts_with("x::f::{a, b, c} import")),
                "{code}: {found:?}"
            );
        }
    }

    #[test]
    fn the_parent_and_tests_close_no_cycle() {
        for code in [
            "use super::Own;",
            "#[cfg(test)] use super::A;",
            "#[cfg(test)] mod tests { use crate::f::A; }",
        ] {
            assert_eq!(found(code, &[]), Vec::<String>::new(), "{code}");
        }
    }

    #[test]
    fn an_allowed_cycle_may_neither_grow_nor_stay_listed_when_it_is_gone() {
        let violations =
            ["use super::b;", "", "use super::a;"].map(|code| found(code, &["x::f::{b, c}"]).len());
        assert_eq!(violations, [0, 1, 2]);
    }
}
