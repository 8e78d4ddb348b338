//! Tests the backup format, chains of increments, and that every flipped bit is detected.

use std::path::PathBuf;

use bytes::Bytes;
use kontiki::{ClusterId, Version};

use super::*;
use crate::expiry::SavedRow;

const CLUSTER: ClusterId = ClusterId([0xc1; 16]);

fn put(key: &'static str, value: &'static str, version: u64) -> Entry {
    Entry { key: key.into(), value: Some(value.into()), version: Version(version), ttl_ms: None }
}

fn removed(key: &'static str, version: u64) -> Entry {
    Entry { key: key.into(), value: None, version: Version(version), ttl_ms: None }
}

/// Writes a complete backup, with one part file for each slice in `parts`.
fn made(dir: &Path, version: u64, base: Option<&Backup>, parts: &[&[Entry]]) -> Backup {
    std::fs::create_dir_all(dir.join(PARTS)).expect("made");
    let base = base.map(|base| base.as_base_of(dir).expect("a base"));
    let mut progress = Progress::start(Manifest::new(CLUSTER, Version(version), base, vec![Bytes::from_static(b"m")]));
    for (number, entries) in (1..).zip(parts) {
        let mut writer = PartWriter::create(&dir.join(PARTS), &progress.manifest.header(number)).expect("begins");
        entries.iter().for_each(|entry| writer.push(entry).expect("pushes"));
        progress.done(writer.finish().expect("ends"), Bytes::new());
    }
    progress.manifest.save(dir).expect("saves");
    Backup::open(dir).expect("opens")
}

fn rows(dir: &Path, bases: &[PathBuf]) -> Result<Vec<String>, Failure> {
    let chain = Chain::open(dir, bases)?;
    let told = |((_, SavedRow { key, value, ttl_ms }), version)| {
        let ttl = ttl_ms.map(|ttl_ms| format!(" for {ttl_ms}")).unwrap_or_default();
        format!("{}={}@{version}{ttl}", String::from_utf8_lossy(&key), String::from_utf8_lossy(&value))
    };
    chain.rows(chain.newest().expect("a link").namespace_ids()).map(|row| row.map(told)).collect()
}

#[test]
fn golden_bytes_of_a_part() {
    let folder = tempfile::tempdir().expect("a folder");
    made(folder.path(), 9, None, &[&[put("a", "one", 7)]]);
    let bytes = std::fs::read(folder.path().join("parts/000001")).expect("readable");
    let expected =
        ["4b4f4e54494b4942", "01000000", "01000000", "c1c1c1c1c1c1c1c1c1c1c1c1c1c1c1c1", "0000000000000000", "0900000000000000"]
            .concat();
    assert_eq!(hex::encode(&bytes[..48]), expected);
    assert_eq!(bytes[48..52], crc32fast::hash(&bytes[..48]).to_le_bytes());
    let body = ["01", "01000000", "03000000", "0700000000000000", "61", "6f6e65"].concat();
    assert_eq!((hex::encode(&bytes[52..56]), hex::encode(&bytes[60..81])), ("15000000".to_owned(), body));
    assert_eq!(bytes[56..60], crc32fast::hash(&bytes[60..81]).to_le_bytes());
    assert_eq!(hex::encode(&bytes[81..93]), "ffffffff0100000000000000");
    assert_eq!(bytes[93..], crc32fast::hash(&bytes[81..93]).to_le_bytes());
}

#[test]
fn only_a_backup_with_timed_keys_has_the_third_format() {
    let folder = tempfile::tempdir().expect("a folder");
    let at = |name: &str| folder.path().join(name);
    let timed = |key, version, ttl_ms| Entry { ttl_ms: Some(ttl_ms), ..put(key, "one", version) };
    let full = made(&at("full"), 9, None, &[&[timed("a", 7, 500), timed("b", 8, 60_000)], &[put("c", "one", 9)]]);
    let body = ["03", "01000000", "03000000", "0700000000000000", "f401000000000000", "61", "6f6e65"].concat();
    assert_eq!(hex::encode(&std::fs::read(at("full/parts/000001")).expect("readable")[60..89]), body);
    made(&at("next"), 20, Some(&full), &[&[put("a", "two", 11)]]);
    assert_eq!(rows(&at("next"), &[]).expect("whole"), ["a=two@11", "b=one@8 for 60000", "c=one@9"]);
    let [full, next] = ["full/MANIFEST", "next/MANIFEST"].map(|name| std::fs::read_to_string(at(name)).expect("readable"));
    assert!(full.contains("\"format\": 3,") && full.contains("\"timed\": 2,"), "{full}");
    assert!(next.contains("\"format\": 1,") && !next.contains("timed"), "{next}");
    made(&at("short"), 9, None, &[&[timed("a", 7, 499)]]);
    assert!(rows(&at("short"), &[]).expect_err("no key has this TTL").message.contains("is malformed"));
}

