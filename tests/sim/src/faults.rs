//! Injects the faults of a run. Each starts at its planned time, and ends after its duration or
//! when all faults are healed.
//!
//! ```text
//!   kind         the kinds of fault, which a seed may switch off
//!   draw         the seed ── Vec<Fault>
//!   ambush       faults triggered by a step of a split, merge, move or commit
//!   troubles     effects of faults on the network
//!   upsets       effects of faults on lease timing
//!   redundancy   whether one more disk may be lost
//!   rot          chooses the bit to flip in a log
//!   this         starts and ends faults
//!   operator     restarts stopped nodes, and wipes or readmits nodes that may not rejoin with
//!                their data
//! ```

pub mod ambush;
pub mod draw;
mod kind;
mod operator;
mod redundancy;
mod rot;
mod troubles;
mod upsets;

use std::collections::BTreeMap;

use kontiki_types::{NamespaceId, PartitionId, key};

use crate::clock;
use crate::cluster::Cluster;
use crate::dice::Dice;
use crate::host::{Death, Disks, Hang, Pace};
use crate::plan::Plan;
use crate::workload::Order;

// A `Set` is a bit mask of machines, with the node machines before the client machines.
pub use kontiki_testing::links::{Set, has};

use ambush::{Ambush, Waiting};
pub use kind::Kind;
use operator::Operator;
pub use redundancy::Lost;
use redundancy::{ends, lose, may_lose};

/// What a fault does.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are what the kind needs")]
pub enum What {
    /// The links between `side` and the other machines are cut.
    Cut { side: Set },
    /// Messages from `side` to the other machines are lost.
    OneWay { side: Set },
    /// The other nodes are split into two halves, each of which reaches only itself and `node`.
    Bridge { node: usize, half: Set },
    /// Messages between `a` and `b` are held back until the fault ends.
    Hold { a: usize, b: usize },
    /// Messages between `side` and the other machines are delayed by up to `ms_max`.
    Delay { side: Set, ms_max: u64 },
    /// The links between `side` and the other machines lose one in `one_in` messages.
    Loss { side: Set, one_in: u64 },
    /// The node's port drops what others send to it, or only their attempts to connect.
    ClosedPort { node: usize, spares_established: bool },
    /// Large packets between the node and the other nodes are lost.
    WrongMtu { node: usize },
    /// No name resolves.
    FailedLookups,
    /// The names of these nodes have a first address at which nothing answers.
    ExtraAddress { nodes: Set },
    /// The processes of these nodes crash.
    Crash { nodes: Set, death: Death, silent: bool },
    /// Crashes the node that leads this key's partition when the fault starts.
    KillLeader { key: &'static str, silent: bool },
    /// The process is killed and restarted, and the power then fails after `calls` modifying calls
    /// to the disk that holds its Raft log.
    InterruptedStart { node: usize, calls: u64 },
    /// The machine is frozen: it runs nothing until the fault ends.
    Freeze { node: usize },
    /// The node's disk is slowed to `pace`.
    Disk { node: usize, pace: Pace },
    /// The node's disk calls of this kind do not return.
    Hang { node: usize, hang: Hang },
    /// The disk with the node's Raft log has only this much free space.
    Full { node: usize, room_bytes: u64 },
    /// The next disk call of this kind fails.
    Error { node: usize, kind: Kind },
    /// The node's wall clock jumps.
    Jump { node: usize, by_ms: i64 },
    /// The node's wall clock drifts.
    Drift { node: usize, ppm: i64 },
    /// A client machine crashes, and is replaced by one with new clients.
    ClientCrash { host: usize },
    /// The leadership of every partition is transferred to this node.
    Transfer { node: usize },
    /// The machine is frozen. When it resumes, the clock of its process additionally leaps forward
    /// by the length of the pause.
    Pause { node: usize },
    /// The node's disks are replaced by empty ones.
    Wipe { node: usize },
    /// The node's disks are rolled back to a copy taken when the fault started.
    OldCopy { node: usize },
    /// A bit in the node's Raft log is flipped while the process is down.
    Rot { node: usize },
    /// A node starts on a spare machine.
    Join { node: usize },
    /// The node is decommissioned.
    Leave { node: usize },
    /// The process crashes, and restarts much later.
    Dead { node: usize },
    /// The process crashes, and the node is removed from the cluster.
    Remove { node: usize },
    /// These nodes reach each other and the clients, and no other node.
    Apart { nodes: Set },
    /// These nodes stop applying committed entries of `partition`, or of all partitions if it is
    /// `None`.
    Stall { nodes: Set, partition: Option<PartitionId> },
    /// The node's replica of `partition` stops applying entries, and is moved to another node.
    Evict { node: usize, partition: PartitionId },
    /// The operator asks for a split or a merge, changes the settings for automatic ones, or
    /// changes a replication factor.
    Reshape(Order),
    /// A step of a split, merge, move or commit triggers another fault.
    Ambush(Ambush),
}

/// One fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The start time, relative to the start of the fault phase.
    pub at_ms: u64,
    /// The duration. For a crash, the time until the processes restart.
    pub for_ms: u64,
    /// What the fault does.
    pub what: What,
}

