//! Injects the faults of a plan, and ends each when its time is over. It runs between the steps of
//! the simulation.
//!
//! **Invariant:** a fault enters the timeline only if it has happened.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kontiki_types::{Bytes, NamespaceId, NodeId, key};
use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::describe;
use super::fault::Fault;
use super::injector::Observers;
use super::instances::Instances;
use super::plan::{Moment, Plan, Planned, Profile, STEP};
use super::timeline::{Actor, Event, Kind, Timeline, seconds};
use super::traps::{Traps, Triggered};
use crate::clock::millis;
use crate::host::{Death, Host};
use crate::links::{How, Trouble};
use crate::stage::Stage;
use crate::{clock, connections, process};

/// How long a service may take to stop, as in Kubernetes, and how long its node may take afterwards.
const GRACE: Duration = Duration::from_secs(30);
const NODE_STOP_MS_MAX: u64 = 5_000;
/// How long a deploy waits with its next step after all processes have started.
const DEPLOY_PAUSE_MS: u64 = 2_000;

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
    /// A node that is stopping. It starts again `down_ms` after it has stopped.
    Replace {
        node: usize,
        stopped: CancellationToken,
        down_ms: u64,
    },
    Start(Vec<usize>),
    Resume(usize),
    Links(usize, Trouble),
}

pub(super) struct Nemesis {
    waiting: VecDeque<Planned>,
    length_ms: u64,
    /// The position in the plan. It stands still while a fault of a machine waits for its call.
    elapsed_ms: u64,
    /// The number of that fault, and the time at which it strikes without a call.
    aiming: Option<(usize, u64)>,
    strikes: Vec<Strike>,
    /// The steps of deploys that are due, and the time from which the next may begin.
    deploys: VecDeque<Planned>,
    deploy_from_ms: u64,
    repairs: Vec<(u64, Option<NodeId>, Repair)>,
    /// The nodes that are paused, stopping or dead.
    down: BTreeSet<usize>,
    profile: Profile,
    traps: Arc<Mutex<Traps>>,
    timeline: Arc<Timeline>,
    instances: Arc<Mutex<Instances>>,
}

impl Nemesis {
    pub(super) fn new(plan: Plan, profile: Profile, observers: Observers) -> Self {
        let Observers { traps, timeline, instances, .. } = observers;
        Self {
            waiting: plan.faults.into(),
            length_ms: plan.length_ms,
            elapsed_ms: 0,
            aiming: None,
            strikes: Vec::new(),
            deploys: VecDeque::new(),
            deploy_from_ms: 0,
            repairs: Vec::new(),
            down: BTreeSet::new(),
            profile,
            traps,
            timeline,
            instances,
        }
    }

    /// Does what is due after a step. Returns whether the plan is over, and all faults but those of
    /// clocks have ended.
    pub(super) fn step(&mut self, stage: &mut Stage) -> bool {
        self.advance();
        self.choose_victims(stage);
        self.deploy(stage);

        let now_ms = clock::now_ms();
        let is_due = |(at_ms, _, repair): &mut (u64, _, Repair)| {
            *at_ms <= now_ms
                || matches!(repair, Repair::Replace { stopped, .. } if stopped.is_cancelled())
        };
        let repairs: Vec<_> = self.repairs.extract_if(.., is_due).collect();
        for (_, node, repair) in repairs {
            self.repair(stage, node, repair);
        }
        let strikes: Vec<_> =
            self.strikes.extract_if(.., |strike| strike.at_ms <= now_ms).collect();
        for strike in strikes {
            self.strike(stage, strike);
        }

        self.elapsed_ms >= self.length_ms
            && self.deploys.is_empty()
            && self.strikes.is_empty()
            && self.repairs.is_empty()
    }

