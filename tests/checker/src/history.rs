//! The calls of clients and their responses, as one [`Operation`] per call. Times come from one
//! clock that all clients share, in microseconds since the history began.
//!
//! ```text
//!   process 1   start_us |------ Put ------| end_us         Ok: it took effect once, somewhere between the two
//!   process 2        start_us |---- Put ---- ...            Unknown: at any time after start_us, or never
//!   process 3                  |--- Put ---|                Failed: never
//! ```
//!
//! The outcomes correspond to Jepsen's `ok`, `fail` and `info`. The model is from Herlihy and Wing
//! ("Linearizability: a correctness condition for concurrent objects", 1990).
//!
//! **Invariant:** outcomes are never inferred. A call whose outcome the client does not know stays
//! `Unknown`, whatever is read later.

mod edn;
mod json;
mod recorder;
mod transaction;

use std::collections::BTreeMap;
use std::fmt;

pub use edn::write_edn;
pub use json::{ReadError, read_json, write_json};
pub use recorder::{Recorder, Ticket};
pub use transaction::{Fate, ListOp, Transaction, write_elle};

/// The call that an operation makes on its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    /// Reads a register.
    Get,
    /// Sets a register.
    Put {
        /// The value.
        value: String,
    },
    /// Deletes a register.
    Delete,
    /// Sets a register if it has the expected value.
    Cas {
        /// The expected value, or `None` if the register must be absent.
        expected: Option<String>,
        /// The new value.
        value: String,
    },
    /// Sets a register if it has the expected version.
    CasVersion {
        /// The expected version, or 0 if the register must be absent.
        expected: u64,
        /// The new value.
        value: String,
    },
    /// Adds one to a counter.
    Increment,
    /// Reads a counter.
    Count,
    /// Adds an element to a set. No other call adds the same element.
    Add {
        /// The element.
        element: String,
    },
    /// Reads all elements of a set.
    Members,
    /// Appends an element to one list in a family (a group of lists under one key). No other call
    /// appends the same element.
    Append {
        /// The name of the list.
        list: String,
        /// The element.
        element: String,
    },
    /// Reads all lists of a family at once.
    Lists,
    /// Reads all registers whose key starts with the operation's key, at one version.
    Snapshot,
}

impl Call {
    /// Returns whether the call is a write.
    pub fn changes(&self) -> bool {
        !matches!(self, Self::Get | Self::Count | Self::Members | Self::Lists | Self::Snapshot)
    }
}

/// What an acknowledged call returned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The reply to a write.
    Done,
    /// The reply to [`Call::Get`]: the register's value, if it exists.
    Value(Option<String>),
    /// The reply to [`Call::Increment`] or [`Call::Count`]: the counter's value.
    Number(u64),
    /// The reply to [`Call::Members`]: the set's elements, in any order.
    Members(Vec<String>),
    /// The reply to [`Call::Lists`]: every nonempty list.
    Lists(BTreeMap<String, Vec<String>>),
    /// The reply to [`Call::Snapshot`]: the value and version of every existing register.
    Rows(BTreeMap<String, (String, u64)>),
}

/// How a call ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Acknowledged.
    Ok {
        /// What was returned.
        reply: Reply,
        /// The version of the write, of the value that was read, or of the snapshot, if known.
        version: Option<u64>,
    },
    /// The condition of a compare-and-swap did not hold. The call changed nothing, but its failure
    /// reveals something about the state.
    Refused,
    /// The call failed and certainly had no effect.
    Failed {
        /// The error message.
        error: String,
    },
    /// The call may have taken effect, or may still do so.
    Unknown {
        /// The error message, or empty if there was no response at all.
        error: String,
    },
}

/// One call of one process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The caller. A process makes one call at a time.
    pub process: u64,
    /// The key of the object that the call operates on.
    pub key: String,
    /// The call.
    pub call: Call,
    /// How it ended.
    pub outcome: Outcome,
    /// When the call began.
    pub start_us: u64,
    /// When the process stopped waiting. `None` if the history ended first, in which case the
    /// outcome is unknown.
    pub end_us: Option<u64>,
    /// The key's partition, if known.
    pub group: Option<u64>,
    /// The session whose read token the call carried.
    pub session: Option<u64>,
    /// Whether this read was allowed to be stale (a session read or a bounded-staleness read)
    /// rather than linearizable.
    pub stale: bool,
    /// The upper bound on staleness that the response to a bounded-staleness read reported.
    pub age_us: Option<u64>,
}

