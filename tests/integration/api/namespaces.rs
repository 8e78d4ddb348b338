//! Tests namespaces from creation until their keys are purged: in simulated clusters, and over
//! plain gRPC.

use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kontiki::admin::{NamespaceChange, NamespaceId, QuotaChange};
use kontiki::testing::{Cluster, Outcome};
use kontiki::{Client, ErrorKind, ScanOptions, WatchOptions, WriteBatch};
use kontiki_proto::v1::namespaces_client::NamespacesClient;
use kontiki_proto::v1::watch_client::WatchClient;
use kontiki_proto::v1::{self, change_namespace_request::Change};
use tokio::time::sleep;
use tonic::Code;

use super::case::refused;
use super::unrouted::{connect, kv};

const PATIENCE: Duration = Duration::from_secs(60);

async fn pairs(client: &Client) -> Outcome<String> {
    let rows: Vec<_> = client.scan(ScanOptions::all()).try_collect().await?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Ok(rows
        .iter()
        .map(|row| format!("{}={}", text(&row.key), text(&row.value)))
        .collect::<Vec<_>>()
        .join(" "))
}

async fn create(client: &Client, name: &str) -> Outcome<Client> {
    Ok(client.create_namespace(name, QuotaChange::default()).await?)
}

async fn change(client: &Client, change: NamespaceChange) -> Outcome {
    assert_eq!(client.change_namespace(change).await?.unconfirmed, []);
    Ok(())
}

fn delete(name: &str, now: bool) -> NamespaceChange {
    NamespaceChange::Delete { name: name.into(), now }
}

#[test]
fn one_wrong_clock_does_not_shorten_the_time_to_undelete() {
    const TWO_DAYS_MS: i64 = 48 * 3_600_000;
    // Without rebalancing, the first node keeps leading the system partition.
    Cluster::builder().configure(|node| node.balance(false)).run(|cluster| async move {
        let client = cluster.client().await?.with_timeout(PATIENCE);
        create(&client, "orders").await?.put("k", "kept").await?;

        // The leader's clock is behind at the deletion, then right, and then ahead.
        cluster.jump_clock(1, -TWO_DAYS_MS).await?;
        change(&client, delete("orders", false)).await?;
        for _ in 0..2 {
            cluster.jump_clock(1, TWO_DAYS_MS).await?;
            sleep(Duration::from_secs(15)).await;
        }

        change(&client, NamespaceChange::Undelete { name: "orders".into() }).await?;
        assert_eq!(pairs(&client.namespace("orders").await?).await?, "k=kept");
        Ok(())
    });
}

/// Returns the total size of all user partitions, as their leaders estimate it.
async fn stored_bytes(client: &Client) -> Outcome<u64> {
    let reports =
        client.replica_reports().await?.into_iter().filter(|report| report.descriptor.id.0 > 1);
    Ok(reports.filter_map(|report| report.figures).map(|figures| figures.size_bytes).sum())
}

#[test]
fn neighbours_in_one_partition_share_no_key_watch_or_lease() {
    Cluster::builder().run(|cluster| async move {
        let default = cluster.client().await?;
        let all = [default.clone(), create(&default, "a").await?, create(&default, "b").await?];
        let mut watch = all[1].watch(WatchOptions::all());
        watch.try_next().await?;
        let mut leases = Vec::new();
        for (client, name) in all.iter().zip(["default", "a", "b"]) {
            let lease = client.lease("k", PATIENCE).await?;
            client.write(WriteBatch::new().put("k", name).put_with(&lease, "leased", name)).await?;
            leases.push(lease);
        }
        assert_eq!(default.map().partitions.len(), 2);
        let mut told = Vec::new();
        while told.is_empty() {
            told = watch.try_next().await?.ok_or("the watch has ended")?.events;
        }
        assert!(
            told.len() == 2 && told.iter().all(|event| event.value.as_deref() == Some(b"a")),
            "{told:?}"
        );

        // One client renews the leases of all three namespaces, with a separate call for each.
        sleep(2 * PATIENCE).await;
        for (client, lease) in all.iter().zip(&leases) {
            assert_eq!(
                client.leases().await?.iter().map(|listed| listed.id).collect::<Vec<_>>(),
                [lease.id()]
            );
        }
        assert!(!all[2].end_lease(leases[1].id(), "k").await?);
        let foreign = all[2].write(WriteBatch::new().put_with(&leases[1], "x", "")).await;
        refused(
            foreign,
            ErrorKind::Invalid,
            "invalid request: the lease belongs to ns2, and the write to ns3; *",
        );

        assert_eq!(all[1].delete_all().await?, 2);
        assert_eq!(pairs(&all[0]).await?, "k=default leased=default");
        assert_eq!(
            (pairs(&all[1]).await?.as_str(), pairs(&all[2]).await?.as_str()),
            ("", "k=b leased=b")
        );
        Ok(())
    });
}

