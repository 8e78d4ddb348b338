//! Tests splits and merges from the caller's side: work that began before a change of boundaries
//! continues after it. Each check runs once across a split and once across a merge, with one client
//! that made the change and one whose map is stale.

use std::sync::atomic::{AtomicU32, Ordering};

use futures::future::{LocalBoxFuture, select};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use kontiki::admin::{ChangesOptions, PartitionSettings, SettingsChange, SplitLimit};
use kontiki::{
    Bytes, Client, ErrorKind, ReadLevel, RequestId, Row, ScanOptions, WriteBatch, limits,
};
use kontiki_client::rpc::request::ApplyReshapeStep;
use kontiki_proto::v1;
use kontiki_proto::v1::partitioning_client::PartitioningClient;
use kontiki_server::Node;
use kontiki_tests::abandoned;
use kontiki_tests::processes::{Cluster, Cuts, DEADLINE};
use kontiki_types::reshape::{Reshape, ReshapeStep, Seal, Split};
use kontiki_types::{CallError, NamespaceId, PartitionId, Reject, key};
use tonic::Code;

use super::case::{Case, refused};
use super::unrouted;

const NAMES: [&str; 8] = ["a", "b", "k", "l", "m", "n", "y", "z"];

/// The clients and keys of one test. Their partition begins at the key prefix, and the split or
/// merge is at `m`.
struct Scene {
    fresh: Case,
    stale: Case,
    is_split: bool,
}

impl Scene {
    async fn new(
        connect: Connect<'_>,
        operator: &Client,
        prefix: &'static str,
        is_split: bool,
    ) -> Self {
        let fresh = Case { client: operator.clone(), prefix };
        operator.split_at(prefix).await.expect("split");
        if !is_split {
            operator.split_at(fresh.key("m")).await.expect("split");
        }
        for name in NAMES {
            fresh.put(name, "old").await;
        }
        let stale = Case { client: connect().await.with_timeout(DEADLINE), prefix };
        // Make the stale client cache its sessions and leaders before the change.
        for name in ["a", "z"] {
            stale.put(name, "old").await;
        }
        Self { fresh, stale, is_split }
    }

    async fn reshape(&self) {
        let client = &self.fresh.client;
        let at = self.fresh.key("m");
        let done =
            if self.is_split { client.split_at(at).await } else { client.merge_at(at).await };
        assert!(done.expect("the bounds change").changed);
        assert_eq!(
            self.fresh.partition("l") != self.fresh.partition("m"),
            self.is_split,
            "the caller's map has the change"
        );
    }

    fn both(&self, value: &'static str) -> WriteBatch {
        WriteBatch::new().put(self.fresh.key("a"), value).put(self.fresh.key("z"), value)
    }
}

