//! Tests who may take a snapshot through the etcd front end, and which pages may open a WebSocket
//! with the caller's certificate.

use kontiki::Node;
use kontiki::access::Right;
use kontiki_backup::Restore;
use kontiki_client::Dial as _;
use kontiki_client::dial::TcpDial;
use kontiki_etcd::pb::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use kontiki_tests::processes::DEADLINE;
use kontiki_tls::Credentials;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::client::Grpc;
use tonic::{Code, Request};
use tonic_prost::ProstCodec;

use super::{Closed, channel_to, with_token};

async fn snapshot(addr: &str, credentials: &Credentials) -> Result<Vec<u8>, Code> {
    let mut grpc = Grpc::new(channel_to(addr, credentials));
    let path = "/etcdserverpb.Maintenance/Snapshot".parse().unwrap();
    grpc.ready().await.unwrap();
    let codec = ProstCodec::<SnapshotRequest, SnapshotResponse>::default();
    let mut file = Vec::new();
    let responses = grpc.server_streaming(Request::new(SnapshotRequest {}), path, codec).await;
    let mut responses = responses.map_err(|status| status.code())?.into_inner();
    while let Some(response) = responses.message().await.map_err(|status| status.code())? {
        file.extend_from_slice(&response.blob);
    }
    Ok(file)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_needs_all_keys_and_holds_the_users_only_for_an_administrator() {
    let cluster = Closed::start(1, |node| {
        node.etcd("127.0.0.1:0").etcd_snapshots(kontiki_backup::etcd_snapshot)
    })
    .await;
    let id =
        cluster.root.with_timeout(DEADLINE).pin_namespace("etcd").await.unwrap().namespace_id();
    let addr = cluster.nodes[0].etcd_addr().unwrap();
    let folder = tempfile::tempdir().unwrap();
    let partial =
        with_token(&cluster.user("partial", &[Right::Read.on_prefix("b/").within(id)]).await);
    assert_eq!(snapshot(addr, &partial).await, Err(Code::PermissionDenied));

    let reader = with_token(&cluster.user("reader", &[Right::Read.everywhere().within(id)]).await);
    let root = Credentials { secret: Some(cluster.secret.clone()), ..Credentials::default() };
    for (name, credentials, has_users) in [("reader", &reader, false), ("root", &root, true)] {
        let file = folder.path().join(format!("{name}.db"));
        let data = folder.path().join(name);
        std::fs::write(&file, snapshot(addr, credentials).await.unwrap()).unwrap();
        assert!(Restore::new(&file).into_directory(&data).run().await.unwrap().is_closed);
        let node = Node::builder(&data).secret(cluster.secret.expose()).start().await.unwrap();
        let users = node.client().with_timeout(DEADLINE).users().await.unwrap().users;
        assert_eq!(users.contains_key("partial"), has_users, "{name}");
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_of_another_origin_gets_no_websocket_with_the_callers_certificate() {
    let cluster = Closed::start(1, |node| node.etcd("127.0.0.1:0")).await;
    let addr = cluster.nodes[0].etcd_addr().unwrap();
    let credentials = with_token(&cluster.user("app", &[]).await);
    let guard = TcpDial.guard(credentials).unwrap();
    for (origin, expected) in [(addr, "HTTP/1.1 101"), ("elsewhere.example", "HTTP/1.1 403")] {
        let mut io =
            guard.connect(TcpDial.dial(addr.to_owned()).await.unwrap(), addr).await.unwrap();
        let upgrade = "Connection: Upgrade\r\n\
                       Upgrade: websocket\r\n\
                       Sec-WebSocket-Version: 13\r\n\
                       Sec-WebSocket-Key: AAAA";
        let request = format!(
            "GET /v3/watch HTTP/1.1\r\n\
             Host: {addr}\r\n\
             Origin: https://{origin}\r\n\
             {upgrade}\r\n\
             \r\n"
        );
        io.write_all(request.as_bytes()).await.unwrap();
        io.flush().await.unwrap();
        let mut status = [0; 12];
        io.read_exact(&mut status).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&status), expected);
    }
}
