//! An unauthenticated cluster moves to TLS node by node, enables authentication, and then reverses both steps. Clients work
//! throughout: without credentials while authentication is off, and with an access token while all nodes use TLS. No call fails,
//! and no write is lost.

use std::path::Path;

use kontiki::access::Right;
use kontiki::{ClientOptions, Level, Secret};
use kontiki_tests::load::{self, Load};
use kontiki_tests::processes::{Cluster, DEADLINE};
use kontiki_tests::program;
use kontiki_tests::progress::level_risen;

use super::released;
use super::upgrade::{OldClients, change, led_by, nothing_failed};

async fn there_and_back(old: &Path) {
    let new = program::kontiki();
    let secret = Secret::generate().expect("random");
    let mut cluster = Cluster::prepare(3, load::cuts());
    (1..=3).for_each(|id| cluster.node(id).run_by(old));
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
    let old_level = level_risen(&plain.client, DEADLINE).await.unwrap_or_else(|why| panic!("{why}"));
    for (id, secret) in [(1, secret.expose()), (2, secret.expose()), (3, "")] {
        cluster.node(id).set_env("KONTIKI_SECRET", secret);
        change(&mut cluster, &plain.client, id, &new).await;
        led_by(&plain, id).await;
    }
    run(&new, "", "access close --force").await.expect_failure(2, &["n3 speaks no TLS"]);
    cluster.node(3).set_env("KONTIKI_SECRET", secret.expose());
    change(&mut cluster, &plain.client, 3, &new).await;
    run(&new, secret.expose(), "access close --rehearse").await.expect_ok();
    plain.writes(100).await;
    assert!(run(&new, secret.expose(), "access refusals").await.expect_ok().contains("anonymous"));
    assert!(run(&new, secret.expose(), "access").await.expect_ok().contains("HOST WITHOUT A KEY"));
    let keyless = plain.client.clone();
    nothing_failed(&plain.end_beside(&others.end().await).await);

    let (token, _) = keyless.add_user("app", None).await.expect("the cluster is open");
    keyless.grant("app", [Right::Read, Right::Write, Right::Observe].map(Right::everywhere)).await.expect("it is still open");
    let app = cluster.client_with(ClientOptions { token: Some(token), timeout: DEADLINE, ..ClientOptions::default() }).await;
    let before = load::rows(&app).await;
    let load = Load::of(app.clone(), app).await;
    cluster.node(2).stop().await;
    run(&new, secret.expose(), "access close").await.expect_failure(2, &["n2 does not answer"]);
    run(&new, secret.expose(), "--timeout 4s access close --force").await.expect_failure(0, &["n2 has not confirmed"]);
    assert_eq!(keyless.put("k", "v").await.expect_err("an old connection").kind(), kontiki::ErrorKind::Denied);
    cluster.node(2).start();
    cluster.node(2).says_often("the node is closed", 1).await;
    // The first release has no error for denied access. It reports an invalid request, which also means that the write was
    // not applied.
    run(old, "", "put k v")
        .await
        .expect_failure(if old_level >= Level::ACCESS { 6 } else { 2 }, &["takes no caller without a key"]);
    load.writes(300).await;
    run(&new, secret.expose(), "access open").await.expect_ok();
    nothing_failed(&load.end_beside(&before).await);

    keyless.delete_all().await.expect("it is open again");
    let plain = Load::start(&cluster).await;
    let others = OldClients::start(&cluster, old);
    for id in 1..=3 {
        cluster.node(id).set_env("KONTIKI_SECRET", "");
        change(&mut cluster, &plain.client, id, &new).await;
        plain.writes(100).await;
    }
    nothing_failed(&plain.end_beside(&others.end().await).await);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(optimised), ignore = "it keeps even optimised nodes busy against real deadlines: make test-all")]
async fn an_open_cluster_is_closed_and_opened_under_load() {
    there_and_back(&program::kontiki()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs the released program: make upgrade"]
async fn a_released_cluster_is_upgraded_closed_and_opened_under_load() {
    there_and_back(&released()).await;
}
