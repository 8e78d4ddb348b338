//! Fetches the partition map from other members. A node without a replica of the system partition
//! depends on this. The other nodes fetch it too, because a replica that was removed from its group
//! receives no more messages and so never learns of its removal.
//!
//! ```text
//!   every second (without a system replica), every few seconds (with one), and on a suspicion that the map is stale:
//!     a message for another store, a refusal, a message for a replica that is not here ── Members::suspect
//!        ──> Cluster.Partitions at other members ──> MapCopy::hear ──> reconcile
//! ```
//!
//! Any process can forge a message, so a suspicion that the map is stale only triggers a fetch.
//! Only the fetched map has any effect.
//!
//! **Invariant:** a map is accepted only from a node that reports this cluster's id, because
//! another cluster may have taken over an address.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki_client::rpc::EndpointExt as _;
use kontiki_client::rpc::request::{GetMap, GetStatus};
use kontiki_client::{Client, ClientOptions, Dial};
use kontiki_raft::{Dormancy, Members as _};
use kontiki_types::problem::{Problem, Severity, code};
use kontiki_types::{CallError, ClusterId, NodeId, PartitionId, PartitionMap};
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, sleep, sleep_until};

use crate::base::remote::remote;
use crate::directory::members;
use crate::state::{Disk, KnownPeers, MapCopy, Network, OwnIdentity, Problems, Replicas, Standing};

/// The polling interval of a node without a replica of the system partition.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// The polling interval of a node that has a replica of the system partition. It grows with the
/// map, which would otherwise be a large part of an idle cluster's traffic.
const ASK_SELDOM_PER_PARTITION: Duration = Duration::from_millis(200);
const ASK_SELDOM_MIN: Duration = Duration::from_secs(5);
const ASK_SELDOM_MAX: Duration = Duration::from_secs(20);
/// The minimum pause between rounds. Messages that suggest a stale map can arrive by the thousand.
const ASK_RETRY_AFTER: Duration = Duration::from_millis(250);
/// The number of maps after which a node with a suspicion asks only the replicas of the system
/// partition. If it asked every member, the traffic of the cluster would grow with the square of
/// its nodes times its partitions.
const MAPS_PER_SUSPICION: usize = 4;
/// The timeout of a request to one member.
/// It covers a new connection with TLS over a slow link, whose round trip may not be measured yet.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);

/// What is needed to fetch maps from other members, here and in `address_discovery`.
pub(crate) struct Fetcher {
    pub own: Arc<OwnIdentity>,
    pub map: Arc<MapCopy>,
    pub network: Arc<Network>,
    pub peers: Arc<KnownPeers>,
    pub problems: Arc<Problems>,
    pub dormancy: Dormancy,
}

/// Runs until the node stops.
pub(crate) async fn run(fetcher: Fetcher, replicas: Arc<Replicas>) {
    let mut suspicions = fetcher.map.suspicions();
    let mut next = Instant::now();
    for round in 0_usize.. {
        let suspected = tokio::select! {
            changed = suspicions.changed() => if changed.is_err() { return } else { true },
            () = sleep_until(next) => false,
        };
        ask(&fetcher, suspected, round).await;
        next = Instant::now() + polling_interval(&replicas, &fetcher.map);
        fetcher.dormancy.pause(ASK_RETRY_AFTER).await;
    }
}

fn polling_interval(replicas: &Replicas, map: &MapCopy) -> Duration {
    if replicas.get(PartitionId::SYSTEM).is_none() {
        return ASK_EVERY;
    }
    let partitions = map.current().partitions.len() as u32;
    (ASK_SELDOM_PER_PARTITION * partitions).clamp(ASK_SELDOM_MIN, ASK_SELDOM_MAX)
}

