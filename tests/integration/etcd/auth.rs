//! Tests etcd's authentication in clusters without TLS. `security/passwords.rs` tests it with TLS,
//! and `golden` compares its responses with those of a real etcd.

use kontiki::{ErrorKind, Node, WatchOptions};
use kontiki_tests::processes::DEADLINE;
use kontiki_tests::program;
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::wire::Etcd;
use super::{Fronts, healthy, until};

#[tokio::test(flavor = "multi_thread")]
async fn passwords_protect_the_native_port_and_outlast_a_restart_and_a_recovery() {
    let mut fronts = Fronts::start(1, &[]).await;
    let etcd = fronts.at[0].clone();
    let addrs = fronts.cluster.addrs();
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name).to_string_lossy().into_owned();
    let stranger =
        fronts.cluster.client().await.with_timeout(DEADLINE).namespace("etcd").await.unwrap();
    let mut early = etcd.watch(json!({ "key": "app/1" })).await;
    let mut native = stranger.watch(WatchOptions::prefix(""));
    until("the watch has caught up", async || native.next().await.unwrap().unwrap().age.is_some())
        .await;
    etcd.add_root_and_app().await;
    etcd.ok("Auth.AuthEnable", json!({})).await;
    let app = etcd.login("app", "apppw").await;
    app.put("app/1", "secret").await;

    assert_eq!(early.next().await.unwrap_err()["code"], 14, "a stream from before must log in");
    until("the native watch ends", async || match native.next().await.unwrap() {
        Ok(update) => {
            assert!(update.events.is_empty(), "a stranger has seen a write");
            false
        }
        Err(error) => error.kind() == ErrorKind::Denied,
    })
    .await;
    for client in [stranger.clone(), stranger.acting_as("root"), stranger.acting_as("app")] {
        assert_eq!(client.get("app/1").await.unwrap_err().kind(), ErrorKind::Denied);
    }
    let backup = at("backup");
    let forbidden: [&[&str]; 6] = [
        &["-n", "etcd", "get", "app/1"],
        &["-n", "etcd", "scan"],
        &["-n", "etcd", "backup", "--to", &backup],
        &["user", "add", "mine", "--no-token"],
        &["namespace", "rename", "etcd", "mine"],
        &["access", "audit"],
    ];
    for args in forbidden {
        program::run_at(&addrs, args)
            .await
            .expect_failure(6, &["etcd's authentication is enabled"]);
    }
    assert!(
        stranger.rpc().logins().await.unwrap().accounts.is_empty(),
        "a stranger gets no hashes"
    );
    program::run_at(&addrs, &["put", "elsewhere", "open"]).await.expect_ok();
    program::run_at(&addrs, &["status"]).await.expect_ok();
    etcd.ok("Cluster.MemberList", json!({})).await;

    fronts.cluster.kill_all().await;
    fronts.cluster.start_all();
    fronts.cluster.all_ready().await;
    healthy(&etcd).await;
    let again = Etcd::new(&etcd.addr);
    let read = json!({ "key": "app/1" });
    assert_eq!(
        again.call("KV.Range", read.clone()).await.unwrap_err()["message"],
        "etcdserver: user name is empty"
    );
    assert_eq!(
        Etcd { token: app.token.clone(), ..again }.ok("KV.Range", read.clone()).await["count"],
        "1"
    );

    fronts.cluster.kill_all().await;
    let data = fronts.cluster.node(1).data().to_string_lossy().into_owned();
    program::run(["recover", "--force", "--from", &data, "--to", &at("recovered")])
        .await
        .expect_ok();
    let node = Node::builder(at("recovered")).etcd("127.0.0.1:0").start().await.unwrap();
    node.ready(DEADLINE).await.unwrap();
    let recovered = Etcd { token: app.token, ..Etcd::new(node.etcd_addr().unwrap()) };
    assert_eq!(
        recovered.call("KV.Range", read.clone()).await.unwrap_err()["code"],
        16,
        "the key of tokens is new"
    );
    assert_eq!(recovered.login("app", "apppw").await.ok("KV.Range", read).await["count"], "1");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn authentication_is_refused_where_it_could_not_protect_the_keys() {
    let plain = Fronts::start(3, &[]).await;
    plain.at[0].add_root_and_app().await;
    let refused = plain.at[1].call("Auth.AuthEnable", json!({})).await.unwrap_err();
    assert!(
        refused["code"] == 9
            && refused.to_string().contains("speaks no TLS; restart it with the secret"),
        "{refused}"
    );
    plain.at[2].put("still", "open").await;
}

