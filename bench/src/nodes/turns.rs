//! Measures the effect of a snapshot on writers by alternately running and pausing the stream, and comparing write
//! throughput in the two kinds of period (`Turn`). Other load on the machine varies from minute to minute by more than the
//! stream costs, and short periods spread that noise evenly.
//!
//! ```text
//!   stream      ▁▁████▁▁▁▁████▁▁▁▁████        the receiver is paused (SIGSTOP) and resumed (SIGCONT)
//!   counted       ──    ──  ──   ──           not just after a switch, when a few chunks are still in flight
//! ```

use std::time::Duration;

use tokio::time::Instant;

use super::writers::Writers;
use crate::Failure;
use crate::processes::Servers;

/// How long the snapshot stream runs, or is paused, at a time. This time is far below the timeout after which the sender abandons
/// the stream.
const TURN: Duration = Duration::from_secs(3);
/// The settling time after each pause or resumption of the snapshot stream, which is excluded from the measurement.
const SETTLES_WITHIN: Duration = Duration::from_millis(500);
/// The total number of running and paused periods, after which the stream runs undisturbed.
const TURNS: usize = 20;

/// The alternating periods in which one snapshot stream runs and is paused.
pub(super) struct Turns {
    receiver: u64,
    ended: Vec<Turn>,
    now: Option<Turn>,
}

/// A period in which the stream either flows or has its receiver paused.
#[derive(Clone, Copy, Debug)]
struct Turn {
    flows: bool,
    from: Instant,
    to: Instant,
    bytes: u64,
}

/// The average rates over either all running periods or all paused periods.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Rate {
    /// Acknowledged writes per second.
    pub(super) writes: f64,
    /// Bytes of rows sent per second.
    pub(super) bytes: f64,
    /// The number of periods.
    pub(super) turns: usize,
}

impl Turns {
    pub(super) fn new(receiver: u64) -> Self {
        Self { receiver, ended: Vec::new(), now: None }
    }

    /// Pauses or resumes the stream when the current period is over. Call this repeatedly during the stream, with the bytes sent
    /// so far.
    pub(super) fn look(&mut self, servers: &Servers, now: Instant, sent: u64) -> Result<(), Failure> {
        if self.now.is_some_and(|turn| now - turn.from < TURN) || self.ended.len() == TURNS {
            return Ok(());
        }
        if let Some(turn) = self.now.take() {
            self.ended.push(Turn { to: now, bytes: sent - turn.bytes, ..turn });
        }
        // Running and paused periods alternate, in an order that leaves the stream running after the last switch.
        let flows = self.ended.len().is_multiple_of(2);
        if flows { servers.go_on(self.receiver) } else { servers.hold(self.receiver) }?;
        self.now = Some(Turn { flows, from: now, to: now, bytes: sent });
        Ok(())
    }

    /// Returns the rates while the stream flowed, and while it was paused.
    pub(super) fn rates(&self, writers: &Writers) -> Result<(Rate, Rate), Failure> {
        let of = |flows: bool| {
            let mut sum = Rate::default();
            let mut counted = Duration::ZERO;
            for turn in self.ended.iter().filter(|turn| turn.flows == flows) {
                let from = turn.from + SETTLES_WITHIN;
                sum.writes += writers.between(from, turn.to).acknowledged as f64;
                sum.bytes += turn.bytes as f64 / (turn.to - turn.from).as_secs_f64();
                sum.turns += 1;
                counted += turn.to - from;
            }
            let turns = sum.turns.max(1) as f64;
            Rate { writes: sum.writes / counted.as_secs_f64().max(0.001), bytes: sum.bytes / turns, ..sum }
        };
        let flowing = of(true);
        let held = of(false);
        if held.turns == 0 || flowing.bytes == 0.0 {
            return Err(Failure::new(format!(
                "the snapshot was sent before it could be held up for {TURN:?}: use more --gigabytes"
            )));
        }
        Ok((flowing, held))
    }
}
