//! A server stays within its memory budget under large calls.

use std::time::Duration;

use futures::future::join_all;
use kontiki_tests::processes::DEADLINE;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::wire::{Etcd, number, to_wire};
use super::{Fronts, until};

/// Sends a gateway request with a content length of `bytes`, followed by `body`, which may be
/// incomplete.
async fn post(addr: &str, path: &str, bytes: usize, body: &str) -> TcpStream {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    let request = format!(
        "POST /v3/{path} HTTP/1.1\r\n\
         Host: x\r\nConnection: close\r\n\
         Content-Length: {bytes}\r\n\
         \r\n\
         {body}"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    stream
}

async fn response(mut stream: TcpStream) -> String {
    let mut response = String::new();
    timeout(DEADLINE, stream.read_to_string(&mut response)).await.unwrap().unwrap();
    response
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn many_large_lists_at_once_are_all_answered_within_the_budget() {
    use kontiki_etcd::pb::etcdserverpb::{RangeRequest, RangeResponse};

    let mut fronts = Fronts::start(1, &[("--memory", "256MiB")]).await;
    assert!(
        fronts.cluster.node(1).log_text().contains("the memory budget is 256 MiB, set by --memory")
    );
    for at in 0..8 {
        fronts.at[0].put(&format!("k{at}"), &"v".repeat(1 << 20)).await;
    }
    let list = async |etcd: Etcd| {
        let mut grpc = tonic::client::Grpc::new(etcd.channel).max_decoding_message_size(usize::MAX);
        grpc.ready().await.unwrap();
        let request = tonic::Request::new(RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            ..Default::default()
        });
        let codec = tonic_prost::ProstCodec::<RangeRequest, RangeResponse>::default();
        grpc.unary(request, "/etcdserverpb.KV/Range".parse().unwrap(), codec)
            .await
            .unwrap()
            .into_inner()
            .kvs
            .len()
    };
    assert_eq!(join_all((0..60).map(|_| list(Etcd::new(&fronts.at[0].addr)))).await, [8; 60]);

    let status =
        std::fs::read_to_string(format!("/proc/{}/status", fronts.cluster.node(1).pid().unwrap()))
            .unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    let peak_mib = peak.trim().trim_end_matches(" kB").parse::<usize>().unwrap() / 1024;
    assert!(peak_mib <= 256, "the peak of resident memory is {peak_mib} MiB");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_whose_ranges_exceed_half_of_the_budget_is_rejected_and_succeeds_in_parts() {
    let fronts = Fronts::start(1, &[("--memory", "128MiB")]).await;
    let etcd = &fronts.at[0];

    // Use long keys, so that few requests reach the limit of 64 MiB (half of the memory budget).
    for first in (0..2000).step_by(100) {
        let put = |at| {
            json!({
                "request_put": { "key": format!("k{at:04}{}", "-".repeat(10_000)), "value": "v" }
            })
        };
        etcd.ok("KV.Txn", json!({ "success": (first..first + 100).map(put).collect::<Vec<_>>() }))
            .await;
    }

    let all = json!({ "key": "k", "range_end": "l" });
    let put = json!({ "request_put": { "key": "other", "value": "v" } });
    let delete_if_version = |version: &str| {
        let compare = json!({ "key": "absent", "target": "VERSION", "version": version });
        json!({
            "compare": [compare],
            "success": [{ "request_txn": { "success": [{ "request_delete_range": all }] } }],
        })
    };

    for (method, request) in [
        ("KV.DeleteRange", all.clone()),
        ("KV.Txn", delete_if_version("0")),
        ("KV.Txn", json!({ "success": [put, { "request_range": all }] })),
    ] {
        let error = etcd.call(method, request).await.unwrap_err();
        let message = error["message"].as_str().unwrap();
        assert!(
            error["code"] == 3
                && message.contains("64 MiB")
                && message.contains("divide the range"),
            "{error}"
        );
    }

    etcd.ok("KV.Txn", delete_if_version("1")).await;
    let first = json!({ "request_range": { "key": "k", "range_end": "l", "limit": "1" } });
    etcd.ok("KV.Txn", json!({ "success": [put, first] })).await;

    for (key, range_end) in [("k0", "k1"), ("k1", "k2")] {
        assert_eq!(
            number(
                &etcd
                    .ok(
                        "KV.DeleteRange",
                        json!({
                            "key": key,
                            "range_end": range_end,
                        })
                    )
                    .await["deleted"]
            ),
            1000
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_and_the_gateway_share_the_room_for_requests() {
    let fronts = Fronts::start(1, &[("--memory", "128MiB")]).await;
    let etcd = &fronts.at[0];
    let put = json!({ "key": "k", "value": "v".repeat(300 << 10) });
    let text = to_wire("KV.Put", put.clone()).to_string();
    let by_gateway = async || response(post(&etcd.addr, "kv/put", text.len(), &text).await).await;
    // Two incomplete requests reserve all but 192 KiB of the 8 MiB that requests may use, and keep
    // the reservation for two seconds.
    let stall =
        async || join_all([0; 2].map(|_| post(&etcd.addr, "kv/put", 4000 << 10, "{"))).await;

    let mut stalled = Vec::new();
    until("the gateway refuses", async || {
        stalled = stall().await;
        let response = by_gateway().await;
        response.starts_with("HTTP/1.1 429") && response.contains("etcdserver: too many requests")
    })
    .await;
    until("gRPC refuses", async || {
        stalled = stall().await;
        etcd.call("KV.Put", put.clone())
            .await
            .is_err_and(|error| error["message"] == "etcdserver: too many requests")
    })
    .await;
    etcd.put("small", "passes").await;
    until("a put takes the room of the stalled requests", async || {
        etcd.call("KV.Put", put.clone()).await.is_ok()
    })
    .await;
    assert!(by_gateway().await.starts_with("HTTP/1.1 200"));

    let range = to_wire("KV.Range", json!({ "key": "k", "range_end": "l" })).to_string();
    let listed = response(post(&etcd.addr, "kv/range", range.len(), &range).await).await;
    let (head, body) = listed.split_once("\r\n\r\n").unwrap();
    assert!(head.contains(&format!("Content-Length: {}", body.len())), "{head}");
    assert!(
        body.contains(to_wire("KV.Put", put)["value"].as_str().unwrap()),
        "a large response arrives whole"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn huge_lists_are_rejected_and_wide_nested_transactions_are_served() {
    let fronts = Fronts::start(1, &[("--memory", "128MiB")]).await;
    let etcd = &fronts.at[0];
    let nested = |count: usize, op: Value| json!({ "request_txn": { "failure": vec![op; count] } });
    // There are 27,000 operations in total, but the three nested lists along any one path hold
    // only 90.
    let wide = json!({
        "failure": vec![nested(30, nested(30, json!({ "request_range": { "key": "k" } }))); 30]
    });
    etcd.ok("KV.Txn", wide).await;

    // If the request were decoded, its first operation would be rejected as empty, with a different
    // error.
    let huge = json!({ "failure": vec![nested(40, nested(40, json!({}))); 40] });
    assert_eq!(
        etcd.call("KV.Txn", huge).await.unwrap_err()["message"],
        "etcdserver: too many operations in txn request"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn large_requests_of_grpc_streams_and_gateway_streams_are_counted() {
    let fronts = Fronts::start(1, &[("--memory", "128MiB")]).await;
    let etcd = &fronts.at[0];
    let key = "k".repeat(1200 << 10);
    let mut first =
        etcd.open("Watch.Watch", Some(json!({ "create_request": { "key": key } }))).await.unwrap();
    first.next().await.unwrap();

    // The first stream holds more than half of the 2 MiB that streams may use. The server closes
    // that stream once it has been idle for two seconds and a stream on another connection needs
    // the memory.
    let text = format!(r#"{{"unknown":"{key}"#);
    let pressing = async {
        loop {
            let mut stream = post(&etcd.addr, "watch", 2 * text.len(), "").await;
            // The server may close the connection before it has read everything.
            let _ = stream.write_all(text.as_bytes()).await;
            let _ = timeout(Duration::from_secs(1), stream.read(&mut [0; 1])).await;
        }
    };
    let ended = tokio::select! {
        ended = first.next() => ended.unwrap_err(),
        () = pressing => unreachable!("it never ends"),
    };
    assert_eq!(
        (&ended["code"], &ended["message"]),
        (&json!(14), &json!("etcdserver: too many requests"))
    );
}
