//! Checks that comments, scripts and documents cite only what is in the repository. They should
//! state the fact in place, or name a page in docs/.

use super::texts;

/// This directory is exempt, because this test's source contains the words that it searches for.
const HERE: &str = "tests/integration/manual/statements/";
/// The names of documents that are not in the repository, and of the decision records that
/// docs/internals/design has replaced.
const ELSEWHERE: [&str; 5] = ["ADR", "DESIGN", "HOUSE", "OPENRAFT", "adr"];

/// Whether a line cites something that is not in the repository.
fn is_foreign(line: &str) -> bool {
    let words: Vec<&str> = line.split(|c: char| !c.is_alphanumeric() && c != '_').collect();
    let is_number = |word: &str| word.starts_with(|c: char| c.is_ascii_digit());
    words.iter().any(|word| ELSEWHERE.contains(word))
        || words.windows(2).any(|pair| pair[0] == "issue" && is_number(pair[1]))
}

#[test]
fn nothing_is_cited_that_is_not_here() {
    let mut found = Vec::new();
    for (path, text) in texts().iter().filter(|(path, _)| !path.starts_with(HERE)) {
        let lines = text.lines().enumerate().filter(|(_, line)| is_foreign(line));
        found.extend(lines.map(|(at, line)| format!("{path}:{}: {}", at + 1, line.trim())));
    }
    assert!(
        found.is_empty(),
        "{} lines cite what a reader does not have:\n{}",
        found.len(),
        found.join("\n")
    );
}

#[test]
fn citations_are_told_from_other_words() {
    for line in [
        "// see ADR 0012",
        "[x](adr/0026-one.md)",
        "(DESIGN section 3)",
        "OPENRAFT 2.3",
        "issue 6: more",
    ] {
        assert!(is_foreign(line), "{line}");
    }
    for line in [
        "the design of openraft",
        "internals/design/raft.md",
        "an issue with 3 nodes",
        "openraft #2080",
        "the address",
    ] {
        assert!(!is_foreign(line), "{line}");
    }
}
