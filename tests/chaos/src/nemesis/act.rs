//! Injects and heals faults. A fault chooses its targets when it begins, because the leader is not
//! known earlier.

use std::net::Ipv4Addr;
use std::time::Duration;

use kontiki_types::{NodeId, NodeState};
use tokio::time::{Instant, sleep};

use super::draw::Planned;
use super::{Calls, Fault, Shape, Whom};
use crate::dice::Dice;
use crate::links::Rule;
use crate::node::Node;
use crate::operator::Operator;
use crate::preload::Suffering;

/// The interval between rounds of leadership transfers during a `TransferStorm` fault.
const STORM_EVERY: Duration = Duration::from_millis(150);
/// The time limit for a node to join or leave.
const MEMBERS_WITHIN: Duration = Duration::from_secs(90);
/// The time added to `MEMBERS_WITHIN` for each partition, because replicas move one at a time while
/// other faults continue.
const MOVE_WITHIN: Duration = Duration::from_secs(2);
/// The number of attempts to find the leader before a fault aimed at it falls back to a random
/// node.
const LEADER_ATTEMPTS: u32 = 10;
/// The interval for polling the membership.
const ASK_EVERY: Duration = Duration::from_millis(100);

/// The minimum and maximum delay that is added to each fsync shortly before a power cut.
const SLOW_BEFORE_CUT_MS: (u64, u64) = (50, 250);

const CUT: Rule = Rule {
    cut: true,
    closed_port: None,
    loss_permille: 0,
    delay_ms: 0,
    jitter_ms: 0,
    rate_bytes: 0,
};

/// An active fault.
#[derive(Debug)]
pub struct Going {
    fault: Fault,
    victims: Vec<u64>,
    /// A description of the chosen targets and parameters.
    pub detail: String,
}

impl Going {
    /// The nodes whose disks are full, return errors, or have died.
    pub fn broken_disks(&self) -> &[u64] {
        let breaks =
            matches!(self.fault, Fault::DiskFull(_) | Fault::DiskError(..) | Fault::DiskGone(_));
        if breaks { &self.victims } else { &[] }
    }
}

/// Injects a fault. A fault that is a sequence of actions, such as a rolling restart or a node
/// replacement, is complete when this returns.
///
/// # Errors
/// If the harness cannot inject the fault.
pub async fn begin(operator: &Operator, planned: &Planned) -> Result<Going, String> {
    let mut dice = Dice::of(planned.salt, "victims");
    let fault = planned.fault;
    let victims = victims(operator, fault, &mut dice).await;
    let mut going = Going { fault, detail: named(&victims), victims };
    let victims = &going.victims;

    match fault {
        Fault::Kill(_) => operator.kill(victims).await?,
        Fault::Pause(_) => operator.each(victims, Node::pause).await?,
        Fault::Partition(shape) => going.detail = cut(operator, shape, &mut dice).await?,
        Fault::ClosedPort(_) => close_ports(operator, victims).await,
        Fault::Links(_, rule) => {
            going.detail = format!("{}: {}", going.detail, told(rule));
            links(operator, victims, rule).await;
        }
        Fault::DiskFull(_) if dice.chance(1, 2) => {
            going.detail = format!("{}: no write finds room", going.detail);
            suffer(operator, victims, |told| told.write_errno = i64::from(libc::ENOSPC)).await?;
        }
        Fault::DiskFull(_) => fill(operator, victims).await?,
        Fault::DiskSlow(_, ms) => {
            going.detail = format!("{}: {ms} ms", going.detail);
            suffer(operator, victims, |told| {
                told.sync_delay_ms = ms;
                told.write_delay_ms = ms / 20;
            })
            .await?;
        }
        Fault::DiskHang(_, calls) => {
            suffer(operator, victims, |told| *hang_of(told, calls) = true).await?
        }
        Fault::DiskError(_, writes) => {
            let error = i64::from(libc::EIO);
            suffer(operator, victims, |told| {
                told.sync_errno = error;
                told.write_errno = if writes { error } else { 0 };
            })
            .await?;
        }
        Fault::DiskGone(_) => operator.each(victims, |node| node.disk.cut_power()).await?,
        Fault::PowerCut(_) => going.detail = cut_power(operator, victims, &mut dice).await?,
        Fault::ClockJump(_, ms) => {
            going.detail = format!("{}: {ms:+} ms", going.detail);
            suffer(operator, victims, |told| told.clock_offset_ms = ms).await?;
        }
        Fault::ClockDrift(_, ppm) => {
            going.detail = format!("{}: {:+} %", going.detail, ppm as f64 / 10_000.0);
            suffer(operator, victims, |told| told.clock_drift_ppm = ppm).await?;
        }
        Fault::Wipe => wipe(operator, victims).await?,
        Fault::RollingRestart => restart_each(operator, victims).await?,
        Fault::Churn => going.detail = churn(operator, &mut dice).await?,
        Fault::TransferStorm => going.detail = storm(operator, planned.lasts_ms, &mut dice).await,
    }
    Ok(going)
}

