//! Tests that a restored cluster keeps its custom name, and that the printed command for starting
//! it works unchanged.

use std::process::Stdio;

use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

use crate::{KONTIKI, Server, command, run};

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_cluster_is_called_what_the_old_one_was() {
    let folder = tempfile::tempdir().expect("a folder");
    let at = |name: &str| folder.path().join(name).to_string_lossy().into_owned();
    let old = Server::start(&["--cluster-name", "the store"], &[], Stdio::inherit()).await;
    old.ok(&["put", "a", "1"]).await;
    old.ok(&["backup", "--to", &at("backup")]).await;
    assert!(old.stop().await.success());
    let (code, out, err) =
        run(&mut command(&["restore", "--from", &at("backup"), "--data", &at("new data")])).await;
    assert_eq!(code, Some(0), "{err}");
    let start = out
        .lines()
        .find_map(|line| line.strip_prefix("start it: kontiki "))
        .expect("it says how to start it");
    let line = format!("exec {KONTIKI} {start} --listen 127.0.0.1:0");
    let server =
        Command::new("sh").args(["-c", &line]).stderr(Stdio::piped()).kill_on_drop(true).spawn();
    let mut server = server.expect("a shell");
    let mut log = BufReader::new(server.stderr.take().expect("piped"));
    let mut said = String::new();
    while !said.contains("the node has started") {
        assert!(log.read_line(&mut said).await.expect("readable") > 0, "it did not start: {said}");
    }
    server.kill().await.expect("killed");
    let (code, _, err) =
        run(&mut command(&["server", "--data", &at("new data"), "--cluster-name", "another"]))
            .await;
    assert!(code != Some(0) && err.contains("belongs to cluster `the store`"), "{err}");
}
