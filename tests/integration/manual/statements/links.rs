//! Checks that the files, headings and backquoted paths that the documents refer to exist.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use super::{documents, read, root};

/// The top-level names with which a backquoted path can begin.
const TOPS: [&str; 12] = [
    ".cargo",
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "Cargo.toml",
    "Makefile",
    "bench",
    "crates",
    "deploy",
    "docs",
    "proto",
    "scripts",
    "tests",
];

/// The paths on this page refer to the reader's own project, not to this repository.
const OF_READERS: &str = "docs/develop/testing.md";

/// The lines of a document outside of its code blocks.
pub(super) fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut inside = false;
    text.lines().filter(move |line| {
        let fence = line.trim_start().starts_with("```");
        inside ^= fence;
        !inside && !fence
    })
}

/// The targets of a document's links, without those to other hosts.
fn links(text: &str) -> Vec<&str> {
    let linked = prose(text)
        .flat_map(|line| line.split("](").skip(1).filter_map(|rest| rest.split(')').next()));
    linked.filter(|target| !target.contains("://")).collect()
}

/// Returns the backquoted words that are paths relative to the repository root.
fn paths(text: &str) -> Vec<&str> {
    let quoted = prose(text).flat_map(|line| line.split('`').skip(1).step_by(2));
    let names_top = |word: &&str| TOPS.contains(&word.split('/').next().unwrap_or_default());
    quoted.filter(names_top).filter(|word| !word.contains([' ', '*', '{', '<'])).collect()
}

/// Returns the anchor of a line that is a heading, as code hosting sites generate it.
pub(super) fn anchor_of(line: &str) -> Option<String> {
    let title = line.strip_prefix('#')?.trim_start_matches('#').trim().to_lowercase();
    let plain = title.chars().filter(|&c| c.is_alphanumeric() || [' ', '-', '_'].contains(&c));
    Some(plain.map(|c| if c == ' ' { '-' } else { c }).collect())
}

/// Returns the anchors of a document's headings.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for anchor in prose(text).filter_map(anchor_of) {
        // Duplicate headings get numbered anchors.
        let numbered = (1..).map(|number| format!("{anchor}-{number}"));
        let free =
            std::iter::once(anchor.clone()).chain(numbered).find(|anchor| !found.contains(anchor));
        found.extend(free);
    }
    found
}

/// Resolves a link `target` in the document `from` to a path from the root.
fn resolved(from: &str, target: &str) -> PathBuf {
    let mut path = Path::new(from).parent().map(Path::to_path_buf).unwrap_or_default();
    for part in Path::new(target).components() {
        match part {
            Component::ParentDir => drop(path.pop()),
            part => path.push(part),
        }
    }
    path
}

/// Returns why a link is dead, if it is.
pub(super) fn dead(from: &str, text: &str, link: &str) -> Option<String> {
    let (target, anchor) =
        link.split_once('#').map_or((link, None), |(target, anchor)| (target, Some(anchor)));
    if target.is_empty() {
        return anchor
            .filter(|anchor| !anchors(text).contains(*anchor))
            .map(|anchor| format!("{from}: no heading #{anchor}"));
    }
    let path = resolved(from, target);
    if !root().join(&path).exists() {
        return Some(format!("{from}: there is no {}", path.display()));
    }
    let anchor = anchor?;
    let there = read(&path.to_string_lossy());
    (!anchors(&there).contains(anchor))
        .then(|| format!("{from}: {} has no heading #{anchor}", path.display()))
}

#[test]
fn links_lead_somewhere() {
    let mut looked_at = 0;
    let mut found = Vec::new();
    for (path, text) in documents() {
        let links = links(&text);
        looked_at += links.len();
        found.extend(links.into_iter().filter_map(|link| dead(&path, &text, link)));
    }
    assert!(looked_at > 30, "only {looked_at} links: the search looks for the wrong thing");
    assert!(found.is_empty(), "dead links:\n{}", found.join("\n"));
}

#[test]
fn the_common_tasks_are_two_links_from_the_readme() {
    let readme = read("README.md");
    let index = read("docs/README.md");
    assert!(links(&readme).contains(&"docs/README.md"));
    for task in [
        "develop/embedding.md#start-one-node-or-three",
        "develop/transactions.md#compare-and-swap",
        "develop/keys.md#page-through-a-prefix",
        "develop/production.md#deploy-a-new-version",
        "develop/testing.md",
        "develop/chaos.md",
        "operate/upgrade.md",
        "operate/backup.md#restore-a-point-in-time",
        "operate/repair.md#replace-a-dead-node",
        "operate/repair.md#a-disk-is-full",
        "etcd/migrate.md#import-from-a-protected-etcd",
        "reference/settings.md#all-settings",
    ] {
        assert!(links(&index).contains(&task), "docs/README.md has no link to {task}");
    }
}

#[test]
fn files_that_the_documents_name_are_there() {
    let mut found = Vec::new();
    for (path, text) in documents().into_iter().filter(|(path, _)| path != OF_READERS) {
        found.extend(
            paths(&text)
                .into_iter()
                .filter(|named| !root().join(named).exists())
                .map(|named| format!("{path}: {named}")),
        );
    }
    assert!(found.is_empty(), "there is no such file:\n{}", found.join("\n"));
}

#[test]
fn links_paths_and_headings_are_told_from_other_words() {
    let text = "# A `b`: c's\n\n\
                see `crates/x/src`, `a/b`, `make test`, [it](docs/x.md#y) and \
                [that](https://docs/y); `crates/*`\n\n\
                ```sh\n# no heading\n\
                [no](link)\n```\n\
                ## A b c s\n## a B c, s";
    assert_eq!(links(text), ["docs/x.md#y"]);
    assert_eq!(paths(text), ["crates/x/src"]);
    assert_eq!(anchors(text), ["a-b-c-s", "a-b-c-s-1", "a-b-cs"].map(str::to_owned).into());
}

#[test]
fn dead_links_are_found() {
    let text = "# Here\n";
    assert_eq!(dead("docs/x.md", text, "#here"), None);
    assert_eq!(dead("docs/x.md", text, "../README.md"), None);
    assert_eq!(dead("docs/x.md", text, "#there").as_deref(), Some("docs/x.md: no heading #there"));
    assert_eq!(
        dead("docs/x.md", text, "Makefile").as_deref(),
        Some("docs/x.md: there is no docs/Makefile")
    );
    assert_eq!(
        dead("README.md", text, "docs/reference/limits.md#nothing").as_deref(),
        Some("README.md: docs/reference/limits.md has no heading #nothing")
    );
}