#[test]
fn every_flipped_bit_of_every_file_is_found() {
    let folder = tempfile::tempdir().expect("a folder");
    made(folder.path(), 9, None, &[&[put("a", "one", 7), put("b", "", 8)], &[put("c", "three", 9)]]);
    assert_eq!(rows(folder.path(), &[]).expect("whole"), ["a=one@7", "b=@8", "c=three@9"]);
    for name in ["MANIFEST", "parts/000001", "parts/000002"] {
        let path = folder.path().join(name);
        let good = std::fs::read(&path).expect("readable");
        for bit in 0..8 * good.len() {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            std::fs::write(&path, bad).expect("writable");
            let failure = rows(folder.path(), &[]).expect_err("damaged");
            assert!(
                failure.exit as u8 == 5 && failure.message.contains(&*folder.path().to_string_lossy()),
                "{name}, bit {bit}: {failure}"
            );
        }
        for length in 0..good.len() {
            std::fs::write(&path, &good[..length]).expect("writable");
            rows(folder.path(), &[]).expect_err("cut");
        }
        std::fs::write(&path, good).expect("writable");
    }
    std::fs::remove_file(folder.path().join("parts/000002")).expect("removed");
    assert!(rows(folder.path(), &[]).expect_err("missing").message.contains("is missing"));
}

#[test]
fn a_chain_gives_the_newest_of_each_key() {
    let folder = tempfile::tempdir().expect("a folder");
    let at = |name: &str| folder.path().join(name);
    let full = made(&at("full"), 10, None, &[&[put("a", "1", 1), put("b", "1", 2)], &[put("c", "1", 3), put("d", "1", 4)]]);
    let second = made(&at("second"), 20, Some(&full), &[&[put("a", "2", 11), removed("b", 12), put("e", "2", 13)]]);
    made(&at("third"), 30, Some(&second), &[&[put("b", "3", 21), removed("c", 22)], &[removed("e", 23), put("f", "3", 30)]]);
    assert_eq!(rows(&at("second"), &[]).expect("whole"), ["a=2@11", "c=1@3", "d=1@4", "e=2@13"]);
    assert_eq!(rows(&at("third"), &[]).expect("whole"), ["a=2@11", "b=3@21", "d=1@4", "f=3@30"]);

    std::fs::rename(at("second"), at("elsewhere")).expect("moves");
    let failure = rows(&at("third"), &[]).expect_err("its base is gone");
    assert!(failure.message.contains("continues a backup of version 20") && failure.message.contains("--base DIR"), "{failure}");
    assert_eq!(rows(&at("third"), &[at("elsewhere")]).expect("given").len(), 4);
    made(&at("second"), 20, Some(&full), &[&[put("a", "other", 11)]]);
    assert!(rows(&at("third"), &[]).expect_err("another one").message.contains("holds a different backup"));
}

#[test]
fn what_is_no_backup_or_newer_is_named() {
    let folder = tempfile::tempdir().expect("a folder");
    assert!(Backup::open(folder.path()).expect_err("empty").message.contains("is not a backup"));
    Progress::start(Manifest::new(CLUSTER, Version(1), None, vec![])).save(folder.path()).expect("saves");
    assert!(Backup::open(folder.path()).expect_err("begun").message.contains("was interrupted"));
    let json = "{ \"format\": 7, \"what\": \"of later\" }\n";
    let sealed = format!("{json}crc32 {:08x}\n", crc32fast::hash(json.as_bytes()));
    std::fs::write(folder.path().join("MANIFEST"), sealed).expect("writable");
    assert!(Backup::open(folder.path()).expect_err("newer").message.contains("has format 7, this program knows 6"));
}

#[test]
fn a_backup_keeps_the_name_of_its_cluster_and_older_programs_read_those_without_one() {
    let folder = tempfile::tempdir().expect("a folder");
    for (name, format) in [("kontiki", 1), ("", 1), ("prod", 2)] {
        let manifest = Manifest::new(CLUSTER, Version(5), None, vec![]).of_cluster_called(name.to_owned());
        manifest.save(folder.path()).expect("saves");
        let text = std::fs::read_to_string(folder.path().join("MANIFEST")).expect("readable");
        assert!(text.contains(&format!("\"format\": {format},")), "{text}");
        assert_eq!(text.contains("cluster_name"), format == 2, "{text}");
        let (found, _) = Manifest::load(folder.path()).expect("loads");
        assert_eq!(found.cluster_name(), if name.is_empty() { "kontiki" } else { name });
        let progress = Progress::start(manifest);
        progress.save(folder.path()).expect("saves");
        assert_eq!(Progress::load(folder.path()).expect("loads"), Some(progress));
    }
}

#[test]
fn entries_out_of_order_or_out_of_their_versions_are_damage() {
    let folder = tempfile::tempdir().expect("a folder");
    let at = |name: &str| folder.path().join(name);
    made(&at("order"), 9, None, &[&[put("b", "1", 1)], &[put("a", "1", 1)]]);
    assert!(rows(&at("order"), &[]).expect_err("not in order").message.contains("not in key order"));
    made(&at("late"), 9, None, &[&[put("a", "1", 10)]]);
    assert!(rows(&at("late"), &[]).expect_err("newer than the backup").message.contains("is malformed"));
}

