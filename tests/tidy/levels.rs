//! Keeps the gates of old cluster levels from piling up. A cluster serves only from the floor
//! (`Level::OLDEST`) on, so production code has no reason to name a level below it, or to have a
//! second name for it.

use crate::sources::{Source, code};

const LEVELS: &str = "crates/kontiki-types/src/level.rs";

/// The files that may name `Level::FIRST`.
const NAME_THE_FIRST: &[&str] = &[
    // The commands that may be proposed below the floor.
    "crates/kontiki-types/src/command.rs",
    "crates/kontiki-types/src/write.rs",
    // It stands for a level that is not recorded.
    "crates/kontiki-types/src/partition.rs",
    "crates/kontiki-storage/src/system.rs",
    "crates/kontiki-server/src/cluster/members/level.rs",
    "crates/kontiki-server/src/cluster/identity/belonging/answer.rs",
    "crates/kontiki-server/src/state/own_identity.rs",
];

/// Returns the name and the number of each level that `text` defines.
fn constants(text: &str) -> Vec<(&str, u8)> {
    let definitions = text
        .lines()
        .filter_map(|line| line.trim().strip_prefix("pub const ")?.split_once(": Self = Self("));
    definitions
        .map(|(name, number)| {
            (name, number.trim_end_matches(");").parse().expect("a level is a number"))
        })
        .collect()
}

/// Checks that no level up to the floor has a name, and that production code writes no level as a
/// number.
pub fn check_levels(sources: &[Source]) -> Vec<String> {
    let named = constants(
        &sources
            .iter()
            .find(|source| source.path == LEVELS)
            .expect("the levels are defined there")
            .text,
    );
    let (_, floor) = *named.iter().find(|(name, _)| *name == "OLDEST").expect("there is a floor");
    let passed = named
        .iter()
        .filter(|(name, number)| *number <= floor && !["FIRST", "OLDEST", "NEWEST"].contains(name));
    let mut violations: Vec<_> = passed
        .map(|(name, _)| {
            format!("{LEVELS}: the floor has reached {name}; delete the constant and its gates")
        })
        .collect();

    for Source { path, text } in sources {
        if !path.starts_with("crates/") || path.contains("tests") || path == LEVELS {
            continue;
        }
        let code = code(text);
        let production = code.split("mod tests {").next().unwrap_or_default();
        if production.contains("Level::FIRST") && !NAME_THE_FIRST.contains(&path.as_str()) {
            violations.push(format!("{path} names a level below the floor"));
        }
        if production
            .split("Level(")
            .skip(1)
            .any(|rest| rest.starts_with(|first: char| first.is_ascii_digit()))
        {
            violations.push(format!("{path} writes a level as a number; name it in {LEVELS}"));
        }
    }
    violations
}

#[test]
fn old_levels_are_found_under_each_spelling() {
    let source = |path: &str, text: &str| Source { path: path.to_owned(), text: text.to_owned() };
    let levels = "pub const OLDEST: Self = Self(17);\n\
                  pub const OLD: Self = Self(17);\n\
                  pub const NEW: Self = Self(18);";
    let found = check_levels(&[
        source(LEVELS, levels),
        source("crates/a/src/first.rs", "level > Level::FIRST"),
        source("crates/a/src/number.rs", "level < Level(13)"),
        source(
            "crates/a/src/fine.rs",
            "level < Level::OLDEST // Level(3)\nmod tests { Level::FIRST }",
        ),
    ]);
    let expected = ["has reached OLD;", "first.rs", "number.rs"];
    assert!(
        found.len() == 3 && found.iter().zip(expected).all(|(found, words)| found.contains(words)),
        "{found:?}"
    );
}