/// The pending and active faults of a run.
pub struct Faults {
    waiting: std::vec::IntoIter<(usize, Fault)>,
    next: Option<(usize, Fault)>,
    /// The active faults, each with its end time (µs on the simulator's global clock) and its
    /// number in the plan.
    going_on: Vec<(u64, usize, Fault)>,
    /// The faults that wait for a log entry to trigger them, each with its number in the plan and
    /// its duration.
    ambushes: Vec<(usize, u64, Waiting)>,
    begun_us: u64,
    /// Whether each machine has been switched on. Spares stay off until they join.
    on: Vec<bool>,
    /// The disk copies that nodes will be rolled back to.
    copies: BTreeMap<usize, Disks>,
    operator: Operator,
    dice: Dice,
    healed: bool,
    /// The earliest start of the next disk hang, in µs on the simulator's global clock. It is
    /// ignored if the plan has any faults other than disk hangs.
    next_hang_us: u64,
    /// The number of faults started so far.
    pub count: usize,
}

impl Faults {
    /// Schedules the faults of a plan, with the fault phase starting now.
    pub fn begin(plan: &Plan, faults: Vec<(usize, Fault)>) -> Self {
        let mut waiting = faults.into_iter();
        let next = waiting.next();
        // If the plan has no `Join` faults, the spares join at once.
        let spares_on = !plan.kinds.contains(&Kind::Join);
        Self {
            waiting,
            next,
            going_on: Vec::new(),
            ambushes: Vec::new(),
            begun_us: clock::now_us(),
            on: (0..plan.machines()).map(|machine| machine < plan.nodes || spares_on).collect(),
            copies: BTreeMap::new(),
            operator: Operator::new(plan.machines()),
            dice: Dice::of(plan.seed, "faults"),
            healed: false,
            next_hang_us: 0,
            count: 0,
        }
    }

    /// Switches on the machines that run from the start.
    pub fn switch_on(&self, cluster: &mut Cluster) {
        (0..self.on.len()).filter(|node| self.on[*node]).for_each(|node| cluster.revive(node));
    }

    /// Ends the faults that have expired, and starts the faults that are due.
    pub fn step(&mut self, cluster: &mut Cluster) {
        let now = clock::now_us();
        let over: Vec<_> = self.going_on.extract_if(.., |(until, _, _)| *until <= now).collect();
        let mut changed = !over.is_empty();
        for (_, number, fault) in over {
            self.end(cluster, number, &fault);
        }

        while let Some((number, fault)) =
            self.next.take_if(|(_, fault)| self.begun_us + fault.at_ms * 1000 <= now)
        {
            self.next = self.waiting.next();
            changed |= !self.healed && self.launch(cluster, number, fault);
        }

        for (number, for_ms, mut waiting) in std::mem::take(&mut self.ambushes) {
            match waiting.look(cluster) {
                Some(due) => {
                    for what in due {
                        changed |= self.launch(
                            cluster,
                            number,
                            Fault { at_ms: (now - self.begun_us) / 1000, for_ms, what },
                        );
                    }
                }
                None if waiting.has_given_up() => {
                    cluster.story().tell(format!("fault {number}: its entry has not come"))
                }
                None => self.ambushes.push((number, for_ms, waiting)),
            }
        }

        if changed {
            self.settle_links(cluster);
        }

        // The operator waits a second before it repairs a node, so checking in every 1 ms step
        // would only waste CPU time.
        if cluster.steps().is_multiple_of(operator::LOOK_EVERY_STEPS) {
            self.operator.look(cluster, self.healed);
        }
    }

