//! Sends generated requests to the JSON gateway, and compares the responses with those that
//! `tests/external/record_etcd_gateway.py` has recorded from a real etcd.

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use kontiki_tests::processes::DEADLINE;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::Fronts;
use super::golden::{lines, loosen};

type Socket = TokioIo<Upgraded>;

fn text<'a>(case: &'a Value, field: &str) -> &'a str {
    case[field].as_str().unwrap()
}

/// Sends a request in the form of the recording, where each character of the body stands for one
/// byte.
async fn send(addr: &str, case: &Value) -> http::Response<Incoming> {
    let io = TokioIo::new(TcpStream::connect(addr).await.unwrap());
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake::<_, Full<Bytes>>(io).await.unwrap();
    tokio::spawn(connection.with_upgrades());
    let mut request = http::Request::builder().method(text(case, "method")).uri(text(case, "path"));
    if case["headers"].get("host").is_none() {
        request = request.header("host", addr);
    }
    for (name, value) in case["headers"].as_object().into_iter().flatten() {
        request = request.header(name.as_str(), value.as_str().unwrap());
    }
    let body: Vec<u8> = text(case, "body").chars().map(|char| char as u8).collect();
    sender.send_request(request.body(Full::new(Bytes::from(body))).unwrap()).await.unwrap()
}

/// Sends a short message over a WebSocket. The mask is zero.
async fn say(socket: &mut Socket, kind: &str, message: &str) {
    let frames: Vec<(u8, &str)> = match kind {
        "text" => vec![(0x81, message)],
        "binary" => vec![(0x82, message)],
        "ping" => vec![(0x89, message)],
        "split" => vec![(0x01, &message[..5]), (0x80, &message[5..])],
        _ => Vec::new(),
    };
    for (first, part) in frames {
        socket
            .write_all(
                &[&[first, 0x80 | part.len() as u8, 0, 0, 0, 0][..], part.as_bytes()].concat(),
            )
            .await
            .unwrap();
    }
}

/// Returns the next message of a WebSocket, or `closed`.
async fn hear(socket: &mut Socket) -> String {
    if socket.read_u8().await.unwrap() == 0x88 {
        return "closed".to_owned();
    }
    let length = match socket.read_u8().await.unwrap() {
        126 => usize::from(socket.read_u16().await.unwrap()),
        127 => socket.read_u64().await.unwrap() as usize,
        length => usize::from(length),
    };
    let mut message = vec![0; length];
    socket.read_exact(&mut message).await.unwrap();
    String::from_utf8(message).unwrap()
}

async fn open(addr: &str, path: &str) -> Socket {
    let headers = json!({
        "Connection": "Upgrade",
        "Upgrade": "websocket",
        "Sec-WebSocket-Version": "13",
        "Sec-WebSocket-Key": "AAAA",
    });
    let response =
        send(addr, &json!({ "method": "GET", "path": path, "headers": headers, "body": "" })).await;
    TokioIo::new(hyper::upgrade::on(response).await.unwrap())
}

/// Returns the lines of a response or, for a WebSocket, the messages that arrive in reply to the
/// recorded steps.
async fn read(response: http::Response<Incoming>, case: &Value) -> Vec<String> {
    if response.status().as_u16() != 101 {
        let count = case["lines"].as_u64().map_or(usize::MAX, |count| count as usize);
        return lines(response.into_body(), count).await;
    }
    let mut socket = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
    let mut heard = Vec::new();
    for step in case["steps"].as_array().unwrap() {
        say(&mut socket, step[0].as_str().unwrap(), step[1].as_str().unwrap()).await;
        for _ in 0..step[2].as_u64().unwrap() {
            heard.push(hear(&mut socket).await);
        }
    }
    heard
}

/// Parses a line, and leaves out what differs between servers and between the two generations of
/// etcd's gateway.
fn essence(line: &str) -> Value {
    let mut value = serde_json::from_str(line).unwrap_or_else(|_| Value::from(line));
    loosen(&mut value, &[]);
    match value["message"].as_str() {
        Some(message) if message.starts_with("etcdserver: ") => {
            json!({ "code": value["code"], "message": message })
        }
        Some(message) => Value::from(message),
        None => value.clone(),
    }
}

