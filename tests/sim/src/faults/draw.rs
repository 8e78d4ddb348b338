//! Draws the faults of a plan. Each kind has a random stream of its own, so that switching one kind
//! off does not change the others.

use kontiki_types::PartitionId;

use super::ambush::{Ambush, Entry, Harm, Victims};
use super::{Fault, Kind, Set, What, has};
use crate::dice::Dice;
use crate::host::{Death, Hang, Pace};
use crate::plan::Plan;
use crate::workload::Order;

/// All faults, in the order of their times.
pub fn faults(plan: &Plan) -> Vec<Fault> {
    let mut faults = Vec::new();
    for kind in &plan.kinds {
        let mut dice = Dice::of(plan.seed, kind.name());

        // Vary the frequency, so that some seeds have many faults of a kind and others only one.
        let gaps_ms = match kind {
            Kind::Split | Kind::Merge => [600, 1_500, 4_000],
            Kind::Ambush | Kind::CommitAmbush => [600, 1_200, 2_500],
            Kind::ClosedPort | Kind::WrongMtu => [4_000, 8_000, 12_000],
            _ => [1_500, 4_000, 12_000],
        };
        let mean_gap_ms = *dice.pick(&gaps_ms);
        if kind.aims_at_leases() {
            faults.extend(if *kind == Kind::LeaderKills {
                leader_kills(plan, &mut dice)
            } else {
                standstills(plan, &mut dice)
            });
            continue;
        }

        if *kind == Kind::Automatic {
            // Nodes with very little CPU (`millicores`) need no change of settings, because the
            // default settings already make their partitions split and merge.
            faults.extend(plan.millicores().is_none().then(|| Fault {
                at_ms: 0,
                for_ms: 0,
                what: draw(*kind, plan, &mut dice).1,
            }));
            continue;
        }

        let mut at_ms = dice.below(mean_gap_ms.min(plan.safety_ms));
        while at_ms < plan.safety_ms {
            let (for_ms, what) = draw(*kind, plan, &mut dice);
            faults.push(Fault { at_ms, for_ms, what });
            at_ms += for_ms.min(mean_gap_ms) + dice.between(mean_gap_ms / 4, mean_gap_ms * 2);
        }
    }

    faults.sort_by_key(|fault| fault.at_ms);
    faults
}

/// Draws one series of leader kills that lasts up to four lease TTLs.
fn leader_kills(plan: &Plan, dice: &mut Dice) -> Vec<Fault> {
    let from_ms = dice.below(plan.safety_ms / 2);
    let times = (from_ms..plan.safety_ms)
        .step_by(plan.ttl_ms as usize / 3)
        .take(dice.between(3, 12) as usize);
    let kill = |at_ms| {
        let (for_ms, what) = draw(Kind::LeaderKills, plan, dice);
        Fault { at_ms, for_ms, what }
    };
    times.map(kill).collect()
}

/// Draws one or two episodes in which several nodes are frozen or paused at the same time.
fn standstills(plan: &Plan, dice: &mut Dice) -> Vec<Fault> {
    let mut faults = Vec::new();
    for _ in 0..dice.between(1, 2) {
        let at_ms = dice.below(plan.safety_ms);
        let for_ms = plan.ttl_ms + dice.between(100, 1_500);
        let nodes = if dice.chance(1, 2) { Set::MAX } else { dice.some_of(plan.machines()) };
        let leaps = dice.chance(1, 2);
        let what = |node| if leaps { What::Pause { node } } else { What::Freeze { node } };
        faults.extend((0..plan.machines()).filter(|node| has(nodes, *node)).map(|node| Fault {
            at_ms,
            for_ms,
            what: what(node),
        }));
    }
    faults
}

