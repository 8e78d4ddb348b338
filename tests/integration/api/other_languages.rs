//! Tests the recipes of docs/develop/grpc.md as a program in another language would follow them:
//! with plain gRPC calls that leave routing to the nodes.

use kontiki::testing::{Cluster, Outcome};
use kontiki::{Client, ErrorKind, Node, RequestId, SessionId, Version, WriteBatch};
use kontiki_proto::v1::kv_client::KvClient;
use kontiki_proto::v1::{self, op::Op};
use kontiki_tests::processes::DEADLINE;
use kontiki_types::limits::{KEY_BYTES_MAX, SESSION_AGE_MS_MAX};
use kontiki_types::namespace::QuotaChange;
use kontiki_types::{Bytes, PartitionId};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::unrouted::{connect, kv};

/// Starts a single node with three partitions.
pub async fn start(folder: &std::path::Path) -> Outcome<(Node, KvClient<Channel>)> {
    let node = Node::builder(folder).listen("127.0.0.1:0").boundaries(["h", "p"]).start().await?;
    node.ready(DEADLINE).await?;
    let kv = kv(connect(node.addr()).await);
    Ok((node, kv))
}

/// Builds a write of `keys` with one sequence number of a session.
fn write(session: Option<v1::Session>, sequence: u64, keys: &[&'static str]) -> v1::WriteRequest {
    let ops = keys.iter().map(|key| v1::Op {
        op: Some(Op::Put(v1::PutOp { key: (*key).into(), value: "v".into() })),
    });
    let request_id = Some(v1::RequestId { session, sequence, acknowledged_below: 0 });
    v1::WriteRequest { ops: ops.collect(), request_id, ..Default::default() }
}

async fn version(kv: &mut KvClient<Channel>, request: &v1::WriteRequest) -> Result<u64, Code> {
    kv.write(request.clone())
        .await
        .map(|written| written.into_inner().version)
        .map_err(|status| status.code())
}

async fn open(
    kv: &mut KvClient<Channel>,
    key: &'static str,
) -> Result<Option<v1::Session>, Status> {
    Ok(kv
        .open_session(v1::OpenSessionRequest { key: key.into(), ..Default::default() })
        .await?
        .into_inner()
        .session)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_session_writes_to_every_partition_exactly_once() -> Outcome {
    let folder = tempfile::tempdir()?;
    let (node, mut kv) = start(folder.path()).await?;
    let client = node.client().with_timeout(DEADLINE);
    let session = open(&mut kv, "").await?;
    // Move the last partition's clock past the version at which the session was opened, and split
    // that partition before the session is used there.
    client.put("z", "newer").await?;
    client.split_at("t").await?;
    // The second write is a transaction whose coordinating partition does not know the session yet.
    let keys: [&[&'static str]; 4] = [&["a"], &["i", "z"], &["q"], &["z"]];
    let mut answered = Vec::new();
    for request in (1..).zip(keys).map(|(sequence, keys)| write(session, sequence, keys)) {
        answered.push((version(&mut kv, &request).await.expect("it is applied"), request));
    }
    for (at, is_split) in [("t", false), ("h", false), ("j", true)] {
        assert!(
            if is_split { client.split_at(at).await? } else { client.merge_at(at).await? }.changed
        );
        for (first, request) in &answered {
            assert_eq!(version(&mut kv, request).await, Ok(*first), "after the change at {at}");
        }
    }

    // Make the last partition evict the session, by advancing its clock by more than an hour and
    // then using another session.
    let later = Version::from_ms(client.put("z", "now").await?.ms() + SESSION_AGE_MS_MAX + 1);
    client.rpc().advance_clock("z", later).await?;
    let next = open(&mut kv, "z").await?;
    assert_eq!(
        version(&mut kv, &answered[3].1).await,
        Err(Code::Aborted),
        "it is not adopted a second time"
    );
    assert_eq!(version(&mut kv, &write(session, 5, &["q", "z"])).await, Err(Code::Aborted));
    assert_eq!(client.get("z").await?.map(|row| row.value), Some("now".into()));
    for (sequence, key) in [(1, "z"), (2, "a")] {
        version(&mut kv, &write(next, sequence, &[key]))
            .await
            .expect("the next session works everywhere");
    }
    node.stop().await;
    Ok(())
}

#[test]
fn an_adopted_session_survives_a_blackout_and_a_made_up_one_moves_no_clock() {
    Cluster::builder().boundaries(["m"]).run(|cluster| async move {
        let client = cluster.client().await?.with_timeout(DEADLINE);
        // A split waits until the cluster level has risen.
        client.split_at("g").await?;
        let put = |session| {
            let request = RequestId { session, sequence: 1, acknowledged_below: 0 };
            client.write_with(WriteBatch::new().put("z", "once"), Some(request))
        };
        let session = client.open_session("a").await?.value;
        let first = put(session).await?.value;
        cluster.blackout().await;
        cluster.restart_all().await;
        cluster.ready().await?;
        assert_eq!(put(session).await?.value, first);

        let made_up = SessionId { partition: PartitionId(77), opened: Version(u64::MAX / 2) };
        assert_eq!(
            put(made_up).await.map(drop).map_err(|error| error.kind()),
            Err(ErrorKind::Session)
        );
        assert!(client.put("z", "later").await? < made_up.opened);
        Ok(())
    });
}

async fn present(client: &Client, keys: &[&'static [u8]]) -> Outcome<Vec<bool>> {
    let mut found = Vec::new();
    for key in keys {
        found.push(client.get(*key).await?.is_some());
    }
    Ok(found)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prefix_is_deleted_and_an_empty_one_is_refused() -> Outcome {
    let folder = tempfile::tempdir()?;
    let (node, mut kv) = start(folder.path()).await?;
    let client = node.client().with_timeout(DEADLINE);
    let team = client.create_namespace("team", QuotaChange::default()).await?;
    client.split_at("user/5").await?;
    let keys: [&[u8]; 6] = [b"user", b"user/", b"user/7", b"user0", b"\xff", b"\xff\xff"];
    for key in keys {
        client.put(key, "v").await?;
        team.put(key, "v").await?;
    }
    let call = |prefix: Bytes, namespace: &str| v1::DeletePrefixRequest {
        prefix,
        namespace: namespace.into(),
        namespace_id: 0,
    };
    let in_write = |prefix| {
        let ops = vec![v1::Op { op: Some(Op::DeletePrefix(v1::DeletePrefixOp { prefix })) }];
        v1::WriteRequest { ops, ..Default::default() }
    };
    for (prefix, word) in
        [(Bytes::new(), "is empty"), (vec![b'u'; KEY_BYTES_MAX + 1].into(), "the limit is 16384")]
    {
        let alone = kv.delete_prefix(call(prefix.clone(), "")).await.map(drop);
        for refused in [alone, kv.write(in_write(prefix)).await.map(drop)] {
            let status = refused.expect_err("it is refused");
            assert!(
                status.code() == Code::InvalidArgument && status.message().contains(word),
                "{status:?}"
            );
        }
    }
    assert_eq!(present(&client, &keys).await?, [true; 6]);

    assert_eq!(kv.delete_prefix(call("user/".into(), "")).await?.into_inner().deleted, 2);
    // This prefix has no upper bound in key order, so the delete must stop at the end of its
    // namespace.
    kv.write(in_write(Bytes::from_static(b"\xff"))).await?;
    assert_eq!(present(&client, &keys).await?, [true, false, false, true, false, false]);
    assert_eq!(kv.delete_prefix(call("user".into(), "team")).await?.into_inner().deleted, 4);
    assert_eq!(present(&team, &keys).await?, [false, false, false, false, true, true]);

    // A range without bounds means all keys only if the request says so.
    let status =
        kv.delete_range(v1::DeleteRangeRequest::default()).await.expect_err("it has no bounds");
    assert!(
        status.code() == Code::InvalidArgument && status.message().contains("`unbounded`"),
        "{status}"
    );
    assert_eq!(
        kv.delete_range(v1::DeleteRangeRequest { unbounded: true, ..Default::default() })
            .await?
            .into_inner()
            .deleted,
        2
    );
    node.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_library_takes_addresses_as_urls() -> Outcome {
    let folder = tempfile::tempdir()?;
    let node = Node::builder(folder.path().join("1")).listen("http://127.0.0.1:0/").start().await?;
    let addr = node.addr();
    for url in [format!("http://{addr}"), format!("http://{addr}/"), format!("{addr}/")] {
        Client::connect([url]).await?.put("a", "1").await?;
    }
    for (wrong, word) in
        [(format!("https://{addr}"), "asks for TLS"), (format!("{addr}/db"), "not host:port")]
    {
        let error = Client::connect([wrong]).await.expect_err("it is refused");
        assert!(error.kind() == ErrorKind::Config && error.message().contains(word), "{error}");
    }
    let joining = Node::builder(folder.path().join("2"))
        .listen("127.0.0.1:0")
        .join([format!("http://{addr}/")]);
    joining.start().await?.stop().await;
    node.stop().await;
    Ok(())
}