/// Notifies the node's own clients of splits and merges, which saves each client a rejected
/// request. Runs until the node stops.
pub(crate) async fn inform(map_copy: Arc<MapCopy>, clients: [Client; 3]) {
    let mut map = map_copy.subscribe();
    while map.changed().await.is_ok() {
        let known = map.borrow_and_update().clone();
        let reshaped: Vec<_> = known
            .partitions
            .iter()
            .filter(|descriptor| descriptor.epoch.bounds > 1)
            .cloned()
            .collect();
        clients.iter().for_each(|client| client.rpc().learn(&reshaped));
    }
}

/// Notifies the node's own clients of the leaders that its replicas learn of. Runs until the node
/// stops.
pub(crate) async fn inform_of_leaders(replicas: Arc<Replicas>, clients: [Client; 3]) {
    let Some(mut leaders) = replicas.groups().map(|groups| groups.new_leaders()) else { return };
    loop {
        match leaders.recv().await {
            Ok((partition, leader)) => {
                clients.iter().for_each(|client| client.rpc().note_elected(partition, leader))
            }
            // The clients find those leaders by redirects.
            Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return,
        }
    }
}

/// Rewrites the file MEMBERS whenever the map has a member address that the node would not know
/// after a restart. Runs until the node stops. `kept` is the current content of the file.
pub(crate) async fn keep_members(
    own: Arc<OwnIdentity>,
    standing: Arc<Standing>,
    map_copy: Arc<MapCopy>,
    disk: Disk,
    mut kept: Vec<(NodeId, String)>,
) {
    let mut map = map_copy.subscribe();
    loop {
        let known = map.borrow_and_update().clone();
        let others =
            known.nodes.iter().filter(|info| info.state.is_member() && info.id != own.node());
        let others: Vec<_> = others.map(|info| (info.id, info.addr.clone())).collect();
        let has_news = others
            .iter()
            .any(|other| !kept.contains(other) && !own.identity().members.contains(other));
        if has_news && !standing.is_excluded() {
            let Some(dir) = disk.dir() else { return };
            match disk.blocking(move || members::keep(dir.as_ref(), &others).map(|()| others)).await
            {
                Ok(Ok(stored)) => kept = stored,
                Ok(Err(error)) => {
                    tracing::debug!(%error, "the addresses of the members are not stored yet")
                }
                Err(_) => return,
            }
        }
        tokio::select! {
            changed = map.changed() => if changed.is_err() { return },
            () = sleep(ASK_EVERY), if has_news => {}
            () = standing.stopping.cancelled() => return,
        }
    }
}

