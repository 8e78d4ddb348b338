//! Tests that a rebuilt data directory counts as complete only once its last file is in place, and
//! that a rebuild accepts only a directory that is empty or left over from an interrupted rebuild.

use std::os::unix::fs::PermissionsExt as _;

use kontiki_types::ErrorKind;

use super::*;

fn folder_with(names: &[&str]) -> tempfile::TempDir {
    let folder = tempfile::tempdir().expect("a folder");
    for name in names {
        match name.strip_suffix('/') {
            Some(dir) => std::fs::create_dir_all(folder.path().join(dir)).expect("made"),
            None => std::fs::write(folder.path().join(name), "x").expect("written"),
        }
    }
    folder
}

#[test]
fn only_an_empty_directory_or_what_was_interrupted_is_taken() {
    for names in [
        &["thesis.tex"][..],
        &["IDENTITY", "data/", "log/"],
        &["IDENTITY", "restoring/"],
        &["data/"],
    ] {
        let folder = folder_with(names);
        let failure = TargetDir::claim(folder.path(), &[]).expect_err("not empty");
        assert!(
            failure.message().contains("is not empty") && failure.kind() == ErrorKind::Storage,
            "{failure}"
        );
        assert_eq!(
            super::names(folder.path()).expect("listed").len(),
            names.len(),
            "nothing is removed"
        );
    }
    let moving = ["restoring/node/", "restoring/node/IDENTITY", "data/", "log/", "STARTS"];
    for names in
        [&[][..], &["lost+found/"], &["restoring/"], &["restoring/sources/", "LOCK"], &moving]
    {
        let folder = folder_with(names);
        let place = TargetDir::claim(folder.path(), &[]).expect("taken");
        let mut left = super::names(folder.path()).expect("listed");
        left.retain(|name| name != "lost+found");
        assert_eq!(left, [UNFINISHED], "{names:?}");
        place.give_up().expect("left as it was");
    }
}

#[test]
fn a_new_directory_is_private_and_taken_by_one_rebuild_at_a_time() {
    let folder = folder_with(&[]);
    let target = folder.path().join("target");
    let first = TargetDir::claim(&target, &[]).expect("taken");
    assert_eq!(target.metadata().expect("it exists").permissions().mode() & 0o007, 0);
    let node = first.node();
    std::fs::create_dir(&node).expect("made");

    let failure = TargetDir::claim(&target, &[]).expect_err("it is taken");
    assert!(failure.message().contains("another restore or recovery is writing"), "{failure}");
    assert!(node.exists());

    drop(first);
    TargetDir::claim(&target, &[]).expect("the first was interrupted");
    assert!(!node.exists());
}

#[test]
fn the_identity_comes_last_and_the_mark_goes() {
    let folder =
        folder_with(&["restoring/node/data/", "restoring/node/log/", "restoring/sources/1/"]);
    let node = folder.path().join("restoring/node");
    for file in ["IDENTITY", "LOCK", "STARTS"] {
        std::fs::write(node.join(file), file).expect("written");
    }
    move_up(folder.path(), &Reporter::default()).expect("moves");
    let mut left = names(folder.path()).expect("listed");
    left.sort();
    assert_eq!(left, ["IDENTITY", "STARTS", "data", "log"]);
}

#[test]
fn other_files_beside_an_interrupted_rebuild_are_refused_by_name() {
    for (entries, foreign) in [
        (&["restoring/node/", "restoring/node/IDENTITY", "data/", "notes"][..], "notes"),
        (&["restoring/node/", "data/"], "data"),
        (&["restoring/node/log/", "restoring/node/IDENTITY", "log/"], "log"),
        (&["restoring/photos/"], "restoring/photos"),
    ] {
        let folder = folder_with(entries);
        let failure = TargetDir::claim(folder.path(), &[]).expect_err("not empty");
        assert!(failure.message().contains(&format!("it holds `{foreign}`")), "{failure}");
        assert!(
            entries.iter().all(|entry| folder.path().join(entry).exists()),
            "nothing is removed: {entries:?}"
        );
    }
}

#[test]
fn a_source_inside_the_target_is_refused_even_through_a_link() {
    let folder = folder_with(&["target/restoring/sources/1/"]);
    let target = folder.path().join("target");
    let link = folder.path().join("link");
    std::os::unix::fs::symlink(target.join("restoring/sources/1"), &link).expect("linked");
    let failure = TargetDir::claim(&target, std::slice::from_ref(&link))
        .expect_err("it would remove the source");
    assert!(failure.message().contains("it holds the source"), "{failure}");
    assert!(link.exists());
}
