//! Injects the faults of a plan, and ends each when its time is over. It runs between the steps of
//! the simulation.
//!
//! **Invariant:** a fault enters the timeline only if it has happened.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use futures::FutureExt as _;
use kontiki_types::{Bytes, NodeId, key};
use parking_lot::Mutex;

use super::fault::Fault;
use super::injector::Observers;
use super::plan::{Moment, Plan, Planned, Profile, STEP};
use super::timeline::{Actor, Event, Kind, Timeline, seconds};
use super::traps::{Traps, Triggered};
use crate::builder::millis;
use crate::host::{Death, Host};
use crate::links::{How, Trouble};
use crate::stage::Stage;
use crate::{clock, process};

/// A fault whose victim is known.
struct Strike {
    at_ms: u64,
    planned: Planned,
    node: NodeId,
    /// The call that the fault was aimed at, as the end of a sentence.
    occasion: String,
    /// Who made that call.
    actor: Option<Actor>,
}

/// What ends a fault. Nodes are given by their indexes.
enum Repair {
    Start(Vec<usize>),
    Resume(usize),
    Links(Trouble),
}

pub(super) struct Nemesis {
    waiting: VecDeque<Planned>,
    length_ms: u64,
    /// The position in the plan. It stands still while a fault of a machine waits for its call.
    elapsed_ms: u64,
    /// The number of that fault, and the time at which it strikes without a call.
    aiming: Option<(usize, u64)>,
    strikes: Vec<Strike>,
    repairs: Vec<(u64, Option<NodeId>, Repair)>,
    /// The nodes that are paused, stopping or dead.
    down: BTreeSet<usize>,
    profile: Profile,
    traps: Arc<Mutex<Traps>>,
    timeline: Arc<Timeline>,
}

impl Nemesis {
    pub(super) fn new(plan: Plan, profile: Profile, observers: Observers) -> Self {
        let Observers { traps, timeline, .. } = observers;
        Self {
            waiting: plan.faults.into(),
            length_ms: plan.length_ms,
            elapsed_ms: 0,
            aiming: None,
            strikes: Vec::new(),
            repairs: Vec::new(),
            down: BTreeSet::new(),
            profile,
            traps,
            timeline,
        }
    }

    /// Does what is due after a step. Returns whether the plan is over, and all faults but those of
    /// clocks have ended.
    pub(super) fn step(&mut self, stage: &mut Stage) -> bool {
        self.advance();
        self.choose_victims(stage);

        let now_ms = clock::now_ms();
        let repairs: Vec<_> = self.repairs.extract_if(.., |(at_ms, ..)| *at_ms <= now_ms).collect();
        for (_, node, repair) in repairs {
            self.repair(stage, node, repair);
        }
        let strikes: Vec<_> =
            self.strikes.extract_if(.., |strike| strike.at_ms <= now_ms).collect();
        for strike in strikes {
            self.strike(stage, strike);
        }

        self.elapsed_ms >= self.length_ms && self.strikes.is_empty() && self.repairs.is_empty()
    }

    fn advance(&mut self) {
        if self.aiming.is_some() {
            return;
        }
        self.elapsed_ms += millis(STEP);

        if self.waiting.front().is_some_and(|next| next.at_ms <= self.elapsed_ms)
            && let Some(planned) = self.waiting.pop_front()
        {
            if !planned.fault.hits_a_call() {
                // All callers may be waiting for the lease of a dead process to expire.
                let wait_ms = if planned.site.is_some() { self.profile.takeover_ms() } else { 0 };
                self.aiming = Some((planned.number, clock::now_ms() + wait_ms));
            }
            self.traps.lock().arm(planned);
        }
    }

    fn choose_victims(&mut self, stage: &Stage) {
        let now_ms = clock::now_ms();
        let mut traps = self.traps.lock();
        for Triggered { planned, node, call } in traps.triggered.drain(..) {
            let delay_ms = if let Moment::AfterMs(ms) = planned.moment { ms } else { 0 };
            let occasion = call.occasion(planned.moment);
            self.strikes.push(Strike {
                at_ms: now_ms + delay_ms,
                planned,
                node,
                occasion,
                actor: Some(call.actor),
            });
            self.aiming = None;
        }

        if let Some((number, _)) = self.aiming.take_if(|(_, until_ms)| *until_ms <= now_ms)
            && let Some(mut planned) = traps.disarm(number)
        {
            // The winner of an election may work for long without a call.
            let holder = traps.holder.filter(|_| planned.dice.chance(2, 3));
            let node = holder.unwrap_or_else(|| planned.dice.pick(stage.machines.hosts()).node);
            self.strikes.push(Strike {
                at_ms: now_ms,
                planned,
                node,
                occasion: String::new(),
                actor: None,
            });
        }
    }

