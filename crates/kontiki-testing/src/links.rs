//! Network links. This module combines the active faults for each link, and applies them in
//! turmoil.

use std::ops::RangeInclusive;
use std::time::Duration;

use turmoil::Sim;

/// A set of machines, in which bit `n` stands for the machine with index `n`.
pub type Set = u64;

/// Returns whether a set contains this machine.
pub fn has(set: Set, machine: usize) -> bool {
    set >> machine & 1 == 1
}

/// A fault between all machines of one set and all of another. A machine in both sets still reaches
/// itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trouble {
    /// The first set of machines.
    pub from: Set,
    /// The second set of machines.
    pub to: Set,
    /// The kind of fault.
    pub how: How,
}

/// The kinds of faults of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum How {
    /// Nothing arrives in either direction. Messages in flight are lost.
    Cut,
    /// Nothing arrives from the set `from` at the set `to`. The other direction still works.
    OneWay,
    /// Messages are held back, and are all delivered at once when the fault ends.
    Held,
    /// Messages take up to `ms_max` longer, and overtake each other.
    Delayed {
        /// The maximum extra delay, in ms.
        ms_max: u64,
    },
    /// One in `one_in` messages is lost.
    Lossy {
        /// The inverse of the loss rate, or 0 for no loss.
        one_in: u64,
    },
}

/// The faults of the link between two machines `a` and `b`, where `a` has the smaller index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Link {
    a_to_b_cut: bool,
    b_to_a_cut: bool,
    held: bool,
    delay_ms_max: u64,
    /// One in this many messages is lost. 0 means no loss.
    loss_one_in: u64,
}

/// All links between machines.
pub(crate) struct Links {
    names: Vec<String>,
    latency_ms_max: u64,
    now: Vec<((usize, usize), Link)>,
}

impl Links {
    /// Creates a network without machines or links.
    pub(crate) fn new(latency_ms_max: u64) -> Self {
        Self { names: Vec::new(), latency_ms_max, now: Vec::new() }
    }

    /// Adds a machine, with healthy links. Returns its index.
    pub(crate) fn add(&mut self, name: String) -> usize {
        let index = self.names.len();
        self.names.push(name);
        self.now.extend((0..index).map(|other| ((other, index), Link::default())));
        self.now.sort_by_key(|(pair, _)| *pair);
        index
    }

    /// Applies these faults to the links, and ends all others.
    pub(crate) fn settle(&mut self, sim: &mut Sim<'_>, troubles: &[Trouble]) {
        let Self { names, latency_ms_max, now } = self;
        for ((a, b), known) in now {
            let mut link = Link::default();
            troubles.iter().for_each(|trouble| link.suffer(trouble, *a, *b));
            if link == *known {
                continue;
            }
            let a = names[*a].as_str();
            let b = names[*b].as_str();
            if (link.a_to_b_cut, link.b_to_a_cut, link.held)
                != (known.a_to_b_cut, known.b_to_a_cut, known.held)
            {
                link.pass(sim, a, b);
            }
            if link.delay_ms_max != known.delay_ms_max {
                let most = Duration::from_millis(*latency_ms_max + link.delay_ms_max);
                sim.set_link_max_message_latency(a, b, most);
            }
            if link.loss_one_in != known.loss_one_in {
                let rate = if link.loss_one_in == 0 { 0.0 } else { 1.0 / link.loss_one_in as f64 };
                sim.set_link_fail_rate(a, b, rate);
            }
            *known = link;
        }
    }

    /// Gives each message between two machines a latency in this range.
    pub(crate) fn set_latency(
        &self,
        sim: &Sim<'_>,
        a: usize,
        b: usize,
        latency: &RangeInclusive<Duration>,
    ) {
        let a = self.names[a].as_str();
        let b = self.names[b].as_str();
        sim.set_link_latency(a, b, *latency.start());
        sim.set_link_max_message_latency(a, b, *latency.end());
    }

    /// Drops all messages from and to the machine, including those in flight.
    pub(crate) fn silence(&self, sim: &Sim<'_>, machine: usize) {
        self.of(machine).for_each(|(a, b, _)| sim.partition(a, b));
    }

    /// Ends [`Links::silence`].
    pub(crate) fn speak(&self, sim: &Sim<'_>, machine: usize) {
        self.of(machine).for_each(|(a, b, link)| link.pass(sim, a, b));
    }

    fn of(&self, machine: usize) -> impl Iterator<Item = (&str, &str, &Link)> {
        let mine = self.now.iter().filter(move |((a, b), _)| *a == machine || *b == machine);
        mine.map(|((a, b), link)| (self.names[*a].as_str(), self.names[*b].as_str(), link))
    }
}

impl Link {
    fn suffer(&mut self, trouble: &Trouble, a: usize, b: usize) {
        let a_to_b = has(trouble.from, a) && has(trouble.to, b);
        let b_to_a = has(trouble.from, b) && has(trouble.to, a);
        if !a_to_b && !b_to_a {
            return;
        }
        match trouble.how {
            How::Cut => {
                self.a_to_b_cut = true;
                self.b_to_a_cut = true;
            }
            How::OneWay => {
                self.a_to_b_cut |= a_to_b;
                self.b_to_a_cut |= b_to_a;
            }
            How::Held => self.held = true,
            How::Delayed { ms_max } => self.delay_ms_max = self.delay_ms_max.max(ms_max),
            How::Lossy { one_in } => self.loss_one_in = one_in,
        }
    }

    /// Tells turmoil whether the link is cut or holds messages back. A cut link loses its messages
    /// in flight, and a held link keeps them.
    fn pass(&self, sim: &Sim<'_>, a: &str, b: &str) {
        sim.release(a, b);
        match (self.a_to_b_cut, self.b_to_a_cut, self.held) {
            (true, true, _) => sim.partition(a, b),
            (true, false, _) => sim.partition_oneway(a, b),
            (false, true, _) => sim.partition_oneway(b, a),
            (false, false, true) => sim.hold(a, b),
            (false, false, false) => {}
        }
    }
}
