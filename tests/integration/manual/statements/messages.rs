//! Checks that the pages and sections which messages, alerts and comments name exist.

use super::links::dead;
use super::texts;

/// The folders whose files reach users.
const SHIPPED: [&str; 4] = ["clients/", "crates/", "deploy/", "proto/"];

/// Returns the places in the manual that a text names, as `docs/PAGE.md#anchor` or as
/// `"Heading" in docs/PAGE.md`.
fn places(text: &str) -> Vec<String> {
    let place = |(at, _): (usize, &str)| {
        let (before, rest) = text.split_at(at);
        let path = rest
            .split(|c: char| !c.is_ascii_alphanumeric() && !"/.#-_".contains(c))
            .next()?
            .trim_end_matches(['.', '#']);
        let is_in_a_url = before.rsplit(char::is_whitespace).next()?.contains("://");
        let heading = before
            .strip_suffix("\" in ")
            .and_then(|quoted| quoted.trim_end_matches('\\').rsplit('"').next());
        let anchor = heading
            .map(|heading| format!("#{}", heading.to_lowercase().replace(' ', "-")))
            .unwrap_or_default();
        (path.contains(".md") && !is_in_a_url).then(|| format!("{path}{anchor}"))
    };
    text.match_indices("docs/").filter_map(place).collect()
}

#[test]
fn the_places_that_messages_name_exist() {
    let is_shipped =
        |path: &str| SHIPPED.iter().any(|&folder| path.starts_with(folder)) && !path.contains("/.");
    let files = texts().into_iter().filter(|(path, _)| is_shipped(path));
    let mut looked_at = 0;
    let mut found = Vec::new();
    for (path, text) in files {
        for place in places(&text) {
            looked_at += 1;
            // These paths start at the root, whichever file has them.
            found.extend(dead("", "", &place).map(|why| format!("{path}{why}")));
        }
    }
    assert!(looked_at > 10, "only {looked_at} places: the search looks for the wrong thing");
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn places_are_told_from_other_words() {
    let text = r#"(docs/a.md), see \"Two words\" in docs/b/c.md" or docs/d.md#e-f. Not https://x/docs/g.md or docs/internals"#;
    assert_eq!(places(text), ["docs/a.md", "docs/b/c.md#two-words", "docs/d.md#e-f"]);
}