/// Returns whether the fault lasts for its planned duration. Otherwise it is over when `begin`
/// returns.
pub fn lasts(fault: Fault) -> bool {
    !matches!(fault, Fault::Wipe | Fault::RollingRestart | Fault::Churn | Fault::TransferStorm)
}

/// Heals a fault, and waits until the affected nodes are ready again. Returns a description of the
/// nodes that needed a restart to recover.
///
/// # Errors
/// If a node does not come back.
pub async fn end(operator: &Operator, going: &Going) -> Result<Option<String>, String> {
    let victims = &going.victims;
    let mut again = None;
    match going.fault {
        Fault::Kill(_) => operator.start(victims).await?,
        Fault::Pause(_) => operator.each(victims, Node::go_on).await?,
        Fault::Partition(_) | Fault::ClosedPort(_) | Fault::Links(..) => {
            operator.cluster().await.links.mend()
        }
        Fault::DiskFull(_) => {
            suffer(operator, victims, |told| told.write_errno = 0).await?;
            operator.each(victims, |node| node.disk.empty()).await?;
            again = mend(operator, victims).await?;
        }
        Fault::DiskSlow(..) => {
            suffer(operator, victims, |told| {
                told.sync_delay_ms = 0;
                told.write_delay_ms = 0;
            })
            .await?
        }
        Fault::DiskHang(_, calls) => {
            suffer(operator, victims, |told| *hang_of(told, calls) = false).await?
        }
        Fault::DiskError(..) => {
            suffer(operator, victims, |told| {
                told.sync_errno = 0;
                told.write_errno = 0;
            })
            .await?;
            again = mend(operator, victims).await?;
        }
        Fault::DiskGone(_) => {
            operator.kill(victims).await?;
            power_on(operator, victims).await?;
        }
        Fault::PowerCut(_) => power_on(operator, victims).await?,
        Fault::ClockJump(..) | Fault::ClockDrift(..) => {
            suffer(operator, victims, |told| {
                told.clock_offset_ms = 0;
                told.clock_drift_ppm = 0;
            })
            .await?;
        }
        Fault::Wipe | Fault::RollingRestart | Fault::Churn | Fault::TransferStorm => {}
    }

    Ok(again)
}

async fn mend(operator: &Operator, numbers: &[u64]) -> Result<Option<String>, String> {
    // No node becomes ready without a majority, so none may wait before all have been restarted.
    let restarted =
        futures::future::try_join_all(numbers.iter().map(|number| operator.mend(*number))).await?;
    let again: Vec<_> =
        numbers.iter().zip(restarted).filter_map(|(number, was)| was.then_some(*number)).collect();
    Ok((!again.is_empty()).then(|| {
        format!("{} said that it was broken, or had ended, and was started again", named(&again))
    }))
}

fn named(numbers: &[u64]) -> String {
    numbers.iter().map(|number| format!("node {number}")).collect::<Vec<_>>().join(", ")
}

fn told(rule: Rule) -> String {
    match rule {
        Rule { loss_permille: 1.., .. } => {
            format!("{} % of packets", rule.loss_permille as f64 / 10.0)
        }
        Rule { rate_bytes: 1.., .. } => format!("{} kB/s", rule.rate_bytes / 1000),
        _ => format!("{} to {} ms", rule.delay_ms, rule.delay_ms + rule.jitter_ms),
    }
}