/// Returns the expected status for the few requests that Kontiki answers differently from etcd, as
/// listed in `docs/etcd/differences.md`.
fn own_status(case: &Value) -> Option<u16> {
    let body = text(case, "body");
    match case["status"].as_u64().unwrap() {
        400 if body.contains(r#""limit":"+1""#) || body.contains(r#""limit":"01""#) => Some(200),
        200 if body.contains(r#""target":9"#) => Some(400),
        501 if text(case, "method") == "POST" => Some(200),
        // The older generation of etcd's gateway answers a wrong HTTP method with 501.
        501 => Some(405),
        _ => None,
    }
}

async fn replay(addr: &str, case: &Value) {
    let response = send(addr, case).await;
    let status = response.status().as_u16();
    let headers = response.headers().clone();
    let got: Vec<_> = read(response, case).await.iter().map(|line| essence(line)).collect();
    if let Some(own) = own_status(case) {
        return assert_eq!(status, own, "{case}\n{got:?}");
    }
    assert_eq!(json!(status), case["status"], "{case}\n{got:?}");
    let expected: Vec<_> = case["response"]
        .as_array()
        .unwrap()
        .iter()
        .map(|line| essence(line.as_str().unwrap()))
        .collect();
    // If the gateway itself rejects a request, its message may differ from etcd's, but the request
    // must not have reached the store.
    if status >= 400 && expected[0].is_string() {
        return assert!(got[0].is_string(), "{case}\n{got:?}");
    }
    assert_eq!(got, expected, "{case}");
    for (name, value) in case["response_headers"].as_object().unwrap() {
        assert_eq!(
            headers.get(name.as_str()).map(|found| found.to_str().unwrap()),
            value.as_str(),
            "{name}: {case}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_requests_are_answered_as_by_etcd() {
    let fronts = Fronts::start(1, &[("--etcd-cors", "*")]).await;
    let mut count = 0;
    for line in include_str!("golden/gateway.jsonl").lines().filter(|line| line.starts_with('{')) {
        let case: Value = serde_json::from_str(line).unwrap();
        timeout(DEADLINE, replay(&fronts.at[0].addr, &case))
            .await
            .unwrap_or_else(|_| panic!("no complete response: {line}"));
        count += 1;
    }
    assert_eq!(count, 496);
}

#[tokio::test(flavor = "multi_thread")]
async fn by_default_no_web_page_may_call_even_under_its_own_host_name() {
    let fronts = Fronts::start(1, &[]).await;
    let http = fronts.cluster.nodes()[0].http_addr();
    let etcd = &fronts.at[0].addr;
    let status = async |addr: &str, method: &str, path: &str, headers: Value| {
        let case = json!({
            "method": method,
            "path": path,
            "headers": headers,
            "body": r#"{"key":"YQ=="}"#,
        });
        send(addr, &case).await.status().as_u16()
    };
    for origin in ["https://page.example", "http://page.example", "null"] {
        let simple =
            json!({"origin": origin, "host": "page.example", "content-type": "text/plain"});
        assert_eq!(status(etcd, "POST", "/v3/kv/put", simple).await, 403);
        let socket = json!({"origin": origin, "connection": "upgrade", "upgrade": "websocket"});
        assert_eq!(status(etcd, "GET", "/v3/watch", socket).await, 403);
    }
    for (origin, expected) in
        [(format!("http://{etcd}"), 200), ("http://127.0.0.1:1".to_owned(), 403)]
    {
        assert_eq!(
            status(etcd, "POST", "/v3/kv/put", json!({"origin": origin})).await,
            expected,
            "{origin}"
        );
    }
    for addr in [etcd.as_str(), http] {
        assert_eq!(
            status(
                addr,
                "GET",
                "/metrics",
                json!({"host": "page.example", "accept-language": "en"})
            )
            .await,
            403
        );
        assert_eq!(
            status(addr, "GET", "/metrics", json!({"host": "localhost", "accept-language": "en"}))
                .await,
            200
        );
        assert_eq!(status(addr, "GET", "/metrics", json!({"host": "node.example"})).await, 200);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_pages_of_listed_origins_may_call() {
    let fronts =
        Fronts::start(1, &[("--etcd-cors", "https://a.example/, HTTP://B.example:8080")]).await;
    let status = async |method: &str, headers: Value| {
        let case = json!({
            "method": method,
            "path": "/v3/kv/range",
            "headers": headers,
            "body": r#"{"key":"YQ=="}"#,
        });
        send(&fronts.at[0].addr, &case).await.status().as_u16()
    };
    assert_eq!(status("POST", json!({})).await, 200);
    for (origin, expected) in
        [("https://a.example", 200), ("http://b.example:8080", 200), ("http://a.example", 403)]
    {
        assert_eq!(status("POST", json!({"origin": origin})).await, expected, "{origin}");
        assert_eq!(status("OPTIONS", json!({"origin": origin})).await, expected, "{origin}");
    }
    assert_eq!(
        status("GET", json!({"origin": "null", "connection": "upgrade", "upgrade": "websocket"}))
            .await,
        403
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_websocket_delivers_large_responses_whole_and_reports_that_its_node_stops() {
    let mut fronts = Fronts::start(1, &[("--memory", "128MiB")]).await;
    let etcd = fronts.at[0].clone();
    let next = async |socket: &mut Socket| {
        serde_json::from_str::<Value>(
            &timeout(DEADLINE, hear(socket)).await.expect("a message comes"),
        )
        .unwrap()
    };
    let mut watch = open(&etcd.addr, "/v3/watch").await;
    let mut range = open(&etcd.addr, "/v3/kv/range").await;
    say(&mut watch, "text", r#"{"create_request":{"key":"YQ=="}}"#).await;
    assert_eq!(next(&mut watch).await["result"]["created"], true);
    etcd.put("a", &"v".repeat(300_000)).await;
    assert_eq!(
        next(&mut watch).await["result"]["events"][0]["kv"]["value"].as_str().map(str::len),
        Some(400_000)
    );
    say(&mut range, "text", r#"{"key":"YQ=="}"#).await;
    assert_eq!(next(&mut range).await["kvs"][0]["value"].as_str().map(str::len), Some(400_000));

    let (_, last) = tokio::join!(fronts.cluster.node(1).stop(), next(&mut watch));
    let message = "etcdserver: server stopped";
    let reason = "Service Unavailable";
    let error = json!({
        "grpc_code": 14,
        "http_code": 503,
        "http_status": reason,
        "code": 14,
        "message": message,
    });
    assert_eq!(last["error"], error);
}
