//! Tests `partition` and `partitions` against a server, both their human-readable output and the
//! output that scripts rely on.

use std::process::Stdio;

use kontiki_launcher::{ensure, eventually};
use serde_json::{Value, json};

use crate::Server;

async fn json_of(server: &Server, line: &str) -> Value {
    let args: Vec<&str> = ["-o", "json"].into_iter().chain(line.split(' ')).collect();
    serde_json::from_str(&server.ok(&args).await).expect("JSON")
}

#[tokio::test]
async fn splits_and_merges_say_what_is_so_and_can_be_repeated() {
    let server = Server::start(&[], &[], Stdio::null()).await;
    let said = async |line: &str| server.ok(&line.split(' ').collect::<Vec<_>>()).await;
    let table = said("partition split --at t --at m").await;
    let cells: Vec<Vec<&str>> =
        table.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(cells[0], ["PARTITION", "KEYS", "LEADER"]);
    let keys: Vec<String> = cells[1..].iter().map(|row| row[1..4].join(" ")).collect();
    assert_eq!(keys, ["-inf .. \"m\"", "\"m\" .. \"t\"", "\"t\" .. +inf"]);
    assert!(cells[1..].iter().all(|row| row[4] == "n1"), "{table}");
    let left = cells[1][0];
    let middle = cells[2][0];
    assert_eq!(
        said("partition split --at m").await,
        format!("{middle} begins at \"m\" already; nothing to do\n")
    );
    assert_eq!(
        said("partition merge --at m").await,
        format!("{left} holds -inf .. \"t\" now; {middle} is gone\n")
    );
    assert_eq!(
        said("partition merge --at m").await,
        "no partition begins at \"m\"; nothing to do\n"
    );

    let split = json_of(&server, "partition split -e hex --at 74 --at ff00").await;
    assert_eq!(
        split["cuts"],
        json!([{ "at_hex": "74", "changed": false }, { "at_hex": "ff00", "changed": true }])
    );
    let merged = json_of(&server, "partition merge -e base64 --at /wA=").await;
    assert_eq!(
        (&merged["changed"], &merged["gone"]),
        (&json!(true), &split["partitions"][2]["partition"])
    );

    let sized = || async {
        ensure(
            json_of(&server, "partitions").await["partitions"][1]["size_bytes"].is_u64(),
            "none is",
        )
    };
    eventually("a size is reported", sized).await;
    let listed = said("partition list").await;
    assert!(
        listed.contains("SIZE") && listed.contains(" ms/s") && !listed.contains("REMARK"),
        "{listed}"
    );
    assert!(listed.contains("STORED") && listed.contains(" manual "), "{listed}");
    let shown = json_of(&server, "partitions").await;
    assert_eq!(
        [1, 2].map(|at| shown["partitions"][at]["boundary"].clone()),
        [json!(null), json!("manual")]
    );
    let node = ["millicores", "disk_bytes", "disk_free_bytes"]
        .map(|name| shown["nodes"][0][name].as_u64());
    assert!(
        node.iter().all(|figure| *figure > Some(0))
            && shown["partitions"][1]["stored_bytes"].is_u64(),
        "{shown}"
    );
}

#[tokio::test]
async fn ranges_show_the_names_of_namespaces() {
    let server = Server::start(&[], &[], Stdio::null()).await;
    let said = async |line: &str| server.ok(&line.split(' ').collect::<Vec<_>>()).await;
    said("namespace create sales").await;

    for line in ["-n sales partition split --at m --at t", "partitions"] {
        let table = said(line).await;
        assert!(table.contains(r#"sales:"m" .. sales:"t""#), "{table}");
    }
}

#[tokio::test]
async fn settings_change_only_where_they_are_named() {
    let server = Server::start(&[], &[], Stdio::null()).await;
    let shown = server.ok(&["partition", "settings"]).await;
    assert_eq!(
        shown,
        "SETTING     VALUE\n\
         split-size  auto\n\
         split-load  auto\n\
         merge       on\n"
    );
    json_of(&server, "partition settings --split-size 1GiB --merge off").await;
    let expected = json!({ "split_size_bytes": 1 << 30, "split_load_ms": "off", "merge": false });
    assert_eq!(json_of(&server, "partition settings --split-load off").await, expected);
    assert_eq!(
        server.run(&["partition", "settings", "--split-size", "1KiB", "--merge", "on"]).await.0,
        Some(2)
    );
    assert_eq!(json_of(&server, "partition settings").await, expected);
}
