//! An open cluster that other machines could reach is upgraded, closed and opened again, by the
//! steps of the changelog and the manual. Clients work throughout: without credentials while it is
//! open, and with an access token while all nodes use TLS. No call fails, and no write is lost.

use std::path::Path;

use kontiki::access::Right;
use kontiki::{ClientOptions, Secret};
use kontiki_tests::load::{self, Load};
use kontiki_tests::processes::{Cluster, DEADLINE};
use kontiki_tests::program;
use kontiki_tests::progress::level_risen;
use kontiki_tests::skip::skip;
use tokio::process::Command;

use super::released;
use super::upgrade::{OldClients, change, led_by, nothing_failed};

/// Set for the process that runs a test inside its network namespace.
const INSIDE: &str = "HAS_PRIVATE_NETWORK";

/// Runs this test again in a network namespace of its own, so that its open ports are not exposed
/// for real. Returns whether the caller is that second run.
async fn has_private_network(test: &str) -> bool {
    if std::env::var_os(INSIDE).is_some() {
        return true;
    }

    let unshare = || {
        let mut command = Command::new("unshare");
        command.args((!nix::unistd::geteuid().is_root()).then_some("--map-root-user"));
        command
            .args(["--net", "sh", "-ec", r#"ip link set lo up; exec "$@""#, "sh"])
            .kill_on_drop(true);
        command
    };
    if !unshare().arg("true").status().await.is_ok_and(|status| status.success()) {
        skip("this process may not create a network namespace");
        return false;
    }

    let mut again = unshare();
    again.arg(std::env::current_exe().expect("a path")).args([
        "--include-ignored",
        "--exact",
        &format!("compat::closing::{test}"),
    ]);
    let ended = again.env(INSIDE, "1").output().await.expect("it starts");
    let said = String::from_utf8_lossy(&ended.stdout);
    assert!(
        ended.status.success() && said.contains(" 1 passed;"),
        "{said}{}",
        String::from_utf8_lossy(&ended.stderr)
    );
    false
}

/// Restarts these nodes one at a time, with the current program and a changed variable.
async fn roll(cluster: &mut Cluster, load: &Load, ids: &[u64], (name, value): (&str, &str)) {
    for &id in ids {
        cluster.node(id).set_env(name, value);
        change(cluster, &load.client, id, &program::kontiki()).await;
        load.writes(100).await;
    }
}

async fn there_and_back(old: &Path) {
    let new = program::kontiki();
    let secret = Secret::generate().expect("random");
    let mut cluster = Cluster::prepare(3, load::cuts());
    for id in 1..=3 {
        let node = cluster.node(id);
        let exposed = node.addr().replace("127.0.0.1", "0.0.0.0");
        node.set("--listen", &exposed);
        node.set_env("KONTIKI_INSECURE", "1");
        node.run_by(old);
    }
    cluster.start_all();
    cluster.all_ready().await;
    let endpoints = cluster.addrs().join(",");
    let run = async |program: &Path, secret: &str, args: &str| {
        let mut command = program::command_of(program, args.split(' '));
        command.env("KONTIKI_ENDPOINTS", &endpoints).env("KONTIKI_SECRET", secret);
        program::end(command).await
    };

    let plain = Load::start_beside(&cluster).await;
    let others = OldClients::start(&cluster, old);
    level_risen(&plain.client, DEADLINE).await.unwrap_or_else(|why| panic!("{why}"));
    roll(&mut cluster, &plain, &[1, 2, 3], ("KONTIKI_INSECURE", "1")).await;
    assert_eq!(run(&new, "", "doctor").await.out.matches("node-open").count(), 3);

    roll(&mut cluster, &plain, &[1, 2], ("KONTIKI_SECRET", secret.expose())).await;
    for id in 1..=3 {
        led_by(&plain, id).await;
    }
    run(&new, "", "access close --force").await.expect_failure(2, &["n3 speaks no TLS"]);
    roll(&mut cluster, &plain, &[3], ("KONTIKI_SECRET", secret.expose())).await;
    run(&new, secret.expose(), "access close --rehearse").await.expect_ok();
    plain.writes(100).await;
    assert!(run(&new, secret.expose(), "access refusals").await.expect_ok().contains("anonymous"));
    assert!(run(&new, secret.expose(), "access").await.expect_ok().contains("HOST WITHOUT A KEY"));
    let keyless = plain.client.clone();
    nothing_failed(&plain.end_beside(&others.end().await).await);

    let (token, _) = keyless.add_user("app", None).await.expect("the cluster is open");
    keyless
        .grant("app", [Right::Read, Right::Write, Right::Observe].map(Right::everywhere))
        .await
        .expect("it is still open");
    let app = cluster
        .client_with(ClientOptions {
            token: Some(token),
            timeout: DEADLINE,
            ..ClientOptions::default()
        })
        .await;
    let before = load::rows(&app).await;
    let load = Load::of(app.clone(), app).await;
    cluster.node(2).stop().await;
    run(&new, secret.expose(), "access close").await.expect_failure(2, &["n2 does not answer"]);
    run(&new, secret.expose(), "--timeout 4s access close --force")
        .await
        .expect_failure(0, &["n2 has not confirmed"]);
    assert_eq!(
        keyless.put("k", "v").await.expect_err("an old connection").kind(),
        kontiki::ErrorKind::Denied
    );
    cluster.node(2).start();
    cluster.node(2).says_often("the node is closed", 1).await;
    run(old, "", "put k v").await.expect_failure(6, &["takes no caller without a key"]);
    roll(&mut cluster, &load, &[1, 2, 3], ("KONTIKI_INSECURE", "")).await;
    assert!(!run(&new, secret.expose(), "doctor").await.out.contains("node-open"));

    run(&new, secret.expose(), "access open").await.expect_failure(2, &["KONTIKI_INSECURE=1"]);
    roll(&mut cluster, &load, &[1, 2, 3], ("KONTIKI_INSECURE", "1")).await;
    run(&new, secret.expose(), "access open").await.expect_ok();
    nothing_failed(&load.end_beside(&before).await);

    keyless.delete_all().await.expect("it is open again");
    let plain = Load::start(&cluster).await;
    let others = OldClients::start(&cluster, old);
    roll(&mut cluster, &plain, &[1, 2, 3], ("KONTIKI_SECRET", "")).await;
    nothing_failed(&plain.end_beside(&others.end().await).await);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(
    not(optimised),
    ignore = "it keeps even optimised nodes busy against real deadlines: make test-all"
)]
async fn an_open_cluster_is_closed_and_opened_under_load() {
    if has_private_network("an_open_cluster_is_closed_and_opened_under_load").await {
        there_and_back(&program::kontiki()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs the released program: make upgrade"]
async fn a_released_cluster_is_upgraded_closed_and_opened_under_load() {
    if has_private_network("a_released_cluster_is_upgraded_closed_and_opened_under_load").await {
        there_and_back(&released()).await;
    }
}