fn draw(kind: Kind, plan: &Plan, dice: &mut Dice) -> (u64, What) {
    let machines = plan.machines() + plan.client_hosts;
    let node = dice.below(plan.machines() as u64) as usize;
    let for_ms = *dice.pick(&[50, 300, 1_000, 3_000]);
    let for_ms = dice.between(for_ms / 2, for_ms * 2);

    let what = match kind {
        Kind::Cut => What::Cut { side: side(plan, dice) },
        Kind::OneWay => What::OneWay { side: side(plan, dice) },
        Kind::Bridge => What::Bridge { node, half: dice.some_of(plan.machines()) },
        Kind::Hold => {
            let other = (node + 1 + dice.below(machines as u64 - 1) as usize) % machines;
            What::Hold { a: node, b: other }
        }
        Kind::Delay => {
            What::Delay { side: side(plan, dice), ms_max: *dice.pick(&[20, 100, 400, 1_500]) }
        }
        Kind::Loss => What::Loss { side: side(plan, dice), one_in: *dice.pick(&[50, 300, 2_000]) },
        // Most of these faults last until a leader has given way.
        Kind::ClosedPort => {
            return (
                hang_ms(dice) + 3_000,
                What::ClosedPort { node, spares_established: dice.chance(1, 3) },
            );
        }
        Kind::WrongMtu => return (hang_ms(dice) + 3_000, What::WrongMtu { node }),
        Kind::FailedLookups => return (hang_ms(dice), What::FailedLookups),
        Kind::ExtraAddress => {
            return (hang_ms(dice), What::ExtraAddress { nodes: dice.some_of(plan.machines()) });
        }
        Kind::Crash => {
            return (restart_ms(dice), crash(dice.some_of(plan.machines()), Death::PowerCut, dice));
        }
        Kind::Kill => {
            return (restart_ms(dice), crash(dice.some_of(plan.machines()), Death::Killed, dice));
        }
        Kind::Blackout => {
            return (restart_ms(dice), crash((1 << plan.machines()) - 1, Death::PowerCut, dice));
        }
        Kind::Freeze | Kind::Standstill => What::Freeze { node },
        Kind::LeaderKills => {
            return (
                dice.between(1, 200),
                What::KillLeader { key: "a/t/0", silent: dice.chance(1, 4) },
            );
        }
        Kind::SlowDisk => {
            let ms = *dice.pick(&[20, 100, 500]);
            What::Disk { node, pace: Pace { sync_ms_max: ms, work_ms_max: ms } }
        }
        Kind::SyncHang => return (hang_ms(dice), What::Hang { node, hang: Hang::Sync }),
        Kind::WriteHang => return (hang_ms(dice), What::Hang { node, hang: Hang::Write }),
        Kind::ReadHang => return (hang_ms(dice), What::Hang { node, hang: Hang::Read }),
        Kind::FullDisk => What::Full { node, room_bytes: dice.below(64 * 1024) },
        Kind::SyncError | Kind::WriteError | Kind::ReadError | Kind::EngineError => {
            What::Error { node, kind }
        }
        Kind::ClockJump => {
            let ms = *dice.pick(&[500, 10_000, 600_000, 86_400_000]) as i64;
            What::Jump { node, by_ms: if dice.chance(1, 2) { ms } else { -ms } }
        }
        Kind::ClockDrift => {
            let ppm = *dice.pick(&[1_000, 50_000, 500_000]);
            What::Drift { node, ppm: if dice.chance(1, 2) { ppm } else { -ppm } }
        }
        Kind::ClientCrash => {
            What::ClientCrash { host: dice.below(plan.client_hosts as u64) as usize }
        }
        Kind::SlowClient => {
            let host = plan.machines() + dice.below(plan.client_hosts as u64) as usize;
            What::Delay { side: 1 << host, ms_max: *dice.pick(&[200, 1_000]) }
        }
        Kind::Transfer => What::Transfer { node },
        Kind::Pause => What::Pause { node },
        Kind::Wipe => return (restart_ms(dice), What::Wipe { node }),
        Kind::OldCopy => return (dice.between(1_000, 6_000), What::OldCopy { node }),
        Kind::Rot => return (restart_ms(dice), What::Rot { node }),
        Kind::Join => What::Join { node: plan.nodes + dice.below(plan.spares as u64) as usize },
        Kind::Leave => What::Leave { node },
        Kind::Dead => {
            return (plan.dead_after_ms.min(8_000) + dice.between(500, 6_000), What::Dead { node });
        }
        // The fault ends before the operator would restart a node that failed to start.
        Kind::InterruptedStart => {
            return (dice.between(50, 900), What::InterruptedStart { node, calls: dice.below(8) });
        }
        Kind::Remove => return (dice.between(2_000, 8_000), What::Remove { node }),
        Kind::Stall => {
            // Choose among the initial partitions and the first few created by splits.
            let partition = PartitionId(dice.between(1, plan.partitions as u64 + 3));
            // With small budgets, stall several nodes. Flow control delays commits only if the
            // replicas that keep up are not a majority.
            let nodes =
                if plan.budgets.is_some() { dice.some_of(plan.machines()) } else { 1 << node };
            return (
                stall_ms(dice),
                What::Stall { nodes, partition: dice.chance(1, 2).then_some(partition) },
            );
        }
        Kind::Split => return (0, What::Reshape(split(plan, dice))),
        Kind::Merge => return (0, What::Reshape(merge(dice))),
        Kind::Ambush => return (stall_ms(dice), What::Ambush(ambush(plan, dice))),
        // Most of these faults outlast an election.
        Kind::MoveAmbush => {
            return (dice.between(1_000, 5_000), What::Ambush(move_ambush(plan, dice)));
        }
        Kind::CommitAmbush => {
            return (dice.between(100, 1_500), What::Ambush(commit_ambush(plan, dice)));
        }
        Kind::Replicas => What::Reshape(replicas(plan, dice)),
        Kind::Automatic => {
            What::Reshape(Order::Automate { split_load_ms: *dice.pick(&[2, 10, 40]) })
        }
    };
    (for_ms, what)
}