/// Returns all nodes in random order, with the leader first if `leader_first` is set and the leader
/// is known.
async fn in_order(operator: &Operator, leader_first: bool, dice: &mut Dice) -> Vec<u64> {
    let mut leader = None;
    for _ in 0..if leader_first { LEADER_ATTEMPTS } else { 0 } {
        leader = operator.leader(dice).await;
        if leader.is_some() {
            break;
        }
    }
    // List the nodes only after the leader is found, because the membership may change during the
    // search for the leader.
    let mut all = operator.numbers().await;
    dice.shuffle(&mut all);
    all.sort_by_key(|number| Some(*number) != leader);
    all
}

async fn victims(operator: &Operator, fault: Fault, dice: &mut Dice) -> Vec<u64> {
    let whom = match fault {
        Fault::Kill(whom)
        | Fault::Pause(whom)
        | Fault::Links(whom, _)
        | Fault::DiskFull(whom)
        | Fault::DiskSlow(whom, _) => whom,
        Fault::DiskHang(whom, _)
        | Fault::DiskError(whom, _)
        | Fault::DiskGone(whom)
        | Fault::PowerCut(whom) => whom,
        Fault::ClockJump(whom, _) | Fault::ClockDrift(whom, _) | Fault::ClosedPort(whom) => whom,
        Fault::Wipe => Whom::One,
        Fault::RollingRestart => Whom::All,
        Fault::Partition(_) | Fault::Churn | Fault::TransferStorm => return Vec::new(),
    };
    let mut all = in_order(operator, whom == Whom::Leader, dice).await;
    all.truncate(whom.count(all.len()));
    all
}

fn hang_of(told: &mut Suffering, calls: Calls) -> &mut bool {
    match calls {
        Calls::Syncs => &mut told.syncs_hang,
        Calls::Writes => &mut told.writes_hang,
        Calls::Reads => &mut told.reads_hang,
    }
}

async fn suffer(
    operator: &Operator,
    numbers: &[u64],
    change: impl Fn(&mut Suffering),
) -> Result<(), String> {
    let tell = |node: &mut Node| {
        let mut told = node.suffering;
        change(&mut told);
        node.suffer(told)
    };
    operator.each(numbers, tell).await
}

/// Applies `rule` in both directions between these nodes and all other machines, including the
/// clients'.
async fn links(operator: &Operator, numbers: &[u64], rule: Rule) {
    let cluster = operator.cluster().await;
    let mut all: Vec<Ipv4Addr> =
        cluster.nodes.keys().map(|number| cluster.address_of(*number)).collect();
    all.extend(cluster.client_addresses());
    for one in numbers.iter().map(|number| cluster.address_of(*number)) {
        for other in all.iter().filter(|other| **other != one) {
            cluster.links.set(one, *other, rule);
            cluster.links.set(*other, one, rule);
        }
    }
}

/// Closes the gRPC ports of these nodes to all other nodes and to the clients.
async fn close_ports(operator: &Operator, numbers: &[u64]) {
    let cluster = operator.cluster().await;
    let mut all: Vec<Ipv4Addr> =
        cluster.nodes.keys().map(|number| cluster.address_of(*number)).collect();
    all.extend(cluster.client_addresses());
    for (number, node) in cluster.nodes.iter().filter(|(number, _)| numbers.contains(number)) {
        let closed = cluster.address_of(*number);
        let closed_port = node.addr.rsplit(':').next().and_then(|port| port.parse().ok());
        for other in all.iter().filter(|other| **other != closed) {
            cluster.links.set(*other, closed, Rule { closed_port, ..Rule::default() });
        }
    }
}

/// Splits one or more nodes into a minority, which includes the first node, and the rest.
fn halves(order: &[u64]) -> (&[u64], &[u64]) {
    order.split_at(Whom::Minority.count(order.len()))
}