async fn status_line(connection: &mut BufReader<TcpStream>) -> String {
    let mut line = String::new();
    while !line.starts_with("HTTP/") {
        line.clear();
        assert!(connection.read_line(&mut line).await.unwrap() > 0, "the connection has ended");
    }
    line
}

#[tokio::test(flavor = "multi_thread")]
async fn any_password_gets_a_token_only_until_authentication_is_enabled() {
    let fronts = Fronts::start(1, &[("--etcd-any-password", "true")]).await;
    let anyone = fronts.at[0].login("root", "whatever").await;
    anyone.put("a", "1").await;
    anyone.add_root_and_app().await;
    let long = anyone
        .call("Auth.UserAdd", json!({ "name": "long", "password": "p".repeat(73) }))
        .await
        .unwrap_err();
    assert!(long["code"] == 3 && long.to_string().contains("73 bytes, the limit is 72"), "{long}");
    // Hold back the body of a call until authentication is enabled. The node's `100 Continue` shows
    // that it has already admitted the call.
    let mut held = BufReader::new(TcpStream::connect(&anyone.addr).await.unwrap());
    let body = r#"{"key":"YQ=="}"#;
    let head = format!(
        "POST /v3/kv/range HTTP/1.1\r\n\
         Host: node\r\n\
         Expect: 100-continue\r\n\
         Content-Length: {}\r\n\
         \r\n",
        body.len()
    );
    held.write_all(head.as_bytes()).await.unwrap();
    assert!(status_line(&mut held).await.contains(" 100 "));
    anyone.ok("Auth.AuthEnable", json!({})).await;
    held.write_all(body.as_bytes()).await.unwrap();
    assert!(
        status_line(&mut held).await.contains(" 503 "),
        "a request that was held back is not served"
    );
    assert_eq!(anyone.call("KV.Range", json!({ "key": "a" })).await.unwrap_err()["code"], 16);
    assert_eq!(
        anyone
            .call("Auth.Authenticate", json!({ "name": "root", "password": "whatever" }))
            .await
            .unwrap_err()["code"],
        3
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_token_renews_leases_and_nothing_else() {
    let fronts = Fronts::start(1, &[("--etcd-token-ttl", "2s")]).await;
    let etcd = &fronts.at[0];
    let lease = etcd.ok("Lease.LeaseGrant", json!({ "TTL": 600 })).await["ID"].clone();
    etcd.add_root_and_app().await;
    etcd.ok("Auth.AuthEnable", json!({})).await;
    let app = etcd.login("app", "apppw").await;
    // Any use of the token would restart its TTL, so its expiry cannot be polled.
    tokio::time::sleep(std::time::Duration::from_millis(2100)).await;
    let mut renewals =
        app.open("Lease.LeaseKeepAlive", Some(json!({ "ID": lease }))).await.unwrap();
    assert_eq!(renewals.next().await.unwrap()["TTL"], "600");
    assert_eq!(app.call("KV.Range", json!({ "key": "app/1" })).await.unwrap_err()["code"], 16);
    let mut watch = app
        .open("Watch.Watch", Some(json!({ "create_request": { "key": "app/1" } })))
        .await
        .unwrap();
    let reason = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
    assert_eq!(watch.next().await.unwrap()["cancel_reason"], reason);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_for_the_rules_that_began_before_auth_enable_gets_no_secrets() {
    use kontiki_proto::v1::{RulesRequest, RulesResponse};
    let fronts = Fronts::start(1, &[]).await;
    let cluster = fronts.cluster.client().await.cluster().unwrap();
    let mut grpc = tonic::client::Grpc::new(Etcd::new(&fronts.cluster.addrs()[0]).channel);
    grpc.ready().await.unwrap();
    let etcd = fronts.at[0].clone();
    let late_body = futures::stream::once(async move {
        etcd.add_root_and_app().await;
        etcd.ok("Auth.AuthEnable", json!({})).await;
        RulesRequest { cluster_id: cluster.0.to_vec().into(), known_version: 0 }
    });
    let path = "/kontiki.v1.Peer/Rules".parse().unwrap();
    let codec = tonic_prost::ProstCodec::<_, RulesResponse>::default();
    let refused =
        grpc.client_streaming(tonic::Request::new(late_body), path, codec).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::Unauthenticated, "{refused}");
}
