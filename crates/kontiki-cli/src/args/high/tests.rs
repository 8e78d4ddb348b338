//! Tests how the arguments are checked against each other, and what they become.

use clap::Parser as _;

use super::*;

fn task_of(line: &str) -> Result<Task, Failure> {
    let typed = std::iter::once("kontiki").chain(line.split(' '));
    HighArgs::from_low(
        LowArgs::try_parse_from(typed).unwrap_or_else(|error| panic!("{line}: {error}")),
    )
    .map(|high| high.task)
}

#[test]
fn keys_and_values_are_bytes_after_the_check() {
    let Task::Put { to: Guarded { key, conditions, .. }, value, .. } =
        task_of("put -e hex 6b 00ff --if-value 01 --if-version 7").expect("checks")
    else {
        panic!("not a put");
    };
    assert_eq!(
        (key, value),
        (Bytes::from_static(b"k"), Source::Given(Bytes::from_static(b"\x00\xff")))
    );
    assert_eq!(conditions, WriteBatch::new().if_version("k", Version(7)).if_value("k", "\x01"));
}

#[test]
fn ranges_have_both_ends() {
    let spans = [
        ("scan", "", ""),
        ("scan --prefix ab", "ab", "ac"),
        ("scan --start a", "a", ""),
        ("export --after a --end c", "a\0", "c"),
        ("export --prefix a --after ab", "ab\0", "b"),
        ("export --start a --after b --after c", "c\0", ""),
        (r"export --prefix a --after ab --after a\x63", "ac\0", "b"),
        ("delete --range a b", "a", "b"),
        ("delete --prefix x", "x", "y"),
        ("delete --from x", "x", ""),
        ("delete --all", "", ""),
    ];
    for (line, start, end) in spans {
        let span = match task_of(line).expect(line) {
            Task::Scan(span, _)
            | Task::Export(Export { span, .. })
            | Task::DeleteRange { span, .. } => span,
            other => panic!("{line} is {other:?}"),
        };
        assert_eq!(
            span,
            KeyRange { start: Bytes::from(start.to_owned()), end: Bytes::from(end.to_owned()) },
            "{line}"
        );
    }
}

#[test]
fn mistakes_are_found_before_anything_is_sent() {
    for (line, word) in [
        ("scan --start b --end a", "reversed"),
        ("export --prefix jobs -e base64 --after am9icy8x", "outside the range"),
        ("export --end b --after b", "outside the range"),
        ("export no-such-file --append --after a", "no file"),
        ("get -e hex 6", "hexadecimal"),
        ("get -e hex 61 --raw", "one of them"),
        ("delete --prefix a --if-exists", "one key"),
        ("scan --endpoints ,", "has no address"),
        ("delete --prefix=", "every key"),
        ("delete --from=", "every key"),
        ("status --explain", "--explain works with get,"),
        ("--explain server --data d", "--explain works with get,"),
    ] {
        let failure = task_of(line).expect_err(line);
        assert_eq!(failure.exit as u8, 2, "{line}");
        assert!(failure.message.contains(word), "{line}: {failure}");
    }
}

#[test]
fn an_import_keeps_its_checkpoint_beside_the_file_and_none_for_a_pipe() {
    let state_of = |line: &str| match task_of(line).expect(line) {
        Task::Import(import) => import.state,
        other => panic!("{line} is {other:?}"),
    };
    assert_eq!(state_of("import rows.jsonl"), Some(PathBuf::from("rows.jsonl.kontiki-import")));
    assert_eq!(state_of("import -"), None);
    assert_eq!(state_of("import /dev/fd/63"), None);
    assert_eq!(state_of("import - --state here"), Some(PathBuf::from("here")));
}