/// Fetches the map from other members: from several if the map is `suspected` to be stale,
/// otherwise until one responds.
async fn ask(fetcher: &Fetcher, suspected: bool, round: usize) {
    let own = fetcher.own.node();
    let map = fetcher.map.current();
    let holders =
        map.get(PartitionId::SYSTEM).map(|system| system.replicas.clone()).unwrap_or_default();
    let of_holders: Vec<String> =
        holders.iter().filter(|r| r.node != own).filter_map(|r| fetcher.map.addr(r.node)).collect();
    let mut addrs = order(&of_holders, fetcher.map.others(own), own, round);

    // Each silent member may cost a timeout, and a crash loop leaves many of them. The first keeps
    // its turn: members refuse the pings of a removed node, which would otherwise ask only other
    // removed nodes, and never learn of its removal.
    let pinged = fetcher.peers.answered();
    let silent: BTreeSet<_> = map
        .nodes
        .iter()
        .filter(|node| pinged.get(&node.id) == Some(&false))
        .map(|node| &node.addr)
        .collect();
    if let [_, rest @ ..] = &mut addrs[..] {
        rest.sort_by_key(|addr| silent.contains(addr));
    }

    let mut maps = 0;
    for addr in addrs {
        if maps >= MAPS_PER_SUSPICION && !of_holders.contains(&addr) {
            continue;
        }
        match map_at(&addr, &fetcher.network.dial, fetcher.own.identity().cluster).await {
            Ok(told) if !told.partitions.is_empty() && hear_unless_forked(fetcher, &told).await => {
                if !suspected {
                    return;
                }
                maps += 1;
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(addr, %error, "a member could not be asked for its map"),
        }
    }
}

/// Returns the order in which a node asks the members. Every second round starts with one of the
/// `holders` of the system partition, so that news reaches each node within two rounds, however
/// large the cluster is. The other rounds start with each member in turn. Without them, two nodes
/// that were removed from the system partition while they were down could keep confirming each
/// other's stale map forever.
fn order(holders: &[String], members: Vec<String>, own: NodeId, round: usize) -> Vec<String> {
    // Nodes that started together must not all ask the same member.
    let offset = (round / 2).wrapping_add(own.0 as usize);
    let (mut addrs, rest) = if round.is_multiple_of(2) {
        (rotated(holders.to_vec(), offset), members)
    } else {
        (Vec::new(), rotated(members, offset))
    };
    for addr in rest {
        if !addrs.contains(&addr) {
            addrs.push(addr);
        }
    }
    addrs
}

/// Rotates the members, so that each round starts with a different one.
fn rotated(mut addrs: Vec<String>, round: usize) -> Vec<String> {
    let first = round.checked_rem(addrs.len()).unwrap_or_default();
    addrs.rotate_left(first);
    addrs
}

/// Merges another member's map, unless it has registered a process that runs on an older copy of
/// its directory. Only a majority that was reverted together does that. Its map would make this
/// node follow it, and drop the writes that it lacks.
pub(crate) async fn hear_unless_forked(fetcher: &Fetcher, told: &PartitionMap) -> bool {
    let copy = &fetcher.map;
    let mut asked = Vec::new();
    for node in
        told.nodes.iter().filter(|node| node.state.is_member() && node.id != fetcher.own.node())
    {
        let known = copy.member(node.id).unwrap_or_default().incarnation;
        if known.starts > 0 && known.nonce != node.incarnation.nonce {
            asked.push(async move {
                let status =
                    fetcher.network.ask(&node.addr, GetStatus, REQUEST_TIMEOUT).await.ok()?;
                let nonce = node.incarnation.nonce;
                (status.node.incarnation.nonce == nonce && status.is_older_copy_of(known))
                    .then_some((node.id, nonce))
            });
        }
    }
    let found: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
    // With a map, `rivals` reports these processes.
    let reported = found.iter().filter(|_| copy.current().partitions.is_empty());
    fetcher.problems.note("forked map", reported.map(|(node, _)| older_copy(*node)));
    let is_forked = copy.lists_older_copy(told, found);
    if !is_forked {
        copy.hear(told);
    }
    !is_forked
}

/// Returns the problem of a member that runs on an older copy without knowing it.
pub(crate) fn older_copy(node: NodeId) -> Problem {
    let summary = format!(
        "{node} runs on an older copy of its data directory, and may serve data without \
         acknowledged writes"
    );
    let remedy = "stop all nodes that are listed for this, and start them with their current \
                  volumes; if those are lost, or you mean to go back, follow \
                  docs/operate/backup.md#restore-volume-snapshots";
    Problem::new(code::TWO_CLUSTERS, Severity::Critical, summary, remedy).on(node)
}

/// Fetches the map from the node at `addr`, provided that the node belongs to this cluster. All
/// clusters use the same ids for nodes, partitions and replicas. Another cluster's map would make
/// this node delete its replicas, or conclude that it has been replaced.
async fn map_at(
    addr: &str,
    dial: &Arc<dyn Dial>,
    cluster: ClusterId,
) -> Result<PartitionMap, CallError> {
    remote(dial, addr, Some(cluster), &ClientOptions::default())?
        .send(GetMap, REQUEST_TIMEOUT)
        .await
}

#[cfg(test)]
mod tests {
    use futures::future::BoxFuture;
    use kontiki_client::dial::{Io, TcpDial};
    use kontiki_types::Reject;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::Node;

    #[test]
    fn each_member_is_asked_first_in_its_turn() {
        let all = ["a", "b", "c"].map(str::to_owned).to_vec();
        let asked = |round| order(&all[..1], all.clone(), NodeId(3), round).concat();
        assert_eq!([1, 3, 5, 7].map(asked), ["abc", "bca", "cab", "abc"]);
        assert!(order(&[], vec![], NodeId(u64::MAX), 7).is_empty());
    }

    #[test]
    fn news_reaches_64_nodes_in_two_rounds_and_the_holders_share_the_work() {
        let all: Vec<_> = (1..=64).map(|node| format!("node-{node}")).collect();
        let holders = &all[20..23];
        let first = |node, round| order(holders, all.clone(), NodeId(node), round).swap_remove(0);
        for round in 0..130 {
            let asked: Vec<_> =
                (1..=64).map(|node| [first(node, round), first(node, round + 1)]).collect();
            assert!(
                asked.iter().all(|both| both.iter().any(|addr| holders.contains(addr))),
                "round {round}"
            );
            assert!(
                all.iter()
                    .all(|addr| asked.iter().filter(|both| both.contains(addr)).count() <= 23),
                "round {round}"
            );
        }
    }

    /// Connections that deliver responses at 10 KB per second.
    struct SlowAnswers;

    impl Dial for SlowAnswers {
        fn dial(&self, addr: String) -> BoxFuture<'static, std::io::Result<Box<dyn Io>>> {
            Box::pin(async move {
                let (mut from_far, mut to_far) = tokio::io::split(TcpDial.dial(addr).await?);
                let (near, middle) = tokio::io::duplex(4096);
                let (mut from_near, mut to_near) = tokio::io::split(middle);
                tokio::spawn(async move { tokio::io::copy(&mut from_near, &mut to_far).await });
                tokio::spawn(async move {
                    let mut buffer = [0; 1000];
                    while let Ok(read @ 1..) = from_far.read(&mut buffer).await
                        && to_near.write_all(&buffer[..read]).await.is_ok()
                    {
                        sleep(Duration::from_millis(read as u64 / 10)).await;
                    }
                });
                Ok(Box::new(near) as Box<dyn Io>)
            })
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_large_map_arrives_over_a_slow_link() {
        let folder = tempfile::tempdir().expect("a folder");
        let cuts = (b'a'..b'l').map(|byte| vec![byte; 1000]);
        let node = Node::builder(folder.path().join("node"))
            .listen("127.0.0.1:0")
            .boundaries(cuts)
            .start()
            .await
            .expect("starts");
        node.ready(Duration::from_secs(30)).await.expect("ready");
        let since = Instant::now();
        let dial: Arc<dyn Dial> = Arc::new(SlowAnswers);
        let map = map_at(node.addr(), &dial, node.status().cluster).await.expect("it arrives");
        assert!(map.partitions.len() > 11 && since.elapsed() > REQUEST_TIMEOUT);
        node.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn nobody_believes_the_map_of_another_cluster() {
        let folder = tempfile::tempdir().expect("a folder");
        let options = Node::builder(folder.path().join("other")).listen("127.0.0.1:0");
        let other = options.start().await.expect("starts");
        other.ready(Duration::from_secs(30)).await.expect("ready");
        let addr = other.addr();
        let dial: Arc<dyn Dial> = Arc::new(TcpDial);
        let theirs = other.status().cluster;
        let map = map_at(addr, &dial, theirs).await.expect("a member tells");
        assert!(!map.partitions.is_empty());
        let ours = ClusterId([9; 16]);
        let refused =
            map_at(addr, &dial, ours).await.expect_err("our member is not there any more");
        let other_cluster = matches!(
            refused,
            CallError::Reject(Reject::OtherCluster { asked, here })
                if asked == ours && here == theirs
        );
        assert!(other_cluster, "{refused}");
        other.stop().await;
    }
}
