//! Draws faults from a seed. The list of all faults of the selected kinds is reshuffled after each
//! pass, so that each fault occurs equally often. `kontiki-chaos gaps` instead injects each fault
//! of a fixed list a given number of times.

use serde::{Deserialize, Serialize};

use super::{Calls, Fault, Kind, Shape, Whom};
use crate::dice::Dice;
use crate::links::Rule;

/// The minimum and maximum of a fault's duration, which is usually longer than an election.
const LASTS_MS: (u64, u64) = (1_500, 4_000);
/// The extra duration of a disk hang. It makes the hang outlast the deadline by which writes must
/// resume.
const HANGS_LONGER_MS: u64 = 4_000;
/// The extra duration of a closed port, for the same reason.
const CLOSED_LONGER_MS: u64 = 12_000;
/// The minimum and maximum quiet period between faults. The cluster recovers from most faults
/// within this period.
const RESTS_MS: (u64, u64) = (2_000, 4_000);

/// A planned fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Planned {
    /// The quiet period before the fault.
    pub rests_ms: u64,
    /// The fault to inject.
    pub fault: Fault,
    /// The fault's duration. A fault that is a sequence of actions, such as a rolling restart,
    /// ignores this duration and ends after its last action.
    pub lasts_ms: u64,
    /// The seed for choices that are made only when the fault begins and the leader is known, such
    /// as its targets.
    pub salt: u64,
}

/// The endless sequence of faults of one track. A run has two concurrent tracks: node faults and
/// environment faults.
#[derive(Clone, Debug)]
pub struct Plan {
    dice: Dice,
    kinds: Vec<Kind>,
    deck: Vec<Fault>,
}

/// The faults that users notice most: a leader that dies, is paused, or is cut off.
pub const MEASURED: [Fault; 5] = [
    Fault::Kill(Whom::Leader),
    Fault::Pause(Whom::Leader),
    Fault::Partition(Shape::Halves { leader_in_minority: true }),
    Fault::Partition(Shape::LeaderAlone),
    Fault::Partition(Shape::ClientsFromLeader),
];

impl Plan {
    /// Returns the sequence of environment faults if `is_around` is set, and otherwise that of node
    /// faults. Returns `None` if `kinds` has no such fault.
    pub fn of(seed: u64, kinds: &[Kind], is_around: bool) -> Option<Self> {
        let kinds: Vec<Kind> = kinds
            .iter()
            .copied()
            .filter(|kind| *kind != Kind::Reshape && kind.is_around() == is_around)
            .collect();
        let name = if is_around { "faults around" } else { "faults of nodes" };
        (!kinds.is_empty()).then(|| Self { dice: Dice::of(seed, name), kinds, deck: Vec::new() })
    }

    /// Returns a finite plan in which each fault of [`MEASURED`] occurs `times` times, in random
    /// order.
    pub fn measuring(seed: u64, times: usize) -> Self {
        let mut dice = Dice::of(seed, "measured faults");
        let mut deck = MEASURED.repeat(times);
        dice.shuffle(&mut deck);
        Self { dice, kinds: Vec::new(), deck }
    }
}

impl Iterator for Plan {
    type Item = Planned;

    fn next(&mut self) -> Option<Planned> {
        if self.deck.is_empty() {
            for kind in &self.kinds {
                self.deck.extend(offered(*kind, &mut self.dice));
            }
            self.dice.shuffle(&mut self.deck);
        }
        let fault = self.deck.pop()?;
        let rests_ms = self.dice.between(RESTS_MS.0, RESTS_MS.1);
        let lasts_ms = self.dice.between(LASTS_MS.0, LASTS_MS.1);
        let lasts_ms = match fault {
            Fault::DiskHang(..) => lasts_ms + HANGS_LONGER_MS,
            Fault::ClosedPort(_) => lasts_ms + CLOSED_LONGER_MS,
            _ => lasts_ms,
        };
        Some(Planned { rests_ms, fault, lasts_ms, salt: self.dice.below(u64::MAX) })
    }
}