fn split(plan: &Plan, dice: &mut Dice) -> Order {
    let letter = *dice.pick(&plan.letters());
    Order::Split(dice.pick(&plan.cuts_of(letter)).clone())
}

fn replicas(plan: &Plan, dice: &mut Dice) -> Order {
    // If disks can be lost, never shrink to one replica, because the lost disk may hold the replica
    // that was to remain.
    let factors: &[u32] =
        if plan.kinds.iter().any(|kind| kind.loses_disks()) { &[3, 5] } else { &[1, 3, 5] };
    let factor = *dice.pick(factors);
    match dice.below(6) {
        0 => Order::NamespaceReplicas(None),
        1 | 2 => Order::NamespaceReplicas(Some(factor)),
        _ => Order::Replicas(factor),
    }
}

fn merge(dice: &mut Dice) -> Order {
    Order::Merge(dice.below(1_000) as usize)
}

fn ambush(plan: &Plan, dice: &mut Dice) -> Ambush {
    let entry = *dice.pick(&[Entry::Split, Entry::Split, Entry::Split, Entry::Seal, Entry::Absorb]);
    let order = match entry {
        // Split at a register's key, because most checks of the split's new partition (see `heirs`)
        // need that partition to hold a register.
        Entry::Split if dice.chance(2, 3) => {
            Order::Split(format!("{}/r/{}", dice.pick(&plan.letters()), dice.below(plan.keys)))
        }
        Entry::Split => split(plan, dice),
        _ => merge(dice),
    };

    let harms = [
        Harm::Crash(Death::PowerCut),
        Harm::Crash(Death::PowerCut),
        Harm::Crash(Death::Killed),
        Harm::Cut,
    ];
    let harm = if dice.chance(2, 5) {
        *dice.pick(&harms)
    } else {
        *dice.pick(&[Harm::Stall, Harm::Stall, Harm::Stall, Harm::Evict])
    };
    let follower = Victims::Follower(dice.below(4) as usize);
    let victims = match harm {
        Harm::Evict => follower,
        // Stall only one replica, so that the others can run the child partition.
        Harm::Stall if entry == Entry::Split => {
            *dice.pick(&[Victims::Leader, Victims::Leader, follower])
        }
        _ => *dice.pick(&[
            Victims::Leader,
            Victims::Leader,
            follower,
            follower,
            Victims::Followers,
            Victims::All,
        ]),
    };

    // A stall of the apply loop must start before the affected replicas apply the triggering entry.
    // Other faults start at any time up to the child partition's first write.
    let is_early = matches!(harm, Harm::Stall | Harm::Evict) || dice.chance(1, 4);
    let after_ms = if is_early { 0 } else { dice.below(4 * round_ms(plan)) };
    Ambush {
        order: Some(order),
        entry,
        once_applied: !is_early && dice.chance(2, 3),
        after_ms,
        victims,
        harm,
    }
}

