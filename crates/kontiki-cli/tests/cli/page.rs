//! Checks or writes the generated part of a page in `docs/reference`. The program's unit tests
//! include this file too.

use std::path::Path;

/// The line that separates a page's introduction from its generated part.
const MARKER: &str = "<!-- `make generate` writes the rest of this page. -->\n";

/// Fails if the generated part of a page differs from `generated`. With `KONTIKI_WRITE=1`, replaces
/// that part instead.
pub(crate) fn check(name: &str, generated: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference").join(name);
    let page = std::fs::read_to_string(&path)
        .unwrap_or_else(|error| panic!("reading {}: {error}", path.display()));
    let (introduction, stored) =
        page.split_once(MARKER).unwrap_or_else(|| panic!("{name} lacks the line {MARKER}"));
    if std::env::var_os("KONTIKI_WRITE").is_some() {
        std::fs::write(&path, [introduction, MARKER, generated].concat())
            .expect("the checkout can be written");
    } else {
        let first = stored.lines().zip(generated.lines()).find(|(old, new)| old != new);
        assert!(
            stored == generated,
            "docs/reference/{name} is stale; run `make generate`. The first changed line: \
             {first:#?}"
        );
    }
}

/// Escapes what Markdown would take for markup in a help text, except between backquotes.
pub(crate) fn escaped(text: &str) -> String {
    let mut markdown = String::new();
    let mut is_code = false;
    for character in text.chars() {
        is_code ^= character == '`';
        if !is_code && matches!(character, '\\' | '<' | '*') {
            markdown.push('\\');
        }
        markdown.push(character);
    }
    markdown
}

/// Formats a table after an empty line, or returns nothing if there are no rows.
pub(crate) fn table<const N: usize>(head: [&str; N], rows: &[[String; N]]) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let mut text = format!("\n| {} |\n|{}\n", head.join(" | "), "---|".repeat(N));
    for row in rows {
        let cells: Vec<String> = row.iter().map(|cell| escaped(cell).replace('|', "\\|")).collect();
        text.push_str(&format!("| {} |\n", cells.join(" | ")));
    }
    text
}
