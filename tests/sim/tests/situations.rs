//! Keeps `situations.txt` in step with the probes in the code.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test that reads the sources"
)]

use std::collections::BTreeSet;
use std::path::Path;

/// Returns the text of all Rust files in a folder.
fn sources(path: &Path) -> String {
    if path.is_dir() {
        return std::fs::read_dir(path)
            .expect("a folder")
            .map(|entry| sources(&entry.expect("an entry").path()))
            .collect();
    }
    let is_rust = path.extension().is_some_and(|extension| extension == "rs");
    if is_rust { std::fs::read_to_string(path).expect("text") } else { String::new() }
}

#[test]
fn each_probe_is_listed_and_each_scripted_situation_has_a_test() {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let code = sources(&here.join("../../crates")) + &sources(&here.join("src"));
    let tests = sources(&here.join("tests"));
    let mut probes: BTreeSet<_> = code
        .split("simulation::probe(")
        .skip(1)
        .filter_map(|call| call.split('"').nth(1))
        .collect();

    let list = std::fs::read_to_string(here.join("situations.txt")).expect("the list");
    for line in list.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let words: Vec<_> = line.split_whitespace().collect();
        let [name, class @ ("common" | "rare" | "scripted"), ..] = words[..] else {
            panic!("no name and class: {line}")
        };
        assert!(probes.remove(name), "no probe reports {name}");
        assert!(
            class != "scripted" || tests.contains(&format!("\"{name}\"")),
            "no test requires {name}"
        );
    }
    assert!(probes.is_empty(), "add these to tests/sim/situations.txt: {probes:?}");
}
