//! Calls every method that the proto files describe, with an empty message, as each kind of caller.

use std::sync::Arc;

use futures::{StreamExt as _, stream};
use kontiki::access::{AccessChange, Mode, Right};
use kontiki::admin::StoreId;
use kontiki::env::Env;
use kontiki::{Certificates, Pem};
use kontiki_proto::v1::peer_client::PeerClient;
use kontiki_proto::{FILE_DESCRIPTOR_SET, v1};
use kontiki_tls::{Credentials, NodeCredentials};
use prost::Message as _;
use prost_types::FileDescriptorSet;
use tokio::sync::{oneshot, watch};
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Code, Request};
use tonic_prost::ProstCodec;

use super::{Closed, channel, until, with_token};

/// Returns a method's expected results: `.` allowed, `U` unauthenticated, `P` permission denied.
/// There is one character for each caller: plaintext, TLS without credentials, a user of all keys,
/// an observer of all keys, an administrator, root, and a node.
fn expected(service: &str, method: &str) -> &'static str {
    match (service, method) {
        ("Peer", _)
        | ("Cluster", "Join")
        | ("Diagnostics", "CheckPage")
        | ("Kv" | "Partitioning", "Step")
        | ("Namespaces", "Usage") => "UUPPPP.",
        ("Kv", "Transactions") => "UUPP...",
        ("Kv" | "Watch" | "Leases" | "Pinned", _)
        | ("Cluster", "Partitions" | "Readmissions")
        | ("Namespaces", "List") => "UU.....",
        // An empty change is rejected as invalid before it is authorized.
        ("Access", "Users" | "Change" | "AwaitRules" | "CheckWrite" | "Logins") => "UU.....",
        ("Diagnostics", "Problems" | "SlowCalls") => "UUP....",
        // An empty `Settings` request changes nothing, so an observer may send it.
        ("Cluster", "Status" | "Nodes" | "Replication")
        | ("Partitioning", "Settings" | "Report") => "UUP....",
        _ => "UUPP...",
    }
}

async fn call(channel: &Channel, path: &str) -> Code {
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await.unwrap();
    let mut request = Request::new(());
    request.set_timeout(std::time::Duration::from_secs(1));
    let answer = grpc
        .server_streaming(request, path.parse().unwrap(), ProstCodec::<(), ()>::default())
        .await;
    answer.map_or_else(|status| status.code(), |_| Code::Ok)
}

