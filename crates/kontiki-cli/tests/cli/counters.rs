//! `add`, `ttl`, `touch` and `put --keep-ttl`.

use std::process::Stdio;

use serde_json::Value;

use crate::Server;

#[tokio::test]
async fn adds_count_within_bounds_and_keep_a_ttl() {
    let server = Server::start(&[], &[], Stdio::null()).await;
    let ok = async |line: &str| server.ok(&line.split(' ').collect::<Vec<_>>()).await;
    let json = async |line: &str| {
        serde_json::from_str::<Value>(&ok(&format!("-o json {line}")).await).expect("JSON")
    };
    assert_eq!(ok("add n --ttl 1h").await, "1\n");
    assert_eq!(ok("add n -6 --min -5 --ttl 9h").await, "-5\n");
    assert_eq!(json("add n +2").await["value"], "-3");

    ok("put name Anna").await;
    ok("put code 1").await;
    assert_eq!(ok("touch code 2h").await, "`code` expires in 2h\n");
    assert!(json("ttl code").await["left_ms"].as_u64() > Some(3_600_000));
    for (line, code, words) in [
        ("add n 4 --max 0", 1, "the add to `n` is refused"),
        ("-o json add n -1 --min -3", 1, "out_of_bounds"),
        ("-o json add n -9223372036854775808", 2, "overflow"),
        ("-o json add name", 2, "not_a_number"),
        ("add n --if-absent", 1, "--if-absent does not hold"),
        ("add n 1.5", 2, "give a whole number from"),
        ("add n --min 2 --max 1", 2, "--min 2 is above --max 1"),
        ("put n 1 --keep-ttl --ttl 1h", 2, "cannot be used with"),
        ("put absent 1 --keep-ttl", 1, "no TTL to keep"),
        ("touch absent 1h", 1, "`absent` is not there"),
        ("ttl absent", 1, "`absent` is not there"),
    ] {
        let (found, out, err) = server.run(&line.split(' ').collect::<Vec<_>>()).await;
        assert!(
            found == Some(code) && format!("{out}{err}").contains(words),
            "{line}: {found:?} {out} {err}"
        );
    }
    assert_eq!(ok("get n").await, "-3\n");

    ok("put n 7 --keep-ttl").await;
    let left_ms = json("ttl n").await["left_ms"].as_u64().expect("it has a TTL");
    assert!((3_000_000..=3_600_000).contains(&left_ms), "{left_ms}");

    ok("put n 8").await;
    assert_eq!(ok("ttl n").await, "none\n");
}
