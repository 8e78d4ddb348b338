//! Tests the settings that replace etcd's flags: raised limits, several addresses, TLS versions,
//! compaction by revision count, and the quota that counts history.

use std::process::Stdio;

use futures::future::join_all;
use kontiki::{Bytes, EtcdOptions, Node, Secret};
use kontiki_etcd::pb::etcdserverpb as pb;
use kontiki_tests::ports::free_addr;
use kontiki_tests::processes::get;
use kontiki_tests::program;
use prost::Message;
use serde_json::{Value, json};
use tokio::process::Command;
use tonic::client::Grpc;
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

use super::wire::{Etcd, revision};
use super::{Fronts, healthy, until};

/// The raised etcd limits that the manual of lnd (the Lightning Network Daemon) recommends.
const RAISED: [(&str, &str); 2] =
    [("--etcd-max-txn-ops", "16384"), ("--etcd-max-request-bytes", "104857600")];

/// Calls a method of `KV` without converting to JSON, which is slow for large messages.
async fn kv<A: Message + Default + 'static>(
    etcd: &Etcd,
    method: &str,
    request: impl Message + 'static,
) -> Result<A, Status> {
    let mut grpc = Grpc::new(etcd.channel.clone()).max_decoding_message_size(usize::MAX);
    grpc.ready().await.unwrap();
    let path = format!("/etcdserverpb.KV/{method}").parse().unwrap();
    Ok(grpc.unary(Request::new(request), path, ProstCodec::<_, A>::default()).await?.into_inner())
}

fn put_of(key: &str, bytes: usize) -> pb::PutRequest {
    pb::PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: vec![7_u8; bytes].into(),
        ..Default::default()
    }
}

async fn put(etcd: &Etcd, key: &str, bytes: usize) -> Result<pb::PutResponse, Status> {
    kv(etcd, "Put", put_of(key, bytes)).await
}

async fn puts(etcd: &Etcd, count: usize) -> Result<pb::TxnResponse, Status> {
    let op = |at: usize| pb::RequestOp {
        request: Some(pb::request_op::Request::RequestPut(put_of(&format!("many/{at}"), 1))),
    };
    kv(etcd, "Txn", pb::TxnRequest { success: (0..count).map(op).collect(), ..Default::default() })
        .await
}

