//! Tests output that cannot be written. Losing data is an error, but losing a log line, a note or a
//! confirmation is not.

use std::fs::File;
use std::process::Stdio;

use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use crate::{DEADLINE, Server, run};

fn full_disk() -> Stdio {
    File::options().write(true).open("/dev/full").expect("Linux has it").into()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_does_not_care_what_becomes_of_its_log() {
    let (reader, ended) = std::io::pipe().expect("a pipe");
    drop(reader);
    // The test never reads from this pipe, and the server logs more than the pipe can hold.
    let (_reader, full) = std::io::pipe().expect("a pipe");
    for (log, filter) in [(full_disk(), "info"), (ended.into(), "info"), (full.into(), "trace")] {
        let server = Server::start(&["--log", filter], &[], log).await;
        for at in 0..20 {
            server.ok(&["put", &format!("k{at}"), "v"]).await;
        }
        assert_eq!(server.stop().await.code(), Some(0), "with the log filter {filter}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn results_that_cannot_be_written_are_an_error_and_confirmations_are_not() {
    let server = Server::start(&[], &[], Stdio::inherit()).await;
    server.ok(&["put", "a", "1"]).await;
    let folder = tempfile::tempdir().expect("a folder");
    let rows = folder.path().join("rows.jsonl").to_string_lossy().into_owned();
    std::fs::write(&rows, "{\"key\":\"b\",\"value\":\"2\"}\n").expect("written");

    let import = format!("import {rows}");
    for (line, code, word) in [
        ("get a", 5, "standard output"),
        ("scan", 5, "standard output"),
        ("scan -o json", 5, "standard output"),
        ("export", 5, "standard output"),
        ("status", 5, "standard output"),
        ("partitions", 5, "standard output"),
        ("completions bash", 5, "standard output"),
        ("--help", 5, "standard output"),
        ("put a 3", 0, "put `a` at version"),
        ("put a 4 -o json", 5, "it is done, but writing"),
        ("delete a", 0, "deleted `a`"),
        (import.as_str(), 0, "imported 1 row"),
    ] {
        let args: Vec<&str> = line.split(' ').collect();
        let (found, _, err) = run(server.command(&args).stdout(full_disk())).await;
        assert!(found == Some(code) && err.contains(word), "{line} ends with {found:?}: {err}");
    }
    assert_eq!(server.ok(&["get", "b"]).await, "2\n");

    // Losing notes and error messages does not change the exit code.
    let (code, _, err) = server.run(&["put", "b", "3", "--if-exists", "--if-value", "none"]).await;
    assert!(
        code == Some(1) && err.contains("--if-value does not hold, the key has version"),
        "{err}"
    );

    for (line, code) in
        [("get b", 0), ("get none", 1), ("export", 0), ("get", 2), (import.as_str(), 0)]
    {
        let args: Vec<&str> = line.split(' ').collect();
        let (found, _, _) = run(server.command(&args).stderr(full_disk())).await;
        assert_eq!(found, Some(code), "{line}");
    }
    assert!(server.stop().await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_that_has_seen_enough_ends_a_command_quietly() {
    let server = Server::start(&[], &[], Stdio::inherit()).await;
    let folder = tempfile::tempdir().expect("a folder");
    let rows = folder.path().join("rows.jsonl").to_string_lossy().into_owned();
    // These rows are more data than a pipe can hold.
    let text: String = (0..3000)
        .map(|at| format!("{{\"key\":\"k{at:04}\",\"value\":\"{}\"}}\n", "v".repeat(100)))
        .collect();
    std::fs::write(&rows, text).expect("written");
    server.ok(&["import", &rows]).await;
    for line in ["scan", "scan -o json", "export"] {
        let args: Vec<&str> = line.split(' ').collect();
        let child = server.command(&args).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = child.expect("it starts");
        let mut reader = child.stdout.take().expect("piped");
        reader.read_exact(&mut [0; 10]).await.expect("its first bytes");
        drop(reader);
        let output = timeout(DEADLINE, child.wait_with_output())
            .await
            .expect("it ends")
            .expect("its own child");
        assert_eq!(
            (output.status.code(), String::from_utf8_lossy(&output.stderr).as_ref()),
            (Some(0), ""),
            "{line}"
        );
    }
    assert!(server.stop().await.success());
}