fn move_ambush(plan: &Plan, dice: &mut Dice) -> Ambush {
    let order = Some(Order::Move(dice.below(1_000) as usize));
    if dice.chance(1, 3) {
        let victims = Victims::LeaderWithLearners;
        return Ambush {
            order,
            entry: Entry::Learner,
            once_applied: false,
            after_ms: 0,
            victims,
            harm: Harm::Cut,
        };
    }
    let entry = *dice.pick(&[Entry::Learner, Entry::Joint, Entry::Joint]);
    Ambush { order, ..any_fault_at(entry, plan, dice) }
}

fn commit_ambush(plan: &Plan, dice: &mut Dice) -> Ambush {
    let entry = *dice.pick(&[Entry::Prepare, Entry::Commit]);
    if dice.chance(1, 2) && plan.reshapes() {
        return Ambush {
            order: None,
            entry,
            once_applied: false,
            after_ms: 0,
            victims: Victims::All,
            harm: Harm::Split,
        };
    }
    any_fault_at(entry, plan, dice)
}

fn any_fault_at(entry: Entry, plan: &Plan, dice: &mut Dice) -> Ambush {
    let follower = Victims::Follower(dice.below(4) as usize);
    Ambush {
        order: None,
        entry,
        once_applied: dice.chance(1, 2),
        after_ms: dice.below(round_ms(plan)),
        victims: *dice.pick(&[
            Victims::Leader,
            Victims::Leader,
            Victims::Leader,
            follower,
            Victims::Followers,
            Victims::All,
        ]),
        harm: *dice.pick(&[
            Harm::Crash(Death::PowerCut),
            Harm::Crash(Death::Killed),
            Harm::Cut,
            Harm::Stall,
        ]),
    }
}

/// Returns the longest time that committing an entry takes without faults.
fn round_ms(plan: &Plan) -> u64 {
    2 * plan.latency_ms_max + plan.pace.sync_ms_max + 2
}

/// Draws the duration of a disk hang, from too short to be noticed to long enough for a follower to
/// be given up on.
fn hang_ms(dice: &mut Dice) -> u64 {
    let most = *dice.pick(&[2_000, 8_000, 8_000, 16_000]);
    dice.between(most / 4, most)
}

fn stall_ms(dice: &mut Dice) -> u64 {
    let most = *dice.pick(&[300, 1_500, 1_500, 3_000]);
    dice.between(50, most)
}

/// Draws one side of a network partition: some nodes, and any subset of the client machines.
fn side(plan: &Plan, dice: &mut Dice) -> Set {
    dice.some_of(plan.machines()) | dice.below(1 << plan.client_hosts) << plan.machines()
}

fn restart_ms(dice: &mut Dice) -> u64 {
    let most = *dice.pick(&[20, 500, 5_000]);
    dice.between(1, most)
}

fn crash(nodes: Set, death: Death, dice: &mut Dice) -> What {
    What::Crash { nodes, death, silent: dice.chance(1, 2) }
}
