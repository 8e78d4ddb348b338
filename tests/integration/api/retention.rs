//! Tests how long old versions stay readable, and how they are refused afterwards.

use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki::testing::Cluster;
use kontiki_client::admin::ChangesOptions;
use kontiki_client::{ScanOptions, WatchOptions};
use kontiki_proto::v1;
use kontiki_tests::processes::{self, Cuts, DEADLINE};
use kontiki_tests::progress::level_risen;
use kontiki_types::{ErrorKind, ReadLevel, Version};
use tokio::time::sleep;
use tonic::Code;

use super::case::{refused, until_refused};
use super::unrouted::{connect, kv};
use super::watches::{Reader, told};
use super::wire;

#[test]
fn the_version_of_a_scan_before_the_first_write_stays_readable_for_the_retention() {
    const RETENTION: Duration = Duration::from_secs(40);
    Cluster::builder().configure(|node| node.retention(RETENTION)).run(|cluster| async move {
        let client = cluster.client().await?.with_timeout(DEADLINE);
        level_risen(&client, DEADLINE).await?;
        let mut scan = client.scan(ScanOptions::all());
        assert_eq!((scan.try_next().await?, scan.version()), (None, Some(Version::ZERO)));
        client.put("a", "1").await?;
        client.put("a", "2").await?;
        client.split_at("m").await?;
        client.put("z", "1").await?;
        cluster.blackout().await;
        cluster.restart_all().await;
        cluster.ready().await?;
        // Several rounds of garbage collection pass.
        sleep(RETENTION / 4).await;

        let at_zero = async || {
            client
                .scan(ScanOptions::all().level(ReadLevel::Snapshot(Version::ZERO)))
                .try_collect::<Vec<_>>()
                .await
        };
        assert_eq!(at_zero().await?, []);
        let mut reader =
            Reader::begin(&client, WatchOptions::all().after_version(Version::ZERO)).await;
        assert_eq!(told("", reader.take(3).await), ["a=1", "a=2", "z=1"]);
        drop(reader);

        sleep(RETENTION).await;
        refused(
            at_zero().await,
            ErrorKind::Version,
            "version 0 is older than the oldest one kept*",
        );
        Ok(())
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_refuses_a_version_older_than_the_retention() {
    let mut cluster = processes::Cluster::prepare(3, Cuts::Even(1));
    cluster.each_with("--retention", "1s");
    cluster.start_all();
    cluster.all_ready().await;
    let client = cluster.client().await.with_timeout(DEADLINE);
    client.put("a", "1").await.expect("put");

    let sentence = "version 1 is older than the oldest one kept, *; read at a newer version";
    let get =
        until_refused(async || client.get_with("a", ReadLevel::Snapshot(Version(1))).await).await;
    refused(get, ErrorKind::Version, sentence);
    let changes = until_refused(async || {
        client.changes(ChangesOptions::after(Version(1))).try_collect::<Vec<_>>().await
    })
    .await;
    refused(changes, ErrorKind::Version, sentence);
    let level = Some(v1::ReadLevel { level: Some(v1::read_level::Level::SnapshotVersion(1)) });
    let request = v1::GetRequest { key: "a".into(), level, ..Default::default() };
    for addr in cluster.addrs() {
        let mut node = kv(connect(&addr).await);
        let get = until_refused(async || node.get(request.clone()).await).await;
        wire::refused(get, Code::OutOfRange, "VERSION_TOO_OLD", sentence);
    }
}
