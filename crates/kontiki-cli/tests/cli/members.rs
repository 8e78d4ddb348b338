//! Tests `status --local`, `replicas`, and nodes that are named by their addresses.

use std::process::Stdio;

use serde_json::{Value, json};
use tokio::time::Instant;

use crate::{DEADLINE, Server, command, free_addr, run};

/// Runs `status --local` with these variables until it exits with `code`, and returns its standard
/// error.
async fn local_status(variables: &[(&str, &str)], code: i32) -> String {
    let until = Instant::now() + DEADLINE;
    loop {
        let said = run(command(&["status", "--local"]).envs(variables.iter().copied())).await;
        if said.0 == Some(code) {
            return said.2;
        }
        assert!(Instant::now() < until, "{variables:?}: {said:?}");
    }
}

#[tokio::test]
async fn the_local_status_finds_the_server_by_its_own_settings_and_needs_no_permission() {
    let secret = run(&mut command(&["secret"])).await.1;
    let server = Server::start(&[], &[("KONTIKI_SECRET", secret.trim())], Stdio::null()).await;
    let addr = server.addr.clone();
    let elsewhere = format!("{},{}", free_addr(), free_addr());
    let everywhere = addr.replace("127.0.0.1", "0.0.0.0");
    local_status(&[("KONTIKI_ENDPOINTS", addr.as_str())], 0).await;
    local_status(
        &[("KONTIKI_LISTEN", everywhere.as_str()), ("KONTIKI_ENDPOINTS", elsewhere.as_str())],
        0,
    )
    .await;
    assert!(
        local_status(&[("KONTIKI_ENDPOINTS", elsewhere.as_str())], 2)
            .await
            .contains("--local checks one node")
    );

    let folder = tempfile::tempdir().expect("a folder");
    let config = folder.path().join("server.toml").to_string_lossy().into_owned();
    std::fs::write(folder.path().join("secret"), &secret).expect("written");
    std::fs::write(&config, format!("listen = \"https://{addr}\"\nsecret_file = \"secret\""))
        .expect("written");
    local_status(&[("KONTIKI_CONFIG", config.as_str())], 0).await;

    assert!(server.stop().await.success());
    assert!(
        local_status(&[("KONTIKI_LISTEN", addr.as_str())], 3).await.contains("does not answer")
    );
}

#[tokio::test]
async fn replicas_are_shown_and_set_for_the_cluster_and_for_a_namespace() {
    let server = Server::start(&[], &[], Stdio::null()).await;
    for (args, words) in [
        (&["replicas", "set", "0"][..], "is 0; give 1, 3, 5 or 7"),
        (&["replicas", "set", "4"][..], "give 3 or 5"),
        (&["replicas", "set", "9"][..], "is 9, the limit is 7"),
        (&["replicas", "set", "3", "-n", "absent"][..], "there is no namespace absent"),
        (&["replicas", "inherit"][..], "give --namespace"),
    ] {
        let (code, _, err) = server.run(args).await;
        assert!(code == Some(2) && err.contains(words), "{args:?}: {code:?} {err}");
    }
    assert_eq!(server.ok(&["replicas", "set", "1", "--wait"]).await, "the cluster has 1 replica\n");

    server.ok(&["namespace", "create", "orders"]).await;
    let (code, out, err) = server.run(&["replicas", "set", "3", "-n", "orders"]).await;
    assert!(code == Some(0) && out.contains("orders is changing to 3 replicas"), "{code:?} {out}");
    assert!(err.contains("3 replicas need 3 nodes, and the cluster has 1"), "{err}");
    let shown: Value =
        serde_json::from_str(&server.ok(&["replicas", "-o", "json"]).await).expect("JSON");
    let own = &shown["namespaces"][0];
    assert_eq!(
        json!([shown["replicas"], own["name"], own["replicas"], own["inherited"]]),
        json!([1, "orders", 3, false])
    );

    assert_eq!(
        server.ok(&["replicas", "inherit", "-n", "orders", "--wait"]).await,
        "the namespace orders has 1 replica\n"
    );
    assert!(server.ok(&["replicas", "-n", "orders"]).await.contains("1 (inherited)"));
}

#[tokio::test]
async fn every_command_takes_the_address_of_a_node() {
    let server = Server::start(&[], &[], Stdio::null()).await;
    assert_eq!(server.ok(&["transfer-leader", "p2", server.addr.as_str()]).await, "n1 leads p2\n");
    let absent = free_addr();
    for command in [
        ["node", "decommission"],
        ["node", "remove"],
        ["node", "can-stop"],
        ["node", "readmit"],
        ["transfer-leader", "p2"],
    ] {
        let (code, _, err) = server.run(&[command[0], command[1], absent.as_str()]).await;
        let words = format!("no node has the address {absent}; the members are at {}", server.addr);
        assert!(code == Some(2) && err.contains(&words), "{command:?}: {code:?} {err}");
    }
}
