//! Checks that the manual lists every problem code, with a link to the section that `kontiki doctor` names.

use kontiki_types::problem::code::SECTIONS;

use super::read;

#[test]
fn every_code_links_to_its_section() {
    let page = read("docs/operate/repair.md");
    let links = SECTIONS.iter().map(|(code, section)| format!("[`{code}`](#{section})"));
    let missing: Vec<_> = links.filter(|link| !page.contains(link)).collect();
    assert!(missing.is_empty(), "add to docs/operate/repair.md: {missing:?}");
}