    /// Starts a fault, and returns whether it remains active.
    fn launch(&mut self, cluster: &mut Cluster, number: usize, mut fault: Fault) -> bool {
        cluster.story().tell(format!("fault {number}: {}", cluster.describe(&fault)));
        let until_us = clock::now_us() + fault.for_ms * 1000;
        upsets::note(cluster, &fault.what, until_us);
        if let What::KillLeader { key, silent } = fault.what
            && let Some(node) = leader_of(cluster, key)
        {
            fault.what = What::Crash { nodes: 1 << node, death: Death::Killed, silent };
        }
        if let Err(why) = self.start(cluster, &fault.what, until_us) {
            cluster.story().tell(format!("fault {number} is passed over: {why}"));
            return false;
        }
        self.count += 1;
        match fault.what {
            What::Reshape(_) => return false,
            What::Ambush(ambush) => {
                self.ambushes.push((number, fault.for_ms, Waiting::new(ambush)))
            }
            _ => self.going_on.push((until_us, number, fault)),
        }
        true
    }

    /// Ends all active faults, and prevents new ones from starting.
    pub fn heal(&mut self, cluster: &mut Cluster) {
        self.healed = true;
        self.copies.clear();
        self.ambushes.clear();
        for (_, number, fault) in std::mem::take(&mut self.going_on) {
            self.end(cluster, number, &fault);
        }
        self.settle_links(cluster);
        for host in cluster.hosts() {
            host.log.fail_no_more();
            host.engine().fail_no_more();
            host.stall_until_us(0);
            host.applies.stall_no_more();
            host.wall.drift(0);
        }
    }

    fn settle_links(&self, cluster: &mut Cluster) {
        let nodes = cluster.hosts().len();
        let troubles: Vec<_> = self
            .going_on
            .iter()
            .filter_map(|(_, _, fault)| troubles::of(&fault.what, nodes))
            .collect();
        cluster
            .network()
            .settle(troubles::defects(self.going_on.iter().map(|(_, _, fault)| &fault.what)));
        cluster.settle_links(&troubles);
        let stands = |node| {
            self.going_on.iter().any(|(_, _, fault)| {
                fault.what == What::Freeze { node } || fault.what == What::Pause { node }
            })
        };
        upsets::note_outage(cluster, (0..nodes).all(stands));
    }

