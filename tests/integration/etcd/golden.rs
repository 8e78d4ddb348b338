//! Replays calls and responses recorded from etcd 3.5.1 on an empty store (`golden/`).
//! `newer.jsonl` holds behaviour that later versions fixed. `auth.jsonl` is from etcd 3.5.16, and
//! `tests/external/record_etcd_auth.py` records it again.

use std::collections::BTreeMap;

use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper_util::rt::TokioIo;
use kontiki::Secret;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::Fronts;
use super::wire::{Etcd, from_wire, to_wire};

/// The fields of `Maintenance` that differ between any two servers.
const LOOSE: [&str; 8] = [
    "raftIndex",
    "raftTerm",
    "raftAppliedIndex",
    "dbSize",
    "dbSizeInUse",
    "leader",
    "version",
    "hash",
];

/// Removes the fields that identify the server, and replaces the `loose` fields with `~`.
pub(super) fn loosen(value: &mut Value, loose: &[&str]) {
    if let Value::Object(fields) = value {
        fields.retain(|name, _| !["cluster_id", "member_id", "raft_term"].contains(&name.as_str()));
        fields
            .iter_mut()
            .filter(|(name, _)| loose.contains(&name.as_str()))
            .for_each(|(_, field)| *field = "~".into());
        fields.values_mut().for_each(|field| loosen(field, loose));
    }
    value.as_array_mut().into_iter().flatten().for_each(|item| loosen(item, loose));
}

async fn request(addr: &str, method: &str, path: &str, body: String) -> http::Response<Incoming> {
    request_as(None, addr, method, path, body).await
}

async fn request_as(
    token: Option<&str>,
    addr: &str,
    method: &str,
    path: &str,
    body: String,
) -> http::Response<Incoming> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(
        TcpStream::connect(addr).await.unwrap(),
    ))
    .await
    .unwrap();
    tokio::spawn(connection);
    let mut request = http::Request::builder().method(method).uri(path).header("host", addr);
    if let Some(token) = token {
        request = request.header("authorization", token);
    }
    sender.send_request(request.body(Full::new(Bytes::from(body))).unwrap()).await.unwrap()
}

/// Reads the first `count` lines of a response body, which may be an endless stream.
pub(super) async fn lines(mut body: Incoming, count: usize) -> Vec<String> {
    let mut text = Vec::new();
    while text.iter().filter(|byte| **byte == b'\n').count() < count
        && let Some(frame) = body.frame().await
    {
        text.extend(frame.unwrap().into_data().unwrap_or_default());
    }
    String::from_utf8(text).unwrap().lines().map(str::to_owned).collect()
}

async fn by_gateway(etcd: &Etcd, name: &str, asked: Value) -> Result<Value, Value> {
    let path = match name {
        "KV.Compact" => "kv/compaction".to_owned(),
        "Maintenance.MoveLeader" => "maintenance/transfer-leadership".to_owned(),
        "Watch.Watch" => "watch".to_owned(),
        "Auth.UserChangePassword" => "auth/user/changepw".to_owned(),
        _ if name.starts_with("Auth.") && name != "Auth.Authenticate" => {
            let short = name
                .replace("GrantRole", "Grant")
                .replace("RevokeRole", "Revoke")
                .replace("Permission", "");
            short
                .replace(".Auth", "/")
                .replace(".User", "/user/")
                .replace(".Role", "/role/")
                .to_lowercase()
        }
        _ => name
            .replace(".Lease", ".")
            .replace(".Member", ".member.")
            .replace('.', "/")
            .to_lowercase(),
    };
    let response = request_as(
        etcd.token.as_deref(),
        &etcd.addr,
        "POST",
        &format!("/v3/{path}"),
        to_wire(name, asked).to_string(),
    )
    .await;
    let is_ok = response.status().is_success();
    let answer: Value = serde_json::from_str(&lines(response.into_body(), 1).await[0]).unwrap();
    if is_ok {
        Ok(from_wire(name, answer.get("result").unwrap_or(&answer).clone()))
    } else {
        Err(json!({ "code": answer["code"], "message": answer["message"] }))
    }
}