impl Operation {
    /// Creates an operation whose outcome is not yet known. The caller sets the optional fields
    /// (`group`, `session`, `stale`, `age_us`) directly.
    pub fn invoked(process: u64, key: impl Into<String>, call: Call) -> Self {
        let outcome = Outcome::Unknown { error: String::new() };
        let key = key.into();
        let group = None;
        let session = None;
        Self {
            process,
            key,
            call,
            outcome,
            start_us: 0,
            end_us: None,
            group,
            session,
            stale: false,
            age_us: None,
        }
    }

    /// Returns whether the call was acknowledged.
    pub fn is_ok(&self) -> bool {
        matches!(self.outcome, Outcome::Ok { .. })
    }

    /// Returns whether the call is an acknowledged write.
    pub fn is_acknowledged_write(&self) -> bool {
        self.is_ok() && self.call.changes()
    }

    /// Returns the version in the acknowledgement, if known.
    pub fn version(&self) -> Option<u64> {
        match self.outcome {
            Outcome::Ok { version, .. } => version,
            _ => None,
        }
    }

    /// Returns the value that the call writes to a register: `None` if it writes none, and
    /// `Some(None)` for a delete.
    pub fn written(&self) -> Option<Option<&str>> {
        match &self.call {
            Call::Put { value } | Call::Cas { value, .. } | Call::CasVersion { value, .. } => {
                Some(Some(value))
            }
            Call::Delete => Some(None),
            _ => None,
        }
    }

    /// Returns whether the call is a write that may have been applied.
    pub fn may_have_applied(&self) -> bool {
        self.call.changes() && matches!(self.outcome, Outcome::Ok { .. } | Outcome::Unknown { .. })
    }

    /// Checks that this operation is well-formed.
    ///
    /// # Errors
    /// A description of the problem.
    pub fn validate(&self) -> Result<(), String> {
        if let Some(end) = self.end_us
            && end < self.start_us
        {
            return Err(format!(
                "`{self}` ends at {end} us, before it starts at {} us",
                self.start_us
            ));
        }
        if self.end_us.is_none() && !matches!(self.outcome, Outcome::Unknown { .. }) {
            return Err(format!(
                "`{self}` has no end, but an outcome: only what is unknown may stay open"
            ));
        }
        let fits = match &self.outcome {
            Outcome::Ok { reply, .. } => match (&self.call, reply) {
                (Call::Get, Reply::Value(_))
                | (Call::Count, Reply::Number(_))
                | (Call::Increment, Reply::Number(_)) => true,
                (Call::Members, Reply::Members(_))
                | (Call::Lists, Reply::Lists(_))
                | (Call::Snapshot, Reply::Rows(_)) => true,
                (call, Reply::Done) => call.changes(),
                _ => false,
            },
            Outcome::Refused => matches!(self.call, Call::Cas { .. } | Call::CasVersion { .. }),
            Outcome::Failed { .. } | Outcome::Unknown { .. } => true,
        };
        if fits { Ok(()) } else { Err(format!("`{self}` cannot end as {:?}", self.outcome)) }
    }
}

/// Formats the operation in the notation of [`crate::timeline`], without its times.
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&crate::timeline::notation(self))
    }
}

/// Checks that each operation is well-formed, and that each process makes one call at a time.
///
/// # Errors
/// A description of the first invalid operation.
pub fn validate(operations: &[Operation]) -> Result<(), String> {
    let mut by_process: BTreeMap<u64, Vec<&Operation>> = BTreeMap::new();
    for operation in operations {
        operation.validate()?;
        by_process.entry(operation.process).or_default().push(operation);
    }
    for (process, calls) in &mut by_process {
        calls.sort_by_key(|operation| (operation.start_us, operation.end_us.unwrap_or(u64::MAX)));
        let overlap =
            calls.windows(2).find(|pair| pair[0].end_us.is_none_or(|end| pair[1].start_us < end));
        if let Some([first, second]) = overlap {
            return Err(format!(
                "process {process} calls `{second}` while it waits for `{first}`: give each caller \
                 its own number"
            ));
        }
    }
    Ok(())
}
