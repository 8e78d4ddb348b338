//! `check` and `server --check-period`, on clusters whose data is intact.

use std::process::Stdio;

use kontiki_launcher::{ensure, eventually};
use serde_json::{Value, json};

use crate::{Server, command, run};

async fn json_of(server: &Server, args: &[&str]) -> Value {
    serde_json::from_str(&server.ok(&[args, &["-o", "json"]].concat()).await).expect("JSON")
}

/// Waits until every partition in the JSON of `kontiki partitions` meets a condition.
async fn all_partitions(server: &Server, are: impl Fn(&Value) -> bool) {
    let all_are = || async {
        let listed = json_of(server, &["partitions"]).await;
        ensure(listed["partitions"].as_array().expect("a list").iter().all(&are), listed)
    };
    eventually("all partitions are as expected", all_are).await;
}

#[tokio::test]
async fn a_single_replica_is_only_read() {
    let server =
        Server::start(&["--boundaries", "m", "--check-period", "off"], &[], Stdio::null()).await;
    server.ok(&["put", "k", "v"]).await;
    let one = json_of(&server, &["check", "--partition", "p2"]).await;
    let [checked] = &one["partitions"].as_array().expect("a list")[..] else { panic!("{one}") };
    let fields = json!(
        ["partition", "result", "replicas", "findings", "error"].map(|name| checked[name].clone())
    );
    assert_eq!(fields, json!([2, "readable", 1, [], null]));
    assert!(checked["records"].as_u64() > Some(0) && checked["bytes"] == one["bytes"], "{one}");
    all_partitions(&server, |listed| listed["checked_ms"].is_u64() == (listed["partition"] == 2))
        .await;

    let text = server.ok(&["check"]).await;
    let lines: Vec<_> = text.lines().collect();
    assert!(lines.len() == 4 && lines[3].starts_with("3 of 3 partitions passed"), "{text}");
    assert!(
        lines[..3].iter().all(|line| line.contains(
            "its only replica was read without errors, but not compared"
        )),
        "{text}"
    );

    for (partition, words) in
        [("9", "there is no partition p9"), ("first", "a partition is a number from 1")]
    {
        let (code, out, err) = server.run(&["check", "--partition", partition]).await;
        assert!(
            code == Some(2) && out.is_empty() && err.contains(words),
            "{partition}: {code:?} {out}{err}"
        );
    }
}

#[tokio::test]
async fn three_replicas_are_compared_and_a_node_that_is_down_is_named() {
    let first = Server::start(&[], &[], Stdio::null()).await;
    let _second = Server::start(&["--join", &first.addr], &[], Stdio::null()).await;
    let third = Server::start(&["--join", &first.addr], &[], Stdio::null()).await;
    let is_voter = |replica: &&Value| replica["role"] == "voter";
    all_partitions(&first, |listed| {
        listed["replicas"].as_array().expect("a list").iter().filter(is_voter).count() == 3
    })
    .await;
    first.ok(&["put", "k", "v"]).await;
    let text = first.ok(&["check"]).await;
    assert!(
        text.starts_with("p1: 3 replicas are equal (")
            && text.contains("\np2: 3 replicas are equal ("),
        "{text}"
    );

    assert!(third.stop().await.success());
    let (code, out, err) = first.run(&["check"]).await;
    assert!(
        code == Some(3)
            && out.contains("p2: not checked: n3 does not answer\n0 of 2 partitions passed"),
        "{code:?} {out}"
    );
    assert!(err.contains("p1, p2 could not be checked"), "{err}");
    let (code, out, err) = first.run(&["status"]).await;
    assert!(
        code == Some(3) && out.contains("unreachable") && !err.contains("replica check"),
        "{code:?} {out}{err}"
    );
}

#[tokio::test]
async fn a_short_period_checks_in_the_background() {
    let server = Server::start(&[], &[("KONTIKI_CHECK_PERIOD", "1s")], Stdio::null()).await;
    all_partitions(&server, |listed| listed["checked_ms"].is_u64() && listed["finding"].is_null())
        .await;
}

#[tokio::test]
async fn a_period_that_is_too_short_is_explained() {
    let folder = tempfile::tempdir().expect("a folder");
    let data = folder.path().join("data");
    let (code, _, err) =
        run(command(&["server", "--check-period", "500ms", "--listen", "127.0.0.1:0", "--data"])
            .arg(&data))
        .await;
    let words = "--check-period is `500ms`: give a time of at least 1s, such as 7d, or off";
    assert!(code == Some(2) && err.contains(words) && !data.exists(), "{code:?} {err}");
}
