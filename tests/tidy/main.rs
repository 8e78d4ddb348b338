//! Enforces the structure of the workspace: which crates and folders may use which, where each
//! large dependency may be used, how files are laid out, and which external packages are allowed.
//! It reads manifests and sources as text, so none of the checked code has to run.
//!
//! ```text
//!   Cargo.toml of every crate ── dependencies   the layer table, the "never" list, pinned versions
//!   crates/*/src              ── folders        the layers inside a crate
//!                             ── cycles         no modules import each other
//!                             ── levels         no cluster level below the floor is named
//!   every .rs file            ── sources        confined dependencies and I/O, file layout
//!   cargo metadata            ── packages       what a client compiles
//!   tests/sim/planted/*.patch ── planted        each still applies, and is documented
//! ```
//!
//! Each checker is a function from data to a list of violations. It is itself tested on bad data,
//! because a checker that cannot fail proves nothing.
#![allow(
    unreachable_pub,
    reason = "nothing of a program is reached from outside; `pub` marks what a module offers to \
              the others"
)]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test that reads the workspace's files and asks cargo about it"
)]

mod cycles;
mod dependencies;
mod folders;
mod levels;
mod modules;
mod packages;
mod planted;
mod sources;

use std::path::{Path, PathBuf};
use std::process::Command;

use dependencies::Manifest;
use packages::Graph;
use planted::Planted;
use sources::Source;

fn root() -> PathBuf {
    let own = Path::new(env!("CARGO_MANIFEST_DIR"));
    own.ancestors().nth(2).expect("invariant: tests/tidy lies in the workspace").to_path_buf()
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path)
        .unwrap_or_else(|error| panic!("reading {}: {error}", path.display()))
}

/// Returns the folders of the workspace's members.
fn crate_folders() -> Vec<String> {
    let manifest: toml::Table =
        read(&root().join("Cargo.toml")).parse().expect("the workspace manifest parses");
    let mut folders: Vec<String> =
        manifest["workspace"]["members"].clone().try_into().expect("a list of folders");
    folders.retain(|folder| folder != "crates/*");
    for entry in std::fs::read_dir(root().join("crates")).expect("crates/ is a folder") {
        folders.push(format!("crates/{}", entry.expect("readable").file_name().to_string_lossy()));
    }
    folders.sort();
    folders
}

fn manifests() -> Vec<Manifest> {
    crate_folders()
        .iter()
        .map(|folder| Manifest::parse(folder, &read(&root().join(folder).join("Cargo.toml"))))
        .collect()
}