/// Partitions the network in the given shape, and returns a description of the partition.
async fn cut(operator: &Operator, shape: Shape, dice: &mut Dice) -> Result<String, String> {
    let anybody = matches!(shape, Shape::Halves { leader_in_minority: false } | Shape::Bridge);
    let order = in_order(operator, !anybody, dice).await;
    let (first, rest) = order.split_first().ok_or("there is no node")?;
    let cluster = operator.cluster().await;
    let address = |number: &u64| cluster.address_of(*number);

    let cut_one_way = |from: &[Ipv4Addr], to: &[Ipv4Addr]| {
        from.iter().for_each(|from| to.iter().for_each(|to| cluster.links.set(*from, *to, CUT)));
    };
    let cut = |one: &[Ipv4Addr], other: &[Ipv4Addr]| {
        cut_one_way(one, other);
        cut_one_way(other, one);
    };

    let leader = address(first);
    let others: Vec<Ipv4Addr> = rest.iter().map(address).collect();
    let clients = cluster.client_addresses();
    Ok(match shape {
        Shape::Halves { .. } => {
            let (few, many) = halves(&order);
            cut(
                &few.iter().map(address).collect::<Vec<_>>(),
                &many.iter().map(address).collect::<Vec<_>>(),
            );
            format!("{} | {}", named(many), named(few))
        }
        Shape::OneWay { hears } => {
            if hears {
                cut_one_way(&[leader], &others)
            } else {
                cut_one_way(&others, &[leader])
            }
            named(&[*first])
        }
        Shape::Bridge => {
            let (left, right) = others.split_at(others.len() / 2);
            cut(left, right);
            format!("over {}", named(&[*first]))
        }
        Shape::LeaderAlone => {
            cut(&[leader], &others);
            cut(&[leader], &clients);
            named(&[*first])
        }
        Shape::ClientsFromLeader => {
            cut(&[leader], &clients);
            named(&[*first])
        }
    })
}

/// Fills the disks and restarts the nodes, which may fail to start. The restart is needed because a
/// running node has preallocated its files and would hardly notice a full disk. On a copy-on-write
/// file system, a running node would notice. Half of the disk-full faults therefore skip this
/// function, and simulate that case by injecting `ENOSPC`.
async fn fill(operator: &Operator, numbers: &[u64]) -> Result<(), String> {
    operator.each(numbers, |node| node.disk.fill()).await?;
    operator.kill(numbers).await?;
    operator.each(numbers, Node::try_to_start).await
}

/// Simulates a power cut: pauses the processes, shuts down their disks, and then kills them. Syncs
/// are slowed down beforehand, because otherwise almost no data would be unsynced at the moment of
/// the cut, and nothing would be lost.
async fn cut_power(
    operator: &Operator,
    numbers: &[u64],
    dice: &mut Dice,
) -> Result<String, String> {
    let ms = dice.between(SLOW_BEFORE_CUT_MS.0, SLOW_BEFORE_CUT_MS.1);
    suffer(operator, numbers, |told| told.sync_delay_ms = ms as i64).await?;
    // Wait for as long as two to four delayed syncs take.
    sleep(Duration::from_millis(dice.between(2 * ms, 4 * ms))).await;
    operator.each(numbers, Node::pause).await?;
    operator.each(numbers, |node| node.disk.cut_power()).await?;
    operator.kill(numbers).await?;
    suffer(operator, numbers, |told| told.sync_delay_ms = 0).await?;
    Ok(format!("{}, in syncs of {ms} ms", named(numbers)))
}

async fn power_on(operator: &Operator, numbers: &[u64]) -> Result<(), String> {
    operator.each(numbers, |node| node.disk.unmount().and_then(|()| node.disk.mount())).await?;
    operator.start(numbers).await
}

async fn restart_each(operator: &Operator, numbers: &[u64]) -> Result<(), String> {
    for number in numbers {
        operator.each(&[*number], Node::ask_to_stop).await?;
        operator.ended(&[*number]).await?;
        operator.start(&[*number]).await?;
    }
    Ok(())
}

/// Waits until the partition map satisfies `holds`.
async fn until(
    operator: &Operator,
    what: &str,
    holds: impl Fn(&kontiki_types::PartitionMap) -> bool,
) -> Result<(), String> {
    let began = Instant::now();
    let mut partitions = 0;
    loop {
        let map = operator.client().refresh_map().await;
        if map.as_ref().is_ok_and(|map| holds(map)) {
            return Ok(());
        }
        partitions = map.as_ref().map_or(0, |map| map.partitions.len() as u32).max(partitions);
        let within = MEMBERS_WITHIN + MOVE_WITHIN * partitions;
        if began.elapsed() > within {
            return Err(format!("after {within:?} still not: {what}; the map: {map:?}"));
        }
        sleep(ASK_EVERY).await;
    }
}

/// Returns the newest active node with this address.
fn id_at(map: &kontiki_types::PartitionMap, addr: &str) -> Option<NodeId> {
    map.nodes
        .iter()
        .filter(|info| info.addr == addr && info.state == NodeState::Active)
        .map(|info| info.id)
        .max()
}

