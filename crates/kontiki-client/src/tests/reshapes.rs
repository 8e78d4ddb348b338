//! Tests reads and scans with a partition map that predates a split or a merge, or does not cover
//! all keys.

use futures::{StreamExt, TryStreamExt};
use kontiki_types::{NodeId, PartitionId, ReadLevel, Row, Token, Version};

use super::fake::{Asked, Cluster};
use super::options;
use crate::ScanOptions;

impl Cluster {
    /// Merges a partition's right neighbour into it.
    fn merge(&self, left: u64, right: u64) {
        let mut state = self.state();
        let mut right = state.partitions.remove(&PartitionId(right)).expect("exists");
        let left = state.partitions.get_mut(&PartitionId(left)).expect("exists");
        left.descriptor = kontiki_types::reshape::merged(&left.descriptor, &right.descriptor);
        left.clock = left.clock.max(right.clock);
        left.history.append(&mut right.history);
    }
}

fn last_level(cluster: &Cluster) -> ReadLevel {
    let level = |asked: &Asked| {
        if let Asked::Read { level, .. } = asked { Some(level.clone()) } else { None }
    };
    cluster.state().asked.iter().rev().find_map(level).expect("something was read")
}

fn keys(rows: &[Row]) -> String {
    rows.iter().map(|row| String::from_utf8_lossy(&row.key)).collect()
}

#[tokio::test(start_paused = true)]
async fn a_reverse_scan_does_not_skip_a_gap_of_the_map() {
    let cluster = Cluster::new(&[]);
    let client = cluster.client(options());
    for key in ["a", "z"] {
        client.put(key, "").await.expect("written");
    }
    let at = client.snapshot_version().await.expect("a version");
    cluster.split(2, "m", 3);
    client.rpc().learn(&[cluster.map().get(PartitionId(2)).expect("the parent").clone()]);
    let scan = client.scan(ScanOptions::all().reverse().level(ReadLevel::Snapshot(at)));
    assert_eq!(keys(&scan.try_collect::<Vec<_>>().await.expect("scans")), "za");
}

#[tokio::test(start_paused = true)]
async fn a_bounded_stale_scan_reads_absorbed_keys_at_a_version_of_their_own() {
    let cluster = Cluster::new(&["m"]);
    let client = cluster.client(options());
    for key in ["a", "b", "c", "d", "z"] {
        client.put(key, "").await.expect("written");
    }
    let mut scan = client.scan(
        ScanOptions::all().page(1, u32::MAX).level(ReadLevel::BoundedStale { age_ms_max: 1000 }),
    );
    let mut rows = vec![scan.next().await.expect("a row").expect("reads")];
    cluster.merge(2, 3);
    rows.extend(scan.try_collect::<Vec<_>>().await.expect("goes on"));
    assert_eq!(keys(&rows), "abcdz");
}

#[tokio::test(start_paused = true)]
async fn a_token_with_an_unknown_partition_asks_the_leader_unless_the_partition_that_is_read_is_further()
 {
    let cluster = Cluster::new(&[]);
    let client = cluster.client(options());
    let written = client.put("z", "").await.expect("written");
    let token = |own: Version| Token {
        seen: [(PartitionId(2), own), (PartitionId(77), written)].into(),
        cluster: None,
    };
    client.get_with("z", ReadLevel::AtLeast(token(Version(1)))).await.expect("reads");
    assert_eq!(last_level(&cluster), ReadLevel::Linearizable);
    client.get_with("z", ReadLevel::AtLeast(token(written))).await.expect("reads");
    assert!(matches!(last_level(&cluster), ReadLevel::AtLeast(_)));
    // The read token has no version for the partition that is split off, and the client discovers
    // the split only during the call.
    cluster.split(2, "m", 3);
    client.get_with("z", ReadLevel::AtLeast(token(written))).await.expect("reads");
    assert_eq!(last_level(&cluster), ReadLevel::Linearizable);
}

#[tokio::test(start_paused = true)]
async fn a_partition_that_the_client_has_seen_merged_away_leaves_its_reads_with_any_replica() {
    let cluster = Cluster::new(&["g", "m"]);
    let client = cluster.client(options());
    client.put("z", "").await.expect("written");
    cluster.merge(3, 4);
    client.refresh_map().await.expect("a map");
    client.get_with("a", ReadLevel::AtLeast(client.token())).await.expect("reads");
    assert!(matches!(last_level(&cluster), ReadLevel::AtLeast(_)));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_only_polls_the_map_hides_no_member_and_no_split() {
    let cluster = Cluster::new(&[]);
    let holder = NodeId(2);
    cluster
        .state()
        .partitions
        .get_mut(&PartitionId::SYSTEM)
        .expect("exists")
        .descriptor
        .replicas
        .retain(|one| one.node == holder);
    let mut old = cluster.map();
    old.nodes.pop();
    cluster.state().old_maps.extend([(NodeId(1), old.clone()), (NodeId(3), old)]);
    let client = cluster.embedded(1, options());
    assert_eq!(client.status().await.expect("a map").len(), 3);
    for (at, child) in ["y", "x", "w", "v", "u", "t"].into_iter().zip(3..) {
        cluster.split(2, at, child);
        assert!(client.refresh_map().await.expect("a map").get(PartitionId(child)).is_some());
    }
    cluster.state().down.insert(holder);
    assert_eq!(client.status().await.expect("any map will do").len(), 3);
}