async fn value_bytes(etcd: &Etcd, key: &'static str) -> usize {
    let found: pb::RangeResponse =
        kv(etcd, "Range", pb::RangeRequest { key: key.into(), ..Default::default() })
            .await
            .unwrap();
    found.kvs[0].value.len()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_limits_are_those_of_the_called_node_and_all_replicas_apply_what_it_takes() {
    let mut fronts = Fronts::start(3, &[]).await;
    let at = (fronts.leader(0).await + 1) % 3;
    let node = fronts.cluster.node(at as u64 + 1);
    node.stop().await;
    RAISED.iter().for_each(|(flag, value)| node.add(flag, value));
    node.start();
    let raised = &fronts.at[at];
    let usual = &fronts.at[(at + 1) % 3];
    healthy(raised).await;

    assert_eq!(puts(raised, 16_384).await.unwrap().responses.len(), 16_384);
    for (etcd, count) in [(raised, 16_385), (usual, 129)] {
        assert_eq!(
            puts(etcd, count).await.unwrap_err().message(),
            "etcdserver: too many operations in txn request"
        );
    }
    put(raised, "largest", 33_000_000).await.unwrap();
    assert_eq!(
        put(raised, "larger", 32 << 20).await.unwrap_err().message(),
        "etcdserver: request is too large"
    );
    assert_eq!(
        put(usual, "larger", 1_600_000).await.unwrap_err().message(),
        "etcdserver: request is too large"
    );
    for etcd in &fronts.at {
        assert_eq!(value_bytes(etcd, "largest").await, 33_000_000);
    }

    // Concurrent small requests share one stream to the leader. These requests are small, but their
    // responses are too large for that stream.
    let keys = ["a", "b", "c"];
    for key in keys {
        put(raised, key, 5_000_000).await.unwrap();
    }
    let replace = |key| {
        kv::<pb::PutResponse>(raised, "Put", pb::PutRequest { prev_kv: true, ..put_of(key, 1) })
    };
    for replaced in join_all(keys.map(replace)).await {
        let previous = replaced.unwrap().prev_kv.unwrap();
        assert_eq!((previous.value.len(), previous.version), (5_000_000, 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_values_are_imported_and_restored() {
    let (from, to) = tokio::join!(Fronts::start(1, &RAISED), Fronts::start(1, &[]));
    put(&from.at[0], "the-large-one", 6_000_000).await.unwrap();
    let import = ["etcd", "import", "--once", "--from", &from.at[0].addr];
    let addrs = to.cluster.addrs();
    program::run_at(&addrs, &import).await.expect_ok();
    assert_eq!(value_bytes(&to.at[0], "the-large-one").await, 6_000_000);

    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("backup").to_string_lossy().into_owned();
    program::run_at(&addrs, &["-n", "etcd", "backup", "--to", &backup]).await.expect_ok();
    let last = to.at[0].put("the-large-one", "").await;
    program::run_at(&addrs, &["restore", "--from", &backup, "--into", "etcd", "--replace"])
        .await
        .expect_ok();
    let revision_now = async || {
        to.at[0]
            .call("KV.Range", json!({ "key": "other" }))
            .await
            .map_or(0, |found| revision(&found))
    };
    until("the restored namespace is served", async || revision_now().await > last).await;
    assert_eq!(value_bytes(&to.at[0], "the-large-one").await, 6_000_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn all_but_the_newest_revisions_are_compacted() {
    let fronts =
        Fronts::start(1, &[("--etcd-keep-revisions", "5"), ("--etcd-compact-after", "100ms")])
            .await;
    let etcd = &fronts.at[0];
    let mut last = 0;
    for _ in 0..20 {
        last = etcd.put("a", "").await;
    }
    let is_readable =
        async |at: i64| etcd.call("KV.Range", json!({ "key": "a", "revision": at })).await.is_ok();
    until("it is compacted", async || !is_readable(last - 6).await).await;
    assert!(is_readable(last - 5).await);
}

async fn has_alarm(etcd: &Etcd) -> bool {
    etcd.ok("Maintenance.Alarm", json!({})).await["alarms"][0]["alarm"] == "NOSPACE"
}

async fn quota_of(addrs: &[String], name: &str) -> Value {
    let listed: Value = serde_json::from_str(
        &program::run_at(addrs, &["namespace", "list", "-o", "json"]).await.expect_ok(),
    )
    .unwrap();
    listed["namespaces"].as_array().unwrap().iter().find(|one| one["namespace"] == name).unwrap()["quotas"]["total_bytes"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_never_compacts_meets_nospace_and_gets_out_as_with_etcd() {
    let mut fronts = Fronts::start(3, &[]).await;
    let leader = fronts.leader(0).await;
    let addrs = fronts.cluster.addrs();
    let etcd = fronts.at[(leader + 1) % 3].clone();
    let set = |name| ["namespace", "set", name, "--total-bytes", "1MiB"];
    program::run_at(&addrs, &set("default")).await.expect_failure(2, &["only a pinned"]);
    program::run_at(&addrs, &set("etcd")).await.expect_ok();
    etcd.put("other", "").await;
    let is_full = async || {
        let refused = put(&etcd, "one", 100_000).await.err();
        refused
            .is_some_and(|status| status.message() == "etcdserver: mvcc: database space exceeded")
    };
    until("the quota is reached", &is_full).await;
    for etcd in &fronts.at {
        until("each member has the alarm", async || has_alarm(etcd).await).await;
    }
    until("it is listed", async || {
        program::run_at(&addrs, &["doctor"]).await.out.contains("critical quota-reached")
    })
    .await;
    assert_eq!(etcd.call("Lease.LeaseGrant", json!({ "TTL": 60 })).await.unwrap_err()["code"], 8);
    let last = revision(&etcd.ok("KV.DeleteRange", json!({ "key": "other" })).await);

    fronts.cluster.kill_together(&[leader as u64 + 1]).await;
    healthy(&etcd).await;
    assert!(is_full().await, "the new leader knows the size");
    etcd.ok("KV.Compact", json!({ "revision": last })).await;
    etcd.ok("Maintenance.Defragment", json!({})).await;
    etcd.ok("Maintenance.Alarm", json!({ "action": "DEACTIVATE", "alarm": "NOSPACE" })).await;
    assert_eq!(etcd.put("one", "again").await, last + 1);
    until("the alarm clears", async || !has_alarm(&etcd).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_quota_of_total_bytes_outlives_a_restart_a_restore_and_a_recovery() {
    let mut fronts = Fronts::start(1, &[]).await;
    let etcd = fronts.at[0].clone();
    let addrs = fronts.cluster.addrs();
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name).to_string_lossy().into_owned();
    put(&etcd, "a", 2000).await.unwrap();
    program::run_at(&addrs, &["namespace", "set", "etcd", "--total-bytes", "1KiB"])
        .await
        .expect_ok();
    program::run_at(&addrs, &["backup", "--to", &at("all")]).await.expect_ok();
    program::run_at(&addrs, &["-n", "etcd", "backup", "--to", &at("own")]).await.expect_ok();
    program::run_at(&addrs, &["restore", "--from", &at("own"), "--into", "copy"]).await.expect_ok();
    assert_eq!(quota_of(&addrs, "copy").await, 1024);
    fronts.cluster.kill_all().await;

    program::run(["restore", "--from", &at("all"), "--data", &at("restored")]).await.expect_ok();
    let data = fronts.cluster.node(1).data().to_string_lossy().into_owned();
    program::run(["recover", "--force", "--from", &data, "--to", &at("recovered")])
        .await
        .expect_ok();
    for name in ["restored", "recovered"] {
        let node = Node::builder(at(name)).etcd("127.0.0.1:0").start().await.unwrap();
        let etcd = Etcd::new(node.etcd_addr().unwrap());
        until(name, async || has_alarm(&etcd).await).await;
        node.stop().await;
    }
    fronts.cluster.node(1).start();
    fronts.cluster.all_ready().await;
    let etcd = Etcd::new(&etcd.addr);
    until("restarted", async || has_alarm(&etcd).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_store_is_served_on_several_addresses_and_all_advertised_ones_are_listed() {
    let mut fronts = Fronts::start(1, &[("--etcd-advertise", "one.example:1,two.example:2")]).await;
    let first = fronts.at[0].addr.clone();
    let second = free_addr();
    let node = fronts.cluster.node(1);
    node.stop().await;
    node.set("--etcd", &format!("http://{first},http://{second}"));
    node.start();
    let first = Etcd::new(&first);
    let second = Etcd::new(&second);
    healthy(&second).await;
    assert_eq!(first.put("a", "").await + 1, second.put("a", "").await);
    let listed = second.ok("Cluster.MemberList", json!({})).await;
    assert_eq!(
        listed["members"][0]["clientURLs"],
        json!(["http://one.example:1", "http://two.example:2"])
    );
}

/// Returns whether OpenSSL completes a handshake when its option `version` restricts it to one TLS
/// version.
async fn shakes_hands(addr: &str, version: &str) -> bool {
    let mut openssl = Command::new("openssl");
    openssl.args(["s_client", "-connect", addr, version]).stdin(Stdio::null()).kill_on_drop(true);
    openssl.output().await.unwrap().status.success()
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_addresses_for_etcd_take_tls_1_2_and_each_has_its_own_scheme() {
    for takes_old in [true, false] {
        let folder = tempfile::tempdir().unwrap();
        let secured = free_addr();
        let etcd = EtcdOptions::default().also_listen(format!("https://{secured}"));
        let mut builder =
            Node::builder(folder.path()).listen("127.0.0.1:0").secret(Secret::from_bytes([1; 32]));
        builder = builder.etcd_options(if takes_old { etcd } else { etcd.tls13_only() });
        let node = builder.etcd("127.0.0.1:0").start().await.unwrap();
        let both = node.etcd_addr().unwrap();
        for (addr, is_for_etcd) in [(both, true), (secured.as_str(), true), (node.addr(), false)] {
            assert!(shakes_hands(addr, "-tls1_3").await, "{addr}");
            assert_eq!(shakes_hands(addr, "-tls1_2").await, is_for_etcd && takes_old, "{addr}");
        }
        assert_eq!(get(both, "/version").await.unwrap().0, 200);
        assert_eq!(get(&secured, "/version").await.unwrap().0, 400);
        node.stop().await;
    }
}

#[tokio::test]
async fn the_table_of_settings_names_only_options_that_exist() {
    let page = include_str!("../../../docs/etcd/flags.md");
    let help = program::run(["server", "--help"]).await.expect_ok();
    let cells = page
        .lines()
        .filter(|line| line.starts_with("| `--"))
        .filter_map(|row| row.split('|').nth(2));
    let quoted = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2));
    let options: Vec<&str> = quoted
        .filter(|text| text.starts_with("--"))
        .filter_map(|text| text.split(' ').next())
        .collect();
    assert!(options.len() > 20, "{options:?}");
    for option in options {
        assert!(
            help.split(|c: char| c != '-' && !c.is_alphanumeric()).any(|word| word == option),
            "{option}"
        );
    }
}