#[test]
fn a_namespace_is_renamed_deleted_brought_back_and_gone_after_a_day() {
    Cluster::builder().run(|cluster| async move {
        let client = cluster.client().await?.with_timeout(PATIENCE);
        let orders = create(&client, "orders").await?;
        let other = create(&client, "other").await?;
        other.put("k", "other").await?;
        for page in 0..3 {
            orders
                .write(
                    (0..2000).fold(WriteBatch::new(), |batch, at| {
                        batch.put(format!("{page}/{at}"), "v")
                    }),
                )
                .await?;
        }
        change(
            &client,
            NamespaceChange::Rename { name: "orders".into(), to: "sales".into(), keep: false },
        )
        .await?;
        orders.put("k", "kept").await?;
        refused(
            client.namespace("orders").await,
            ErrorKind::NoNamespace,
            "there is no namespace orders that * may use; *",
        );

        let mut watch = orders.watch(WatchOptions::key("k"));
        watch.try_next().await?;
        change(&client, delete("sales", false)).await?;
        let deleted =
            "the namespace ns2 is deleted or replaced; *`kontiki namespace undelete NAME`";
        refused(orders.put("k", "refused").await, ErrorKind::NoNamespace, deleted);
        refused(orders.get("k").await, ErrorKind::NoNamespace, deleted);
        refused(watch.try_for_each(async |_| Ok(())).await, ErrorKind::NoNamespace, "*is deleted*");
        cluster.blackout().await;
        cluster.restart_all().await;
        cluster.ready().await?;
        refused(client.namespace("sales").await, ErrorKind::NoNamespace, deleted);
        change(&client, NamespaceChange::Undelete { name: "sales".into() }).await?;
        assert_eq!(
            client.namespace("sales").await?.get("k").await?.ok_or("the key is lost")?.value,
            "kept"
        );

        change(&client, delete("sales", false)).await?;
        for (hours, names, bytes) in [(23, 3, 100_000..1_000_000), (1, 2, 1..100)] {
            for node in cluster.nodes() {
                cluster.jump_clock(node, hours * 3_600_000).await?;
            }
            sleep(Duration::from_secs(30)).await;
            let listed = client.namespaces().await?.namespaces;
            let stored = stored_bytes(&client).await?;
            assert!(
                listed.len() == names && bytes.contains(&stored),
                "{stored} bytes in {listed:?}"
            );
        }
        refused(
            orders.get("k").await,
            ErrorKind::NoNamespace,
            "the namespace ns2 is gone with its keys; *",
        );
        let again = create(&client, "sales").await?;
        assert_eq!((again.namespace_id(), pairs(&again).await?.as_str()), (NamespaceId(4), ""));
        assert_eq!(pairs(&other).await?, "k=other");
        Ok(())
    });
}

