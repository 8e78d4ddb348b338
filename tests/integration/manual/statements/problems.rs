//! Generates the manual's list of problem codes, and fails if it is stale. `links` checks that each
//! code's section exists.

use kontiki_types::problem::code::SECTIONS;

use super::links::{anchor_of, prose};
use super::{read, root};

const PAGE: &str = "docs/operate/repair.md";
/// The line that separates the written part of the page from the list.
const MARKER: &str = "<!-- `make generate` writes the rest of this page. -->\n";

#[test]
fn the_repair_page_is_current() {
    let row = |(code, section): &(&str, &str)| {
        format!("| `{code}` | [{}](#{section}) |\n", section.replace('-', " "))
    };
    let mut rows: Vec<String> = SECTIONS.iter().map(row).collect();
    rows.sort();
    let generated = format!("\n| code | section |\n|---|---|\n{}", rows.concat());
    let page = read(PAGE);
    let (written, stored) = page.split_once(MARKER).expect("the page has the marker");
    if std::env::var_os("KONTIKI_WRITE").is_some() {
        std::fs::write(root().join(PAGE), [written, MARKER, generated.as_str()].concat())
            .expect("the checkout can be written");
    } else {
        assert!(stored == generated, "{PAGE} is stale; run `make generate`");
    }
}

#[test]
fn every_code_has_a_section() {
    let source = read("crates/kontiki-types/src/problem.rs");
    let mut declared: Vec<&str> = source
        .lines()
        .filter_map(|line| line.split_once(": &str = \"")?.1.split('"').next())
        .collect();
    let mut listed: Vec<&str> = SECTIONS.iter().map(|(code, _)| *code).collect();
    declared.sort_unstable();
    listed.sort_unstable();
    assert_eq!(declared, listed, "`SECTIONS` must list each code once");
}

#[test]
fn the_section_of_each_code_names_it() {
    let page = read(PAGE);
    let (written, _) = page.split_once(MARKER).expect("the page has the marker");
    let names = |code: &str, section: &str| {
        let from_heading =
            prose(written).skip_while(|line| anchor_of(line).as_deref() != Some(section));
        let mut body = from_heading.skip(1).take_while(|line| anchor_of(line).is_none());
        body.any(|line| line.contains(&format!("`{code}`")))
    };

    let unnamed: Vec<_> = SECTIONS.iter().filter(|(code, section)| !names(code, section)).collect();
    assert!(
        unnamed.is_empty(),
        "in {PAGE}, these sections do not name the codes that link to them: {unnamed:?}"
    );
}
