//! One direction between two addresses. Decides whether and when each packet, or each chunk of a
//! stream, arrives.
//!
//! ```text
//!   wire   pass      a packet is lost, delivered now, or delivered later
//!   proxy  carry     a chunk always arrives eventually; TCP retransmits a lost packet, which
//!                    delays all later data
//! ```

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::dice::Dice;

/// The maximum queueing delay. A router drops packets that would wait longer.
pub const QUEUE_MAX: Duration = Duration::from_millis(500);
/// The payload of one TCP segment over Ethernet.
pub const SEGMENT_BYTES: usize = 1448;
/// TCP's initial retransmission timeout, which doubles with each further loss (RFC 6298, with
/// Linux's minimum).
const AGAIN_AFTER: Duration = Duration::from_millis(200);
/// The initial retransmission timeout for the first packet of a connection.
const GREETING_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// The maximum number of times that the timeout doubles.
const DOUBLED_MAX: u32 = 5;

/// The faults of a link. The default has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    /// Whether all traffic is blocked.
    pub cut: bool,
    /// The port at the receiving end to which all traffic is blocked. Connections that this end has
    /// opened still work.
    #[serde(default)]
    pub closed_port: Option<u16>,
    /// The number of packets lost per thousand.
    pub loss_permille: u64,
    /// The delay of each packet.
    pub delay_ms: u64,
    /// The maximum random delay added to `delay_ms`. Packets stay in order, as on a single cable.
    pub jitter_ms: u64,
    /// The bandwidth in bytes per second, or 0 for no limit.
    pub rate_bytes: u64,
}

/// What happens to a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It never arrives.
    Lost,
    /// It arrives immediately.
    Now,
    /// It arrives at this time.
    At(Instant),
}

/// The timing of a stream chunk on a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Passage {
    /// When the chunk has been fully sent.
    pub leaves: Instant,
    /// When the chunk arrives.
    pub arrives: Instant,
}

/// One direction of a link.
#[derive(Debug)]
pub struct Link {
    /// The current faults.
    pub rule: Rule,
    dice: Dice,
    /// When a rate-limited link finishes sending the data that it has accepted.
    busy_until: Option<Instant>,
    /// The arrival time of the last accepted data, which later data must not overtake.
    last: Option<Instant>,
}

impl Link {
    /// Creates a link without faults.
    pub fn new(seed: u64, from: Ipv4Addr, to: Ipv4Addr) -> Self {
        Self {
            rule: Rule::default(),
            dice: Dice::of(seed, &format!("link {from} {to}")),
            busy_until: None,
            last: None,
        }
    }

    /// Decides whether and when a packet of `bytes` arrives.
    pub fn pass(&mut self, now: Instant, bytes: usize) -> Fate {
        if self.rule.cut || self.loses() {
            return Fate::Lost;
        }
        if self.rule.rate_bytes > 0 && self.busy_until.is_some_and(|until| until > now + QUEUE_MAX)
        {
            return Fate::Lost;
        }
        let at = self.sent(now, bytes) + self.late();
        let at = self.in_order(now, at);
        if at <= now { Fate::Now } else { Fate::At(at) }
    }

    /// Returns when a stream chunk is sent and when it arrives. The sender must not queue more data
    /// than the link can send in [`QUEUE_MAX`].
    pub fn carry(&mut self, now: Instant, bytes: usize) -> Passage {
        let again: Duration =
            (0..bytes.div_ceil(SEGMENT_BYTES)).map(|_| self.losses(AGAIN_AFTER)).sum();
        let leaves = self.sent(now, bytes);
        let at = leaves + self.late() + again;
        Passage { leaves, arrives: self.in_order(now, at) }
    }

    /// Returns how long the first packet of a connection takes.
    pub fn greeting(&mut self) -> Duration {
        self.late() + self.losses(GREETING_AGAIN_AFTER)
    }

    fn loses(&mut self) -> bool {
        self.rule.loss_permille > 0 && self.dice.chance(self.rule.loss_permille, 1000)
    }

    /// Returns the delay that retransmissions add to one packet.
    fn losses(&mut self, first: Duration) -> Duration {
        let lost = (0..=DOUBLED_MAX).take_while(|_| self.loses());
        lost.map(|times| first * (1 << times)).sum()
    }

