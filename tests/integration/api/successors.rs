//! When a name is reassigned from one namespace to another (its successor), callers that use the
//! name cannot carry sessions, versions or resume tokens over to the new namespace.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kontiki::admin::{NamespaceChange, QuotaChange};
use kontiki::testing::{Cluster, Outcome};
use kontiki::{
    Client, Error, ErrorKind, Node, ReadLevel, RequestId, ScanOptions, Version, WatchOptions,
    WriteBatch,
};
use kontiki_client::admin::ChangesOptions;
use kontiki_proto::v1;
use kontiki_proto::v1::watch_client::WatchClient;
use kontiki_tests::processes::DEADLINE;
use kontiki_types::watch::{Frontier, Mark};
use tonic::Code;

use super::unrouted::{connect, kv};

const NAME: &str = "orders";

fn replace() -> NamespaceChange {
    NamespaceChange::Replace { name: NAME.into(), with: "copy".into() }
}

fn rename(name: &str, to: &str) -> NamespaceChange {
    NamespaceChange::Rename { name: name.into(), to: to.into(), keep: false }
}

fn kind<T>(result: Result<T, Error>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

/// Makes every call that accepts a version, and returns the error kind of each.
async fn errors_at(client: &Client, version: Version) -> Outcome<[Option<ErrorKind>; 6]> {
    let level = || ReadLevel::Snapshot(version);
    let older_mark =
        Mark::new(client.cluster().ok_or("it is connected")?, Frontier::even(version), None);
    Ok([
        kind(client.get_with("k", level()).await),
        kind(client.batch_get(["k"], level()).await),
        kind(client.scan(ScanOptions::all().level(level())).try_next().await),
        kind(client.changes(ChangesOptions::after(version)).try_next().await),
        kind(client.watch(WatchOptions::all().after_version(version)).try_next().await),
        kind(client.watch(WatchOptions::all().after(older_mark)).try_next().await),
    ])
}

#[test]
fn a_successor_refuses_the_versions_and_sessions_of_the_former_owner_of_its_name() {
    use ErrorKind::{HistoryChanged, Session, Version as TooOld};
    let delete = || NamespaceChange::Delete { name: NAME.into(), now: true };
    let create = NamespaceChange::Create { name: NAME.into(), quotas: QuotaChange::default() };
    let ways = [
        vec![replace()],
        vec![delete(), create],
        vec![delete(), rename("copy", NAME)],
        vec![rename(NAME, "former"), rename("copy", NAME)],
    ];
    for (seed, changes) in (0..).zip(ways) {
        Cluster::builder().seed(seed).run(move |cluster| async move {
            let root = cluster.client().await?.with_timeout(DEADLINE);
            let old = root.create_namespace(NAME, QuotaChange::default()).await?;
            let copy = root.create_namespace("copy", QuotaChange::default()).await?;
            copy.put("k", "copied").await?;
            if seed % 2 == 0 {
                // Move the namespace `copy`, which will take over the name, to its own partition,
                // and advance the old namespace's clock far ahead.
                copy.split_at("a").await?;
                old.rpc()
                    .advance_clock(
                        "",
                        Version::from_ms(old.snapshot_version().await?.ms() + 600_000),
                    )
                    .await?;
            }
            let put = async |client: &Client, session| {
                let request = RequestId { session, sequence: 1, acknowledged_below: 1 };
                kind(client.write_with(WriteBatch::new().put("once", "v"), Some(request)).await)
            };
            let session = old.open_session("once").await?.value;
            assert_eq!(put(&old, session).await, None);
            let version = old.snapshot_version().await?;
            for change in changes {
                root.change_namespace(change).await?;
            }

            for is_restarted in [false, true] {
                let new = root.namespace(NAME).await?;
                assert_eq!(
                    errors_at(&new, new.snapshot_version().await?).await?,
                    [None; 6],
                    "its own versions are valid"
                );
                let refused = [TooOld, TooOld, TooOld, TooOld, HistoryChanged, HistoryChanged];
                assert_eq!(errors_at(&new, version).await?, refused.map(Some));
                assert_eq!(put(&new, session).await, Some(Session));
                assert_eq!(new.get("once").await?.is_some(), is_restarted);
                assert_eq!(put(&new, new.open_session("once").await?.value).await, None);
                // An incremental backup of the whole cluster selects the namespace by id, and reads
                // the changes since its base backup's version.
                root.rpc()
                    .in_namespace(new.namespace_id())
                    .changes(ChangesOptions::after(version))
                    .try_next()
                    .await?;
                if !is_restarted {
                    cluster.blackout().await;
                    cluster.restart_all().await;
                    cluster.ready().await?;
                }
            }
            Ok(())
        });
    }
}

#[test]
fn a_namespace_that_gets_its_own_name_back_keeps_its_versions() {
    Cluster::builder().nodes(1).run(|cluster| async move {
        let root = cluster.client().await?.with_timeout(DEADLINE);
        let version =
            root.create_namespace(NAME, QuotaChange::default()).await?.put("k", "v").await?;
        for change in [rename(NAME, "away"), rename("away", NAME)] {
            root.change_namespace(change).await?;
        }
        assert_eq!(errors_at(&root.namespace(NAME).await?, version).await?, [None; 6]);
        Ok(())
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_grpc_calls_by_name_do_not_continue_in_a_replacement() -> Outcome {
    let folder = tempfile::tempdir()?;
    let node = Node::builder(folder.path()).listen("127.0.0.1:0").start().await?;
    let root = node.client().with_timeout(DEADLINE);
    let channel = connect(node.addr()).await;
    let mut kv = kv(channel.clone());
    root.create_namespace(NAME, QuotaChange::default()).await?;
    let open = v1::OpenSessionRequest { namespace: NAME.into(), ..Default::default() };
    let put = |session| {
        let request_id = Some(v1::RequestId { session, sequence: 1, acknowledged_below: 1 });
        v1::PutRequest {
            key: "k".into(),
            value: "first".into(),
            request_id,
            namespace: NAME.into(),
            ..Default::default()
        }
    };
    let scan = |version| {
        let level =
            Some(v1::ReadLevel { level: Some(v1::read_level::Level::SnapshotVersion(version)) });
        v1::ScanRequest { prefix: "k".into(), level, namespace: NAME.into(), ..Default::default() }
    };
    let session = kv.open_session(open.clone()).await?.into_inner().session;
    let version = kv.put(put(session)).await?.into_inner().version;
    // Give the namespace `copy` its own partition, which never sees the session that is opened
    // next.
    let copy = root.create_namespace("copy", QuotaChange::default()).await?;
    copy.split_at("a").await?;
    copy.put("k", "second").await?;
    let retried = put(kv
        .open_session(v1::OpenSessionRequest { key: "k".into(), ..open.clone() })
        .await?
        .into_inner()
        .session);
    kv.put(retried.clone()).await?;
    root.change_namespace(replace()).await?;

    assert_eq!(kv.put(retried).await.map(drop).map_err(|status| status.code()), Err(Code::Aborted));
    assert_eq!(copy.get("k").await?.ok_or("it is there")?.value, "second");
    let changes =
        v1::ChangesRequest { after_version: version, namespace: NAME.into(), ..Default::default() };
    let reads = vec![v1::ReadRange { start: "absent".into(), end: None, since_version: version }];
    let validate = v1::ValidateRequest { reads, namespace: NAME.into(), ..Default::default() };
    let answers = [
        kv.scan(scan(version)).await.map(drop),
        kv.changes(changes).await.map(drop),
        kv.validate(validate).await.map(drop),
    ];
    assert_eq!(
        answers.map(|answer| answer.map_err(|status| status.code())),
        [Err(Code::OutOfRange); 3]
    );
    let from = Some(v1::create_watch::From::AfterVersion(version));
    let create = v1::watch_request::Request::Create(v1::CreateWatch {
        from,
        namespace: NAME.into(),
        ..Default::default()
    });
    let requests = stream::iter([v1::WatchRequest { id: 1, request: Some(create), stamp_ms: 0 }])
        .chain(stream::pending());
    let first = WatchClient::new(channel).stream(requests).await?.into_inner().message().await?;
    assert!(first.ok_or("an answer")?.failure.is_some());

    let next = kv.open_session(open).await?.into_inner().session;
    let version = kv.put(put(next)).await?.into_inner().version;
    assert_eq!(
        kv.scan(scan(version)).await?.into_inner().message().await?.ok_or("a page")?.rows.len(),
        1
    );
    drop(kv);
    node.stop().await;
    Ok(())
}
