//! The kinds of fault that a chaos test draws.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A kind of fault. [`Chaos::only`](super::Chaos::only) and [`Chaos::without`](super::Chaos::without) select among them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Fault {
    /// A process is killed, and later started again.
    Crash,
    /// A node stops gracefully, and then its process is replaced.
    Restart,
    /// One machine or all of them lose power, and with it their unsynced data.
    PowerCut,
    /// A node is cut off from the others, in one direction or both.
    Partition,
    /// A node's messages are delayed.
    Delay,
    /// A process runs no code for longer than its leases last. Linux only.
    Pause,
    /// A machine's wall clock jumps forward or back. Linux only.
    ClockJump,
    /// A partition is split at a key that the service uses in the default namespace.
    Split,
    /// A write is applied, but fails with `Ambiguous`.
    LostReply,
    /// A write is not applied, and fails with `Ambiguous`.
    LostRequest,
    /// A write fails with `Ambiguous`, and reaches its node shortly afterwards.
    LateRequest,
    /// A read or write has no effect, and fails with `Unavailable` or `Overloaded`.
    Refusal,
}

impl Fault {
    pub(super) const ALL: [Self; 12] = [
        Self::Crash,
        Self::Restart,
        Self::PowerCut,
        Self::Partition,
        Self::Delay,
        Self::Pause,
        Self::ClockJump,
        Self::Split,
        Self::LostReply,
        Self::LostRequest,
        Self::LateRequest,
        Self::Refusal,
    ];

    /// Whether the fault is an error of one call.
    pub(super) fn is_error(self) -> bool {
        self.needs_write() || self == Self::Refusal
    }

    pub(super) fn needs_write(self) -> bool {
        matches!(self, Self::LostReply | Self::LostRequest | Self::LateRequest)
    }

    /// Whether this operating system can inject the fault.
    pub(super) fn is_supported(self) -> bool {
        cfg!(target_os = "linux") || !matches!(self, Self::Pause | Self::ClockJump)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Crash => "crash",
            Self::Restart => "restart",
            Self::PowerCut => "power cut",
            Self::Partition => "partition",
            Self::Delay => "delay",
            Self::Pause => "pause",
            Self::ClockJump => "clock jump",
            Self::Split => "split",
            Self::LostReply => "lost reply",
            Self::LostRequest => "lost request",
            Self::LateRequest => "late request",
            Self::Refusal => "refusal",
        })
    }
}
