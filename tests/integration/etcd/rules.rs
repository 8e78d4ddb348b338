//! Tests what the recorded etcd responses do not cover: concurrent callers, limits, lost leaders
//! and membership.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures::future::{join_all, select};
use kontiki_tests::ports::free_addr;
use kontiki_tests::processes::{DEADLINE, Server, get};
use kontiki_tests::program;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::wire::{Etcd, number, revision};
use super::{Fronts, healthy, until};

fn error(code: i32, text: &str) -> Result<Value, Value> {
    Err(json!({ "code": code, "message": format!("etcdserver: {text}") }))
}

#[tokio::test(flavor = "multi_thread")]
async fn writers_at_all_nodes_get_revisions_without_a_gap_and_a_list_with_its_watch_equals_the_store()
 {
    let fronts = Fronts::start(3, &[]).await;
    let write = async |writer: usize| {
        let mut revisions = Vec::new();
        for round in 0..10 {
            revisions.push(
                fronts.at[writer % 3]
                    .put(&format!("k{}", (writer + round) % 40), &format!("{writer} {round}"))
                    .await,
            );
        }
        revisions
    };

    let copy = async |etcd: &Etcd| {
        until("some is written", async || revision(&etcd.all().await) > 100).await;
        let listed = etcd.all().await;
        let mut watch = etcd
            .watch(json!({ "key": "k", "range_end": "l", "start_revision": revision(&listed) + 1 }))
            .await;
        let events = watch.events((1001 - revision(&listed)) as usize).await;
        let pairs =
            listed["kvs"].as_array().unwrap().iter().chain(events.iter().map(|event| &event["kv"]));
        Value::from_iter(
            pairs
                .map(|pair| (pair["key"].to_string(), pair.clone()))
                .collect::<BTreeMap<_, _>>()
                .into_values(),
        )
    };
    let (revisions, copies) =
        tokio::join!(join_all((0..100).map(write)), join_all(fronts.at.iter().map(copy)));
    let mut revisions = revisions.concat();
    revisions.sort_unstable();
    assert_eq!(revisions, (2..=1001).collect::<Vec<_>>());
    assert_eq!(copies, vec![fronts.at[0].all().await["kvs"].clone(); 3]);

    let hashes = join_all(fronts.at.iter().map(async |etcd| {
        etcd.ok("Maintenance.HashKV", json!({ "revision": 1001 })).await["hash"].clone()
    }))
    .await;
    assert!(hashes[0].is_number() && hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quiet_watcher_gets_progress_and_pages_keep_their_count() {
    let fronts = Fronts::start(1, &[("--etcd-progress-every", "100ms")]).await;
    let etcd = &fronts.at[0];
    let mut quiet = etcd.watch(json!({ "key": "quiet" })).await;
    join_all((0..25).map(async |at| etcd.put(&format!("p{at:02}"), "").await)).await;
    quiet.send(json!({ "progress_request": {} }));
    let progress = quiet.next().await.unwrap();
    assert_eq!((revision(&progress), number(&progress["watch_id"])), (26, -1));
    let mut notified = etcd.watch(json!({ "key": "quiet", "progress_notify": true })).await;
    assert_eq!(revision(&notified.next().await.unwrap()), 26);

    let mut key = "p".to_owned();
    let mut counts = Vec::new();
    for _ in 0..3 {
        let page = etcd
            .ok("KV.Range", json!({ "key": key, "range_end": "q", "limit": 10, "revision": 26 }))
            .await;
        key = format!(
            "{}\0",
            page["kvs"].as_array().unwrap().last().unwrap()["key"].as_str().unwrap()
        );
        counts.push((number(&page["count"]), page["more"] == true));
        etcd.put("p99", "").await;
    }
    assert_eq!(counts, [(25, true), (15, true), (5, false)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn large_requests_pass_up_to_the_limit_and_a_revision_is_cut_only_on_request() {
    let fronts = Fronts::start(3, &[]).await;
    let etcd = &fronts.at[(fronts.leader(0).await + 1) % 3];
    let large = "x".repeat(1_500_000);
    for at in 0..4 {
        etcd.put(&format!("k{at}"), &large).await;
    }
    let long_key = etcd.put(&large, "").await;
    assert_eq!(
        number(&etcd.ok("KV.Range", json!({ "key": large })).await["kvs"][0]["mod_revision"]),
        long_key
    );
    assert_eq!(
        etcd.call("KV.Put", json!({ "key": "k", "value": "x".repeat(1_600_000) })).await,
        error(3, "request is too large")
    );
    assert_eq!(
        etcd.call("KV.Put", json!({ "key": "k", "value": "x".repeat(2_200_000) }))
            .await
            .unwrap_err()["code"],
        8
    );

    let mut whole = etcd.watch(json!({ "key": "k", "range_end": "l", "prev_kv": true })).await;
    let mut cut = etcd
        .watch(json!({ "key": "k", "range_end": "l", "prev_kv": true, "fragment": true }))
        .await;
    let deleted =
        etcd.ok("KV.DeleteRange", json!({ "key": "k", "range_end": "l", "prev_kv": true })).await;
    assert_eq!(deleted["prev_kvs"].as_array().unwrap().len(), 4);
    assert_eq!(whole.next().await.unwrap()["events"].as_array().unwrap().len(), 4);
    for at in 0..4 {
        let fragment = cut.next().await.unwrap();
        assert!(
            fragment["events"][0]["prev_kv"]["value"] == large
                && (fragment["fragment"] == true) == (at < 3)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_and_leases_outlive_a_leader_and_a_node_without_one_says_so() {
    let mut fronts = Fronts::start(3, &[]).await;
    let leader = fronts.leader(0).await;
    let etcd = fronts.at[(leader + 1) % 3].clone();
    let mut watch = etcd.watch(json!({ "key": "a", "range_end": "z" })).await;
    let granted = Instant::now();
    let [short, long] = [3, 600]
        .map(async |ttl| etcd.ok("Lease.LeaseGrant", json!({ "TTL": ttl })).await["ID"].clone());
    let (short, long) = tokio::join!(short, long);
    etcd.ok("KV.Put", json!({ "key": "short", "lease": short })).await;
    let term = number(
        &etcd.ok("KV.Put", json!({ "key": "long", "lease": long })).await["header"]["raft_term"],
    );
    fronts.cluster.kill_together(&[leader as u64 + 1]).await;
    let events = watch.events(3).await;
    assert_eq!(
        events[2],
        json!({ "type": "DELETE", "kv": { "key": "short", "mod_revision": "4" } })
    );
    assert!(granted.elapsed() >= Duration::from_secs(3));
    let renewed = etcd.ok("Lease.LeaseKeepAlive", json!({ "ID": long })).await;
    assert!(renewed["TTL"] == "600" && number(&renewed["header"]["raft_term"]) > term, "{renewed}");

    let demanding = Etcd { needs_leader: true, ..etcd.clone() };
    until("the node knows the new leader", async || {
        demanding.call("KV.Range", json!({ "key": "a" })).await.is_ok()
    })
    .await;
    let mut cut_off = demanding.watch(json!({ "key": "a" })).await;
    fronts.cluster.kill_together(&[(leader as u64 + 2) % 3 + 1]).await;
    assert_eq!(cut_off.next().await, error(14, "no leader"));
    assert_eq!(demanding.call("KV.Put", json!({ "key": "a" })).await, error(14, "no leader"));
    assert_eq!(
        etcd.ok("KV.Range", json!({ "key": "long", "serializable": true })).await["count"],
        "1"
    );
    assert_eq!(get(&etcd.addr, "/health?serializable=true").await.unwrap().0, 200);
    assert_eq!(get(&etcd.addr, "/health").await.unwrap().0, 503);

    fronts.cluster.node(leader as u64 + 1).start();
    healthy(&fronts.at[leader]).await;
    assert_eq!(fronts.at[leader].put("again", "").await, 5);
    assert_eq!(watch.events(1).await[0]["kv"]["key"], "again");
    fronts.cluster.node((leader as u64 + 1) % 3 + 1).stop().await;
    assert_eq!(watch.next().await, error(14, "server stopped"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_goes_to_callers_in_their_order_and_an_observer_sees_each_leader() {
    let fronts = Fronts::start(1, &[]).await;
    let etcd = &fronts.at[0];
    let campaign = |lease: i64| {
        let etcd = etcd.clone();
        tokio::spawn(async move {
            etcd.call(
                "Election.Campaign",
                json!({ "name": "e", "lease": lease, "value": lease.to_string() }),
            )
            .await
        })
    };
    let mut observer = etcd.open("Election.Observe", Some(json!({ "name": "e" }))).await.unwrap();
    let mut line = Vec::new();
    for lease in 1..=4 {
        etcd.ok("Lease.LeaseGrant", json!({ "ID": lease, "TTL": 600 })).await;
        line.push(campaign(lease));
        until("the candidate stands in the line", async || {
            number(&etcd.all().await["count"]) == lease
        })
        .await;
    }
    let [first, gone, expired, last] = line.try_into().unwrap();
    let first = first.await.unwrap().unwrap();
    assert_eq!(observer.next().await.unwrap()["kv"]["value"], "1");
    gone.abort();
    etcd.ok("Lease.LeaseRevoke", json!({ "ID": 3 })).await;
    assert_eq!(
        expired.await.unwrap(),
        Err(json!({ "code": 2, "message": "mutex: session is expired" }))
    );
    until("the key of the caller that has gone is deleted", async || {
        etcd.all().await["count"] == "2"
    })
    .await;
    assert!(!last.is_finished());
    etcd.ok("Election.Resign", json!({ "leader": first["leader"] })).await;
    assert_eq!(last.await.unwrap().unwrap()["leader"]["key"], "e/4");
    assert_eq!(observer.next().await.unwrap()["kv"]["value"], "4");

    // The winner of an etcd election stays the leader if it campaigns again and cancels that call
    // at any moment.
    let held = async || etcd.all().await["kvs"][0]["create_revision"].clone();
    let created = held().await;
    for round in 0..200 {
        let again = etcd.call(
            "Election.Campaign",
            json!({ "name": "e", "lease": 4, "value": round.to_string() }),
        );
        // Spin, because timers have a resolution of a millisecond, which is longer than the call.
        let until = Instant::now() + Duration::from_micros(20 * round);
        let given_up = async {
            while Instant::now() < until {
                tokio::task::yield_now().await;
            }
        };
        select(pin!(again), pin!(given_up)).await;
        assert_eq!(held().await, created);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_are_announced_promoted_handed_the_lead_and_removed() {
    let mut fronts = Fronts::start(3, &[]).await;
    let leader = fronts.leader(0).await;
    let front = free_addr();
    let etcd = fronts.at[leader].clone();
    let next = (leader + 1) % 3;
    let target = fronts.at[next].all().await["header"]["member_id"].clone();
    assert_eq!(
        fronts.at[next].call("Maintenance.MoveLeader", json!({ "targetID": target })).await,
        error(9, "not leader")
    );
    assert_eq!(
        revision(&etcd.ok("Maintenance.MoveLeader", json!({ "targetID": target })).await),
        1
    );
    until("the other node leads", async || {
        etcd.ok("Maintenance.Status", json!({})).await["leader"] == target
    })
    .await;

    let joining =
        Server::joining(fronts.cluster.folder(), 4, &fronts.cluster.addrs()).with("--etcd", &front);
    let add = json!({ "peerURLs": [format!("http://{}", joining.addr())], "isLearner": true });
    let id = json!({ "ID": etcd.ok("Cluster.MemberAdd", add.clone()).await["member"]["ID"] });
    assert_eq!(etcd.call("Cluster.MemberAdd", add).await, error(9, "Peer URLs already exists"));
    let not_yet = error(9, "can only promote a learner member which is in sync with leader");
    assert_eq!(etcd.call("Cluster.MemberPromote", id.clone()).await, not_yet);
    fronts.cluster.add(joining).await;
    let fourth = Etcd::new(&front);
    healthy(&fourth).await;
    until("it has the announced number", async || {
        fourth.all().await["header"]["member_id"] == id["ID"]
    })
    .await;
    until("it is promoted", async || etcd.call("Cluster.MemberPromote", id.clone()).await.is_ok())
        .await;
    let mut watch = fourth.watch(json!({ "key": "a" })).await;
    fourth.put("a", "1").await;
    assert_eq!(watch.events(1).await[0]["kv"]["value"], "1");
    etcd.ok("Cluster.MemberRemove", id).await;
    let members = async || {
        etcd.ok("Cluster.MemberList", json!({})).await["members"].as_array().unwrap().len()
    };
    until("three are left", async || members().await == 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_namespace_raises_the_alarm_and_old_history_is_compacted_on_request() {
    let fronts = Fronts::start(1, &[("--etcd-compact-after", "200ms")]).await;
    let etcd = &fronts.at[0];
    let addrs = fronts.cluster.addrs();
    let old = etcd.put("a", "1").await;
    etcd.put("a", "2").await;
    let compacted = error(11, "mvcc: required revision has been compacted");
    until("it is compacted", async || {
        etcd.call("KV.Range", json!({ "key": "a", "revision": old })).await == compacted
    })
    .await;

    program::run_at(&addrs, &["namespace", "set", "etcd", "--bytes", "1MiB"]).await.expect_ok();
    let mut at = 0_u64;
    let full = error(8, "mvcc: database space exceeded");
    let mut put = async || {
        at += 1;
        let noise: String = (0..20_000).map(|_| char::from(rand::random::<u8>())).collect();
        etcd.call("KV.Put", json!({ "key": format!("k{at}"), "value": noise })).await
    };
    until("the quota is reached", async || put().await == full).await;
    assert_eq!(etcd.ok("Maintenance.Alarm", json!({})).await["alarms"][0]["alarm"], "NOSPACE");
    program::run_at(&addrs, &["namespace", "set", "etcd", "--bytes", "1KiB"]).await.expect_ok();
    assert_eq!(etcd.call("KV.Put", json!({ "key": "a", "value": "longer" })).await, full);
    etcd.put("k1", "shorter").await;
    assert_eq!(etcd.ok("KV.DeleteRange", json!({ "key": "a" })).await["deleted"], "1");
    program::run_at(&addrs, &["namespace", "set", "etcd", "--bytes", "unlimited"])
        .await
        .expect_ok();
    until("puts are taken again", async || put().await.is_ok()).await;
    assert_eq!(etcd.ok("Maintenance.Alarm", json!({})).await.get("alarms"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_namespace_judges_a_transaction_by_the_branches_that_it_takes() {
    let fronts = Fronts::start(1, &[]).await;
    let etcd = &fronts.at[0];
    let full = error(8, "mvcc: database space exceeded");
    let put = |key: &str, bytes: usize| {
        json!({
            "request_put": { "key": key, "value": "v".repeat(bytes) }
        })
    };
    let delete =
        |key: &str, end: &str| json!({ "request_delete_range": { "key": key, "range_end": end } });
    let if_absent = |key: &str, then: Value, otherwise: Value| {
        let compare = json!({ "target": "CREATE", "key": key, "create_revision": 0 });
        json!({ "compare": [compare], "success": [then], "failure": [otherwise] })
    };
    let nested = |inner: Value| json!({ "request_txn": inner });
    let small = (0..100).map(|at| put(&format!("small/{at:02}"), 10));
    etcd.ok(
        "KV.Txn",
        json!({
            "success": small.chain([put("ballast", 9000), put("large", 3000)]).collect::<Vec<_>>()
        }),
    )
    .await;
    program::run_at(&fronts.cluster.addrs(), &["namespace", "set", "etcd", "--bytes", "1KiB"])
        .await
        .expect_ok();
    let mut at = 0;
    let is_full = async || {
        at += 1;
        etcd.call("KV.Put", json!({ "key": format!("probe/{at}") })).await == full
    };
    until("the quota is reached", is_full).await;

    let read = json!({ "request_range": { "key": "large" } });
    let not_taken = if_absent("large", put("new", 1), read.clone());
    let taken = if_absent("new", put("new", 1), read);
    etcd.ok("KV.Txn", not_taken.clone()).await;
    etcd.ok("KV.Txn", if_absent("new", nested(not_taken.clone()), nested(taken.clone()))).await;
    assert_eq!(
        etcd.call(
            "KV.Txn",
            json!({
                "success": [nested(not_taken), nested(json!({ "success": [put("other", 1)] }))]
            })
        )
        .await,
        full
    );
    assert_eq!(etcd.call("KV.Txn", json!({ "success": [nested(taken)] })).await, full);

    // Quota that one nested transaction frees is available to the puts of another, but only if the
    // branch that frees it is taken, and only once.
    let frees_if_absent =
        |key: &str| nested(if_absent(key, delete("large", ""), delete("none", "")));
    assert_eq!(
        etcd.call("KV.Txn", json!({ "success": [put("new", 2000), frees_if_absent("large")] }))
            .await,
        full
    );
    assert_eq!(
        etcd.call(
            "KV.Txn",
            json!({ "success": [put("new", 4000), frees_if_absent("new"), delete("large", "")] })
        )
        .await,
        full
    );
    etcd.ok("KV.Txn", json!({ "success": [put("new", 2000), frees_if_absent("new")] })).await;

    assert_eq!(
        etcd.call(
            "KV.Txn",
            json!({ "success": [delete("small/", "small/50"), put("summary", 3000)] })
        )
        .await,
        full
    );
    etcd.ok("KV.Txn", json!({ "success": [delete("small/", "small0"), put("summary", 3000)] }))
        .await;
}

/// Tests three unusual HTTP/2 `:authority` values. `etcdctl endpoint status --cluster` sends one
/// like the first, the Go client 3.5.0 like the second, and gRPC's C core like the third.
#[tokio::test(flavor = "multi_thread")]
async fn a_call_is_answered_whatever_its_authority_is() {
    let fronts = Fronts::start(1, &[]).await;
    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream], payload].concat()
    };
    let plain = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();

    // `https://www.example.com` in HPACK's Huffman code, from RFC 7541.
    let coded =
        b"\x91\x9d\x29\xad\x17\x18\x63\xc7\x8f\x0b\x97\xc8\xe9\xae\x82\xae\x43\xd3".to_vec();
    for authority in
        [coded, plain("#initially=[127.0.0.1:2379]"), plain("10.0.0.1:2379,10.0.0.2:2379")]
    {
        let get = [&[0x82, 0x86, 0x04][..], &plain("/version")].concat();
        // The second request refers to the entry that the first added to HPACK's dynamic table.
        let first = [&get[..], &[0x41], &authority].concat();
        let second = [&get[..], &[0xbe]].concat();
        let sent = [
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
            frame(4, 0, 0, &[]),
            frame(1, 5, 1, &first),
            frame(1, 5, 3, &second),
        ];

        let mut connection = TcpStream::connect(&fronts.at[0].addr).await.unwrap();
        let mut got = Vec::new();
        connection.write_all(&sent.concat()).await.unwrap();
        until("both are answered", async || {
            connection.read_buf(&mut got).await.unwrap();
            String::from_utf8_lossy(&got).matches("etcdserver").count() == 2
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_port_is_not_ready_while_an_empty_node_receives_its_replicas() {
    let mut fronts = Fronts::start(3, &[("--snapshot-rate", "1MiB")]).await;
    let readiness = async |etcd: &Etcd| get(&etcd.addr, "/readyz").await.unwrap().0;
    until("it is ready", async || readiness(&fronts.at[2]).await == 200).await;
    // At the snapshot rate of 1 MiB/s, these values take 20 s to transfer.
    let client = fronts.cluster.client().await.with_timeout(DEADLINE);
    for key in 0..20 {
        client.put(key.to_string(), vec![0; 1 << 20]).await.unwrap();
    }
    fronts.cluster.node(3).stop().await;
    std::fs::remove_dir_all(fronts.cluster.node(3).data()).unwrap();
    fronts.cluster.node(3).start();
    healthy(&fronts.at[2]).await;
    assert_eq!(readiness(&fronts.at[2]).await, 503);
}