fn as_node(cluster: &Closed, store: StoreId) -> Credentials {
    let node = NodeCredentials {
        store,
        addrs: vec![],
        protocol: "h2",
        wall_ms: Arc::clone(&Env::production().wall_ms),
    };
    Credentials { secret: Some(cluster.secret.clone()), node: Some(node), ..Credentials::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_method_of_the_descriptors_is_guarded() {
    let cluster = Closed::start(1, |node| node).await;
    let trust = Certificates::from_pem(&Pem {
        authorities: cluster.secret.authority_pem().ok(),
        ..Pem::default()
    })
    .ok();
    let callers = [
        Credentials::default(),
        Credentials { certificates: trust, ..Credentials::default() },
        with_token(
            &cluster.user("user", &[Right::Read, Right::Write].map(Right::everywhere)).await,
        ),
        with_token(
            &cluster
                .user(
                    "observer",
                    &[Right::Read, Right::Write, Right::Observe].map(Right::everywhere),
                )
                .await,
        ),
        with_token(&cluster.user("admin", &[Right::Admin.everywhere()]).await),
        Credentials { secret: Some(cluster.secret.clone()), ..Credentials::default() },
        as_node(&cluster, StoreId([7; 16])),
    ];
    let channels = callers.map(|credentials| channel(&cluster.nodes[0], &credentials));
    let services: Vec<_> = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET)
        .unwrap()
        .file
        .into_iter()
        .flat_map(|file| file.service)
        .collect();
    assert!(services.len() >= 5);
    for (service, method) in services
        .iter()
        .flat_map(|service| service.method.iter().map(|method| (service.name(), method.name())))
    {
        let mut row = String::new();
        for channel in &channels {
            row.push(match call(channel, &format!("/kontiki.v1.{service}/{method}")).await {
                Code::Unauthenticated => 'U',
                Code::PermissionDenied => 'P',
                Code::Unimplemented => '?',
                _ => '.',
            });
        }
        assert_eq!(row, expected(service, method), "{service}/{method}");
    }
    assert_eq!(call(&channels[0], "/grpc.health.v1.Health/Check").await, Code::Ok);
    assert_eq!(
        call(&channels[0], "/grpc.health.v1.Health/../kontiki.v1.Cluster/Status").await,
        Code::Unimplemented
    );

    let mut stranger = Grpc::new(channel(&cluster.nodes[0], &Credentials::default()));
    let mut watches = Vec::new();
    for _ in 0..20 {
        stranger.ready().await.unwrap();
        let path = "/grpc.health.v1.Health/Watch".parse().unwrap();
        watches.extend(
            stranger
                .server_streaming(Request::new(()), path, ProstCodec::<(), ()>::default())
                .await,
        );
    }
    assert_eq!(watches.len(), 16, "a stranger holds only so many buffers");
}

/// Makes a call that reports its start to `begun`, and whose request ends only when `release`
/// changes.
async fn held_call(
    channel: Channel,
    path: String,
    begun: oneshot::Sender<()>,
    mut release: watch::Receiver<()>,
) -> Code {
    let end = stream::once(async move {
        begun.send(()).unwrap();
        release.changed().await.unwrap();
    });
    let request = Request::new(stream::iter([()]).chain(end.skip(1)).boxed());

    let mut grpc = Grpc::new(channel);
    grpc.ready().await.unwrap();
    let first =
        match grpc.streaming(request, path.parse().unwrap(), ProstCodec::<(), ()>::default()).await
        {
            Ok(response) => response.into_inner().message().await,
            Err(status) => Err(status),
        };
    first.map_or_else(|status| status.code(), |_| Code::Ok)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_call_that_began_before_the_cluster_was_closed_is_served_afterwards() {
    let cluster = Closed::start(1, kontiki::NodeBuilder::insecure).await;
    let stranger = channel(&cluster.nodes[0], &Credentials::default());
    let release = watch::Sender::new(());

    let mut calls = Vec::new();
    for service in FileDescriptorSet::decode(FILE_DESCRIPTOR_SET)
        .unwrap()
        .file
        .into_iter()
        .flat_map(|file| file.service)
    {
        for method in service.method.iter().filter(|method| !method.client_streaming()) {
            let path = format!("/kontiki.v1.{}/{}", service.name(), method.name());
            let (begun, has_begun) = oneshot::channel();
            let mut call =
                Box::pin(held_call(stranger.clone(), path.clone(), begun, release.subscribe()));
            tokio::select! {
                code = &mut call => panic!("{path} has not waited for its request: {code}"),
                _ = has_begun => calls.push((path, call)),
            }
        }
    }
    // This call follows the others on their connection.
    assert_eq!(call(&stranger, "/kontiki.v1.Cluster/Status").await, Code::Ok);

    cluster
        .root
        .change_access(AccessChange::SetMode { mode: Mode::Closed, force: true })
        .await
        .unwrap();
    release.send(()).unwrap();
    let mut served = Vec::new();
    for (path, call) in calls {
        // An empty request for keys may be rejected as invalid before it is authorized.
        let code = call.await;
        if !matches!(code, Code::Unauthenticated | Code::InvalidArgument) {
            served.push((path, code));
        }
    }
    assert_eq!(served, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_speaks_only_for_its_own_disk_and_only_until_it_is_removed() {
    let cluster = Closed::start(3, |node| node).await;
    let [second, third] = [1, 2].map(|at| cluster.nodes[at].status().node.store.unwrap());
    let connection = channel(&cluster.nodes[0], &as_node(&cluster, third));
    let forged = v1::Envelope {
        cluster_id: vec![0; 16].into(),
        from_node_id: 2,
        from_store_id: second.0.to_vec().into(),
        ..Default::default()
    };
    let mut answers = PeerClient::new(connection.clone())
        .append(stream::iter([forged]))
        .await
        .unwrap()
        .into_inner();
    let refusal = answers.message().await.unwrap_err();
    assert_eq!(
        refusal.message(),
        "a message from n2 came with the certificate of another node: give each node its own"
    );

    assert_eq!(call(&connection, "/kontiki.v1.Kv/Scan").await, Code::Ok);
    cluster.nodes[2].stop().await;
    cluster.root.remove_node(cluster.nodes[2].id(), false).await.unwrap();
    until("the removed node is refused", async || {
        call(&connection, "/kontiki.v1.Kv/Scan").await == Code::Unauthenticated
    })
    .await;
    assert_eq!(call(&connection, "/kontiki.v1.Peer/Append").await, Code::Unauthenticated);
}