/// Returns whether every partition has exactly `replicas` replicas, all of them voters on active
/// nodes.
fn is_whole(map: &kontiki_types::PartitionMap, replicas: usize) -> bool {
    let active = |node| map.node(node).is_some_and(|info| info.state == NodeState::Active);
    let good = |replica: &kontiki_types::Replica| {
        replica.role == kontiki_types::Role::Voter && active(replica.node)
    };
    map.partitions.iter().all(|partition| {
        partition.replicas.len() == replicas && partition.replicas.iter().all(good)
    })
}

async fn replicas(operator: &Operator) -> Result<usize, String> {
    let map = operator.client().refresh_map().await.map_err(|error| error.to_string())?;
    Ok(map.partitions.iter().map(|partition| partition.replicas.len()).min().unwrap_or(0).min(3))
}

async fn wipe(operator: &Operator, numbers: &[u64]) -> Result<(), String> {
    let replicas = replicas(operator).await?;
    operator.kill(numbers).await?;
    let addrs = operator.cluster().await.addrs();
    let wipe = |node: &mut Node| {
        // Keep the original command line, unless all the peers that it names have left the cluster.
        // The wiped node then needs new addresses to join through.
        let others: Vec<String> =
            addrs.iter().filter(|addr| **addr != node.addr).cloned().collect();
        if !node.knows(&others) {
            node.join(&others);
        }
        node.disk.wipe()
    };
    operator.each(numbers, wipe).await?;
    operator.start(numbers).await?;
    until(operator, "every partition is whole after a disk was wiped", |map| {
        is_whole(map, replicas)
    })
    .await
}

/// Adds a node, and then decommissions one of the old nodes.
async fn churn(operator: &Operator, dice: &mut Dice) -> Result<String, String> {
    let replicas = replicas(operator).await?;
    let old = operator.numbers().await;
    let leaves = *dice.pick(&old);
    let comes = operator.cluster().await.add()?;
    operator.ready(comes).await?;
    let addr = operator.cluster().await.node(leaves)?.addr.clone();
    let map = operator.client().refresh_map().await.map_err(|error| error.to_string())?;
    let id = id_at(&map, &addr).ok_or_else(|| format!("no node is known at {addr}"))?;
    operator
        .client()
        .decommission(id)
        .await
        .map_err(|error| format!("node {leaves} cannot be decommissioned: {error}"))?;
    let is_gone = |map: &kontiki_types::PartitionMap| {
        map.node(id).is_none_or(|info| info.state == NodeState::Gone)
    };
    until(operator, "a decommissioned node is gone", |map| is_gone(map) && is_whole(map, replicas))
        .await?;
    operator.each(&[leaves], Node::ask_to_stop).await?;
    operator.ended(&[leaves]).await?;
    operator.cluster().await.forget(leaves);
    Ok(format!("node {comes} comes, node {leaves} goes"))
}

async fn storm(operator: &Operator, lasts_ms: u64, dice: &mut Dice) -> String {
    let until = Instant::now() + Duration::from_millis(lasts_ms);
    let client = operator.client().with_timeout(Duration::from_secs(1));
    let mut asked = 0;
    let mut moved = 0;
    while Instant::now() < until {
        let map = client.map();
        let moves = map.partitions.iter().filter_map(|partition| {
            let replicas = &partition.replicas;
            (!replicas.is_empty())
                .then(|| client.transfer_leader(partition.id, dice.pick(replicas).node))
        });
        // A refused transfer is expected: the target may already lead, or be behind.
        let done = futures::future::join_all(moves.collect::<Vec<_>>()).await;
        asked += done.len();
        moved += done.iter().filter(|moved| moved.is_ok()).count();
        sleep(STORM_EVERY).await;
    }
    format!("{moved} of {asked} handed over")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_is_more_than_half_of_the_nodes() {
        assert_eq!([1, 2, 3, 4, 5, 6].map(|nodes| Whom::Majority.count(nodes)), [1, 2, 2, 3, 3, 4]);
    }

    #[test]
    fn halves_have_a_node_on_each_side() {
        let order = [5, 4, 3, 2, 1];
        for (nodes, few) in [(2, 1), (3, 1), (4, 1), (5, 2)] {
            assert_eq!(halves(&order[..nodes]), (&order[..few], &order[few..nodes]));
        }
    }
}
