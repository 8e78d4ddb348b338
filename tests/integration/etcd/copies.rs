//! Tests importing, backing up and restoring an etcd-compatible (pinned) namespace. The import's
//! source is another Kontiki etcd front end instead of a real etcd.

use std::collections::BTreeSet;
use std::process::Stdio;

use kontiki::{Bytes, ErrorKind, Node, Watch, WatchOptions};
use kontiki_client::rpc::pinned::Pair;
use kontiki_etcd::import::Target;
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE};
use kontiki_tests::program;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};

use super::wire::{Etcd, number, revision};
use super::{Fronts, healthy, until};

#[tokio::test(flavor = "multi_thread")]
async fn an_import_follows_a_running_etcd_and_keeps_revisions_and_leases() {
    let (from, to) = tokio::join!(Fronts::start(1, &[]), Fronts::start(3, &[]));
    let source = &from.at[0];
    let target = &to.at[0];
    let endpoints = to.cluster.addrs().join(",");
    futures::future::join_all(
        (0..300).map(async |at| source.put(&format!("k{}", at % 200), &"v".repeat(at)).await),
    )
    .await;
    source.ok("Lease.LeaseGrant", json!({ "ID": -7, "TTL": 600 })).await;
    source.ok("KV.Put", json!({ "key": "leased", "lease": -7 })).await;
    let args = ["--endpoints", &endpoints, "etcd", "import", "--from", &source.addr];
    let mut import =
        program::command(args).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut said = BufReader::new(import.stderr.take().unwrap()).lines();
    until("it says when to switch", async || {
        said.next_line().await.unwrap().unwrap().contains("you can switch now")
    })
    .await;
    let refused = target.call("KV.Put", json!({ "key": "early" })).await.unwrap_err();
    assert!(
        refused["code"] == 14 && refused.to_string().contains("an import is under way"),
        "{refused}"
    );

    let resumes_at = source.put("k1", "later").await;
    source.ok("Lease.LeaseGrant", json!({ "ID": 8, "TTL": 2 })).await;
    source.ok("KV.DeleteRange", json!({ "key": "k10", "range_end": "k11" })).await;
    source.ok("Lease.LeaseGrant", json!({ "ID": 9, "TTL": 500 })).await;
    let last = revision(&source.ok("KV.Put", json!({ "key": "k2", "lease": 9 })).await);
    kill(Pid::from_raw(import.id().unwrap().cast_signed()), Signal::SIGINT).unwrap();
    let ended = import.wait_with_output().await.unwrap();
    let out = String::from_utf8(ended.stdout).unwrap();
    assert!(
        ended.status.success()
            && out.contains(&format!("up to revision {last},"))
            && out.contains("switch its clients"),
        "{out}"
    );

    assert_eq!(target.all().await["kvs"], source.all().await["kvs"]);
    let resumed =
        json!({ "key": "\0", "range_end": "\0", "start_revision": resumes_at, "prev_kv": true });
    assert_eq!(
        target.watch(resumed.clone()).await.events(13).await,
        source.watch(resumed).await.events(13).await
    );
    let lease = target.ok("Lease.LeaseTimeToLive", json!({ "ID": 9, "keys": true })).await;
    assert_eq!((&lease["grantedTTL"], &lease["keys"]), (&json!("500"), &json!(["k2"])));
    assert_eq!(revision(&target.ok("Lease.LeaseRevoke", json!({ "ID": -7 })).await), last + 1);
    program::run([&args[..], &["--once"]].concat()).await.expect_failure(2, &["etcd"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_has_the_ttl_of_a_lease_that_etcd_has_granted_just_before_its_end() {
    let (mut from, to) = tokio::join!(Fronts::start(1, &[]), Fronts::start(1, &[]));
    let source = from.at[0].clone();
    let target = &to.at[0];
    let endpoints = to.cluster.addrs().join(",");
    let args = ["--endpoints", &endpoints, "etcd", "import", "--from", &source.addr];
    let mut import =
        program::command(args).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut said = BufReader::new(import.stderr.take().unwrap()).lines();
    until("it says when to switch", async || {
        said.next_line().await.unwrap().unwrap().contains("you can switch now")
    })
    .await;
    source.ok("Lease.LeaseGrant", json!({ "ID": 1, "TTL": 600 })).await;
    source.ok("KV.Put", json!({ "key": "leased", "lease": 1 })).await;
    until("the key is imported", async || target.all().await["count"] == "1").await;
    from.cluster.kill_all().await;
    kill(Pid::from_raw(import.id().unwrap().cast_signed()), Signal::SIGINT).unwrap();
    assert!(import.wait().await.unwrap().success());
    assert_eq!(target.ok("Lease.LeaseTimeToLive", json!({ "ID": 1 })).await["grantedTTL"], "600");
}

/// Keys, values and versions.
async fn contents(etcd: &Etcd) -> Vec<(Value, Value, i64)> {
    let of_pair =
        |pair: &Value| (pair["key"].clone(), pair["value"].clone(), number(&pair["version"]));
    etcd.all().await["kvs"].as_array().unwrap().iter().map(of_pair).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_and_recoveries_keep_pairs_and_never_repeat_a_revision() {
    let mut fronts = Fronts::start(1, &[]).await;
    let etcd = fronts.at[0].clone();
    let addrs = fronts.cluster.addrs();
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name).to_string_lossy().into_owned();
    for (key, value) in [("a", "1"), ("a", "2"), ("gone", "1"), (&"long".repeat(10_000), "1")] {
        etcd.put(key, value).await;
    }
    program::run_at(&addrs, &["backup", "--to", &at("full")]).await.expect_ok();
    etcd.ok("KV.DeleteRange", json!({ "key": "gone" })).await;
    let expected = contents(&etcd).await;
    etcd.ok("Lease.LeaseGrant", json!({ "ID": 1, "TTL": 600 })).await;
    let last = revision(&etcd.ok("KV.Put", json!({ "key": "leased", "lease": 1 })).await);
    program::run_at(&addrs, &["backup", "--to", &at("next"), "--base", &at("full")])
        .await
        .expect_ok();
    program::run_at(&addrs, &["-n", "etcd", "backup", "--to", &at("own")]).await.expect_ok();
    program::run_at(&addrs, &["restore", "--from", &at("own"), "--into", "copy"]).await.expect_ok();
    assert_eq!(program::run_at(&addrs, &["-n", "copy", "get", "a"]).await.expect_ok().trim(), "2");
    fronts.cluster.kill_all().await;

    program::run(["restore", "--from", &at("next"), "--data", &at("restored")]).await.expect_ok();
    let data = fronts.cluster.node(1).data().to_string_lossy().into_owned();
    program::run(["recover", "--force", "--from", &data, "--to", &at("recovered")])
        .await
        .expect_ok();
    for name in ["restored", "recovered"] {
        let node = Node::builder(at(name)).etcd("127.0.0.1:0").start().await.unwrap();
        let etcd = Etcd::new(node.etcd_addr().unwrap());
        assert_eq!(contents(&etcd).await, expected, "{name}");
        let mut old = etcd.watch(json!({ "key": "a", "start_revision": last + 1 })).await;
        assert_eq!(old.next().await.unwrap()["canceled"], true);
        assert!(etcd.put("new", "").await > last + 1000);
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn own_clients_read_the_namespace_and_neither_write_nor_split_it() {
    let fronts = Fronts::start(1, &[]).await;
    let etcd = &fronts.at[0];
    let addrs = fronts.cluster.addrs();
    let version = etcd.put("a", "1").await;
    let own = fronts.cluster.client().await.with_timeout(DEADLINE).namespace("etcd").await.unwrap();
    let row = own.get("a").await.unwrap().unwrap();
    assert_eq!((row.value, row.version.0), ("1".into(), version.cast_unsigned()));
    assert_eq!(
        program::run_at(&addrs, &["-n", "etcd", "scan", "--count"]).await.expect_ok().trim(),
        "1"
    );
    for refused in [own.put("a", "2").await.map(drop), own.split_at("m").await.map(drop)] {
        assert!(
            refused.as_ref().is_err_and(|error| error.message().contains("pinned")),
            "{refused:?}"
        );
    }
}

/// Waits until the front end says that its namespace is gone. It must not serve an empty store
/// meanwhile.
async fn until_refused(etcd: &Etcd) {
    until("the front end refuses", async || {
        match etcd.call("KV.Range", json!({ "key": "a" })).await {
            Ok(found) => {
                assert_eq!(found["count"], "1", "an empty store is served: {found}");
                false
            }
            Err(refused) => {
                refused["code"] == 14
                    && refused.to_string().contains("namespace create etcd --pinned")
            }
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renamed_or_deleted_namespace_is_not_replaced_by_an_empty_one_even_after_a_restart() {
    let mut fronts = Fronts::start(1, &[]).await;
    let etcd = fronts.at[0].clone();
    let addrs = fronts.cluster.addrs();
    etcd.put("a", "1").await;
    let rename =
        (["namespace", "rename", "etcd", "other"], ["namespace", "rename", "other", "etcd"], 1);
    let delete =
        (["namespace", "delete", "etcd", "--now"], ["namespace", "create", "etcd", "--pinned"], 0);
    for (free_name, take_name, keys) in [rename, delete] {
        program::run_at(&addrs, &free_name).await.expect_ok();
        until_refused(&etcd).await;
        fronts.cluster.kill_all().await;
        fronts.cluster.start_all();
        fronts.cluster.all_ready().await;
        until_refused(&etcd).await;
        program::run_at(&addrs, &take_name).await.expect_ok();
        healthy(&etcd).await;
        assert_eq!(etcd.all().await["kvs"].as_array().map_or(0, Vec::len), keys);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_that_is_not_pinned_is_left_alone() {
    let mut cluster = Cluster::start(1, Cuts::Even(1)).await;
    program::run_at(&cluster.addrs(), &["namespace", "create", "etcd"]).await.expect_ok();
    let etcd = Etcd::new(&kontiki_tests::ports::free_addr());
    cluster.kill_all().await;
    cluster.node(1).add("--etcd", &etcd.addr);
    cluster.start_all();
    cluster.all_ready().await;
    let refused = etcd.call("KV.Range", json!({ "key": "a" })).await.unwrap_err();
    assert!(refused["code"] == 14 && refused.to_string().contains("not pinned"), "{refused}");
    let is_listed = async || {
        program::run_at(&cluster.addrs(), &["doctor"])
            .await
            .out
            .contains("critical port-unavailable")
    };
    until("the port is listed", &is_listed).await;

    program::run_at(&cluster.addrs(), &["namespace", "rename", "etcd", "other"]).await.expect_ok();
    healthy(&etcd).await;
    until("the problem is gone", async || !is_listed().await).await;
}

/// Applies a watch's updates to the key set `copy` until that set contains `last`, and returns the
/// set's keys.
async fn keys_until(watch: &mut Watch, copy: &mut BTreeSet<Bytes>, last: &str) -> Vec<Bytes> {
    until(last, async || {
        let update = watch.next().await.unwrap().unwrap();
        if update.restarts {
            copy.clear();
        }
        copy.extend(update.events.into_iter().map(|event| event.key));
        copy.contains(last.as_bytes())
    })
    .await;
    copy.iter().cloned().collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_delivers_all_imported_keys_or_ends_with_an_error() {
    let fronts = Fronts::start(1, &[]).await;
    let own = fronts.cluster.client().await.with_timeout(DEADLINE).namespace("etcd").await.unwrap();
    let mut with_rows = own.watch(WatchOptions::prefix("").rows_first());
    let mut without = own.watch(WatchOptions::prefix(""));
    for watch in [&mut with_rows, &mut without] {
        until("the watch has caught up", async || {
            watch.next().await.unwrap().unwrap().age.is_some()
        })
        .await;
    }

    // One write of the import has room for only one key-value pair of this size, so `a` is written
    // when `b` is added to the import.
    let large = |key: &'static str| Pair {
        key: key.into(),
        value: vec![0; 600_000].into(),
        created: 5,
        modified: 5,
        version: 1,
        lease: 0,
    };

    let mut import = Target::begin(own.clone(), 1, 10).await.unwrap();
    import.push(large("a")).await.unwrap();
    import.push(large("b")).await.unwrap();
    until("the watch without rows ends", async || {
        without
            .next()
            .await
            .unwrap()
            .inspect_err(|error| assert_eq!(error.kind(), ErrorKind::Version))
            .is_err()
    })
    .await;

    // Half of the import is written. Updates arrive every second, even while the watch waits for
    // the rest.
    for _ in 0..3 {
        let update = with_rows.next().await.unwrap().unwrap();
        assert!(!update.restarts && update.events.is_empty(), "rows from an unfinished copy");
    }

    import.flush().await.unwrap();
    let mut copy = BTreeSet::new();
    assert_eq!(
        keys_until(&mut with_rows, &mut copy, "b").await,
        ["a", "b"],
        "a finished copy is readable"
    );

    import.finish().await.unwrap();
    fronts.at[0].put("later", "").await;
    assert_eq!(keys_until(&mut with_rows, &mut copy, "later").await, ["a", "b", "later"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_restore_repeats_a_revision_of_an_earlier_restore() {
    let mut fronts = Fronts::start(1, &[]).await;
    let etcd = fronts.at[0].clone();
    let addrs = fronts.cluster.addrs();
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name).to_string_lossy().into_owned();
    etcd.put("a", "monday").await;
    program::run_at(&addrs, &["backup", "--to", &at("monday")]).await.expect_ok();

    let mut seen = etcd.put("b", "tuesday").await;
    program::run_at(&addrs, &["backup", "--to", &at("tuesday")]).await.expect_ok();

    for (backup, keys) in [("tuesday", 2), ("monday", 1)] {
        let grant = async || etcd.ok("Lease.LeaseGrant", json!({ "TTL": 100 })).await["ID"].clone();
        let old_lease = grant().await;
        let mut watch = etcd.watch(json!({ "key": "a" })).await;
        program::run_at(
            &addrs,
            &["-n", "etcd", "restore", "--from", &at(backup), "--into", "etcd", "--replace"],
        )
        .await
        .expect_ok();

        until("the copy is served", async || {
            let Ok(found) = etcd.call("KV.Range", json!({ "key": "a" })).await else {
                return false;
            };
            assert_eq!(found["count"], "1", "an empty store is served: {found}");
            revision(&found) > seen
        })
        .await;
        assert_eq!(contents(&etcd).await.len(), keys);
        assert!(watch.next().await.is_err(), "a watch of the replaced namespace ends");

        let mut resumed = etcd.watch(json!({ "key": "a", "start_revision": seen + 1 })).await;
        assert_eq!(resumed.next().await.unwrap()["canceled"], true);
        assert_ne!(grant().await, old_lease, "the old holder could renew and revoke the new lease");
        seen = etcd.put("c", "").await;
    }

    fronts.cluster.kill_all().await;
    for backup in ["tuesday", "monday"] {
        let data = at(&format!("from-{backup}"));
        program::run(["restore", "--from", &at(backup), "--data", &data]).await.expect_ok();
        let node = Node::builder(data).etcd("127.0.0.1:0").start().await.unwrap();
        let next = Etcd::new(node.etcd_addr().unwrap()).put("c", "").await;
        assert!(next > seen, "{next} follows {seen}");
        seen = next;
        node.stop().await;
    }
}
