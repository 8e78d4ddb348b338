//! Each checker must accept a correct history, and reject histories that are each wrong in one way.

use kontiki_checker::history::Call;

use super::*;

fn operation(key: &str, value: Option<&str>, at: u64, outcome: Outcome) -> Operation {
    let call = value.map_or(Call::Get, |value| Call::Put { value: value.to_owned() });
    Operation { start_us: at, end_us: Some(at + 5), outcome, ..Operation::invoked(1, key, call) }
}

fn write(key: &str, value: &str, at: u64, version: u64) -> Operation {
    operation(key, Some(value), at, Outcome::Ok { reply: Reply::Done, version: Some(version) })
}

fn read(key: &str, value: &str, at: u64, version: u64) -> Operation {
    operation(
        key,
        None,
        at,
        Outcome::Ok { reply: Reply::Value(Some(value.to_owned())), version: Some(version) },
    )
}

fn open(key: &str, value: &str, at: u64) -> Operation {
    operation(key, Some(value), at, Outcome::Unknown { error: "no answer".into() })
}

fn failed(key: &str, value: &str, at: u64) -> Operation {
    operation(key, Some(value), at, Outcome::Failed { error: "said no".into() })
}

fn rows(pairs: &[(&str, &str)]) -> Rows {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

#[track_caller]
fn one(violations: &[String], words: &str) {
    assert_eq!(violations.len(), 1, "{violations:#?}");
    assert!(violations[0].contains(words), "`{words}` is missing in {violations:?}");
}

#[track_caller]
fn nothing(violations: &[String]) {
    assert!(violations.is_empty(), "{violations:#?}");
}

/// A backup at version 20, made between the times 100 and 200.
const MADE: Cut = Cut { version: 20, began_us: 100, ended_us: 200 };

/// Two keys, each with one version in the backup and one after it.
fn around() -> Vec<Operation> {
    vec![
        write("k", "a", 10, 3),
        write("l", "a", 20, 9),
        write("k", "b", 150, 20),
        write("l", "b", 160, 21),
        write("k", "c", 300, 30),
    ]
}

#[test]
fn a_cut_that_holds_passes() {
    nothing(&cut(&around(), &rows(&[("k", "b"), ("l", "a")]), &MADE));
    // A key first written after the backup's version is absent.
    nothing(&cut(&[write("k", "a", 150, 21)], &rows(&[]), &MADE));
    // An ambiguous write may be present or absent, and a read reveals its version.
    let history = [write("k", "a", 10, 3), open("k", "b", 50)];
    nothing(&cut(&history, &rows(&[("k", "a")]), &MADE));
    nothing(&cut(&history, &rows(&[("k", "b")]), &MADE));
    nothing(&cut(&[open("k", "b", 50), read("k", "b", 70, 19)], &rows(&[("k", "b")]), &MADE));
    nothing(&cut(&[failed("k", "b", 50)], &rows(&[]), &MADE));
}

#[test]
fn what_a_cut_lacks_is_found() {
    one(
        &cut(&around(), &rows(&[("k", "b")]), &MADE),
        "l: nothing is there, and version 9 should be",
    );
    one(
        &cut(&around(), &rows(&[("k", "a"), ("l", "a")]), &MADE),
        "k: a is there, of version 3, and not 20",
    );
    // A read has observed a write that was never acknowledged to its writer.
    let history = [write("k", "a", 10, 3), open("k", "b", 50), read("k", "b", 70, 19)];
    one(&cut(&history, &rows(&[("k", "a")]), &MADE), "and not 19");
}

#[test]
fn what_is_above_a_cut_or_invented_is_found() {
    one(
        &cut(&around(), &rows(&[("k", "b"), ("l", "b")]), &MADE),
        "l: b is there, of version 21, which is above 20",
    );
    one(
        &cut(&around(), &rows(&[("k", "z"), ("l", "a")]), &MADE),
        "k: z is there, but no write of it",
    );
    one(
        &cut(&[failed("k", "b", 50)], &rows(&[("k", "b")]), &MADE),
        "no write of it was acknowledged",
    );
    one(&cut(&[], &rows(&[("k", "b")]), &MADE), "nobody wrote it");
}

#[test]
fn a_cut_out_of_its_time_is_found() {
    one(
        &cut(&[write("k", "a", 10, 25)], &rows(&[]), &MADE),
        "acknowledged before the backup was begun",
    );
    one(
        &cut(&[write("k", "a", 300, 15)], &rows(&[("k", "a")]), &MADE),
        "given out after the backup of 20 had ended",
    );
    one(
        &cut(&[open("k", "a", 300)], &rows(&[("k", "a")]), &MADE),
        "called for after the backup had ended",
    );
}

#[test]
fn a_copy_has_each_count_once() {
    for key in ["a/counter", "a/exact"] {
        let history = [
            write(key, "1", 10, 1),
            read(key, "1", 20, 1),
            failed(key, "2", 30),
            write(key, "2", 40, 2),
        ];
        let check = |count, at| counts(&history, &rows(&[(key, count)]), at);
        nothing(&check("2", 9));
        for wrong in ["1", "3", "two"] {
            one(&check(wrong, 9), "must have 2 to 2");
        }
        // A write that is not required to be in the copy may be counted once.
        nothing(&check("1", 1));
        nothing(&check("2", 1));
        one(&check("3", 1), "must have 1 to 2");
        nothing(&counts(&[open(key, "1", 10)], &rows(&[(key, "1")]), 9));
        one(&counts(&history, &rows(&[]), 9), "has 0");
        one(
            &counts(&[write(key, "1", 10, 1), write(key, "1", 20, 2)], &rows(&[(key, "2")]), 9),
            "updates are lost",
        );
    }
}

#[test]
fn a_prefix_has_no_hole() {
    let history = [
        write("k", "a", 10, 3),
        write("l", "a", 20, 9),
        write("k", "b", 30, 12),
        open("m", "a", 35),
        write("l", "b", 40, 15),
    ];
    for (k, l) in [
        (None, None),
        (Some("a"), None),
        (Some("a"), Some("a")),
        (Some("b"), Some("a")),
        (Some("b"), Some("b")),
    ] {
        let found = [k.map(|value| ("k", value)), l.map(|value| ("l", value))];
        nothing(&prefix(&history, &rows(&found.into_iter().flatten().collect::<Vec<_>>())));
    }
    nothing(&prefix(&history, &rows(&[("k", "b"), ("l", "a"), ("m", "a")])));
    one(&prefix(&history, &rows(&[("l", "a")])), "k: nothing is there, and version 3 should be");
    one(
        &prefix(&history, &rows(&[("k", "a"), ("l", "b")])),
        "k: a is there, of version 3, and not 12",
    );
    one(&prefix(&history, &rows(&[("k", "b")])), "l: nothing is there, and version 9 should be");
    one(&prefix(&history, &rows(&[("m", "b")])), "m: b is there, but no write of it");
}

#[test]
fn a_log_that_is_said_to_be_longer_or_shorter_than_what_is_there_is_found() {
    let history = [
        write("k", "a", 10, 3),
        write("k", "b", 30, 9),
        write("l", "a", 50, 15),
        open("m", "a", 70),
    ];
    let look = |at: u64, committed| Look { before_us: at, after_us: at + 4, committed };
    let looks = [look(5, 1), look(20, 2), look(40, 3), look(60, 4)];
    nothing(&ends_at(&history, &rows(&[("k", "b")]), &looks, 3));
    nothing(&ends_at(&history, &rows(&[("k", "b"), ("l", "a"), ("m", "a")]), &looks, 5));
    nothing(&ends_at(&history, &rows(&[]), &[], 3));
    one(
        &ends_at(&history, &rows(&[("k", "a")]), &looks, 3),
        "k: version 9 is not after entry 3, and is lost: version 3",
    );
    one(&ends_at(&history, &rows(&[("k", "b")]), &looks, 4), "l: version 15 is not after entry 4");
    one(
        &ends_at(&history, &rows(&[("k", "b"), ("l", "a")]), &looks, 3),
        "l: a is there, but was called for when the log was longer than 3",
    );
    one(
        &ends_at(&history, &rows(&[("k", "b"), ("l", "a"), ("m", "a")]), &looks, 4),
        "m: a is there, but was called for",
    );
}