fn collect_sources(folder: &Path, found: &mut Vec<Source>) {
    for entry in std::fs::read_dir(folder)
        .unwrap_or_else(|error| panic!("listing {}: {error}", folder.display()))
    {
        let path = entry.expect("readable").path();
        if path.is_dir() {
            collect_sources(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let relative = path
                .strip_prefix(root())
                .expect("invariant: inside the workspace")
                .to_string_lossy()
                .into_owned();
            found.push(Source { path: relative, text: read(&path) });
        }
    }
}

fn all_sources() -> Vec<Source> {
    let mut found = Vec::new();
    for folder in ["crates", "bench", "tests"] {
        collect_sources(&root().join(folder), &mut found);
    }
    assert!(
        found.len() > 40,
        "only {} sources found: the scan looks in the wrong place",
        found.len()
    );
    found
}

fn none(violations: Vec<String>) {
    assert!(
        violations.is_empty(),
        "{} violation(s):\n  {}",
        violations.len(),
        violations.join("\n  ")
    );
}

#[test]
fn crates_depend_one_way() {
    none(dependencies::check_layers(&manifests()));
}

#[test]
fn folders_of_a_crate_use_only_those_below_them() {
    none(folders::check_folders(&all_sources()));
}

#[test]
fn modules_import_each_other_in_no_cycle() {
    none(cycles::check_cycles(all_sources(), cycles::ALLOWED));
}

#[test]
fn what_must_never_meet_never_meets() {
    none(dependencies::check_never(&manifests()));
}

#[test]
fn manifests_inherit_from_the_workspace() {
    none(dependencies::check_shape(&manifests()));
}

#[test]
fn alphas_are_pinned_exactly() {
    none(dependencies::check_pins(&read(&root().join("Cargo.toml"))));
}

#[test]
fn each_big_dependency_has_one_home() {
    none(sources::check_homes(&all_sources()));
}

#[test]
fn no_production_code_knows_that_it_is_simulated() {
    none(sources::check_simulation(&all_sources()));
}

#[test]
fn no_code_compares_with_a_level_below_the_floor() {
    none(levels::check_levels(&all_sources()));
}

#[test]
fn unsafe_code_has_two_homes() {
    none(sources::check_unsafe(&all_sources()));
}

#[test]
fn files_open_with_why() {
    none(sources::check_shape(&all_sources()));
}

#[test]
fn outside_forces_enter_through_their_seams() {
    none(sources::check_seams(&all_sources()));
}

fn all_planted() -> Vec<Planted> {
    let folder =
        std::fs::read_dir(root().join("tests/sim/planted")).expect("tests/sim/planted is a folder");
    let paths = folder.map(|entry| entry.expect("readable").path());
    let patches =
        paths.filter(|path| path.extension().is_some_and(|extension| extension == "patch"));
    let planted = |path: PathBuf| Planted {
        name: path.file_stem().expect("invariant: a file").to_string_lossy().into_owned(),
        patch: read(&path),
    };
    patches.map(planted).collect()
}

#[test]
fn planted_bugs_can_be_planted_and_are_told_of() {
    let all = all_planted();
    assert!(all.len() >= 12, "only {} planted bugs found", all.len());
    none(planted::check_patches(&root(), &all));
    none(planted::check_finders(&all));
}

fn cargo(args: &str) -> String {
    let output = Command::new(env!("CARGO"))
        .args(args.split(' '))
        .current_dir(root())
        .output()
        .expect("cargo runs");
    assert!(
        output.status.success(),
        "cargo {args} failed:\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).expect("cargo prints UTF-8")
}

/// Features are shared with the host, and rustls panics in the host's own code if two of them each
/// select a crypto provider.
#[test]
fn only_the_program_selects_a_crypto_provider() {
    let features = |of: &str, selected: &str| {
        cargo(&format!(
            "tree --locked {selected} --edges normal --invert {of} --depth 0 --format {{f}}"
        ))
    };
    let optional = "kontiki/console,kontiki/etcd,kontiki/recipes,kontiki/testing,kontiki/uuid,kontiki-backup/s3";
    assert_eq!(
        features("rustls", &format!("-p kontiki -p kontiki-backup --features {optional}")).trim(),
        "std,tls12"
    );
    assert!(features("kontiki-tls", "-p kontiki-cli").contains("aws-lc-rs"));
}

/// Cargo compiles RocksDB again if a crate below bindgen has other features.
#[test]
fn a_single_crate_uses_the_rocksdb_of_the_workspace() {
    let below_bindgen = |selected: &str| {
        let tree = cargo(&format!(
            "tree --locked {selected} --color never --no-dedupe --depth 8 --prefix depth --format \
             :{{p}}:{{f}}"
        ));
        let lines: Vec<(u32, &str)> = tree
            .lines()
            .filter_map(|line| line.split_once(':'))
            .map(|(depth, rest)| (depth.parse().expect("a depth"), rest))
            .collect();
        let at = (0..lines.len())
            .filter(|at| lines[*at].1.starts_with("bindgen "))
            .min_by_key(|at| lines[*at].0)
            .expect("bindgen");
        let below = lines[at + 1..].iter().take_while(|(depth, _)| *depth > lines[at].0);
        below.map(|(_, package)| (*package).to_owned()).collect::<std::collections::BTreeSet<_>>()
    };
    let all = below_bindgen("--workspace");
    let alone = below_bindgen("-p kontiki-storage");
    none(
        all.difference(&alone)
            .map(|package| format!("add to the build dependencies of kontiki-storage: {package}"))
            .collect(),
    );
}

#[test]
fn no_crate_compiles_what_its_users_do_not_need() {
    let graph = Graph::parse(&cargo(
        "metadata --format-version 1 --locked --filter-platform x86_64-unknown-linux-gnu",
    ));
    none(packages::check_reach(&graph));

    let has_rocksdb = |package: &str| {
        cargo(&format!("tree --locked --edges normal --no-default-features -p {package}"))
            .contains("librocksdb-sys")
    };
    assert!(
        !has_rocksdb("kontiki-testing"),
        "the test kit compiles RocksDB, which a simulated node does not use"
    );
    assert!(has_rocksdb("kontiki"), "a program that turns off default features loses its engine");
}
