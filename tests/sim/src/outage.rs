//! A lasting fault at the end of a run, during which `workload::health` checks what the cluster
//! says about itself.
//!
//! The ordinary faults seldom stop writes for ten seconds. They also follow each other so quickly
//! that a failure after a permitted stop could not be blamed on `can-stop`.

use kontiki_testing::links::{How, Trouble};

use crate::cluster::Cluster;
use crate::dice::Dice;
use crate::faults::{Set, has};
use crate::host::{Death, Hang};
use crate::network::Defects;

/// What fails for good, and what the operator does meanwhile.
#[derive(Clone, Debug, Default)]
pub struct Outage {
    /// The faulty links between nodes. The operator reaches all nodes.
    pub links: Vec<Trouble>,
    /// The nodes whose ports are closed to the other nodes.
    pub closed: Set,
    /// The nodes that lose their power.
    pub dead: Set,
    /// The nodes whose fsyncs hang.
    pub hung: Set,
    /// The nodes that apply nothing.
    pub stalled: Set,
    /// How long the cluster is idle before the fault. Its groups quiesce after five seconds.
    pub rest_ms: u64,
    /// How long the fault lasts before the operator acts.
    pub idle_ms: u64,
    /// The nodes that the operator would like to stop. The first that `can-stop` allows is stopped.
    pub candidates: Vec<usize>,
}

impl Outage {
    /// Draws the outage of a seed.
    pub fn draw(seed: u64, machines: usize) -> Self {
        let mut dice = Dice::of(seed, "outage");
        let mut outage = Self { idle_ms: *dice.pick(&[0, 300, 2_000, 7_000]), ..Self::default() };
        outage.rest_ms = *dice.pick(&[0, 6_000]);

        // No node is stopped beside the first three kinds. Nothing reveals a hang or a stall before
        // the next write, and random delays may spare all the pings of a check.
        match dice.below(10) {
            0 => outage.hung = dice.some_of(machines),
            1 => outage.stalled = dice.some_of(machines),
            2 => outage.links.push(Trouble {
                from: Set::MAX,
                to: Set::MAX,
                how: How::Delayed { ms_max: 4_000 },
            }),
            _ => outage.draw_cuts(&mut dice, machines),
        }
        outage
    }

    fn draw_cuts(&mut self, dice: &mut Dice, machines: usize) {
        let of_four = *dice.pick(&[1, 1, 2, 4]);
        for (a, b) in (0..machines).flat_map(|a| (0..a).map(move |b| (a, b))) {
            if dice.chance(of_four, 4) {
                let (from, to) = *dice.pick(&[(a, b), (b, a)]);
                self.links.push(Trouble {
                    from: 1 << from,
                    to: 1 << to,
                    how: *dice.pick(&[How::Cut, How::OneWay, How::Held]),
                });
            }
        }
        if dice.chance(1, 5) {
            self.dead = 1 << dice.below(machines as u64);
        }

        self.candidates = (0..machines).filter(|node| !has(self.dead, *node)).collect();
        self.candidates.sort_by_cached_key(|_| dice.below(1_000));
        self.candidates.truncate(2);
    }

    pub(crate) fn inject(&self, cluster: &mut Cluster) {
        cluster.story().tell(format!("the outage begins: {self:?}"));
        cluster.network().settle(Defects { closed: self.closed, ..Defects::default() });
        cluster.settle_links(&self.links);
        for node in 0..cluster.hosts().len() {
            if has(self.dead, node) {
                cluster.kill(node, Death::PowerCut, true);
            }
            if has(self.hung, node) {
                cluster.set_hang(node, Hang::Sync, true);
            }
            if has(self.stalled, node) {
                cluster.hosts()[node]
                    .applies
                    .stall_until_us(None, crate::clock::now_us() + 3_600_000_000);
            }
        }
    }
}
