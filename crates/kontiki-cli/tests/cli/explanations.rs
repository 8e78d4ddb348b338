//! `slow`, `server --slow-call` and `--explain`.

use std::fs::File;
use std::process::Stdio;

use serde_json::Value;

use crate::{Server, free_addr, run};

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[tokio::test]
async fn a_slow_call_is_listed_and_logged_without_its_key() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("log");
    let server =
        Server::start(&["--slow-call", "1us"], &[], File::create(&path).expect("created").into())
            .await;
    server.ok(&["put", "private-key", "private-value"]).await;

    let table = server.ok(&["slow"]).await;
    let rows: Vec<Vec<&str>> =
        table.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(rows[0], ["TIME", "NODE", "OPERATION", "PARTITION", "TOOK", "ERROR", "STAGES"]);
    assert!(
        rows.iter()
            .any(|row| row[1..3] == ["n1", "write"] && row[5..7] == ["ms", "-"] && row.len() > 7),
        "{table}"
    );

    let listed = json(&server.ok(&["slow", "-o", "json"]).await);
    let calls = listed["slow_calls"].as_array().expect("a list");
    assert!(calls.is_sorted_by_key(|call| call["ended_ms"].as_u64().expect("a time")), "{listed}");
    let write = calls
        .iter()
        .rfind(|call| call["operation"] == "write" && call["error"].is_null())
        .expect("the put");
    let stages = write["stages"].as_array().expect("a list");
    assert!(
        write["node"] == 1 && write["partition"].is_u64() && write["took_us"].as_u64() > Some(0),
        "{write}"
    );
    assert!(
        stages.iter().any(|stage| stage["stage"] == "commit" && stage["took_us"].is_u64()),
        "{write}"
    );

    assert!(server.stop().await.success());
    let log = std::fs::read_to_string(&path).expect("read");
    assert!(log.lines().any(|line| line.contains("WARN") && line.contains("slow call: ")), "{log}");
    assert!(!format!("{log}{table}{listed}").contains("private-"), "{log}{table}{listed}");
}

#[tokio::test]
async fn slow_calls_can_be_turned_off_and_a_member_that_is_down_is_named() {
    let first = Server::start(&[], &[("KONTIKI_SLOW_CALL", "off")], Stdio::null()).await;
    first.ok(&["put", "k", "v"]).await;
    assert_eq!(first.ok(&["slow", "-o", "json"]).await, "{\"slow_calls\":[]}\n");

    let second =
        Server::start(&["--join", &first.addr, "--slow-call", "off"], &[], Stdio::null()).await;
    assert!(second.stop().await.success());
    let (code, out, err) = first.run(&["slow", "--timeout", "3s"]).await;
    assert!(
        code == Some(0) && out.starts_with("no slow calls are recorded"),
        "{code:?}: {out}{err}"
    );
    assert!(err.contains("the slow calls of n2 are missing"), "{err}");
}

#[tokio::test]
async fn every_single_call_is_explained_on_standard_error_even_if_it_fails() {
    let server = Server::start(&[], &[], Stdio::null()).await;
    for (line, code, result, operation) in [
        ("put k 1", 0, "put `k`", "write"),
        ("add k 2", 0, "3\n", "write"),
        ("get k", 0, "3\n", "read"),
        ("scan --count", 0, "1\n", "scan"),
        ("put k 1 --if-absent", 1, "", "write"),
        ("delete k", 0, "deleted `k`", "write"),
        ("get k", 1, "", "read"),
        ("delete --all", 0, "deleted 0 keys", "write"),
    ] {
        let (found, out, err) = run(server.command(&["--explain"]).args(line.split(' '))).await;
        assert!(
            found == Some(code) && out.starts_with(result) && !out.contains("took"),
            "{line}: {found:?} {out}{err}"
        );
        assert!(
            err.starts_with("took ") && err.contains(&format!("\n  n1: {operation}")),
            "{line}: {err}"
        );
    }
    let (_, _, err) = server.run(&["put", "k", "v", "--explain", "-o", "json"]).await;
    let explanation = &json(&err)["explanation"];
    let write = explanation["reports"]
        .as_array()
        .and_then(|reports| reports.iter().find(|one| one["operation"] == "write"));
    assert!(
        write.is_some_and(|write| write["took_us"].as_u64() <= explanation["took_us"].as_u64()),
        "{explanation}"
    );
    assert_eq!(server.run(&["get", "k"]).await, (Some(0), "v\n".to_owned(), String::new()));
}

#[tokio::test]
async fn bad_options_are_refused_before_anything_starts() {
    let folder = tempfile::tempdir().expect("a folder");
    let data = folder.path().join("data");
    let collector = free_addr();
    for (option, value, words) in [
        (
            "--slow-call",
            "soon",
            "--slow-call is `soon`: give a number with a unit, such as 500ms, 10s or 1m30s, or off",
        ),
        ("--trace-ratio", "5", "--trace-ratio is `5`: give a number from 0 to 1"),
        (
            "--otlp",
            &format!("https://{collector}"),
            "give an https:// URL in OTEL_EXPORTER_OTLP_ENDPOINT",
        ),
        ("--otlp", &format!("http://{collector}/v1/traces"), "OTLP/gRPC"),
        ("--explain", "--slow-call=1s", "--explain works with get, put"),
    ] {
        let (code, _, err) =
            run(crate::command(&["server", option, value, "--listen", "127.0.0.1:0", "--data"])
                .arg(&data))
            .await;
        assert!(
            code == Some(2) && err.contains(words) && !data.exists(),
            "{option} {value}: {code:?} {err}"
        );
    }
}

#[tokio::test]
async fn a_reserve_above_the_size_of_the_volume_is_refused() {
    let folder = tempfile::tempdir().expect("a folder");
    let args = ["server", "--disk-reserve", "1000000TiB", "--listen", "127.0.0.1:0", "--data"];
    let (code, _, err) = run(crate::command(&args).arg(folder.path().join("data"))).await;
    assert!(code == Some(2) && err.contains("MiB, and the volume has only"), "{code:?} {err}");
}
