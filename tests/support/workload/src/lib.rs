//! Workloads: callers that use the public client and record their calls for the checkers. The
//! simulator, the chaos tests and the end-to-end tests share them.
//!
//! ```text
//!   simulator ─┐                   ┌── register, counter, set, session    loops of calls
//!   tests ─────┼── impl Caller ── run
//!   chaos ─────┘                   └── get, put, count, members, ...      one call, recorded
//! ```
//!
//! [`Caller`] abstracts what differs between them: time, random numbers, keys, and the recorder.
//!
//! **Invariant:** an outcome is `Failed` only if the error guarantees that the write was not
//! applied.

pub mod counter;
pub mod object;
pub mod register;
pub mod scan;
pub mod session;
pub mod set;
pub mod txn;

use kontiki_checker::history::{Call, ListOp, Operation, Outcome, Recorder, Ticket};
use kontiki_client::Client;
use kontiki_types::{Error, ErrorKind, NamespaceId, key};

/// The staleness bound of stale reads, in ms.
pub const STALE_MS_MAX: u64 = 2_000;

/// One process of the history. It makes one call at a time.
pub trait Caller: Send + Sync {
    /// Returns this caller's process number in the history.
    fn process(&self) -> u64;

    /// Returns the client through which this caller makes its calls.
    fn client(&self) -> &Client;

    /// Waits until the next call is due. Returns `false` when the workload ends.
    fn turn(&mut self) -> impl Future<Output = bool> + Send;

    /// Waits after an error.
    fn breathe(&self) -> impl Future<Output = ()> + Send;

    /// A random number below `bound`.
    fn below(&mut self, bound: u64) -> u64;

    /// A random key for an object of this kind: `r` register, `c` counter, `s` set, `l` list.
    fn key(&mut self, kind: char) -> String;

    /// Returns one key prefix per partition for a transaction workload (see `txn`): `a` for account
    /// balances, `d` for the on-duty keys that test write skew.
    fn prefixes(&self, kind: char) -> Vec<String>;

    /// Calls `write` with the recorder and the current time in µs.
    fn record<T>(&self, write: impl FnOnce(&mut Recorder, u64) -> T) -> T;

    /// A value that no other call writes.
    fn value(&mut self) -> String;

    /// Records that a call begins.
    fn begin(&self, operation: Operation) -> Ticket;

    /// Records the upper bound on staleness that the response to a stale read reported, in µs.
    fn state_age(&self, ticket: &Ticket, age_us: u64);

    /// Records the end of a call.
    fn end(&self, ticket: Ticket, outcome: Outcome);

    /// Reports a response that is wrong regardless of the rest of the history.
    fn violated(&self, why: String);

    /// Records the lists that one run of a transaction's closure has read so far, if there are
    /// several and this caller's history keeps them.
    fn record_view(&self, _reads: &[ListOp]) {}

    /// Returns `true` with probability `part / of`.
    fn chance(&mut self, part: u64, of: u64) -> bool {
        self.below(of) < part
    }

    /// Records that a call begins, with the partition of its key. The closure `mark` may set
    /// further fields of the operation.
    fn invoke(&self, key: &str, call: Call, mark: impl FnOnce(&mut Operation)) -> Ticket {
        let mut operation = Operation::invoked(self.process(), key, call);
        let home = self
            .client()
            .map()
            .lookup(&key::internal(NamespaceId::DEFAULT, key.as_bytes()))
            .map(|home| home.id.0);
        operation.group = home;
        mark(&mut operation);
        self.begin(operation)
    }
}

/// Returns the outcome of a write that got an error. Only a few kinds of error guarantee that the
/// write was not applied.
pub fn failed_write(error: &Error) -> Outcome {
    let text = format!("{}: {error}", error.kind().name());
    match error.kind() {
        ErrorKind::Unavailable
        | ErrorKind::Overloaded
        | ErrorKind::QuotaExceeded
        | ErrorKind::Invalid
        | ErrorKind::Version
        | ErrorKind::Denied
        | ErrorKind::Conflict => Outcome::Failed { error: text },
        ErrorKind::ConditionFailed => Outcome::Refused,
        _ => Outcome::Unknown { error: text },
    }
}

/// The outcome of a read that got an error. A read changes nothing, whatever the error.
pub fn failed_read(error: &Error) -> Outcome {
    Outcome::Failed { error: format!("{}: {error}", error.kind().name()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_is_unknown_unless_its_error_promises_that_it_was_not_applied() {
        for kind in [
            ErrorKind::Ambiguous,
            ErrorKind::Session,
            ErrorKind::Internal,
            ErrorKind::Stopped,
            ErrorKind::HistoryChanged,
        ] {
            assert!(
                matches!(failed_write(&Error::new(kind, "x")), Outcome::Unknown { .. }),
                "{kind:?}"
            );
        }
        assert!(matches!(
            failed_write(&Error::new(ErrorKind::Unavailable, "x")),
            Outcome::Failed { .. }
        ));
        assert_eq!(failed_write(&Error::new(ErrorKind::ConditionFailed, "x")), Outcome::Refused);
    }
}