#[test]
fn progress_goes_on_where_it_was() {
    let folder = tempfile::tempdir().expect("a folder");
    assert_eq!(Progress::load(folder.path()).expect("none"), None);
    let mut progress = Progress::start(Manifest::new(CLUSTER, Version(5), None, vec![]));
    progress.save(folder.path()).expect("saves");
    assert_eq!(Progress::load(folder.path()).expect("there").expect("some").next(), Some(Bytes::new()));
    progress.done(
        Part { file: "000001".into(), bytes: 1, rows: 1, timed: 0, removed: 0, crc32: 7 },
        Bytes::from_static(b"\x00k\xff"),
    );
    progress.save(folder.path()).expect("saves");
    let found = Progress::load(folder.path()).expect("there").expect("some");
    assert_eq!((found.next(), &found), (Some(Bytes::from_static(b"\x00k\xff")), &progress));
    progress.done(Part { file: "000002".into(), bytes: 1, rows: 1, timed: 0, removed: 0, crc32: 7 }, Bytes::new());
    assert_eq!(progress.next(), None, "all is done: nothing is read twice");
    Progress::remove(folder.path()).expect("removed");
    Progress::remove(folder.path()).expect("twice does no harm");
}

#[test]
fn only_a_backup_with_revoked_keys_has_the_sixth_format() {
    let folder = tempfile::tempdir().expect("a folder");
    let revoked = [(kontiki::access::Fingerprint([0xab; 32]), kontiki::NodeId(2))].into();
    let saved = |revoked| {
        Manifest::new(CLUSTER, Version(5), None, vec![]).with_revoked(revoked).save(folder.path()).expect("saves");
        std::fs::read_to_string(folder.path().join("MANIFEST")).expect("readable").split_whitespace().collect::<String>()
    };
    let none = Default::default();
    assert!(saved(&none).contains(r#""format":1,"#));
    let text = saved(&revoked);
    let rules = format!(r#""rules":{{"closed":false,"users":{{}},"revoked":[{{"sha256":"{}","node":2}}]}}"#, "ab".repeat(32));
    assert!(text.contains(r#""format":6,"#) && text.contains(&rules), "{text}");
    assert_eq!(Backup::open(folder.path()).expect("opens").manifest.rules().expect("rules").head.revoked, revoked);
}

#[test]
fn the_longest_chain_opens_and_cannot_be_continued() {
    let folder = tempfile::tempdir().expect("a folder");
    let at = |number: u64| folder.path().join(format!("backup-of-2026-01-05-{number:04}"));
    let mut base = None;
    for number in 0..=1000 {
        std::fs::create_dir(at(number)).expect("made");
        let recorded = base.map(|base: Backup| base.as_base_of(&at(number)).expect("a base"));
        // Write the manifest directly, because the fsyncs in `save` would make the test slow.
        let json = serde_json::to_string(&Manifest::new(CLUSTER, Version(number), recorded, vec![])).expect("JSON") + "\n";
        std::fs::write(at(number).join("MANIFEST"), format!("{json}crc32 {:08x}\n", crc32fast::hash(json.as_bytes())))
            .expect("written");
        base = Some(Backup::open(&at(number)).expect("opens"));
    }
    assert_eq!(Chain::open(&at(1000), &[]).expect("opens").links().len(), 1001);
    Chain::to_continue(&at(999)).expect("there is room for one more");
    assert!(Chain::to_continue(&at(1000)).expect_err("full").message.contains("which is the limit"));
}

#[test]
fn a_base_that_was_recorded_by_the_name_of_a_symbolic_link_is_found() {
    let folder = tempfile::tempdir().expect("a folder");
    let at = |name: &str| folder.path().join(name);
    let full = made(&at("full"), 10, None, &[&[put("a", "1", 1)]]);
    let mut next = made(&at("next"), 20, Some(&full), &[&[put("b", "2", 11)]]).manifest;
    next.base.as_mut().expect("a base").directory = "../latest".into();
    next.save(&at("next")).expect("saves");
    std::os::unix::fs::symlink("next", at("latest")).expect("linked");
    assert_eq!(rows(&at("latest"), &[]).expect("whole"), ["a=1@1", "b=2@11"]);
}

#[test]
fn a_target_is_locked_and_loses_only_the_files_of_its_backup() {
    let folder = tempfile::tempdir().expect("a folder");
    let dir = folder.path().join("new");
    drop(Target::claim(&dir).expect("new"));
    assert!(!dir.exists(), "nothing was written");
    let target = Target::claim(&dir).expect("new");
    assert!(Target::claim(&dir).expect_err("in use").message.contains("another backup is writing"));
    target.begin(Manifest::new(CLUSTER, Version(5), None, vec![])).expect("begins");
    for name in ["parts/000001", "parts/000002.new", "parts/notes", "PROGRESS"] {
        std::fs::write(dir.join(name), "x").expect("written");
    }
    assert_eq!(target.progress().expect("damaged progress is none"), None);
    target.clear().expect("cleared");
    let left = |dir: PathBuf| std::fs::read_dir(dir).expect("listed").map(|entry| entry.expect("an entry").file_name());
    assert_eq!(left(dir.clone()).chain(left(dir.join(PARTS))).collect::<Vec<_>>(), ["parts", "notes"]);
}
