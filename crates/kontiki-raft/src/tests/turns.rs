//! Tests the resources that the groups of a node share, and that no group delays another.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use kontiki_types::{Descriptor, KeyRange, NodeId, PartitionId, ReadLevel, limits};

use crate::base::codec::{batched, kind};
use crate::testing::Part;
use crate::testing::cluster::{Cluster, eventually, get, put, user};
use crate::{Envelope, Group, RaftOptions};

const GROUPS: usize = 16;

/// Starts three nodes and one group for each set of voters. The first node leads all groups
/// permanently.
async fn start(voters: &[&[u64]]) -> (Cluster, Vec<Group>) {
    let options = RaftOptions {
        election_min_ms: 3_600_000,
        election_max_ms: 3_600_001,
        rest_after_ms: 3_600_000,
        ..RaftOptions::default()
    };
    let mut cluster = Cluster { options, ..Cluster::empty() };
    for id in 1..=3 {
        cluster.add_node(id).await;
    }

    for (id, voters) in (10..).zip(voters) {
        let range = KeyRange::new(user(&id.to_string()), user(&(id + 1).to_string()));
        let descriptor = Descriptor::new(
            PartitionId(id),
            range,
            &voters.iter().copied().map(NodeId).collect::<Vec<_>>(),
        );
        for voter in *voters {
            cluster.groups(*voter as usize - 1).create(descriptor.clone()).await.expect("creates");
        }
    }

    let leaders = cluster.groups(0).all();
    try_join_all(leaders.iter().map(Group::initialize)).await.expect("initialises");
    eventually("all lead", async || leaders.iter().all(Group::is_leader)).await;
    write_and_read(&leaders, "first").await;

    let is_complete = |group: &Group| group.status().caught_up.len() == group.status().voters.len();
    eventually("all followers have it", async || leaders.iter().all(is_complete)).await;
    cluster.wires.keep();
    (cluster, leaders)
}

fn key(group: &Group) -> String {
    group.partition().0.to_string()
}

async fn read(group: &Group) -> Option<bytes::Bytes> {
    get(group, &ReadLevel::Linearizable, &key(group)).await.ok().flatten()
}

async fn write_and_read(leaders: &[Group], value: &str) {
    try_join_all(leaders.iter().map(|group| group.write(put(&key(group), value, None))))
        .await
        .expect("writes");
    assert!(
        join_all(leaders.iter().map(read))
            .await
            .iter()
            .all(|found| found.as_deref() == Some(value.as_bytes()))
    );
}

fn sent(cluster: &Cluster, kind: u32) -> Vec<Envelope> {
    cluster
        .wires
        .kept()
        .into_iter()
        .map(|(_, message)| message)
        .filter(|message| message.kind == kind)
        .collect()
}

#[tokio::test]
async fn one_message_carries_the_entries_of_all_groups_and_one_their_reads() {
    let (cluster, leaders) = start(&[&[1, 2, 3][..]; GROUPS]).await;
    write_and_read(&leaders, "second").await;
    let entries =
        sent(&cluster, kind::APPENDS).iter().map(|message| message.attachments.len()).max();
    assert_eq!(entries, Some(GROUPS));
    let asked =
        |message: &Envelope| batched::decode_addresses(&message.payload).expect("parses").len();
    assert_eq!(
        sent(&cluster, kind::VOTES).iter().map(asked).collect::<BTreeSet<_>>(),
        [GROUPS].into()
    );
    assert_eq!(cluster.wires.dialled(NodeId(2)), 1, "one stream");
}

#[tokio::test]
async fn a_large_entry_travels_apart_from_small_ones() {
    let (cluster, leaders) = start(&[&[1, 2][..]; 2]).await;
    let large = "x".repeat(limits::SHARED_BYTES_MAX);
    tokio::join!(write_and_read(&leaders[..1], &large), write_and_read(&leaders[1..], "small"));
    assert!(sent(&cluster, kind::APPENDS).iter().all(|message| message.attachments.len() <= 1));
    assert_eq!(cluster.wires.dialled(NodeId(2)), 2);
}

#[tokio::test]
async fn a_replica_that_has_stopped_does_not_end_the_link() {
    let (cluster, leaders) = start(&[&[1, 2, 3], &[1, 2]]).await;
    cluster.groups(1).all()[0].shutdown().await;
    write_and_read(&leaders, "second").await;
    write_and_read(&leaders, "third").await;
    assert_eq!(cluster.wires.dialled(NodeId(2)), 1);
}

#[tokio::test]
async fn a_group_without_a_majority_holds_up_no_read_of_another() {
    let (cluster, leaders) = start(&[&[1, 2], &[1, 2, 3]]).await;
    // Makes the second node the quickest peer.
    assert!(read(&leaders[0]).await.is_some());
    cluster.wires.hold((NodeId(1), NodeId(2), Part::Calls), true);
    tokio::time::pause();
    let others = async {
        let begun = tokio::time::Instant::now();
        assert!(read(&leaders[1]).await.is_some() && read(&leaders[1]).await.is_some());
        begun.elapsed()
    };
    let (cut_off, took) = tokio::join!(read(&leaders[0]), others);
    assert!(cut_off.is_none() && took < Duration::from_millis(20), "{cut_off:?}, {took:?}");
}

#[tokio::test]
async fn a_damaged_message_is_refused_or_read_and_never_panics() {
    let (cluster, leaders) = start(&[&[1, 2][..]; 3]).await;
    write_and_read(&leaders, "second").await;
    let whole = sent(&cluster, kind::APPENDS)
        .into_iter()
        .find(|message| !message.attachments.is_empty())
        .expect("entries");
    assert!(
        batched::decode_appends(&Envelope { attachments: Vec::new(), ..whole.clone() }).is_err(),
        "bodies are missing"
    );
    for at in 0..whole.payload.len() {
        assert!(
            batched::decode_appends(&Envelope {
                payload: whole.payload.slice(..at),
                ..whole.clone()
            })
            .is_err()
        );
        for byte in 0..=u8::MAX {
            let mut payload = whole.payload.to_vec();
            payload[at] = byte;
            let _ = (
                batched::decode_answers(&payload),
                batched::decode_addresses(&payload),
                batched::decode_votes(&payload, 3),
            );
            if let Ok(appends) =
                batched::decode_appends(&Envelope { payload: payload.into(), ..whole.clone() })
            {
                assert_eq!(
                    appends.iter().map(|append| append.request.entries.len()).sum::<usize>(),
                    whole.attachments.len()
                );
            }
        }
    }
}