    /// Returns when a rate-limited link finishes sending `bytes`.
    fn sent(&mut self, now: Instant, bytes: usize) -> Instant {
        let Some(takes_us) = (bytes as u64 * 1_000_000).checked_div(self.rule.rate_bytes) else {
            return now;
        };
        let at =
            self.busy_until.map_or(now, |until| until.max(now)) + Duration::from_micros(takes_us);
        self.busy_until = Some(at);
        at
    }

    fn late(&mut self) -> Duration {
        let jitter_us =
            if self.rule.jitter_ms > 0 { self.dice.below(self.rule.jitter_ms * 1000) } else { 0 };
        Duration::from_millis(self.rule.delay_ms) + Duration::from_micros(jitter_us)
    }

    /// Delays an arrival time so that it does not precede that of earlier data.
    fn in_order(&mut self, now: Instant, at: Instant) -> Instant {
        let at = self.last.map_or(at, |before| before.max(at));
        if at > now {
            self.last = Some(at);
        }
        at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(rule: Rule) -> Link {
        Link { rule, ..Link::new(1, Ipv4Addr::LOCALHOST, Ipv4Addr::LOCALHOST) }
    }

    #[test]
    fn a_whole_link_carries_at_once_and_a_cut_one_nothing() {
        let now = Instant::now();
        assert_eq!(link(Rule::default()).pass(now, 1000), Fate::Now);
        assert_eq!(
            link(Rule { cut: true, delay_ms: 5, ..Rule::default() }).pass(now, 1000),
            Fate::Lost
        );
    }

    #[test]
    fn loss_is_as_frequent_as_asked() {
        let mut lossy = link(Rule { loss_permille: 200, ..Rule::default() });
        let now = Instant::now();
        let lost = (0..10_000).filter(|_| lossy.pass(now, 100) == Fate::Lost).count();
        assert!((1_800..2_200).contains(&lost), "{lost} of 10000 are lost, not 2000");
    }

    #[test]
    fn what_is_delayed_stays_in_order_also_when_the_delay_ends() {
        let now = Instant::now();
        let mut slow = link(Rule { delay_ms: 10, jitter_ms: 50, ..Rule::default() });
        let times: Vec<Fate> = (0..50).map(|_| slow.pass(now, 100)).collect();
        let at = |fate: &Fate| match fate {
            Fate::At(at) => *at,
            other => panic!("{other:?}"),
        };
        assert!(times.windows(2).all(|pair| at(&pair[0]) <= at(&pair[1])));
        assert!(at(&times[0]) >= now + Duration::from_millis(10));
        slow.rule = Rule::default();
        assert_eq!(slow.pass(now, 100), Fate::At(at(&times[49])), "it does not overtake");
        assert_eq!(slow.pass(now + Duration::from_secs(1), 100), Fate::Now);
    }

    #[test]
    fn a_stream_loses_nothing_but_time() {
        let now = Instant::now();
        assert_eq!(link(Rule::default()).carry(now, 100_000).arrives, now);
        let mut lossy = link(Rule { loss_permille: 300, ..Rule::default() });
        let times: Vec<Duration> = (0..1000).map(|_| lossy.carry(now, 100).arrives - now).collect();
        assert!(times.windows(2).all(|pair| pair[0] <= pair[1]), "it stays in order");
        assert!(times[999] >= AGAIN_AFTER * 7, "some piece was lost three times in a row");
        let late = (0..1000)
            .map(|at| now + Duration::from_secs(100 + at))
            .filter(|at| lossy.carry(*at, 100).arrives > *at)
            .count();
        assert!((200..400).contains(&late), "{late} of 1000 were sent again, not 300");
        let mut slow = link(Rule { rate_bytes: 100_000, ..Rule::default() });
        assert_eq!(slow.carry(now, 1000).arrives, now + Duration::from_millis(10));
        assert_eq!(
            slow.carry(now, 100_000).leaves,
            now + Duration::from_millis(1010),
            "it is for the sender to wait"
        );
    }

    #[test]
    fn a_slow_link_takes_its_time_and_drops_what_it_cannot_hold() {
        let now = Instant::now();
        let mut slow = link(Rule { rate_bytes: 100_000, ..Rule::default() });
        assert_eq!(slow.pass(now, 1000), Fate::At(now + Duration::from_millis(10)));
        assert_eq!(slow.pass(now, 1000), Fate::At(now + Duration::from_millis(20)));
        let lost = (0..100).filter(|_| slow.pass(now, 1000) == Fate::Lost).count();
        assert_eq!(lost, 51, "half a second holds 50 packets of 10 ms, and one on its way");
    }
}