/// Returns the faults of one kind, with random parameters.
fn offered(kind: Kind, dice: &mut Dice) -> Vec<Fault> {
    use Whom::{All, Leader, Majority, Minority, One};

    let mut size = |least: u64, most: u64| dice.between(least, most) as i64;
    match kind {
        Kind::Kill => [Leader, One, Minority, Majority, All].map(Fault::Kill).to_vec(),
        Kind::Pause => [Leader, One, Minority, Majority, All].map(Fault::Pause).to_vec(),
        Kind::Partition => {
            let deaf = Shape::OneWay { hears: false };
            let mute = Shape::OneWay { hears: true };
            let halves =
                [false, true].map(|leader_in_minority| Shape::Halves { leader_in_minority });
            let others = [deaf, mute, Shape::Bridge, Shape::LeaderAlone, Shape::ClientsFromLeader];
            halves.into_iter().chain(others).map(Fault::Partition).collect()
        }
        Kind::ClosedPort => [Leader, One].map(Fault::ClosedPort).to_vec(),
        Kind::Delay => {
            let mut rule = |most| Rule {
                delay_ms: size(10, most) as u64,
                jitter_ms: size(1, most) as u64,
                ..Rule::default()
            };
            vec![
                Fault::Links(Leader, rule(400)),
                Fault::Links(One, rule(400)),
                Fault::Links(All, rule(80)),
            ]
        }
        Kind::Loss => {
            let mut rule = |most| Rule { loss_permille: size(20, most) as u64, ..Rule::default() };
            vec![
                Fault::Links(Leader, rule(400)),
                Fault::Links(One, rule(400)),
                Fault::Links(All, rule(150)),
            ]
        }
        Kind::SlowLink => {
            let mut rule = || Rule { rate_bytes: size(20_000, 200_000) as u64, ..Rule::default() };
            vec![Fault::Links(Leader, rule()), Fault::Links(One, rule()), Fault::Links(All, rule())]
        }
        Kind::DiskFull => [Leader, One, Majority].map(Fault::DiskFull).to_vec(),
        Kind::DiskSlow => {
            [Leader, One, All].map(|whom| Fault::DiskSlow(whom, size(20, 200))).to_vec()
        }
        Kind::DiskHang => {
            let of_leader = [Calls::Syncs, Calls::Writes, Calls::Reads]
                .map(|calls| Fault::DiskHang(Leader, calls));
            of_leader
                .into_iter()
                .chain([One, All].map(|whom| Fault::DiskHang(whom, Calls::Syncs)))
                .collect()
        }
        Kind::DiskError => vec![
            Fault::DiskError(Leader, false),
            Fault::DiskError(One, true),
            Fault::DiskError(Leader, true),
        ],
        Kind::DiskGone => [Leader, One].map(Fault::DiskGone).to_vec(),
        Kind::PowerCut => [Leader, One, Majority, All].map(Fault::PowerCut).to_vec(),
        Kind::Clock => vec![
            Fault::ClockJump(Leader, size(1_000, 600_000)),
            // This jump exceeds the retention of sessions and old versions, which is one hour by
            // the partition's clock.
            Fault::ClockJump(Leader, size(4_000_000, 90_000_000)),
            Fault::ClockJump(Leader, -size(1_000, 90_000_000)),
            Fault::ClockJump(One, -size(100, 5_000)),
            Fault::ClockDrift(One, size(10_000, 500_000)),
            Fault::ClockDrift(Leader, -size(10_000, 500_000)),
        ],
        Kind::Wipe => vec![Fault::Wipe],
        Kind::Restart => vec![Fault::RollingRestart],
        Kind::Churn => vec![Fault::Churn],
        Kind::Transfer => vec![Fault::TransferStorm],
        // Splits and merges are not planned as faults, because `reshaper` makes them throughout the
        // run.
        Kind::Reshape => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::ValueEnum as _;

    use super::*;

    #[test]
    fn a_seed_is_a_plan_and_every_kind_comes() {
        for is_around in [false, true] {
            let plan = |seed| {
                Plan::of(seed, Kind::value_variants(), is_around)
                    .expect("kinds")
                    .take(100)
                    .collect::<Vec<_>>()
            };
            assert_eq!(plan(3), plan(3));
            assert_ne!(plan(3), plan(4));
            let mut dice = Dice::of(1, "deck");
            let of_track =
                Kind::value_variants().iter().filter(|kind| kind.is_around() == is_around);
            let deck: BTreeSet<String> = of_track
                .flat_map(|kind| offered(*kind, &mut dice))
                .map(|fault| fault.to_string())
                .collect();
            let came: BTreeSet<String> =
                plan(3).iter().map(|planned| planned.fault.to_string()).collect();
            assert_eq!(came, deck);
        }
        assert!(Plan::of(1, &[Kind::Kill], true).is_none());
        let mut measured: Vec<Fault> = Plan::measuring(1, 3).map(|planned| planned.fault).collect();
        assert_ne!(measured, MEASURED.repeat(3));
        measured.retain(|fault| *fault == Fault::Pause(Whom::Leader));
        assert_eq!(measured.len(), 3);
    }
}