/// Tests requests as clients in other languages send them: they name no partition (no route), and
/// specify the namespace by name. `client` uses the namespace `default`.
#[tokio::test(flavor = "multi_thread")]
async fn over_plain_grpc() {
    let cluster =
        kontiki_tests::processes::Cluster::start(3, kontiki_tests::processes::Cuts::Even(1)).await;
    let client = cluster.client().await;
    let addrs = &cluster.addrs();
    let create = Some(Change::Create(v1::Quotas { bytes: Some(1 << 30), ..Default::default() }));
    let created =
        v1::ChangeNamespaceRequest { name: "plain".into(), change: create, after_version: None };
    let mut namespaces = NamespacesClient::new(connect(&addrs[0]).await);
    assert_eq!(
        namespaces.change(created).await.expect("created").into_inner().unconfirmed_node_ids,
        [0; 0]
    );
    let named = v1::ListNamespacesRequest { name: Some("plain".into()), ..Default::default() };
    let listed = namespaces.list(named).await.expect("listed").into_inner().namespaces.remove(0);
    assert_eq!(
        listed.quotas,
        Some(v1::Quotas { bytes: Some(1 << 30), weight: Some(1), ..Default::default() })
    );

    let plain = client.namespace("plain").await.expect("found");
    for addr in addrs {
        let channel = connect(addr).await;
        let key = bytes::Bytes::from(format!("plain/{addr}"));
        let put = |namespace: &str, namespace_id, value: &'static str| {
            let key = key.clone();
            let namespace = namespace.to_owned();
            v1::PutRequest {
                key,
                value: value.into(),
                namespace,
                namespace_id,
                ..Default::default()
            }
        };
        let mut kv = kv(channel.clone());
        kv.put(put("plain", 0, "named")).await.expect("put");
        kv.put(put("", 0, "of a client without the field")).await.expect("put");
        assert_eq!(plain.get(key.clone()).await.expect("get").expect("there").value, "named");
        assert_eq!(
            client.get(key.clone()).await.expect("get").expect("there").value,
            "of a client without the field"
        );

        let get =
            v1::GetRequest { key: key.clone(), namespace_id: listed.id, ..Default::default() };
        assert_eq!(kv.get(get).await.expect("get").into_inner().row.expect("there").value, "named");
        let scan = v1::ScanRequest { namespace: "plain".into(), ..Default::default() };
        let pages: Vec<_> =
            kv.scan(scan).await.expect("scan").into_inner().try_collect().await.expect("pages");
        assert_eq!(
            pages.iter().flat_map(|page| &page.rows).map(|row| &row.value).collect::<Vec<_>>(),
            ["named"]
        );
        let watch =
            v1::CreateWatch { namespace: "plain".into(), rows_first: true, ..Default::default() };
        let watch = v1::WatchRequest {
            id: 1,
            request: Some(v1::watch_request::Request::Create(watch)),
            stamp_ms: 0,
        };
        let told = WatchClient::new(channel)
            .stream(stream::iter([watch]).chain(stream::pending()))
            .await
            .expect("watched");
        let first = format!("{:?}", told.into_inner().message().await.expect("told"));
        assert!(first.contains("\"named\"") && !first.contains("without the field"), "{first}");
        let range = v1::DeleteRangeRequest {
            namespace: "plain".into(),
            unbounded: true,
            ..Default::default()
        };
        assert_eq!(kv.delete_range(range).await.expect("deleted").into_inner().deleted, 1);

        for (request, code, words) in [
            (put("nowhere", 0, ""), Code::InvalidArgument, "there is no namespace nowhere"),
            (put("Plain", 0, ""), Code::InvalidArgument, "`Plain` is not a valid namespace name"),
            (put("plain", listed.id, ""), Code::InvalidArgument, "give one of them"),
            (put("", u32::MAX, ""), Code::Unavailable, "does not know namespace ns4294967295"),
        ] {
            // A node that has just started answers `Unavailable` for an unknown namespace, until it
            // has confirmed that its access rules are current.
            let until = tokio::time::Instant::now() + kontiki_tests::processes::DEADLINE;
            let status = loop {
                let status = kv.put(request.clone()).await.expect_err(words);
                if !status.message().contains("cannot confirm its rules")
                    || tokio::time::Instant::now() > until
                {
                    break status;
                }
                tokio::time::sleep(std::time::Duration::from_millis(25)).await;
            };
            assert!(status.code() == code && status.message().contains(words), "{status:?}");
        }
    }
}