/// Replays a recording, and returns how many responses were compared. An unexpected extra response
/// on a stream is detected when the recording next reads from that stream.
async fn replay(etcd: &Etcd, file: &str, is_gateway: bool, skipped: &[&str]) -> usize {
    let mut streams = BTreeMap::new();
    let mut tokens = BTreeMap::<String, String>::new();
    let mut count = 0;
    for line in file.lines().filter(|line| line.starts_with('{')) {
        let case: Value = serde_json::from_str(line).unwrap();
        let name = case["do"].as_str().unwrap();
        let on = case["on"].to_string();
        let asked = case.get("req").cloned().unwrap_or(json!({}));
        let token = case["as"]
            .as_str()
            .map(|name| tokens.get(name).map_or(name, String::as_str).to_owned());
        let etcd = &Etcd { token, ..etcd.clone() };
        let (field, mut got) = match name {
            "watch.open" => (
                "",
                json!(streams.insert(on, etcd.open("Watch.Watch", None).await.unwrap()).is_none()),
            ),
            "watch.send" => ("", json!(streams[&on].send(asked))),
            "watch.recv" => {
                let mut replies = Vec::new();
                for _ in case["replies"].as_array().unwrap() {
                    replies.push(streams.get_mut(&on).unwrap().next().await.unwrap());
                }
                ("replies", replies.into())
            }
            // No sleep is needed, because the recording's next step waits for the expected event.
            "sleep" => continue,
            _ if skipped.contains(&name) => continue,
            _ => {
                let answer = if is_gateway {
                    by_gateway(etcd, name, asked).await
                } else {
                    etcd.call(name, asked).await
                };
                answer.map_or_else(|error| ("error", error), |reply| ("reply", reply))
            }
        };

        let mut loose: Vec<_> =
            case["loose"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        loose.extend(LOOSE.into_iter().filter(|_| name.starts_with("Maintenance")));
        if let Some((name, token)) = case["keep"].as_str().zip(got["token"].as_str()) {
            tokens.insert(name.to_owned(), token.to_owned());
        }

        loose.push("token");
        loosen(&mut got, &loose);
        assert!(field.is_empty() || case[field] == got, "{line}\n{field}: {got}");
        count += usize::from(!field.is_empty());
    }
    count
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_answers_as_etcd_over_grpc_and_over_the_gateway() {
    let of = async |file, is_gateway| {
        replay(&Fronts::start(1, &[]).await.at[0], file, is_gateway, &[]).await
    };
    let api = include_str!("golden/api.jsonl");
    let newer = include_str!("golden/newer.jsonl");
    assert_eq!(tokio::join!(of(api, false), of(api, true), of(newer, false)), (195, 195, 10));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_answers_alike() {
    let fronts = Fronts::start(3, &[]).await;
    let follower = &fronts.at[(fronts.leader(0).await + 1) % 3];
    let of_one_node = ["Cluster.MemberList", "Maintenance.MoveLeader"];
    assert_eq!(replay(follower, include_str!("golden/api.jsonl"), false, &of_one_node).await, 193);
}

#[tokio::test(flavor = "multi_thread")]
async fn users_roles_and_tokens_are_those_of_etcd_over_grpc_and_over_the_gateway() {
    let of = async |is_gateway| {
        replay(
            &Fronts::start(1, &[]).await.at[0],
            include_str!("golden/auth.jsonl"),
            is_gateway,
            &[],
        )
        .await
    };
    assert_eq!(tokio::join!(of(false), of(true)), (162, 162));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_authenticates_alike() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), Secret::generate().unwrap().expose()).unwrap();
    let secret: &'static str = file.path().to_string_lossy().into_owned().leak();
    let fronts = Fronts::start(3, &[("--secret-file", secret), ("--insecure", "true")]).await;
    let status = fronts.at[0].ok("Maintenance.Status", json!({})).await;
    let follower = &fronts.at[usize::from(status["leader"] == status["header"]["member_id"])];
    assert_eq!(replay(follower, include_str!("golden/auth.jsonl"), false, &[]).await, 162);
}

#[tokio::test(flavor = "multi_thread")]
async fn http_has_the_status_the_headers_and_the_bodies_of_etcd() {
    let fronts = Fronts::start(1, &[("--etcd-version", "3.5.1")]).await;
    let loose = [&LOOSE[..], &["ID", "name", "peerURLs", "clientURLs"]].concat();
    let loosened = |line: &str| {
        let mut value = serde_json::from_str(line).unwrap_or_else(|_| Value::from(line));
        loosen(&mut value, if line.contains("members") { &loose } else { &LOOSE });
        value
    };
    for case in include_str!("golden/http.txt").split("\n> ").skip(1) {
        let mut told = case.trim().lines();
        let asked = told.next().unwrap().splitn(3, ' ').collect::<Vec<_>>();
        let status = told.next().unwrap();
        let response = request(&fronts.at[0].addr, asked[0], asked[1], asked[2].to_owned()).await;
        assert_eq!(format!("HTTP/1.1 {}", response.status()), status, "{case}");
        let (headers, body): (Vec<_>, Vec<_>) =
            told.partition(|line| !line.starts_with('{') && line.contains(": "));
        for (name, value) in headers.iter().filter_map(|header| header.split_once(": ")) {
            assert_eq!(response.headers()[name], value, "{case}");
        }
        let got: Vec<_> = lines(response.into_body(), body.len())
            .await
            .iter()
            .map(|line| loosened(line))
            .collect();
        assert_eq!(got, body.into_iter().map(loosened).collect::<Vec<_>>(), "{case}");
    }
}