    fn strike(&mut self, stage: &mut Stage, strike: Strike) {
        let Strike { mut planned, node, mut occasion, actor, .. } = strike;
        let hosts = stage.machines.hosts().to_vec();
        let Some(victim) =
            hosts.iter().position(|host| host.node == node).filter(|at| !self.down.contains(at))
        else {
            return;
        };
        let host = &hosts[victim];
        let span_ms = clock::now_ms()..clock::now_ms() + planned.lasts_ms;
        let mut place = Some(node);

        let (text, repair) = match planned.fault {
            Fault::Crash => {
                stage.machines.kill(victim, Death::Killed, false);
                ("is killed".to_owned(), Repair::Start(vec![victim]))
            }
            Fault::PowerCut if self.down.is_empty() && planned.dice.chance(1, 4) => {
                (0..hosts.len()).for_each(|at| stage.machines.kill(at, Death::PowerCut, true));
                place = None;
                occasion = occasion.replacen("its", &format!("{node}'s"), 1);
                ("all machines lose power".to_owned(), Repair::Start((0..hosts.len()).collect()))
            }
            Fault::PowerCut => {
                stage.machines.kill(victim, Death::PowerCut, true);
                ("loses power".to_owned(), Repair::Start(vec![victim]))
            }
            Fault::Restart
                if host.ask(Box::new(|node| async move { node.stop().await }.boxed())) =>
            {
                ("begins to stop".to_owned(), Repair::Start(vec![victim]))
            }
            Fault::Pause if process::pause(host, span_ms.end * 1000) => {
                (format!("is paused for {}", seconds(planned.lasts_ms)), Repair::Resume(victim))
            }
            Fault::Partition | Fault::Delay if hosts.len() > 1 => {
                let (text, trouble) = draw_trouble(&mut planned, victim, hosts.len());
                stage.trouble(trouble);
                (text, Repair::Links(trouble))
            }
            Fault::ClockJump => return self.jump_clock(host, planned),
            Fault::Split => return self.split(host, planned),
            _ => return,
        };

        match &repair {
            Repair::Start(nodes) => self.down.extend(nodes),
            Repair::Resume(node) => self.down.extend([node]),
            Repair::Links(_) => {}
        }
        self.repairs.push((span_ms.end, place, repair));
        let event =
            Event::new(Kind::Fault(planned.number, planned.fault), &format!("{text}{occasion}"));
        self.timeline.push(Event { node: place, actor, span_ms, ..event });
    }

    fn jump_clock(&self, host: &Host, mut planned: Planned) {
        let by_ms = planned.dice.between(1_000, 90_000);
        let (sign, direction) = *planned.dice.pick(&[(1, "forward"), (-1, "back")]);
        host.wall.jump_ms(sign * by_ms as i64);

        let text = format!("its wall clock jumps {direction} by {}", seconds(by_ms));
        self.timeline.add(Some(host.node), Kind::Fault(planned.number, planned.fault), &text);
    }

    fn split(&self, host: &Host, mut planned: Planned) {
        // A split at the first key would leave all keys in one partition.
        let keys: Vec<Bytes> = self
            .profile
            .keys
            .iter()
            .skip(usize::from(self.profile.keys.len() > 1))
            .cloned()
            .collect();
        if keys.is_empty() {
            return;
        }

        let at = planned.dice.pick(&keys).clone();
        let timeline = Arc::clone(&self.timeline);
        host.ask(Box::new(move |node| {
            Box::pin(async move {
                if node.client().split_at(at.clone()).await.is_ok_and(|split| split.changed) {
                    let text = format!("a partition is split at `{}`", key::display(&at));
                    timeline.add(None, Kind::Fault(planned.number, planned.fault), &text);
                }
            })
        }));
    }

    fn repair(&mut self, stage: &mut Stage, place: Option<NodeId>, repair: Repair) {
        let text = match repair {
            Repair::Start(nodes) => {
                for node in nodes {
                    stage.machines.kill(node, Death::Killed, false);
                    stage.machines.revive(node);
                    self.down.remove(&node);
                }
                if place.is_some() { "starts again" } else { "all machines start again" }
            }
            Repair::Resume(node) => {
                self.down.remove(&node);
                "resumes"
            }
            Repair::Links(trouble) => {
                stage.end_trouble(trouble);
                if matches!(trouble.how, How::Delayed { .. }) {
                    "its delay ends"
                } else {
                    "its network partition heals"
                }
            }
        };
        self.timeline.add(place, Kind::Repair, text);
    }
}

/// Draws a fault of the links between one node and the others, and describes it.
fn draw_trouble(planned: &mut Planned, victim: usize, nodes: usize) -> (String, Trouble) {
    let own = 1 << victim;
    let others = ((1 << nodes) - 1) & !own;
    if planned.fault == Fault::Delay {
        let ms_max = planned.dice.between(50, 1_500);
        return (
            format!("has its messages delayed by up to {ms_max} ms"),
            Trouble { from: own, to: others, how: How::Delayed { ms_max } },
        );
    }

    let (text, trouble) = match planned.dice.below(5) {
        0 => {
            ("cannot send to the other nodes", Trouble { from: own, to: others, how: How::OneWay })
        }
        1 => (
            "cannot receive from the other nodes",
            Trouble { from: others, to: own, how: How::OneWay },
        ),
        2 => ("has its messages held back", Trouble { from: own, to: others, how: How::Held }),
        _ => ("is cut off from the other nodes", Trouble { from: own, to: others, how: How::Cut }),
    };
    (text.to_owned(), trouble)
}