    /// Applies the initial effect of a fault.
    ///
    /// # Errors
    ///
    /// Returns the reason if the fault cannot be injected now.
    fn start(&mut self, cluster: &mut Cluster, what: &What, until_us: u64) -> Result<(), String> {
        match *what {
            What::Crash { nodes, death, silent } => {
                for node in (0..cluster.hosts().len()).filter(|node| has(nodes, *node)) {
                    cluster.kill(node, death, silent);
                }
            }
            What::KillLeader { .. } => return Err("no node leads it".to_owned()),
            What::InterruptedStart { node, calls } => {
                if !self.on[node] {
                    return Err("it is not there".to_owned());
                }
                cluster.kill(node, Death::Killed, false);
                cluster.hosts()[node].log.cut_power_after(calls);
                cluster.revive(node);
            }
            What::Disk { node, pace } => cluster.hosts()[node].set_pace(pace),
            What::Hang { node, hang } => return self.hang(cluster, node, hang, until_us),
            What::Full { node, room_bytes } => {
                let disk = &cluster.hosts()[node].log;
                disk.full(Some(disk.used_bytes() + room_bytes));
            }
            What::Error { node, kind } => fail_next(cluster, node, kind),
            What::Jump { node, by_ms } => cluster.hosts()[node].wall.jump_ms(by_ms),
            What::Drift { node, ppm } => cluster.hosts()[node].wall.drift(ppm),
            What::ClientCrash { host } => cluster.stop_clients(host),
            What::Transfer { node } => cluster.order(node, Order::Transfer),
            What::Freeze { node } | What::Pause { node } => {
                cluster.hosts()[node].stall_until_us(until_us)
            }
            What::Dead { node } => cluster.kill(node, Death::PowerCut, true),
            What::Wipe { .. } | What::OldCopy { .. } | What::Rot { .. } => {
                return self.take_disk(cluster, what);
            }
            What::Join { .. } | What::Leave { .. } | What::Remove { .. } => {
                return self.change_members(cluster, what);
            }
            What::Stall { nodes, partition } => {
                let stalled =
                    cluster.hosts().iter().enumerate().filter(|(node, _)| has(nodes, *node));
                stalled.for_each(|(_, host)| host.applies.stall_until_us(partition, until_us));
            }
            What::Evict { node, partition } => {
                cluster.hosts()[node].applies.stall_until_us(Some(partition), until_us);
                cluster.order(node, |node| Order::Evict(node, partition));
            }
            What::Reshape(ref order) | What::Ambush(Ambush { order: Some(ref order), .. }) => {
                cluster.ask(order.clone())
            }
            What::Ambush(_) => {}
            What::Cut { .. } | What::OneWay { .. } | What::Bridge { .. } | What::Apart { .. } => {}
            What::Hold { .. } | What::Delay { .. } | What::Loss { .. } => {}
            What::ClosedPort { .. }
            | What::WrongMtu { .. }
            | What::FailedLookups
            | What::ExtraAddress { .. } => {}
        }

        Ok(())
    }

    /// Makes a disk hang. If hangs are the only faults, they occur one at a time, so that a quorum
    /// can always accept writes.
    fn hang(
        &mut self,
        cluster: &mut Cluster,
        node: usize,
        hang: Hang,
        until_us: u64,
    ) -> Result<(), String> {
        const CATCHES_UP_US: u64 = 2_000_000;
        if cluster.plan().has_only_hangs() && clock::now_us() < self.next_hang_us {
            return Err("another disk hangs, or its node is catching up".to_owned());
        }
        self.next_hang_us = until_us + CATCHES_UP_US;
        cluster.set_hang(node, hang, true);
        Ok(())
    }

    fn take_disk(&mut self, cluster: &mut Cluster, what: &What) -> Result<(), String> {
        match *what {
            What::Wipe { node } => {
                may_lose(cluster, node, false)?;
                let ends = ends(cluster);
                lose(cluster, node, ends);
                cluster.kill(node, Death::PowerCut, true);
                cluster.hosts()[node].replace_disks(None);
                self.operator.note_replaced(node);
            }
            What::OldCopy { node } => {
                if !self.on[node] || self.copies.contains_key(&node) {
                    return Err("it is not there".to_owned());
                }
                cluster.kill(node, Death::Killed, false);
                self.copies.insert(node, cluster.hosts()[node].disks());
                cluster.revive(node);
            }
            What::Rot { node } => {
                may_lose(cluster, node, false)?;
                let ends = ends(cluster);

                // Cut the power first, so that no unsynced writes remain. A later power cut could
                // otherwise undo the bit flip, or lose the log frames from which the node detects
                // the damage.
                cluster.kill(node, Death::PowerCut, false);
                let Some(place) = rot::flip(&cluster.hosts()[node].log, &mut self.dice) else {
                    cluster.revive(node);
                    return Err("its log holds nothing yet that would be missed".to_owned());
                };
                cluster.story().tell(format!("node-{}: {place} has flipped", node + 1));
                lose(cluster, node, ends);
                self.operator.note_damage(node);
            }
            _ => {}
        }

        Ok(())
    }

