//! Shares a node fairly among the namespaces that call it, by the cost of their calls in flight.
//!
//! Ten times a second, the concurrency window (the total cost allowed in flight) of each kind of
//! call is divided among the namespaces by need. A namespace that needs less than its share gets
//! all it needs, and the rest goes to the others by weight. A call beyond the share waits for
//! another call of its namespace to finish. Waiting costs the node nothing and applies
//! backpressure, whereas a refusal costs nearly as much as a response.
//!
//! **Invariant:** a namespace never waits if it is the only active one, or has no call of that kind
//! in flight.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use kontiki_types::NamespaceId;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Kind;
use super::window::Window;

/// The length of a round, after which the concurrency windows are divided again. A call counts as
/// in flight for at most two rounds, so that a call that hangs does not block its namespace.
const TICK_EVERY: Duration = Duration::from_millis(100);
/// A namespace counts as active for this long after a call.
const ACTIVE_FOR: Duration = Duration::from_secs(2);
/// The maximum total cost of the queued calls of one namespace and kind. It equals 5 MB of writes,
/// or a few thousand small calls.
const QUEUED_NS_MAX: u64 = 100_000_000;

/// The fair-share scheduler for all active namespaces.
#[derive(Default)]
pub(super) struct Shares {
    active: BTreeMap<NamespaceId, Active>,
    windows: [Window; 3],
    /// For each kind of call, a namespace's share of the concurrency window per unit of weight, or
    /// `None` if the window has room for all calls.
    levels_ns: [Option<u64>; 3],
    tick: u64,
    ticked: Option<Instant>,
}

struct Active {
    weight: u64,
    called: Instant,
    lanes: [Lane; 3],
}

/// The calls of one namespace and kind.
#[derive(Default)]
struct Lane {
    /// The cost of the calls in flight that started in this round, and in the previous one.
    running_ns: [u64; 2],
    queue: VecDeque<(u64, oneshot::Sender<Charge>)>,
    queued_ns: u64,
    /// The peak cost of calls in flight and queued in this round.
    peak_ns: u64,
}

/// The cost charged for a call in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct Charge {
    tick: u64,
    price_ns: u64,
}

/// When a call may begin.
pub(super) enum Entry {
    Now(Charge),
    Later(oneshot::Receiver<Charge>),
    /// The namespace's queue is full.
    Full,
}

impl Shares {
    pub(super) fn enter(
        &mut self,
        id: NamespaceId,
        weight: u32,
        kind: Kind,
        price_ns: u64,
        now: Instant,
    ) -> Entry {
        self.tick_if_due(now);
        let active = self.active.entry(id).or_insert_with(|| Active {
            weight: 1,
            called: now,
            lanes: Default::default(),
        });
        active.weight = weight.into();
        active.called = now;
        let tick = self.tick;
        let share_ns = self.share_ns(kind, weight.into());
        self.active.get_mut(&id).map_or(Entry::Full, |active| {
            active.lanes[kind as usize].enter(price_ns, share_ns, tick)
        })
    }

    /// Ends a call that has run for `took`.
    pub(super) fn leave(
        &mut self,
        id: NamespaceId,
        kind: Kind,
        charge: Charge,
        took: Duration,
        now: Instant,
    ) {
        if self.competes() {
            self.windows[kind as usize].sample(took);
        }
        let share_ns = self.share_ns(kind, self.active.get(&id).map_or(1, |active| active.weight));
        if let Some(Active { lanes, .. }) = self.active.get_mut(&id) {
            let lane = &mut lanes[kind as usize];
            if let Some(running_ns) = lane.running_ns.get_mut((self.tick - charge.tick) as usize) {
                *running_ns = running_ns.saturating_sub(charge.price_ns);
            }
            lane.start_queued(share_ns, self.tick);
        }
        self.tick_if_due(now);
    }

    fn competes(&self) -> bool {
        self.active.len() > 1
    }

    fn share_ns(&self, kind: Kind, weight: u64) -> u64 {
        let window_ns = self.windows[kind as usize].size_ns();
        match self.levels_ns[kind as usize] {
            _ if !self.competes() => u64::MAX,
            Some(level_ns) => window_ns.min(level_ns * weight),
            None => window_ns,
        }
    }

    fn tick_if_due(&mut self, now: Instant) {
        if self.ticked.is_some_and(|ticked| now - ticked < TICK_EVERY) {
            return;
        }
        self.tick += 1;
        self.ticked = Some(now);
        self.active.retain(|_, active| now - active.called < ACTIVE_FOR);
        for (kind, _) in Kind::NAMED {
            let at = kind as usize;
            let needs = || {
                self.active
                    .values()
                    .map(|active| (active.lanes[at].peak_ns, active.weight))
                    .collect()
            };
            if self.competes() {
                let is_full = level_ns(self.windows[at].size_ns(), needs()).is_some();
                self.windows[at].tick(is_full);
            } else {
                self.windows[at] = Window::default();
            }
            self.levels_ns[at] = level_ns(self.windows[at].size_ns(), needs());
            let shares_ns: Vec<_> =
                self.active.values().map(|active| self.share_ns(kind, active.weight)).collect();
            for (active, share_ns) in self.active.values_mut().zip(shares_ns) {
                active.lanes[at].tick(share_ns, self.tick);
            }
        }
    }
}