    fn advance(&mut self) {
        if self.aiming.is_some() {
            return;
        }
        self.elapsed_ms += millis(STEP);

        if self.waiting.front().is_some_and(|next| next.at_ms <= self.elapsed_ms)
            && let Some(planned) = self.waiting.pop_front()
        {
            if planned.fault.is_deploy() {
                return self.deploys.push_back(planned);
            }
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

    /// Takes the next step of a deploy. Like an orchestrator, it waits until all processes run.
    fn deploy(&mut self, stage: &Stage) {
        let at_ms = clock::now_ms();
        let is_starting = stage.machines.hosts().iter().any(|host| host.running().is_none());
        if is_starting || !self.down.is_empty() {
            self.deploy_from_ms = at_ms + DEPLOY_PAUSE_MS;
        }

        if at_ms >= self.deploy_from_ms
            && let Some(planned) = self.deploys.pop_front()
            && let Some((node, release)) =
                self.instances.lock().deploy(planned.fault, self.profile.releases)
        {
            let occasion = format!(", to start again with release {release}");
            self.strikes.insert(0, Strike { at_ms, planned, node, occasion, actor: None });
        }
    }

    /// Asks a service and then its node to stop. Returns what tells that they have.
    fn stop(&self, host: &Host) -> Option<CancellationToken> {
        let instance = self.instances.lock().latest.get(&host.node).cloned()?;
        let stopped = CancellationToken::new();
        let signal = stopped.clone();
        let is_asked = host.ask(Box::new(move |node| {
            let stop = async move {
                instance.stop.cancel();
                instance.work.close();
                // What is left dies with the process.
                let _ = timeout(GRACE, instance.work.wait()).await;
                node.stop().await;
                signal.cancel();
            };
            stop.boxed()
        }));
        is_asked.then_some(stopped)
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
            Fault::Restart | Fault::Rollout | Fault::Rollback => {
                let Some(stopped) = self.stop(host) else { return };
                let repair = Repair::Replace { node: victim, stopped, down_ms: planned.lasts_ms };
                ("begins to stop".to_owned(), repair)
            }
            Fault::Pause if process::pause(host, span_ms.end * 1000) => {
                (format!("is paused for {}", seconds(planned.lasts_ms)), Repair::Resume(victim))
            }
            Fault::Partition | Fault::Delay if hosts.len() > 1 => {
                let (text, trouble) = draw_trouble(&mut planned, victim, hosts.len());
                stage.trouble(trouble);
                (text, Repair::Links(victim, trouble))
            }
            Fault::ClockJump => return self.jump_clock(host, planned),
            Fault::Split => return self.split(host, planned),
            _ => return,
        };

        let mut due_ms = span_ms.end;
        match &repair {
            Repair::Replace { node, .. } => {
                self.down.insert(*node);
                due_ms = span_ms.start + millis(GRACE) + NODE_STOP_MS_MAX;
            }
            Repair::Start(nodes) => self.down.extend(nodes),
            Repair::Resume(node) => self.down.extend([node]),
            Repair::Links(..) => {}
        }
        self.repairs.push((due_ms, place, repair));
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
                    let name = describe::name(&key::internal(NamespaceId::DEFAULT, &at));
                    let text = format!("a partition is split at {name}");
                    timeline.add(None, Kind::Fault(planned.number, planned.fault), &text);
                }
            })
        }));
    }

    fn prepare_start(&self, host: &Host) {
        // After a power cut, no peer has seen these connections close.
        connections::reset(&host.name);
        if let Some(release) = self.timeline.releases.lock().get_mut(&host.node) {
            *release = self.instances.lock().installed[&host.node];
        }
    }

    fn repair(&mut self, stage: &mut Stage, place: Option<NodeId>, repair: Repair) {
        let text = match repair {
            Repair::Replace { node, down_ms, .. } => {
                let start = (clock::now_ms() + down_ms, place, Repair::Start(vec![node]));
                return self.repairs.push(start);
            }
            Repair::Start(nodes) => {
                for node in nodes {
                    stage.machines.kill(node, Death::Killed, false);
                    self.prepare_start(&stage.machines.hosts()[node]);
                    stage.machines.revive(node);
                    self.down.remove(&node);
                }
                if place.is_some() { "starts again" } else { "all machines start again" }
            }
            Repair::Resume(node) => {
                self.down.remove(&node);
                "resumes"
            }
            Repair::Links(node, trouble) => {
                stage.end_trouble(trouble);
                if matches!(trouble.how, How::Cut | How::OneWay) {
                    connections::reset(&stage.machines.hosts()[node].name);
                }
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
