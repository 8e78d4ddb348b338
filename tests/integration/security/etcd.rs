//! Tests the etcd front end of an authenticated cluster. Its callers are the cluster's users, with
//! their rights in the namespace.

use futures::{StreamExt as _, stream};
use kontiki::access::Right;
use kontiki::admin::KeyRange;
use kontiki::error::CallError;
use kontiki_client::rpc::pinned::{Call, Freshness, Op, Query, Range};
use kontiki_etcd::pb::etcdserverpb::watch_request::RequestUnion;
use kontiki_etcd::pb::etcdserverpb::{self as pb, request_op};
use kontiki_tests::processes::DEADLINE;
use kontiki_tls::Credentials;
use prost::Message;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Code, Request};
use tonic_prost::ProstCodec;

use super::{Closed, channel_to, with_token};

/// Makes a call, and returns `.` if it was served, `P` for permission denied, or `U` for no user or
/// no connection.
async fn call(channel: &Channel, method: &str, request: impl Message + 'static) -> char {
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await.unwrap();
    match grpc
        .unary(
            Request::new(request),
            format!("/etcdserverpb.{method}").parse().unwrap(),
            ProstCodec::<_, ()>::default(),
        )
        .await
    {
        Ok(_) => '.',
        Err(status)
            if status.message() == "etcdserver: permission denied"
                && status.code() == Code::PermissionDenied =>
        {
            'P'
        }
        Err(status)
            if status.message() == "etcdserver: user name is empty"
                || std::error::Error::source(&status).is_some() =>
        {
            'U'
        }
        Err(status) => panic!("{method}: {status}"),
    }
}

fn put(key: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), ..Default::default() }
}

fn range(key: &'static str, end: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), range_end: end.into(), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn callers_have_their_rights_at_every_node() {
    let cluster = Closed::start(3, |node| node.etcd("127.0.0.1:0")).await;
    let id =
        cluster.root.with_timeout(DEADLINE).pin_namespace("etcd").await.unwrap().namespace_id();
    let on = |right: Right| right.on_prefix("b/").within(id);
    let callers = [
        (Credentials::default(), "UUUUUUUUUU"),
        (
            with_token(
                &cluster
                    .user("foreign", &[Right::Read.on_prefix("b/"), Right::Write.on_prefix("b/")])
                    .await,
            ),
            "PPPPPPPPPP",
        ),
        (with_token(&cluster.user("reader", &[on(Right::Read)]).await), ".PPPPPPPPP"),
        (with_token(&cluster.user("writer", &[on(Right::Write)]).await), "PP.PPPP.PP"),
        (
            with_token(&cluster.user("both", &[on(Right::Read), on(Right::Write)]).await),
            ".P.P.PP.PP",
        ),
        (
            Credentials { secret: Some(cluster.secret.clone()), ..Credentials::default() },
            "..........",
        ),
    ];
    let failure = vec![pb::RequestOp { request: Some(request_op::Request::RequestPut(put("a"))) }];
    let compare = vec![pb::Compare { key: "a".into(), ..Default::default() }];
    for (at, node) in cluster.nodes.iter().enumerate() {
        for (credentials, expected) in &callers {
            let etcd = channel_to(node.etcd_addr().unwrap(), credentials);
            let peer = format!("http://later:{}", at + 1);
            let row = [
                call(&etcd, "KV/Range", range("b/", "b0")).await,
                call(&etcd, "KV/Range", range("b/", "\0")).await,
                call(&etcd, "KV/Put", put("b/1")).await,
                call(&etcd, "KV/Put", put("a")).await,
                call(&etcd, "KV/Put", pb::PutRequest { prev_kv: true, ..put("b/1") }).await,
                call(
                    &etcd,
                    "KV/Txn",
                    pb::TxnRequest { failure: failure.clone(), ..Default::default() },
                )
                .await,
                call(
                    &etcd,
                    "KV/Txn",
                    pb::TxnRequest { compare: compare.clone(), ..Default::default() },
                )
                .await,
                call(&etcd, "Lease/LeaseGrant", pb::LeaseGrantRequest { ttl: 600, id: 0 }).await,
                call(
                    &etcd,
                    "KV/Compact",
                    pb::CompactionRequest { revision: at as i64 + 1, physical: false },
                )
                .await,
                call(
                    &etcd,
                    "Cluster/MemberAdd",
                    pb::MemberAddRequest { peer_ur_ls: vec![peer], is_learner: false },
                )
                .await,
            ];
            assert_eq!(String::from_iter(row), *expected, "at {}", node.id());
        }
    }
    let reader = &callers[2].0;
    let root = channel_to(cluster.nodes[0].etcd_addr().unwrap(), &callers[5].0);
    let beside = cluster.client(reader.token.as_ref().unwrap()).await.rpc().in_namespace(id);
    let all = Query::Read(Op::Range(Range { range: KeyRange::all(), ..Range::default() }).into());
    assert!(matches!(
        beside.rpc().pinned(Call::Query(all, Freshness::Linearizable)).await,
        Err(CallError::Denied(_))
    ));

    // A lease determines how long its keys last, so only a user who may write all of them can use,
    // renew or revoke the lease.
    let reader = channel_to(cluster.nodes[1].etcd_addr().unwrap(), reader);
    assert_eq!(
        call(&root, "Lease/LeaseGrant", pb::LeaseGrantRequest { ttl: 600, id: 5 }).await,
        '.'
    );
    assert_eq!(call(&root, "KV/Put", pb::PutRequest { lease: 5, ..put("b/2") }).await, '.');
    assert_eq!(call(&reader, "Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 5 }).await, 'P');
    let writer = channel_to(cluster.nodes[2].etcd_addr().unwrap(), &callers[3].0);
    let leased = |key| pb::PutRequest { lease: 5, ..put(key) };
    for expected in ['.', 'P'] {
        assert_eq!(call(&writer, "KV/Put", leased("b/3")).await, expected);
        assert_eq!(
            call(&writer, "Lease/LeaseKeepAlive", pb::LeaseKeepAliveRequest { id: 5 }).await,
            expected
        );
        assert_eq!(call(&root, "KV/Put", leased("c")).await, '.');
    }

    let create = |key: &'static str| pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(pb::WatchCreateRequest {
            key: key.into(),
            ..Default::default()
        })),
    };
    let mut grpc = Grpc::new(reader);
    let requests = Request::new(stream::iter([create("a"), create("b/1")]));
    grpc.ready().await.unwrap();
    let watch = grpc.streaming(
        requests,
        "/etcdserverpb.Watch/Watch".parse().unwrap(),
        ProstCodec::<_, pb::WatchResponse>::default(),
    );
    let mut watch = watch
        .await
        .unwrap()
        .into_inner()
        .map(Result::unwrap)
        .map(|told| (told.cancel_reason, told.events.len()));
    let denied =
        ("rpc error: code = PermissionDenied desc = etcdserver: permission denied".to_owned(), 0);
    assert_eq!(
        [watch.next().await.unwrap(), watch.next().await.unwrap()],
        [denied.clone(), (String::new(), 0)]
    );
    call(&root, "KV/Put", put("b/1")).await;
    assert_eq!(watch.next().await.unwrap(), (String::new(), 1));
    cluster.root.revoke("reader", [on(Right::Read)]).await.unwrap();
    call(&root, "KV/Put", put("b/1")).await;
    assert_eq!(watch.next().await.unwrap(), denied);
}