/// Divides a concurrency window among namespaces, given as `(need, weight)`, and returns the share
/// per unit of weight. Returns `None` if all needs fit.
fn level_ns(window_ns: u64, mut needs: Vec<(u64, u64)>) -> Option<u64> {
    needs.sort_by_key(|(need_ns, weight)| need_ns / weight);
    let mut left_ns = window_ns;
    let mut weights = needs.iter().map(|(_, weight)| weight).sum::<u64>();
    for (need_ns, weight) in needs {
        if need_ns > left_ns / weights * weight {
            return Some(left_ns / weights);
        }
        left_ns -= need_ns;
        weights -= weight;
    }
    None
}

impl Lane {
    fn running_ns(&self) -> u64 {
        self.running_ns.iter().sum()
    }

    fn has_room(&self, price_ns: u64, share_ns: u64) -> bool {
        self.running_ns() == 0 || self.running_ns() + price_ns <= share_ns
    }

    fn enter(&mut self, price_ns: u64, share_ns: u64, tick: u64) -> Entry {
        self.peak_ns = self.peak_ns.max(self.running_ns() + self.queued_ns + price_ns);
        if self.queue.is_empty() && self.has_room(price_ns, share_ns) {
            self.running_ns[0] += price_ns;
            return Entry::Now(Charge { tick, price_ns });
        }
        if self.queued_ns >= QUEUED_NS_MAX {
            return Entry::Full;
        }
        let (sender, receiver) = oneshot::channel();
        self.queue.push_back((price_ns, sender));
        self.queued_ns += price_ns;
        Entry::Later(receiver)
    }

    fn start_queued(&mut self, share_ns: u64, tick: u64) {
        while self.queue.front().is_some_and(|(price_ns, caller)| {
            caller.is_closed() || self.has_room(*price_ns, share_ns)
        }) && let Some((price_ns, caller)) = self.queue.pop_front()
        {
            self.queued_ns -= price_ns;
            if caller.send(Charge { tick, price_ns }).is_ok() {
                self.running_ns[0] += price_ns;
            }
        }
    }

    fn tick(&mut self, share_ns: u64, tick: u64) {
        self.running_ns = [0, self.running_ns[0]];
        self.peak_ns = self.running_ns() + self.queued_ns;
        self.start_queued(share_ns, tick);
    }
}

#[cfg(test)]
mod tests {
    use super::super::window::FLOOR_NS;
    use super::*;

    const PRICE_NS: u64 = FLOOR_NS / 100;

    /// Simulates namespaces, each given as `(weight, callers)`, on a node whose latency grows with
    /// the number of calls in flight. Returns the number of concurrent calls of each namespace
    /// after three seconds.
    fn running(namespaces: &[(u32, usize)]) -> Vec<usize> {
        let mut shares = Shares::default();
        let mut now = Instant::now();
        let mut calls: Vec<(Vec<Charge>, Vec<oneshot::Receiver<Charge>>)> =
            namespaces.iter().map(|_| Default::default()).collect();
        for _ in 0..300 {
            now += Duration::from_millis(10);
            let took =
                Duration::from_micros(calls.iter().map(|(running, _)| running.len() as u64).sum());
            for ((id, (weight, callers)), (running, waiting)) in
                (1..).map(NamespaceId).zip(namespaces).zip(&mut calls)
            {
                running
                    .drain(..)
                    .for_each(|charge| shares.leave(id, Kind::Write, charge, took, now));
                waiting
                    .retain_mut(|turn| turn.try_recv().map(|charge| running.push(charge)).is_err());
                for _ in running.len() + waiting.len()..*callers {
                    match shares.enter(id, *weight, Kind::Write, PRICE_NS, now) {
                        Entry::Now(charge) => running.push(charge),
                        Entry::Later(turn) => waiting.push(turn),
                        Entry::Full => {}
                    }
                }
            }
        }
        calls.iter().map(|(running, _)| running.len()).collect()
    }

    #[test]
    fn a_lone_namespace_has_the_node_and_a_small_one_all_that_it_asks_for() {
        assert_eq!(running(&[(1, 2000)]), [2000]);
        let both = running(&[(1, 2000), (1, 20)]);
        assert!((80..=115).contains(&both[0]) && both[1] == 20, "{both:?}");
    }

    #[test]
    fn the_rest_is_divided_by_weight() {
        let all = running(&[(1, 2000), (3, 500), (1, 8)]);
        assert!(all[2] == 8 && all[0] >= 23 && all[1].abs_diff(3 * all[0]) <= 3, "{all:?}");
    }

    #[test]
    fn a_call_that_hangs_holds_its_namespace_up_for_two_ticks_and_no_other_kind() {
        let mut shares = Shares::default();
        let start = Instant::now();
        let one = NamespaceId(1);
        let other = NamespaceId(2);
        shares.enter(other, 1, Kind::Read, PRICE_NS, start);
        assert!(matches!(shares.enter(one, 1, Kind::Write, 50 * FLOOR_NS, start), Entry::Now(_)));
        let Entry::Later(mut turn) = shares.enter(one, 1, Kind::Write, QUEUED_NS_MAX, start) else {
            panic!("it must wait")
        };
        assert!(matches!(shares.enter(one, 1, Kind::Write, PRICE_NS, start), Entry::Full));
        assert!(matches!(
            shares.enter(one, 1, Kind::Read, PRICE_NS, start + TICK_EVERY),
            Entry::Now(_)
        ));
        assert!(turn.try_recv().is_err());
        shares.enter(other, 1, Kind::Read, PRICE_NS, start + 2 * TICK_EVERY);
        assert!(turn.try_recv().is_ok());
    }
}