/// Declares a test for each kind of cluster. The body gets a client, and a function that connects
/// more clients.
macro_rules! in_every_cluster {
    ($name:ident, |$operator:ident, $connect:pat_param| $body:expr) => {
        mod $name {
            use super::*;

            fn check<'a>($operator: &'a Client, $connect: Connect<'a>) -> LocalBoxFuture<'a, ()> {
                Box::pin($body)
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn embedded() {
                super::embedded(check).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn over_grpc() {
                super::over_grpc(check).await;
            }

            #[test]
            fn in_simulation() {
                super::in_simulation(check);
            }
        }
    };
}

/// Like `in_every_cluster`, but runs the body twice: once while a merge happens, and once while a
/// split does.
macro_rules! across_both {
    ($name:ident, |$scene:ident, $connect:ident| $body:expr) => {
        in_every_cluster!($name, |operator, $connect| async move {
            for (prefix, is_split) in [("m/", false), ("s/", true)] {
                let $scene = Scene::new($connect, operator, prefix, is_split).await;
                $body.await;
            }
        });
    };
}

in_every_cluster!(idempotent, |operator, _| idempotent(operator));
in_every_cluster!(bad_input, |operator, _| bad_input(operator));
in_every_cluster!(steps_out_of_order, |operator, _| steps_out_of_order(operator));
in_every_cluster!(settings, |operator, _| settings(operator));
across_both!(data_and_snapshots, |scene, connect| data_and_snapshots(scene));
across_both!(exactly_once, |scene, connect| exactly_once(scene));
across_both!(atomic_batches, |scene, connect| atomic_batches(scene));
across_both!(transactions, |scene, connect| transactions(scene));
across_both!(locks, |scene, connect| locks(scene));
across_both!(tokens, |scene, connect| tokens(scene, connect().await));
across_both!(scans, |scene, connect| scans(scene));
across_both!(change_feeds, |scene, connect| change_feeds(scene));

/// Creates a client that shares nothing with any other.
type Connect<'a> = &'a (dyn Fn() -> LocalBoxFuture<'a, Client> + 'a);
type Check = for<'a> fn(&'a Client, Connect<'a>) -> LocalBoxFuture<'a, ()>;

async fn embedded(check: Check) {
    let folder = tempfile::tempdir().expect("a folder");
    let node =
        Node::builder(folder.path()).listen("127.0.0.1:0").start().await.expect("the node starts");
    let connect =
        || async { Client::connect([node.addr()]).await.expect("it answers") }.boxed_local();
    check(&node.client().with_timeout(DEADLINE), &connect).await;
    node.stop().await;
}

async fn over_grpc(check: Check) {
    let cluster = Cluster::start(3, Cuts::Even(1)).await;
    check(&cluster.client().await.with_timeout(DEADLINE), &|| cluster.client().boxed_local()).await;
}

fn in_simulation(check: Check) {
    kontiki::testing::Cluster::builder().run(move |cluster| async move {
        let connect = || async { cluster.client().await.expect("a client") }.boxed_local();
        check(&cluster.client().await?.with_timeout(DEADLINE), &connect).await;
        Ok(())
    });
}

/// Calls `Partitioning` with generated gRPC code at each node. Nodes that are not responsible
/// forward the call.
#[tokio::test(flavor = "multi_thread")]
async fn over_plain_grpc() {
    let cluster = Cluster::start(3, Cuts::Even(2)).await;
    for (addr, at) in cluster.addrs().iter().zip(["plain/1", "plain/2", "plain/3"]) {
        let channel = unrouted::connect(addr).await;
        let mut calls = PartitioningClient::new(channel.clone());
        let mut kv = unrouted::kv(channel);
        let bound =
            |key: &'static str| v1::ReshapeRequest { key: key.into(), ..Default::default() };
        kv.put(v1::PutRequest { key: at.into(), value: "kept".into(), ..Default::default() })
            .await
            .expect("put");
        let split = calls.split(bound(at)).await.expect("split").into_inner();
        assert_eq!(
            (split.changed, split.partitions.len(), split.gone_partition_id),
            (true, 2, None)
        );
        assert!(!calls.split(bound(at)).await.expect("it is so").into_inner().changed);
        let row = kv
            .get(v1::GetRequest { key: at.into(), ..Default::default() })
            .await
            .expect("get")
            .into_inner()
            .row;
        assert_eq!(row.map(|row| row.value), Some("kept".into()));
        let merged = calls.merge(bound(at)).await.expect("merge").into_inner();
        assert!(
            merged.changed && merged.gone_partition_id.is_some() && merged.partitions.len() == 1,
            "{merged:?}"
        );
        assert_eq!(calls.split(bound("")).await.expect_err("no key").code(), Code::InvalidArgument);
        assert_eq!(calls.merge(bound("")).await.expect_err("no key").code(), Code::InvalidArgument);

        let size = |bytes| Some(v1::SplitLimit { limit: Some(v1::split_limit::Limit::At(bytes)) });
        let sized = |bytes| v1::PartitionSettingsRequest {
            change: Some(v1::PartitionSettings { split_size: size(bytes), ..Default::default() }),
            ..Default::default()
        };
        let settings = calls.settings(sized(2 << 30)).await.expect("changed").into_inner();
        assert_eq!((settings.split_size, settings.merge), (size(2 << 30), Some(true)));
        assert_eq!(
            calls.settings(sized(1)).await.expect_err("too low").code(),
            Code::InvalidArgument
        );
        assert_eq!(
            calls
                .settings(v1::PartitionSettingsRequest::default())
                .await
                .expect("read")
                .into_inner(),
            settings
        );
        let replicas = calls
            .report(v1::ReportRequest::default())
            .await
            .expect("a report")
            .into_inner()
            .replicas;
        assert!(
            replicas.len() > 1
                && replicas.iter().all(|replica| replica.node_id == replicas[0].node_id),
            "{replicas:?}"
        );
    }
}

/// Invalid split and merge commands are rejected before they reach the Raft log, where they would
/// stop every replica.
async fn steps_out_of_order(client: &Client) {
    let halves = client.split_at("o").await.expect("split").partitions;
    let gone = client.split_at("o/gone").await.expect("split").partitions[1].id;
    client.merge_at("o/gone").await.expect("merge");
    let (left, right) = (&halves[0], halves[1].id);
    let at = key::internal(NamespaceId::DEFAULT, b"nz");
    let first = left.replicas[0].node;
    let split = |child| {
        ReshapeStep::Split(Split {
            epoch: left.epoch,
            at: at.clone(),
            child_is_left: false,
            child,
            first,
        })
    };
    let absorb = |right| {
        ReshapeStep::Propose(Reshape::Absorb { right, seal: Seal { into: left.route(), index: 1 } })
    };
    for step in
        [absorb(right), absorb(gone), split(right), split(gone), split(PartitionId(u64::MAX))]
    {
        let answer =
            client.rpc().send(ApplyReshapeStep { partition: left.id, step: step.clone() }).await;
        assert!(
            matches!(answer, Err(CallError::Reject(Reject::Invalid { .. }))),
            "{step:?}: {answer:?}"
        );
    }
    client.put("nz", "served").await.expect("the partition lives");
}

async fn idempotent(client: &Client) {
    let (one, other) = tokio::join!(client.split_at("i"), client.split_at("i"));
    let one = one.expect("split");
    let other = other.expect("split");
    assert!(one.changed != other.changed, "of two callers one makes the cut: {one:?}, {other:?}");
    let [left, right] = &one.partitions[..] else { panic!("{one:?}") };
    assert!(left.range.end == right.range.start && right.range.start.ends_with(b"i"), "{one:?}");
    let again = client.split_at("i").await.expect("it is so");
    assert_eq!((again.changed, again.partitions[1].id), (false, right.id));

    let merged = client.merge_at("i").await.expect("merge");
    assert_eq!(
        (merged.changed, merged.gone, merged.partitions[0].id),
        (true, Some(right.id), left.id)
    );
    let again = client.merge_at("i").await.expect("it is so");
    assert_eq!((again.changed, again.gone, again.partitions[0].id), (false, None, left.id));
    let split_again = client.split_at("i").await.expect("split");
    assert!(
        split_again.partitions.iter().any(|half| half.id > left.id.max(right.id)),
        "no id is used twice: {split_again:?}"
    );
    assert!(client.refresh_map().await.expect("a map").tiles());
}

/// A split or merge writes its audit row afterwards, and competes for the row's number with every
/// other change.
#[test]
fn a_split_or_merge_reports_its_change_beside_other_audited_changes() {
    async fn reshape(client: &Client) {
        for round in 0..10 {
            assert!(client.split_at("r").await.expect("split").changed, "split {round}");
            let merged = client.merge_at("r").await.expect("merge");
            assert!(merged.changed && merged.gone.is_some(), "merge {round}");
        }
    }

    async fn change_settings(client: &Client) {
        for bytes in 1 << 30..u64::MAX {
            client
                .change_partition_settings(
                    SettingsChange::default().split_size(SplitLimit::At(bytes)),
                )
                .await
                .expect("changed");
        }
    }

    in_simulation(|client, _| {
        select(reshape(client).boxed_local(), change_settings(client).boxed_local())
            .map(drop)
            .boxed_local()
    });
}

async fn bad_input(client: &Client) {
    let before = client.refresh_map().await.expect("a map").partitions.len();
    let long = Bytes::from(vec![b'k'; limits::KEY_BYTES_MAX + 1]);
    for (key, sentence) in [(Bytes::new(), "*empty*"), (long.clone(), "*16385*16384*")] {
        refused(client.split_at(key.clone()).await, ErrorKind::Invalid, sentence);
        refused(client.merge_at(key).await, ErrorKind::Invalid, sentence);
    }
    let longest = limits::SPLIT_KEY_BYTES_MAX;
    refused(
        client.split_at(long.slice(..=longest)).await,
        ErrorKind::Invalid,
        "*1025 bytes, the limit is 1024; split at a prefix of it",
    );
    for key in [long.slice(..longest), Bytes::from_static(b"\0"), Bytes::from_static(b"\xff\0\xff")]
    {
        assert!(client.split_at(key.clone()).await.expect("any key is a cut").changed);
        client.put(key.clone(), "first of its partition").await.expect("put");
        assert!(client.merge_at(key.clone()).await.expect("merge").changed);
        assert!(client.delete(key).await.expect("delete").existed);
    }
    assert_eq!(client.refresh_map().await.expect("a map").partitions.len(), before);
}

async fn settings(client: &Client) {
    let none = SettingsChange::default();
    let of_new_cluster = none.merge(true).applied_to(PartitionSettings::default()).expect("valid");
    assert_eq!(client.partition_settings().await.expect("settings"), of_new_cluster);
    let sized = client
        .change_partition_settings(none.split_size(SplitLimit::At(1 << 30)))
        .await
        .expect("changed");
    let both =
        client.change_partition_settings(none.split_load(SplitLimit::Off)).await.expect("changed");
    assert_eq!(
        (both.split_size, both.split_load, both.merge),
        (sized.split_size, SplitLimit::Off, true)
    );
    for (change, sentence) in [
        (
            none.split_size(SplitLimit::At(1000)),
            "*split size is 1000 bytes, the lowest is 1048576*",
        ),
        (none.split_load(SplitLimit::At(0)), "*split load is 0 ms per second, the lowest is 1*"),
    ] {
        refused(
            client.change_partition_settings(change.merge(false)).await,
            ErrorKind::Invalid,
            sentence,
        );
    }
    assert_eq!(
        client.partition_settings().await.expect("settings"),
        both,
        "nothing of a refused change applies"
    );
}

async fn data_and_snapshots(scene: Scene) {
    let Scene { fresh, stale, .. } = &scene;
    let then = ReadLevel::Snapshot(fresh.client.snapshot_version().await.expect("a version"));
    let old = fresh.rows(fresh.starting("")).await;
    let newest = fresh.put("z", "new").await;
    scene.reshape().await;
    let keys = NAMES.map(|name| Bytes::from(stale.key(name)));
    let found = stale.client.batch_get(keys, then.clone()).await.expect("batch get");
    assert_eq!(found.into_iter().flatten().collect::<Vec<_>>(), old);
    assert_eq!(
        stale.client.get(stale.key("z")).await.expect("get").map(|row| row.version),
        Some(newest)
    );
    assert_eq!(stale.client.delete_range(stale.key("k"), stale.key("y")).await.expect("delete"), 4);
    assert_eq!(fresh.names(fresh.starting("")).await, ["a", "b", "y", "z"]);
    assert_eq!(fresh.rows(fresh.starting("").level(then)).await, old);
}

async fn exactly_once(scene: Scene) {
    let Scene { fresh, stale, .. } = &scene;
    let only = |name| WriteBatch::new().put(fresh.key(name), "first");
    let mut answered = Vec::new();
    for (name, batch) in [("a", only("a")), ("z", only("z")), ("a", scene.both("first"))] {
        let session = stale.client.open_session(stale.key(name)).await.expect("a session").value;
        let request = RequestId { session, sequence: 1, acknowledged_below: 0 };
        let reply =
            stale.client.write_with(batch.clone(), Some(request)).await.expect("write").value;
        answered.push((batch, request, reply));
    }
    fresh.client.write(scene.both("other")).await.expect("write");
    scene.reshape().await;
    for case in [stale, fresh] {
        for (batch, request, reply) in &answered {
            assert_eq!(
                &case
                    .client
                    .write_with(batch.clone(), Some(*request))
                    .await
                    .expect("the first answer")
                    .value,
                reply
            );
        }
    }
    assert_eq!(
        [fresh.get("a").await, fresh.get("z").await],
        [Some("other".to_owned()), Some("other".to_owned())]
    );
    for (batch, request, reply) in answered {
        let next = stale
            .client
            .write_with(batch, Some(RequestId { sequence: 2, ..request }))
            .await
            .expect("the session goes on");
        assert!(next.value.version > reply.version);
    }
}

async fn atomic_batches(scene: Scene) {
    let Scene { fresh, stale, .. } = &scene;
    scene.reshape().await;
    let failing = scene.both("never").if_absent(stale.key("y"));
    refused(
        stale.client.write(failing).await,
        ErrorKind::ConditionFailed,
        "condition 0 on key *y` failed*",
    );
    assert!(fresh.rows(fresh.starting("")).await.iter().all(|row| row.value == "old"));
    let written = stale
        .client
        .write(scene.both("new").if_value(stale.key("y"), "old"))
        .await
        .expect("write")
        .version;
    let rows = fresh.rows(fresh.starting("")).await;
    assert_eq!(
        rows.iter().filter(|row| row.value == "new").map(|row| row.version).collect::<Vec<_>>(),
        [written; 2]
    );
}

/// The partition splits or merges between the reads and the commit, and a key that was read changes
/// afterwards.
async fn transactions(scene: Scene) {
    let Scene { fresh, stale, .. } = &scene;
    let runs = &AtomicU32::new(0);
    let copied = stale.client.transact(async |tx| {
        let rows = tx.scan(stale.starting("")).await?;
        if runs.fetch_add(1, Ordering::Relaxed) == 0 {
            scene.reshape().await;
            fresh.put("z", "new").await;
        }
        tx.put(stale.key("a"), rows.last().expect("rows").value.clone());
        tx.delete(stale.key("y"));
        Ok(())
    });
    copied.await.expect("it commits");
    assert!(runs.load(Ordering::Relaxed) > 1, "the first run has read what was changed");
    assert_eq!([fresh.get("a").await, fresh.get("y").await], [Some("new".to_owned()), None]);
}

/// Tests transactions whose coordinators have died and left locks and commit decisions on both
/// sides of the split key.
async fn locks(scene: Scene) {
    let Scene { fresh, stale, .. } = &scene;
    let outside = |name: &str| format!("0/{}", fresh.key(name));
    for (locked, anchor, undecided) in [("a", "b", "k"), ("z", "y", "n")] {
        abandoned::commit(&fresh.client, &outside(locked), &fresh.key(locked), "new")
            .await
            .expect("committed");
        abandoned::commit(&fresh.client, &fresh.key(anchor), &outside(anchor), "new")
            .await
            .expect("committed");
        abandoned::prepare(&fresh.client, &outside(undecided), &fresh.key(undecided), "never")
            .await
            .expect("prepared");
    }
    scene.reshape().await;
    let values: Vec<_> =
        stale.rows(stale.starting("")).await.into_iter().map(|row| row.value).collect();
    assert_eq!(values, ["new", "new", "old", "old", "old", "old", "new", "new"]);
    let outer = stale.rows(ScanOptions::prefix(outside(""))).await;
    assert_eq!(
        outer.into_iter().map(|row| row.key).collect::<Vec<_>>(),
        ["a", "b", "y", "z"].map(outside)
    );
}

/// Tests read tokens across the split or merge. The client `reader` has a stale partition map too.
async fn tokens(scene: Scene, reader: Client) {
    let Scene { fresh, stale, .. } = &scene;
    let read = async |client: &Client, of: &Case, name: &str| {
        let seen = client
            .get_with(of.key(name), ReadLevel::AtLeast(of.client.token()))
            .await
            .expect("get");
        seen.value.expect("it was put").version
    };
    let before = stale.put("z", "before").await;
    scene.reshape().await;
    assert_eq!(read(&fresh.client, stale, "z").await, before, "a token from before");
    let first = fresh.put("z", "fresh").await;
    assert_eq!(read(&reader, fresh, "z").await, first, "a token from after");
    let outside = format!("0/{}", stale.key("t"));
    let written =
        stale.client.write(scene.both("stale").put(outside, "")).await.expect("write").version;
    for client in [&stale.client, &fresh.client, &reader] {
        assert_eq!([read(client, stale, "z").await, read(client, stale, "a").await], [written; 2]);
    }
}

async fn scans(scene: Scene) {
    let Scene { fresh, stale, .. } = &scene;
    let old = fresh.rows(fresh.starting("")).await;
    let mut begun = Vec::new();
    for options in [stale.starting(""), stale.starting("").reverse()] {
        let mut pages = stale.client.scan_pages(options.page(1, 1 << 20));
        begun.push((pages.next().await.expect("a page").expect("scan").rows, pages));
    }
    scene.reshape().await;
    fresh
        .client
        .write(scene.both("new").delete(fresh.key("m")).put(fresh.key("mm"), "new"))
        .await
        .expect("write");
    let mut found: Vec<Vec<Row>> = Vec::new();
    for (first, pages) in begun {
        found.push(
            [first, pages.map_ok(|page| page.rows).try_concat().await.expect("it goes on")]
                .concat(),
        );
    }
    found[1].reverse();
    assert_eq!(found, [old.clone(), old]);
}

async fn change_feeds(scene: Scene) {
    let Scene { fresh, stale, .. } = &scene;
    let since = |version| {
        stale.client.changes(
            ChangesOptions::after(version).range(stale.key(""), stale.key("~")).page(1, 1 << 20),
        )
    };
    let keys = |page: kontiki::admin::ChangesPage| {
        page.changes.into_iter().map(|change| change.key).collect::<Vec<_>>()
    };
    let start = stale.client.snapshot_version().await.expect("a version");
    for name in ["a", "b", "k", "n", "z"] {
        fresh.put(name, "before").await;
    }
    let mut feed = since(start);
    let first = feed.next().await.expect("a page").expect("changes");
    let reached = first.version;
    scene.reshape().await;
    fresh.put("l", "after").await;
    fresh.client.delete(fresh.key("y")).await.expect("delete");
    let told = [keys(first), feed.map_ok(keys).try_concat().await.expect("it goes on")].concat();
    assert_eq!(told, ["a", "b", "k", "n", "z"].map(|name| stale.key(name)));
    assert_eq!(
        since(reached).map_ok(keys).try_concat().await.expect("changes"),
        ["l", "y"].map(|name| stale.key(name))
    );
}