    fn change_members(&mut self, cluster: &mut Cluster, what: &What) -> Result<(), String> {
        match *what {
            What::Join { node } => {
                if std::mem::replace(&mut self.on[node], true) {
                    return Err("it is there already".to_owned());
                }
                cluster.revive(node);
            }
            What::Leave { node } => {
                let id = cluster.hosts()[node].who().node;
                cluster.lost.note_leaving(id);
                cluster.order(node, Order::Leave);
            }
            What::Remove { node } => {
                may_lose(cluster, node, false)?;
                let ends = ends(cluster);
                lose(cluster, node, ends);
                let id = cluster.hosts()[node].who().node;
                cluster.lost.note_removed(id);
                cluster.kill(node, Death::PowerCut, true);
                cluster.order(node, Order::Remove);
            }
            _ => {}
        }

        Ok(())
    }

    fn end(&mut self, cluster: &mut Cluster, number: usize, fault: &Fault) {
        match fault.what {
            What::Crash { nodes, .. } => {
                for node in
                    (0..cluster.hosts().len()).filter(|node| has(nodes, *node) && self.on[*node])
                {
                    cluster.revive(node);
                }
            }
            What::Wipe { node }
            | What::Rot { node }
            | What::Dead { node }
            | What::Remove { node }
                if self.on[node] =>
            {
                cluster.revive(node);
            }
            What::InterruptedStart { node, .. } => {
                cluster.kill(node, Death::PowerCut, false);
                cluster.revive(node);
            }
            What::OldCopy { node } => self.put_back(cluster, number, node),
            What::Pause { node } => {
                cluster.note_upset(|upsets| upsets.leaps_us.push(clock::now_us()));
                cluster.hosts()[node].leap(fault.for_ms);
            }
            What::Disk { node, .. } => cluster.hosts()[node].set_pace(cluster.plan().pace),
            What::Hang { node, hang } => cluster.set_hang(node, hang, false),
            What::Full { node, .. } => cluster.hosts()[node].log.full(None),
            What::Drift { node, .. } => cluster.hosts()[node].wall.drift(0),
            What::ClientCrash { host } => cluster.start_clients(host),
            What::Error { .. }
            | What::Jump { .. }
            | What::Transfer { .. }
            | What::Join { .. }
            | What::Leave { .. } => return,
            _ => {}
        }

        cluster.story().tell(format!("fault {number} is over"));
    }

    /// Rolls a node's disks back to the saved copy, provided that it is an older copy of the same
    /// data directory and the cluster can survive the loss.
    fn put_back(&mut self, cluster: &mut Cluster, number: usize, node: usize) {
        let Some(copy) = self.copies.remove(&node) else { return };
        let now = cluster.hosts()[node].who();
        let is_older =
            copy.who().store == now.store && copy.who().incarnation.starts < now.incarnation.starts;
        let may = if is_older {
            may_lose(cluster, node, true)
        } else {
            Err("it is no older copy of what is there".to_owned())
        };
        if let Err(why) = may {
            cluster.story().tell(format!("fault {number}: the copy is not put back: {why}"));
            return;
        }
        let ends = ends(cluster);
        lose(cluster, node, ends);
        cluster.kill(node, Death::Killed, true);
        cluster.hosts()[node].replace_disks(Some(&copy));
        cluster.story().tell(format!("fault {number}: node-{} goes on with the copy", node + 1));
        cluster.revive(node);
    }
}

/// Returns the machine that leads a user key's partition. If several claim to lead it, the newest
/// term wins.
fn leader_of(cluster: &Cluster, user_key: &str) -> Option<usize> {
    let key = key::internal(NamespaceId::DEFAULT, user_key.as_bytes());
    let term = |node: usize| {
        let groups = cluster.hosts()[node].running()?.groups()?.all();
        let led = groups
            .into_iter()
            .find(|group| group.is_leader() && group.descriptor().range.contains(&key))?;
        Some((led.status().term, node))
    };
    (0..cluster.hosts().len()).filter_map(term).max().map(|(_, node)| node)
}

fn fail_next(cluster: &Cluster, node: usize, kind: Kind) {
    let host = &cluster.hosts()[node];
    match kind {
        Kind::SyncError => host.log.fail_next_sync(),
        Kind::WriteError => host.log.fail_next_write(),
        Kind::ReadError => host.log.fail_next_read(),
        _ => host.engine().fail_next(std::io::ErrorKind::Other),
    }
}
